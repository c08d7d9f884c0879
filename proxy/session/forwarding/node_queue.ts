/** Follows a server through the messages that it was sent: which one it answers next, and which ones never. */
import type { DueResponse, NodeLink, ResponseKind } from "../protocol/due_response.ts";

/** The answer that this node is giving. A Sync that COPY has ignored is skipped, as it is never answered. */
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
  headOf(link); // removes ignored messages now, as no further answer may come
}

/** The server has sent the message at [at, end) as a part of its answer `due`. It is no ErrorResponse or ReadyForQuery. */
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

/** Whether a message of this type is the last one of a successful answer in the extended protocol. */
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

/** A COPY has begun to read, and ignores the Syncs among its data. The messages of a later COPY are not meant. */
export function ignoreSyncs(link: NodeLink): void {
  for (let i = 1; ; i++) {
    const sync = link.queue.at(i);
    if (sync === undefined || sync.isRead === "yes") return;
    sync.isRead = "no";
  }
}
