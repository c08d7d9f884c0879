/**
 * Knows which of a session's own connections have its settings. A SET goes to the primary and to the nodes from which the
 * session reads at that time. So another node must not be chosen for its reads later, and needs a new connection before it
 * takes the writes. Shared connections get the settings from their leases.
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
  /** The kinds of settings that a SET has made, and that may still have an effect. */
  readonly settingsHeld: Holdings;
}

export class NodeSettings {
  readonly #session: SettingSession;
  readonly #log = new SettingLog();
  /** The kinds of settings that each node has. */
  readonly #held = new Map<NodeId, Holdings>();
  /** The nodes whose settings may differ from the session's. */
  readonly #unfitForWrites = new Set<NodeId>();
  /** The same without the nodes that only lack what no standby gets, such as a serializable default. */
  readonly #unfitForReads = new Set<NodeId>();
  /** How often the node for reads had been chosen when the first node became unfit for them. */
  #choices = 0;
  /** Whether the present transaction has had a SET for the session. */
  #hasOpenSet = false;

  constructor(session: SettingSession) {
    this.#session = session;
    session.router.session.nodesWithoutSettings = this.#unfitForReads;
  }

  /** Whether the session's connection to this node can take the place of that to the primary. */
  areOn(node: NodeId): boolean {
    return !(this.#hasPrimary ? this.#unfitForWrites : this.#unfitForReads).has(node);
  }

  /** The statements that give a new connection the settings. Undefined when they are not known. */
  get statements(): readonly string[] | undefined {
    return this.#log.statementsFor(this.#hasPrimary ? "primary" : "standby");
  }

  /** Without a primary the session goes on with a standby. */
  get #hasPrimary(): boolean {
    const { router } = this.#session;
    return !router.replaysWal || router.cluster.primary !== undefined;
  }

  /** A text of the client has succeeded on these nodes. */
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

  /** A text of the client may have succeeded on these nodes, or may have been undone. */
  noteDoneInPart(facts: StatementFacts, ranOn: readonly NodeLink[]): void {
    this.#log.doubt();
    this.noteDone(facts, ranOn);
    this.#log.doubt();
  }

  /** A message was answered. An error that neither the client nor the primary has had undoes nothing. */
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

  /** The primary has said that no transaction is open. */
  noteIdle(): void {
    this.#log.end();
    this.#hasOpenSet = false;
  }

  /** The session has another connection to this node, which has got the settings that `statements` make. */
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

  /** When the session has no settings any more, each node without any is fit again. */
  #forgetEqualNodes(): void {
    const { settingsHeld, router } = this.#session;
    if (settingsHeld !== holding.nothing) return;
    for (const node of this.#unfitForWrites) {
      if (this.#heldOn(node) !== holding.nothing) continue;
      this.#unfitForWrites.delete(node);
      // The node for reads is chosen again if this one was left out of the last choice.
      if (this.#unfitForReads.delete(node) && router.session.choices !== this.#choices)
        router.session.loadBalanceNode = undefined;
    }
  }
}
