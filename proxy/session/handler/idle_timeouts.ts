/**
 * Keeps idle_in_transaction_session_timeout from firing on one server while the client is active on
 * another. PostgreSQL stops the timer on any message and restarts it at ReadyForQuery. So Flush,
 * which has no response, stops it, and Sync starts it.
 */

import { flushMessage } from "../protocol/internal_messages.ts";
import { IDLE, type NodeLink } from "../protocol/pending_response.ts";

/** What the timers need of a `RequestHandler`. */
export interface TimedNodes {
  readonly links: readonly (NodeLink | undefined)[];
  readonly primaryLink: NodeLink;
  /** Whether reads may be served from the query cache. */
  readonly usesQueryCache: boolean;
  /** False if one server is known to run the whole transaction, so its timer is correct. */
  readonly mayHaveIdleNodes: boolean;
  /** Whether the session would end if this node ended the transaction. */
  dependsOn(link: NodeLink): boolean;
  /** Sends each of these nodes a Sync while the client waits for nothing. False when the client's segment is open. */
  syncIdle(links: readonly NodeLink[]): boolean;
}

function idleInTransaction(nodes: TimedNodes): readonly NodeLink[] {
  const isIdle = (link: NodeLink) =>
    link.status !== IDLE && link.connection === "open" && !link.busy && !link.inSegment;
  return nodes.links.filter(
    (link): link is NodeLink => link !== undefined && isIdle(link) && nodes.dependsOn(link),
  );
}

/** Returns whether a timer was stopped. `isMidMessage`: the primary may have got a part of a message of a failed COPY. */
export function stopIdleTimers(nodes: TimedNodes, isMidMessage: boolean): boolean {
  // A single server runs all statements itself, so its timer is right.
  if (nodes.links.filter(Boolean).length < 2 && !nodes.usesQueryCache) return false;
  const links = idleInTransaction(nodes).filter(
    (link) => !isMidMessage || link !== nodes.primaryLink,
  );
  for (const link of links) link.sink.send(flushMessage);
  return links.length > 0;
}

/** Returns false when that must be tried again later. */
export function startIdleTimers(nodes: TimedNodes): boolean {
  const links = idleInTransaction(nodes);
  return links.length === 0 || nodes.syncIdle(links);
}
