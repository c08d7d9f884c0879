/**
 * Tracks which connections have the session's settings under session pooling. A SET reaches only
 * the primary and the current read nodes. Other nodes must not serve later reads, and need a new
 * connection before becoming the primary. Under transaction pooling, leases apply the settings.
 */
import type { NodeId } from "../../../core/base/state.ts";
import type { StatementFacts } from "../../../core/sql/analysis/facts.ts";
import { type Holdings, holding, onAllNodes } from "../../../core/sql/analysis/holdings.ts";
import { discardsAll } from "../../../core/sql/syntax/statement.ts";
import { isForSession } from "../../routing/session_routing.ts";
import type { DueResponse, NodeLink } from "../protocol/due_response.ts";
import { holdingsAfter } from "../protocol/effects.ts";
import type { SessionRouter } from "../routing/router.ts";
import { factsOf } from "./due_statements.ts";
import { SettingLog } from "./setting_log.ts";

export interface SettingSession {
  /** By node id. */
  readonly links: readonly (NodeLink | undefined)[];
  readonly primaryLink: NodeLink;
  readonly router: SessionRouter;
  /** The kinds of settings changed by SET that may still be in effect. */
  readonly settingsHeld: Holdings;
}

export class NodeSettings {
  readonly #session: SettingSession;
  readonly #log = new SettingLog();
  /** The kinds of settings that each node has. */
  readonly #held = new Map<NodeId, Holdings>();
  /** The nodes whose settings may differ from the session's. */
  readonly #unfitForWrites = new Set<NodeId>();
  /**
   * The same, excluding nodes that lack only primary-only settings, such as a serializable default.
   */
  readonly #unfitForReads = new Set<NodeId>();
  /** Number of read node selections when the first node became stale. */
  #choices = 0;
  /** Whether the current transaction ran a session-level SET. */
  #hasOpenSet = false;

  constructor(session: SettingSession) {
    this.#session = session;
    session.router.session.nodesWithoutSettings = this.#unfitForReads;
  }

  /** Whether this node's connection can replace the primary's. */
  areOn(node: NodeId): boolean {
    return !(this.#hasPrimary ? this.#unfitForWrites : this.#unfitForReads).has(node);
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

  noteDone(facts: StatementFacts, ranOn: readonly NodeLink[]): void {
    const { router } = this.#session;
    this.#log.noteDone(facts, router.transaction.status !== "I", router.encoding);
    if (facts.settingStatements.length === 0 && !discardsAll(facts.statement)) return;
    this.#hasOpenSet = true;
    for (const { id } of ranOn)
      this.#held.set(id, holdingsAfter(this.#heldOn(id), facts) & onAllNodes);
    this.#markOthers(ranOn, isForSession(facts));
    this.#forgetEqualNodes();
  }

  /** A query of the client has succeeded on these nodes, and no rollback can undo it. */
  noteCommitted({ holdings, settingStatements }: StatementFacts, ranOn: readonly NodeLink[]): void {
    if (settingStatements.length === 0) return;
    for (const { id } of ranOn) this.#held.set(id, this.#heldOn(id) & ~holdings.releases);
    this.#forgetEqualNodes();
  }

  /** The query may have taken effect on these nodes, or been rolled back. */
  noteDoneInPart(facts: StatementFacts, ranOn: readonly NodeLink[]): void {
    this.#log.doubt();
    this.noteDone(facts, ranOn);
    this.#log.doubt();
  }

  /** An error seen by neither the client nor the primary rolls nothing back. */
  noteSettled(due: DueResponse): void {
    const { primaryLink, router } = this.#session;
    const { outcome, shows, main, completed } = due;
    const isLost = primaryLink.lost;
    if (!isLost && (outcome !== "failed" || (shows === "nothing" && main !== primaryLink))) return;
    const facts = shows === "all" ? factsOf(due) : undefined;
    this.#log.noteFailure({ facts, completed, inBlock: router.transaction.status !== "I", isLost });
  }

  /** The transaction may end in another way on the other nodes than on the primary. */
  noteDivided(): void {
    if (!this.#hasOpenSet) return;
    this.#markOthers([], true);
    this.#session.router.session.setOnPrimary = "session";
  }

  /** The primary reported that no transaction is open. */
  noteIdle(): void {
    this.#log.end();
    this.#hasOpenSet = false;
  }

  /** Called for a new connection on which `statements` were replayed. */
  noteConnected(node: NodeId): void {
    this.#held.set(node, this.#session.settingsHeld);
    this.#unfitForReads.delete(node);
    if (!this.#hasPrimary && this.#log.needsPrimary) this.#unfitForWrites.add(node);
    else this.#unfitForWrites.delete(node);
  }

  #heldOn(node: NodeId): Holdings {
    return this.#held.get(node) ?? holding.nothing;
  }

  #markOthers(ranOn: readonly NodeLink[], concernsReads: boolean): void {
    const { links, primaryLink, router } = this.#session;
    if (this.#unfitForReads.size === 0) this.#choices = router.session.choices;
    for (const link of links) {
      if (link === undefined || link === primaryLink || ranOn.includes(link)) continue;
      this.#unfitForWrites.add(link.id);
      if (concernsReads) this.#unfitForReads.add(link.id);
    }
  }

  /** Once the session has no settings, nodes without any are usable again. */
  #forgetEqualNodes(): void {
    const { settingsHeld, router } = this.#session;
    if (settingsHeld !== holding.nothing) return;
    for (const node of this.#unfitForWrites) {
      if (this.#heldOn(node) !== holding.nothing) continue;
      this.#unfitForWrites.delete(node);
      // Reselect the read node if this one was excluded last time.
      if (this.#unfitForReads.delete(node) && router.session.choices !== this.#choices)
        router.session.loadBalanceNode = undefined;
    }
  }
}
