/** Moves a session to another primary or to a new connection. The old one must have no transaction. */

import type { NodeId } from "../../../../../core/base/state.ts";
import type { ByteSink, NodeLink } from "../../../../protocol/pending_response.ts";
import type { TransactionBlock } from "../../../../transaction/transaction_block.ts";
import type { NodeSettings } from "../../connections/node_settings.ts";
import type { SessionNodes } from "../../connections/nodes.ts";
import type { SessionCore } from "../../queue/session_core.ts";
import type { ConnectionLosses } from "./connection_losses.ts";

export type NodeChangesContext = Pick<
  SessionCore,
  | "ports"
  | "router"
  | "responses"
  | "transaction"
  | "cache"
  | "primaryLink"
  | "ended"
  | "stateLevel"
> & {
  readonly nodes: SessionNodes;
  readonly losses: ConnectionLosses;
  readonly block: TransactionBlock;
  readonly settings: NodeSettings;
};

/** Changes to the new primary, if there is one. Without a connection to it the session's next statement waits for one. */
export function followPrimary(session: NodeChangesContext): void {
  const { router, responses, primaryLink: from } = session;
  const { primary } = router;
  if (primary === undefined || (from.inSegment && !from.lost)) return;
  if (session.transaction.isOpen && !session.block.isMovable) return;
  if (session.transaction.isOpen && session.block.link === from) return;
  const link = responses.links[primary];
  const mismatch = link?.lost === false ? settingsMismatch(session, link) : undefined;
  if (link !== undefined && mismatch !== undefined) {
    if (link !== from) session.losses.lost(from, newPrimaryReason(primary));
    link.awaitsFunctionCheck = mismatch === "function_calls";
    session.losses.lost(link, mismatchReasons[mismatch]);
    return;
  }
  if (primary === from.id || session.nodes.awaitsInspection) return;
  // Terminate the session if it would lose state such as a temporary table.
  if (link === undefined ? mustSwitch(session) : session.stateLevel === "state" && !from.lost) {
    session.losses.lost(from, newPrimaryReason(primary));
    return;
  }
  if (link === undefined || link.lost || (from.lost && from.inSegment)) return;
  if (from.lost) responses.drop(from);
  setPrimary(session, link);
  router.followCluster();
}

/**
 * Resumes the waiting message. Inspects the old primary's settings first, or a client with an
 * endless pipeline would keep writing to it.
 */
export function inspectBeforeSwitch(session: NodeChangesContext, client: { onIdle(): void }): void {
  const { nodes, ports, primaryLink, responses, router } = session;
  if (!nodes.awaitsInspection || !primaryLink.isQuiescent || router.primary === primaryLink.id) {
    client.onIdle();
    return;
  }
  ports.soon(() => {
    if (session.ended || !responses.empty) return;
    ports.leases?.inspectNow();
    client.onIdle();
  });
}

const mismatchReasons = {
  missed_set: "its connection lacks settings of the session",
  function_calls: "functions may have changed settings that its connection lacks",
} as const;

/**
 * Why this connection cannot become the primary link as is. In a shared pool, the leases check
 * the effects of functions.
 */
function settingsMismatch(
  session: NodeChangesContext,
  link: NodeLink,
): keyof typeof mismatchReasons | undefined {
  const { settings, router, nodes, primaryLink } = session;
  if (!settings.areAvailableTo(link)) return "missed_set";
  const hasCalled = router.session.executedFunctions.size > 0 && !nodes.isPooled;
  return hasCalled && link !== primaryLink ? "function_calls" : undefined;
}

const newPrimaryReason = (node: NodeId): string => `DB node ${node} is now the primary`;

/**
 * Whether the session must leave a former primary that still works, so that clients never write to
 * two servers.
 */
function mustSwitch({
  primaryLink: from,
  router,
  stateLevel,
  settings,
}: NodeChangesContext): boolean {
  if (from.connection !== "open" || !from.isQuiescent || from.uninspected !== "nothing")
    return false;
  // A standby rejects writes, so the session may stay if moving would lose state.
  const areKnown = settings.statements !== undefined && router.session.executedFunctions.size === 0;
  const losesNothing = stateLevel === "nothing" || (stateLevel === "settings" && areKnown);
  return !router.replaysWal || (losesNothing && router.cluster.primary !== undefined);
}

/**
 * Attaches a new connection that already has the session's settings. Requires that no response is
 * pending.
 */
export function adopt(session: NodeChangesContext, id: NodeId, sink: ByteSink): NodeLink {
  const { responses, router, cache } = session;
  const before = responses.links[id];
  if (before !== undefined) responses.drop(before);
  const link = responses.attach(id, sink);
  router.onNodeReconnected(id);
  cache?.onConnected(link);
  if (before === responses.primaryLink) setPrimary(session, link);
  session.settings.onConnected(link);
  return link;
}

function setPrimary({ responses, ports }: NodeChangesContext, link: NodeLink): void {
  const from = responses.primaryLink;
  responses.primaryLink = link;
  ports.servers.primaryMoved(from, link);
}
