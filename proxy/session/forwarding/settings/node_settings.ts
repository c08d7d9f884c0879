/**
 * Tracks which connections have the session's settings in the slot pool. A SET reaches only
 * the primary and the current read nodes. Other nodes must not serve later reads, and need a new
 * connection before becoming the primary. In a shared pool, leases apply the settings.
 */
import type { NodeId } from "../../../../core/base/state.ts";
import type { StatementAnalysis } from "../../../../core/sql/analysis/analyze.ts";
import {
  onAllNodes,
  type SessionStateFlags,
  stateFlag,
} from "../../../../core/sql/analysis/session_state_flags.ts";
import { discardsAll } from "../../../../core/sql/syntax/statement.ts";
import { setsSessionScope } from "../../../routing/session_routing.ts";
import { stateFlagsAfter } from "../../protocol/effects.ts";
import type { NodeLink, PendingResponse } from "../../protocol/pending_response.ts";
import type { SessionRouter } from "../../router/router.ts";
import { analysisOfPending } from "../responses/pending_statements.ts";
import { SettingLog } from "./setting_log.ts";

export interface SettingSession {
  /** By node id. */
  readonly links: readonly (NodeLink | undefined)[];
  readonly primaryLink: NodeLink;
  readonly router: SessionRouter;
  /** The kinds of settings changed by SET that may still be in effect. */
  readonly activeSettings: SessionStateFlags;
}

export class NodeSettings {
  readonly #session: SettingSession;
  readonly #log = new SettingLog();
  /** The kinds of settings that each node has. */
  readonly #flags = new Map<NodeId, SessionStateFlags>();
  /** The nodes whose settings may differ from the session's. */
  readonly #staleForWrites = new Set<NodeId>();
  /**
   * The same, excluding nodes that lack only primary-only settings, such as a serializable default.
   */
  readonly #staleForReads = new Set<NodeId>();
  /** Number of read node selections when the first node became stale. */
  #choices = 0;
  /** Whether the current transaction ran a session-level SET. */
  #hasOpenSet = false;

  constructor(session: SettingSession) {
    this.#session = session;
    session.router.session.nodesWithoutSettings = this.#staleForReads;
  }

  /** Whether this node's connection can replace the primary's. */
  areOn(node: NodeId): boolean {
    return !(this.#hasPrimary ? this.#staleForWrites : this.#staleForReads).has(node);
  }

  /** The statements that give a new connection the settings. Undefined when they are not known. */
  get statements(): readonly string[] | undefined {
    return this.#log.statementsFor(this.#hasPrimary ? "primary" : "standby");
  }

  /** Without a primary the session continues on a standby. */
  get #hasPrimary(): boolean {
    const { router } = this.#session;
    return !router.replaysWal || router.cluster.primary !== undefined;
  }

  onSuccess(analysis: StatementAnalysis, ranOn: readonly NodeLink[]): void {
    const { router } = this.#session;
    this.#log.onSuccess(analysis, router.transaction.status !== "I", router.encoding);
    if (analysis.settingStatements.length === 0 && !discardsAll(analysis.statement)) return;
    this.#hasOpenSet = true;
    for (const { id } of ranOn)
      this.#flags.set(id, stateFlagsAfter(this.#flagsOn(id), analysis) & onAllNodes);
    this.#markOthers(ranOn, setsSessionScope(analysis));
    this.#clearStaleNodes();
  }

  /** A query of the client has succeeded on these nodes, and no rollback can undo it. */
  onCommitted(
    { stateFlags, settingStatements }: StatementAnalysis,
    ranOn: readonly NodeLink[],
  ): void {
    if (settingStatements.length === 0) return;
    for (const { id } of ranOn) this.#flags.set(id, this.#flagsOn(id) & ~stateFlags.releases);
    this.#clearStaleNodes();
  }

  /** The query may have taken effect on these nodes, or been rolled back. */
  onPartialSuccess(analysis: StatementAnalysis, ranOn: readonly NodeLink[]): void {
    this.#log.invalidate();
    this.onSuccess(analysis, ranOn);
    this.#log.invalidate();
  }

  /** An error seen by neither the client nor the primary rolls nothing back. */
  onComplete(pending: PendingResponse): void {
    const { primaryLink, router } = this.#session;
    const { outcome, visibility, main, completed } = pending;
    const isLost = primaryLink.lost;
    if (!isLost && (outcome !== "failed" || (visibility === "nothing" && main !== primaryLink)))
      return;
    const analysis = visibility === "all" ? analysisOfPending(pending) : undefined;
    this.#log.onFailure({
      analysis,
      completed,
      inBlock: router.transaction.status !== "I",
      isLost,
    });
  }

  /** The transaction may end in another way on the other nodes than on the primary. */
  onDiverged(): void {
    if (!this.#hasOpenSet) return;
    this.#markOthers([], true);
    this.#session.router.session.setOnPrimary = "session";
  }

  /** The primary reported that no transaction is open. */
  onIdle(): void {
    this.#log.end();
    this.#hasOpenSet = false;
  }

  /** Called for a new connection on which `statements` were replayed. */
  onConnected(node: NodeId): void {
    this.#flags.set(node, this.#session.activeSettings);
    this.#staleForReads.delete(node);
    if (!this.#hasPrimary && this.#log.needsPrimary) this.#staleForWrites.add(node);
    else this.#staleForWrites.delete(node);
  }

  #flagsOn(node: NodeId): SessionStateFlags {
    return this.#flags.get(node) ?? stateFlag.nothing;
  }

  #markOthers(ranOn: readonly NodeLink[], affectsReads: boolean): void {
    const { links, primaryLink, router } = this.#session;
    if (this.#staleForReads.size === 0) this.#choices = router.session.selectionCount;
    for (const link of links) {
      if (link === undefined || link === primaryLink || ranOn.includes(link)) continue;
      this.#staleForWrites.add(link.id);
      if (affectsReads) this.#staleForReads.add(link.id);
    }
  }

  /** Once the session has no settings, nodes without any are usable again. */
  #clearStaleNodes(): void {
    const { activeSettings, router } = this.#session;
    if (activeSettings !== stateFlag.nothing) return;
    for (const node of this.#staleForWrites) {
      if (this.#flagsOn(node) !== stateFlag.nothing) continue;
      this.#staleForWrites.delete(node);
      // Reselect the read node if this one was excluded last time.
      if (this.#staleForReads.delete(node) && router.session.selectionCount !== this.#choices)
        router.session.loadBalanceNode = undefined;
    }
  }
}
