/** The client's Sync and Flush: chooses the node that gets them. */

import type { TransactionBlock } from "../../../transaction/transaction_block.ts";
import type { SessionNodes } from "../connections/nodes.ts";
import type { CopyIn } from "../queue/copy_in.ts";
import type { Segment } from "../queue/segment.ts";
import type { SessionCore } from "../queue/session_core.ts";
import type { Executions } from "../send/executions.ts";

type SyncContext = Pick<
  SessionCore,
  "ports" | "responses" | "out" | "observer" | "cache" | "primaryLink" | "waitDrained"
> & {
  readonly nodes: SessionNodes;
  readonly block: TransactionBlock;
  readonly executions: Executions;
  readonly segment: Segment;
  readonly copyIn: CopyIn;
};

/** Whether a Sync without an open segment needs no server, or might have to wait for one. */
function isLocal({ block, ports, primaryLink, responses }: SyncContext): boolean {
  if (!responses.empty) return false;
  if (block.isOffline || responses.isMidRequest) return true;
  if (block.link !== undefined) return false;
  // A canceled statement leaves the wait queue only after the messages behind it are handled.
  return (
    primaryLink.lost ||
    ports.leases?.isFree(primaryLink.id) === true ||
    ports.leases?.isWaiting === true
  );
}

/** Ends the segment. `isLast`: no more input has arrived. */
export function sync(session: SyncContext, at: number, end: number, isLast: boolean): boolean {
  const { block, cache, copyIn, nodes, observer, out, responses, segment } = session;
  const open = segment.mainLink;
  // When pgpool itself has sent the error, no node needs a Sync.
  if (open === undefined && (segment.discarding || isLocal(session))) {
    segment.onClientSync();
    responses.sendReady();
    return true;
  }
  segment.onClientSync();
  if (copyIn.reading) {
    if (copyIn.link !== undefined) observer?.toNode(copyIn.link.id, "Sync");
    copyIn.forward(at, end);
    return true;
  }
  if (open === undefined && block.isOffline) return session.waitDrained();
  const link = copyIn.link ?? open ?? block.link ?? session.primaryLink;
  const endsSegment = open !== undefined && !copyIn.mayRead;
  if (!(endsSegment ? nodes.maySync(link) : nodes.mayFollow(link))) return session.waitDrained();
  observer?.toNode(link.id, "Sync");
  const pending = responses.expect("Sync", link, undefined);
  cache?.track(pending);
  out.forward(link, at, end);
  if (copyIn.mayRead) {
    pending.isRead = "maybe";
    return true;
  }
  cache?.checkOrphans(link);
  segment.endedOn(link);
  session.executions.onRequestSent(link, isLast);
  return true;
}

export function flush(
  { block, segment, out, primaryLink }: SyncContext,
  at: number,
  end: number,
): true {
  if (segment.isOpen) for (const link of segment.links) out.forward(link, at, end);
  else if (!block.isOffline) out.forward(block.link ?? primaryLink, at, end);
  return true;
}
