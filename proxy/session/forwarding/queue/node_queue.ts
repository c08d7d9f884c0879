/** Tracks a server's progress through its pending messages, including those it skips. */
import { BACKEND } from "../../../../core/wire/codes.ts";
import type {
  NodeLink,
  PendingResponse,
  ResponseKind,
} from "../../../protocol/pending_response.ts";

const SPACE = 0x20;
const ZERO = 0x30;

/** The node's current pending response. Skips Syncs ignored by COPY, which get no response. */
export function headOf(link: NodeLink): PendingResponse | undefined {
  let pending = link.queue.peek();
  while (pending?.isRead === "no") {
    link.queue.shift();
    pending.isComplete = true;
    pending = link.queue.peek();
  }
  return pending;
}

export function markComplete(link: NodeLink, pending: PendingResponse): void {
  link.queue.shift();
  pending.isComplete = true;
  headOf(link); // drop ignored messages now, since no more responses may arrive
}

/**
 * Handles the message at [at, end) as part of `pending`. Not for ErrorResponse or ReadyForQuery.
 */
export function trackResponse(
  link: NodeLink,
  pending: PendingResponse,
  type: number,
  bytes: Uint8Array,
  at: number,
  end: number,
): void {
  switch (type) {
    case BACKEND.DataRow:
      pending.collect?.(bytes.subarray(at, end));
      break;
    case BACKEND.CommandComplete:
      pending.completed++;
      pending.hasNoRows = bytes[end - 3] === SPACE && bytes[end - 2] === ZERO;
      break;
    case BACKEND.ParameterDescription:
    case BACKEND.RowDescription:
    case BACKEND.NoData:
      // `LostServer` knows no columns.
      if (pending.kind === "Describe" && !link.lost) pending.collect?.(bytes.subarray(at, end));
  }
  if (completes(type, pending.kind)) markComplete(link, pending);
}

/** Whether this message type completes a successful extended-protocol response. */
function completes(type: number, kind: ResponseKind): boolean {
  switch (type) {
    case BACKEND.ParseComplete:
      return kind === "Parse";
    case BACKEND.BindComplete:
      return kind === "Bind";
    case BACKEND.CloseComplete:
      return kind === "Close";
    case BACKEND.RowDescription:
    case BACKEND.NoData:
      return kind === "Describe";
    case BACKEND.CommandComplete:
    case BACKEND.EmptyQueryResponse:
    case BACKEND.PortalSuspended:
      return kind === "Execute";
    default:
      return false;
  }
}

/** After an error PostgreSQL reads and discards messages until Sync (manual: "Extended Query"). */
export function skipToSync(link: NodeLink): void {
  const failing = link.queue.peek();
  for (let pending = headOf(link); pending && pending.kind !== "Sync"; pending = headOf(link)) {
    pending.outcome = pending === failing ? "failed" : "skipped";
    markComplete(link, pending);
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
