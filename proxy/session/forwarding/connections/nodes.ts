/**
 * Decides whether a message may be sent to a node now. Messages are pipelined only while they go to
 * the same node, which keeps their order.
 */

import type { NodeId } from "../../../../core/base/state.ts";
import type { StatementAnalysis } from "../../../../core/sql/analysis/statement_analysis.ts";
import { mayDropNames } from "../../../protocol/effects.ts";
import type { NodeLink } from "../../../protocol/pending_response.ts";
import { FAILED, IDLE } from "../../../protocol/pending_response.ts";
import { Pipeline } from "../queue/pipeline.ts";
import type { Segment } from "../queue/segment.ts";
import type { SessionCore } from "../queue/session_core.ts";
import type { NodeSettings } from "./node_settings.ts";

type NodesContext = Pick<
  SessionCore,
  "ports" | "router" | "responses" | "transaction" | "cache" | "primaryLink"
> & {
  readonly settings: NodeSettings;
  readonly segment: Segment;
};

export class SessionNodes {
  readonly #session: NodesContext;
  /** Which messages must wait until no responses are pending. */
  #blocked: "nothing" | "statements" | "all" = "nothing";
  /** Whether the last connection was requested for a routed statement, which had to wait for it. */
  hasQueuedStatement = false;

  constructor(session: NodesContext) {
    this.#session = session;
  }

  // ---------------------------------------------------------------- links

  /** The primary's link stands in for a node that the session lacks. */
  linkTo(node: NodeId): NodeLink {
    const { responses } = this.#session;
    return responses.links[node] ?? responses.primaryLink;
  }

  /** The first link that is still connected, preferring the primary's, which is also the fallback. */
  aliveOf(links: readonly NodeLink[]): NodeLink {
    const { links: attached, primaryLink } = this.#session.responses;
    if (links.includes(primaryLink)) return primaryLink;
    return links.find((link) => attached[link.id] === link) ?? primaryLink;
  }

  /** Whether the link is still connected and can run an internal query now. */
  canQuery(link: NodeLink): boolean {
    const isAttached = this.#session.responses.links[link.id] === link && !link.lost;
    return isAttached && !link.skipping && link.status !== FAILED && !this.mayReplayOwnLock(link);
  }

  replaysLocks(link: NodeLink): boolean {
    return link !== this.#session.primaryLink && this.#session.router.replaysWal;
  }

  /** Whether a Parse or Describe on this node could wait for the client's own ACCESS EXCLUSIVE lock. */
  mayReplayOwnLock(link: NodeLink): boolean {
    const { segment, transaction } = this.#session;
    if (!this.replaysLocks(link) || transaction.block.isMovable) return false;
    if (transaction.status === "I") return segment.staysOnPrimary;
    return transaction.mayHaveLocked;
  }

  /** Whether the connections come from a shared pool. */
  get isPooled(): boolean {
    return this.#session.ports.leases !== undefined;
  }

  /** Whether the session must stay on its primary until the settings there are inspected. */
  get awaitsInspection(): boolean {
    const { id, lost } = this.#session.primaryLink;
    return !lost && this.#session.ports.leases?.state.awaitsInspection(id) === true;
  }

  // ---------------------------------------------------------------- ordering

  /**
   * Whether a message may be sent to this node now, about the given statement if any. Acquires the
   * connection and gives it the session's settings.
   */
  mayFollow(link: NodeLink, analysis?: StatementAnalysis): boolean {
    const { ports, responses, settings } = this.#session;
    if (link.lost && (this.#needsPrimary(link) || link.uncheckedLoss !== undefined)) return false;
    if (responses.empty) {
      const isAcquired = ports.leases?.acquire(link);
      this.hasQueuedStatement = isAcquired === false && analysis !== undefined;
      return isAcquired ?? settings.applyTo(link);
    }
    if (this.#blocked === "all" || !responses.isOnlyPendingOn(link)) return false;
    if (!settings.areOn(link)) return false;
    if (analysis !== undefined && this.#isAdmitted(analysis)) return true;
    responses.pipeline = undefined;
    return this.#blocked === "nothing";
  }

  /** Routing still sees the old transaction, so a read would miss its standby or the query cache. */
  #isAdmitted(analysis: StatementAnalysis): boolean {
    const { cache, primaryLink, responses, router, transaction } = this.#session;
    if (responses.pipeline?.admits(analysis) !== true) return false;
    if (analysis.statement.kind !== "select" || analysis.destination === "primary") return true;
    const mayUseStandby = router.rules.loadBalance && router.loadBalanceNode !== primaryLink.id;
    return cache === undefined && (!mayUseStandby || transaction.pendingBoundary === "begin");
  }

  /** Like `mayFollow`, for a Sync, which is allowed even while statements are blocked. */
  maySync(link: NodeLink): boolean {
    const { responses } = this.#session;
    if (responses.empty) return this.mayFollow(link);
    return this.#blocked !== "all" && responses.isOnlyPendingOn(link);
  }

  /**
   * For a message whose route is not known yet. Acquires a connection to the primary, unless the
   * client is using one on any node.
   */
  acquireAny(): boolean {
    const { ports, primaryLink, responses } = this.#session;
    const { leases } = ports;
    if (leases === undefined || !responses.empty) return true;
    const isInUse = (link: NodeLink | undefined) =>
      link !== undefined && link !== primaryLink && !link.isQuiescent && !leases.isFree(link.id);
    if (responses.links.some(isInUse)) return true;
    return primaryLink.lost ? !this.#needsPrimary(primaryLink) : leases.acquire(primaryLink);
  }

  /** Whether the message must wait for the next primary, since it is no part of a transaction on this lost one. */
  #needsPrimary(lost: NodeLink): boolean {
    const { ports, primaryLink, responses } = this.#session;
    if (lost !== primaryLink || lost.inSegment) return false;
    if (!responses.empty) return true; // a pending response may end that transaction
    if (lost.status !== IDLE) return false;
    ports.servers.primaryNeeded();
    return true;
  }

  /** Call when a statement is sent for execution. `isFollowed`: more input has arrived. */
  onExecute(analysis: StatementAnalysis, link: NodeLink, isFollowed: boolean): void {
    const { primaryLink, responses, transaction } = this.#session;
    if (mayDropNames(analysis)) {
      this.blockNext();
      const isHealthy = link.connection === "open" && !link.skipping;
      if (isFollowed && isHealthy && link === primaryLink && !transaction.block.isReplayable)
        responses.pipeline ??= new Pipeline();
    }
    responses.pipeline?.onExecute(analysis);
  }

  /**
   * Blocks messages until no responses are pending. `statements` still allows the Sync and whatever
   * a `Pipeline` admits.
   */
  blockNext(what: "statements" | "all" = "statements"): void {
    if (this.#blocked !== "all") this.#blocked = what;
  }

  onDrained(): void {
    this.#blocked = "nothing";
  }
}
