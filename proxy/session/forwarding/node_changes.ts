/** Moves a session to another primary or to a new connection. Both happen between transactions only. */
import type { NodeId } from "../../../core/cluster/state.ts";
import type { ByteSink, NodeLink } from "../due_response.ts";
import type { SessionContext } from "../ports.ts";

/** Changes to the new primary, if there is one and the session is connected to it. */
export function followPrimary(session: SessionContext): void {
  const { router, replies, primaryLink: from } = session;
  const { primary } = router;
  if (primary === undefined || primary === from.id || session.transaction.isOpen) return;
  const link = replies.links[primary];
  if (link === undefined || link.lost || (from.lost && from.inSegment)) return;
  if (from.lost) replies.drop(from);
  sendWritesTo(session, link);
  router.followCluster();
}

/** Uses this connection to the node from now on. No answer may be expected. */
export function adopt(session: SessionContext, id: NodeId, sink: ByteSink): NodeLink {
  const { replies, router, cache } = session;
  const before = replies.links[id];
  if (before !== undefined) replies.drop(before);
  const link = replies.attach(id, sink);
  router.regained(id);
  cache?.connected(link);
  if (before === replies.primaryLink) sendWritesTo(session, link);
  return link;
}

function sendWritesTo({ replies, ports }: SessionContext, link: NodeLink): void {
  const from = replies.primaryLink;
  replies.primaryLink = link;
  ports.primaryMoved(from, link);
}
