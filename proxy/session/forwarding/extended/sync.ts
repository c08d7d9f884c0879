/** The client's Sync and Flush: chooses the nodes that get them. */

import type { NodeLink } from "../../protocol/pending_response.ts";
import type { SessionContext } from "../context.ts";

/** Logs a message sent to these nodes, except those with a deferred BEGIN. */
export function observe(
  { observer, nodes }: SessionContext,
  links: readonly NodeLink[],
  statement: string,
): void {
  if (observer === undefined) return;
  for (const link of nodes.begun(links)) observer.toNode(link.id, statement);
}

/** Whether a no-op Sync may have to wait for a new primary or a pooled connection. */
function wouldWait(session: SessionContext): boolean {
  const { ports, primaryLink, responses, transaction } = session;
  if (!responses.empty || transaction.isOpen) return false;
  if (primaryLink.lost || session.hasFailedBegin) return true;
  // A canceled statement leaves the wait queue only after the messages behind it are handled.
  return ports.leases?.isFree(primaryLink.id) === true || ports.leases?.isWaiting === true;
}

/** Ends the segment on its nodes. */
export function sync(session: SessionContext, at: number, end: number): boolean {
  const { segment } = session;
  const open = segment.linksForSync;
  // When pgpool itself has sent the error, no node needs a Sync.
  if (open.length === 0 && (segment.discarding || wouldWait(session))) {
    segment.onClientSync();
    session.responses.sendReady();
    return true;
  }
  segment.onClientSync();
  const duringCopy = session.copyIn.mayRead;
  if (duringCopy && session.copyIn.reading) {
    observe(session, session.copyIn.links, "Sync");
    session.out.forwardAll(session.copyIn.links, at, end);
    return true;
  }
  const links = duringCopy
    ? session.copyIn.links
    : open.length === 0
      ? session.nodes.primaryOnly
      : open;
  const main = session.nodes.mainOf(links);
  const endsSegment = open.length > 0 && !duringCopy;
  const maySend = endsSegment
    ? session.nodes.maySync(links, main) || (links.length > 1 && segment.dependsOnPrimaryAlone)
    : session.nodes.mayFollow(links, main, "nothing");
  if (!maySend) return session.waitDrained();
  if (endsSegment) session.nodes.deferred?.sync(links);
  session.nodes.deferred?.onSync();
  observe(session, links, "Sync");
  const pending = session.responses.expect("Sync", main, links, undefined);
  session.cache?.track(pending);
  if (duringCopy) pending.isRead = "maybe";
  session.out.forwardAll(links, at, end);
  if (!duringCopy) session.cache?.checkOrphans(links);
  if (segment.endsTransaction) session.nodes.blockNext();
  if (duringCopy) return true;
  segment.ended(links);
  session.nodeTransactions.requestSent();
  return true;
}

export function flush({ segment, nodes, out }: SessionContext, at: number, end: number): boolean {
  out.forwardAll(segment.isOpen ? segment.links : nodes.primaryOnly, at, end);
  return true;
}
