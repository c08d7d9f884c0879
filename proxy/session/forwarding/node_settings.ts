/**
 * Knows which of a session's own connections have its settings. A SET goes to the primary and to the nodes from which the
 * session reads at that time. So another node must not serve its reads later, and needs a new connection before it takes
 * the writes. Shared connections get the settings from their leases.
 */
import type { NodeId } from "../../../core/cluster/state.ts";
import type { StatementFacts } from "../../../core/sql/facts.ts";
import { isForSession, type RoutingSession } from "../../routing/session_routing.ts";
import type { NodeLink } from "../due_response.ts";
import { SettingLog } from "./setting_log.ts";

export interface SettingSession {
  /** By node id. */
  readonly links: readonly (NodeLink | undefined)[];
  readonly router: { readonly session: RoutingSession };
  /** Whether a SET may still have an effect. */
  readonly holdsSettings: boolean;
}

export class NodeSettings {
  readonly #session: SettingSession;
  readonly #log = new SettingLog();
  /** The nodes that have run a setting statement. */
  readonly #changed = new Set<NodeId>();
  /** The nodes that have missed one. That may be a setting which no standby accepts, and which its reads do not need. */
  readonly #lacking = new Set<NodeId>();
  /** Those among them that must not serve reads. */
  readonly #unfitForReads = new Set<NodeId>();

  constructor(session: SettingSession) {
    this.#session = session;
    session.router.session.nodesWithoutSettings = this.#unfitForReads;
  }

  /** Whether the present connection to this node has all settings. */
  areOn(node: NodeId): boolean {
    return !this.#lacking.has(node) && !this.#areOnPrimaryAlone;
  }

  /** A query string that gives a new connection all settings. Undefined when they are not known. */
  get sql(): string | undefined {
    return this.#areOnPrimaryAlone ? undefined : this.#log.sql;
  }

  /** Whether the primary may have settings that no statement in the log has made. */
  get #areOnPrimaryAlone(): boolean {
    const { holdsSettings, router } = this.#session;
    return holdsSettings && router.session.setOnPrimary === "session";
  }

  /** A text of the client has succeeded on these nodes. */
  noteDone(facts: StatementFacts, ranOn: readonly NodeLink[]): void {
    this.#log.noteDone(facts);
    if (facts.settingStatements.length === 0 && !isForSession(facts)) return;
    for (const link of this.#session.links) {
      if (link === undefined) continue;
      if (ranOn.includes(link)) this.#changed.add(link.id);
      else {
        this.#lacking.add(link.id);
        if (isForSession(facts)) this.#unfitForReads.add(link.id);
      }
    }
    this.noteReleased();
  }

  /** A message has failed, or the primary is lost. */
  noteFailure(): void {
    this.#log.doubt();
  }

  /** The primary has said that no transaction is open. */
  noteIdle(): void {
    this.#log.commit();
  }

  /** The session may have reset all its settings. Then only a node differs that has got some of them and has missed the reset. */
  noteReleased(): void {
    if (this.#session.holdsSettings) return;
    this.#log.clear();
    for (const node of [...this.#changed, ...this.#lacking])
      if (!this.#changed.has(node) || !this.#unfitForReads.has(node)) this.#forget(node);
  }

  /** A new connection to this node has all settings. */
  noteConnected(node: NodeId): void {
    this.#forget(node);
    if (this.#session.holdsSettings) this.#changed.add(node);
  }

  #forget(node: NodeId): void {
    for (const nodes of [this.#changed, this.#lacking, this.#unfitForReads]) nodes.delete(node);
  }
}
