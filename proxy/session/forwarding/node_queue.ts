/** Tracks a server's progress through its pending messages, including those it skips. */
import type { DueResponse, NodeLink, ResponseKind } from "../protocol/due_response.ts";

/** The node's current pending response. Skips Syncs ignored by COPY, which get no response. */
export function headOf(link: NodeLink): DueResponse | undefined {
  let due = link.queue.peek();
  while (due?.isRead === "no") {
    link.queue.shift();
    due.left--;
    due = link.queue.peek();
  }
  return due;
}

export function noteAnswered(link: NodeLink, due: DueResponse): void {
  link.queue.shift();
  due.left--;
  headOf(link); // drop ignored messages now, since no more responses may arrive
}

/**
 * Handles the message at [at, end) as part of `pending`. Not for ErrorResponse or ReadyForQuery.
 */
export function followAnswer(
  link: NodeLink,
  due: DueResponse,
  type: number,
  bytes: Uint8Array,
  at: number,
  end: number,
): void {
  switch (type) {
    case 0x44: // DataRow
      due.collect?.(bytes.subarray(at, end));
      break;
    case 0x43: // CommandComplete
      if (due.main === link) due.completed++;
      else due.ranElsewhere = true;
      break;
    case 0x74: // ParameterDescription
    case 0x54: // RowDescription
    case 0x6e: // NoData
      // `LostServer` knows no columns.
      if (due.kind === "Describe" && !link.lost) due.collect?.(bytes.subarray(at, end));
  }
  if (completes(type, due.kind)) noteAnswered(link, due);
}

/** Whether this message type completes a successful extended-protocol response. */
function completes(type: number, kind: ResponseKind): boolean {
  switch (type) {
    case 0x31: // ParseComplete
      return kind === "Parse";
    case 0x32: // BindComplete
      return kind === "Bind";
    case 0x33: // CloseComplete
      return kind === "Close";
    case 0x54: // RowDescription
    case 0x6e: // NoData
      return kind === "Describe";
    case 0x43: // CommandComplete
    case 0x49: // EmptyQueryResponse
    case 0x73: // PortalSuspended
      return kind === "Execute";
    default:
      return false;
  }
}

/** After an error PostgreSQL reads and discards messages until Sync (manual: "Extended Query"). */
export function skipToSync(link: NodeLink): void {
  const failing = link.queue.peek();
  for (let due = headOf(link); due && due.kind !== "Sync"; due = headOf(link)) {
    if (due.main === link) due.outcome = due === failing ? "failed" : "skipped";
    noteAnswered(link, due);
  }
}

/** Marks the Syncs within this COPY's data as ignored. Does not affect a later COPY. */
export function ignoreSyncs(link: NodeLink): void {
  for (let i = 1; ; i++) {
    const sync = link.queue.at(i);
    if (sync === undefined || sync.isRead === "yes") return;
    sync.isRead = "no";
  }
}
