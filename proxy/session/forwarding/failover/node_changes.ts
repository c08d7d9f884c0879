/** Moves a session to another primary or to a new connection. Both happen between transactions only. */
import type { NodeId } from "../../../../core/base/state.ts";
import type { SessionContext } from "../../handler/ports.ts";
import type { ByteSink, NodeLink } from "../../protocol/due_response.ts";
import type { NodeSettings } from "../node_settings.ts";

interface MovingSession extends SessionContext {
  readonly settings: NodeSettings | undefined;
}

/** Changes to the new primary, if there is one. Without a connection to it the session's next statement waits for one. */
export function followPrimary(session: MovingSession): void {
  const { router, replies, primaryLink: from } = session;
  const { primary } = router;
  if (primary === undefined || session.transaction.isOpen || (from.inSegment && !from.lost)) return;
  const link = replies.links[primary];
  const doubt = link?.lost === false ? doubtOfSettings(session, primary) : undefined;
  if (link !== undefined && doubt !== undefined) {
    if (link !== from) session.nodeLost(from, takesWrites(primary));
    session.nodeLost(link, doubt);
    return;
  }
  if (primary === from.id || session.nodes.awaitsExamination) return;
  // Terminate the session if it would lose state such as a temporary table.
  if (link === undefined ? mustLeave(session) : session.left === "state" && !from.lost) {
    session.nodeLost(from, takesWrites(primary));
    return;
  }
  if (link === undefined || link.lost || (from.lost && from.inSegment)) return;
  if (from.lost) replies.drop(from);
  sendWritesTo(session, link);
  router.followCluster();
}

/**
 * Resumes the waiting message. Inspects the old primary's settings first, or a client with an
 * endless pipeline would keep writing to it.
 */
export function examineBeforeLeaving(session: MovingSession, client: { answered(): void }): void {
  const { nodes, ports, primaryLink, replies, router } = session;
  if (!nodes.awaitsExamination || !primaryLink.isAtRest || router.primary === primaryLink.id) {
    client.answered();
    return;
  }
  ports.soon(() => {
    if (session.ended || !replies.empty) return;
    ports.leases?.examineNow();
    client.answered();
  });
}

/**
 * A connection dropped for this reason stays open: `Reconnection` uses it to look up the function
 * bodies.
 */
export const UNEXAMINED = "functions may have made settings that its connection lacks";

/**
 * Why this connection cannot become the primary link as is. Under transaction pooling, settings are
 * inspected after each call.
 */
function doubtOfSettings(session: MovingSession, node: NodeId): string | undefined {
  const { settings, router, nodes, primaryLink } = session;
  if (settings?.areOn(node) === false) return "its connection lacks settings of the session";
  const hasCalled = router.session.ran.size > 0 && !nodes.areShared;
  return hasCalled && node !== primaryLink.id ? UNEXAMINED : undefined;
}

const takesWrites = (node: NodeId): string => `DB node ${node} takes the writes now`;

/**
 * Whether the session must leave a former primary that still works, so that clients never write to
 * two servers.
 */
function mustLeave({ primaryLink: from, router, left, settings }: MovingSession): boolean {
  if (from.connection !== "sound" || !from.isAtRest || from.unexamined !== "nothing") return false;
  // A standby rejects writes, so the session may stay if moving would lose state.
  const areKnown = settings?.statements !== undefined && router.session.ran.size === 0;
  const losesNothing = left === "nothing" || (left === "settings" && areKnown);
  return !router.replaysWal || (losesNothing && router.cluster.primary !== undefined);
}

/**
 * Attaches a new connection that already has the session's settings. Requires that no response is
 * pending.
 */
export function adopt(session: MovingSession, id: NodeId, sink: ByteSink): NodeLink {
  const { replies, router, cache } = session;
  const before = replies.links[id];
  if (before !== undefined) replies.drop(before);
  const link = replies.attach(id, sink);
  link.touched = session.settings !== undefined; // the next client must not find these settings
  session.settings?.noteConnected(id);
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
