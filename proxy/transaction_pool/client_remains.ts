/**
 * Tracks a client's session state in transaction pooling. Statement analysis marks the nodes that
 * may have state. Unless the SQL names every change, the server is then inspected for settings,
 * which follow the client, and for objects that pin the connection.
 */

import type { PgpoolError } from "../../core/base/errors.ts";
import type { Log } from "../../core/base/ports.ts";
import type { NodeId } from "../../core/base/state.ts";
import type { StatementFacts } from "../../core/sql/analysis/facts.ts";
import type { NodeStatementLabel, Restoration } from "../session/handler/ports.ts";
import { maySet } from "../session/protocol/effects.ts";
import { Assignments } from "./assignments.ts";
import { changesMeaning, type Leaving, unsettles } from "./leaving.ts";
import type { NamedChanges } from "./named_changes.ts";
import {
  isAboutSettings,
  lastingBond,
  mayLoosen,
  ONLY_LOCKS,
  ownSettingsIn,
  type Remains,
  SessionStateLost,
  UNREADABLE,
} from "./remains.ts";
import { lacksRight, type ServerConnection } from "./server_connection.ts";
import { ISOLATION, ownNamesOf, type SessionSettings, settingsLike } from "./session_settings.ts";
import type { UserPools } from "./user_pools.ts";

interface Client {
  /** Applied to each connection that the client acquires. */
  settings: SessionSettings;
  learning: Promise<void> | undefined;
  followChanges(node: NodeId): NamedChanges | undefined;
  restorationAfter(facts: StatementFacts): Restoration | undefined;
}

interface Surroundings {
  readonly client: Client;
  readonly host: { readonly log: Log; terminate(error: PgpoolError): void };
  readonly pools: Pick<UserPools, "hiddenCode" | "user">;
  /** The settings in the startup packet. */
  readonly startup: SessionSettings;
}

class OnNode {
  /** Session state may have changed since the last inspection. */
  toExamine = false;
  /** Some of these changes are not among the connection's `NamedChanges`. */
  hasUnnamed = false;
  /** The connection may have custom settings with unknown names. */
  needsResetAll = false;
  /** The state comes from a statement that the primary may not have run. */
  ranAlone = false;
  /** The client's SQL itself may have changed a setting. */
  setByText = false;
  /** Assignments since the last inspection. */
  assignments: Assignments | undefined;
  /**
   * Whether a statement in this transaction `preventsParseSharing`, and whether it also
   * `affectsParsing`.
   */
  isUnsettled = false;
  hasOtherMeaning = false;
  bond: string | undefined;
  /** A pin reason that lasts until disconnect. */
  lasting: string | undefined;
}

export class ClientRemains {
  /**
   * Whether any node needs inspection, is pinned or cannot share parses. Cached because every query
   * reads it; while false, no per-node state is loaded.
   */
  isNoted = false;
  readonly #with: Surroundings;
  /** Pinned nodes are in pin order. */
  readonly #nodes = new Map<NodeId, OnNode>();
  #ownSettings: Set<string> | undefined;
  /** A statement prepared by Parse may change session state when SQL EXECUTE runs it. */
  #preparedLeaves = false;
  /** Likewise for one prepared by SQL PREPARE and run by Bind. */
  #preparedBySqlLeaves = false;

  constructor(surroundings: Surroundings) {
    this.#with = surroundings;
  }

  #noted(node: NodeId): OnNode | undefined {
    return this.isNoted ? this.#nodes.get(node) : undefined;
  }

  #on(node: NodeId): OnNode {
    let noted = this.#nodes.get(node);
    if (noted === undefined) {
      noted = new OnNode();
      this.#nodes.set(node, noted);
    }
    return noted;
  }

  #updateNoted(): void {
    this.isNoted = false;
    for (const { toExamine, isUnsettled, bond } of this.#nodes.values())
      this.isNoted ||= toExamine || isUnsettled || bond !== undefined;
  }

  // ---------------------------------------------------------------- accessors

  isToExamine(node: NodeId): boolean {
    return this.#noted(node)?.toExamine === true;
  }

  /** Whether this node and at least one other need inspection. */
  isToExamineWithOthers(node: NodeId): boolean {
    if (!this.isToExamine(node)) return false;
    for (const [id, { toExamine }] of this.#nodes) if (toExamine && id !== node) return true;
    return false;
  }

  /** Whether this node may have an untracked setting that affects parsing. */
  mayMeanOtherwise(node: NodeId): boolean {
    const noted = this.#noted(node);
    if (noted === undefined) return false;
    return noted.hasOtherMeaning || (noted.toExamine && (noted.hasUnnamed || noted.isUnsettled));
  }

  keeps(node: NodeId): boolean {
    return this.#noted(node)?.bond !== undefined;
  }

  /** Whether a statement parsed now is valid for other clients. */
  isSettled(node: NodeId): boolean {
    return this.#noted(node)?.isUnsettled !== true && !this.keeps(node);
  }

  /** The oldest pin reason. */
  get bond(): string | undefined {
    if (!this.isNoted) return undefined;
    for (const { bond } of this.#nodes.values()) if (bond !== undefined) return bond;
    return undefined;
  }

  // ---------------------------------------------------------------- statement tracking

  /** A statement is about to be sent to a node. */
  note(
    node: NodeId,
    label: NodeStatementLabel,
    sql: string,
    facts: StatementFacts,
    leaving: Leaving,
  ): void {
    const leaves = leaving === "text" || leaving === "named";
    if (leaves) this.#noteLeaving(node, sql, facts);
    const preparesBySql = label !== "Parse" && facts.prepares.length > 0;
    if (label === "Parse" || preparesBySql)
      this.#preparedLeaves ||= leaves || changesMeaning(facts);
    if (preparesBySql) this.#preparedBySqlLeaves ||= leaves;
    if (label === "Parse" || (preparesBySql && !facts.multiStatement)) return;
    this.#noteAssignments(node, sql, facts);
    if (unsettles(facts)) this.#noteUnsettled(node, facts);
    const executes =
      (this.#preparedLeaves && facts.executed.length > 0) ||
      (label === "Execute" && this.#preparedBySqlLeaves);
    const loosens = this.keeps(node) && mayLoosen(facts, sql);
    if (leaving === "nothing" && !executes && !loosens) return;
    const noted = this.#on(node);
    this.isNoted = noted.toExamine = true;
    noted.setByText ||= executes || maySet(facts);
    noted.ranAlone ||= facts.destination !== "both" && !facts.onlySettings;
    const isNamed = leaving === "named" || (leaving === "nothing" && facts.adds !== "anything");
    noted.hasUnnamed ||= !isNamed || executes || (loosens && noted.bond !== ONLY_LOCKS);
    noted.hasUnnamed ||= isAboutSettings(noted.bond) || !this.#noteNamed(node, facts, loosens);
  }

  #noteUnsettled(node: NodeId, facts: StatementFacts): void {
    const noted = this.#on(node);
    this.isNoted = noted.isUnsettled = true;
    noted.hasOtherMeaning ||= changesMeaning(facts);
  }

  /** Returns false if the changes cannot be tracked on this connection. */
  #noteNamed(node: NodeId, facts: StatementFacts, mayUnlock: boolean): boolean {
    const { client } = this.#with;
    const changes = client.followChanges(node);
    if (changes === undefined) return false;
    changes.note(facts.settingChanges);
    changes.note(client.restorationAfter(facts)?.changes ?? []);
    changes.asksLocks ||= mayUnlock || facts.adds === "locks";
    return true;
  }

  #noteAssignments(node: NodeId, sql: string, { settingChanges }: StatementFacts): void {
    if (settingChanges.length === 0) return;
    const noted = this.#on(node);
    noted.assignments ??= new Assignments();
    noted.assignments.note(settingChanges, sql);
  }

  #noteLeaving(node: NodeId, sql: string, facts: StatementFacts): void {
    for (const name of ownSettingsIn(facts, sql)) {
      this.#ownSettings ??= new Set();
      this.#ownSettings.add(name);
    }
    const lasting = lastingBond(facts, sql);
    if (lasting !== undefined) this.#on(node).lasting = lasting;
  }

  mustExamine(node: NodeId): void {
    const noted = this.#on(node);
    this.isNoted = noted.toExamine = noted.hasUnnamed = true;
  }

  ranUnknown(node: NodeId): void {
    this.mustExamine(node);
    this.#on(node).ranAlone = true;
  }

  /** Whether the connection needs a RESET ALL before another client gets it. The caller must then run that. */
  takeResetAll(node: NodeId): boolean {
    if (this.#nodes.get(node)?.needsResetAll !== true) return false;
    this.#on(node).needsResetAll = false;
    return true;
  }

  /** Called when the node is idle outside a transaction. Returns whether it needs inspection. */
  cameToRest(node: NodeId): boolean {
    const noted = this.#noted(node);
    if (noted === undefined) return false;
    const { toExamine } = noted;
    noted.toExamine = noted.isUnsettled = noted.hasOtherMeaning = false;
    this.#updateNoted();
    return toExamine;
  }

  // ---------------------------------------------------------------- inspection

  /**
   * Reads the session state; the client can use no other connection meanwhile. On failure, a client
   * that may have changed settings is terminated. If only its current role lacks the privilege, it
   * is pinned to the primary instead.
   */
  examine(node: NodeId, server: ServerConnection, isPrimary: boolean): Promise<void> {
    const { client, host } = this.#with;
    const noted = this.#on(node);
    const { ranAlone, setByText, hasUnnamed, assignments } = noted;
    noted.ranAlone = noted.setByText = noted.hasUnnamed = false;
    noted.assignments = undefined;
    const changes = hasUnnamed ? undefined : server.changes;
    server.changes = undefined;
    // For statements sent to all nodes the primary is authoritative, since its commit may have
    // failed.
    const isAuthoritative = ranAlone || isPrimary;
    const mayHaveSet = setByText || server.mayHaveOthers;
    const examine = async () => {
      const { settings } = server;
      try {
        const followed = changes && (await this.#examineNamed(node, server, changes));
        const remains = followed ?? (await this.#ask(node, server, isPrimary, assignments));
        if (isAuthoritative && remains.settings !== settings)
          this.#learn(remains.settings, settings, isPrimary);
        this.#learnBond(node, remains.bond);
      } catch (error) {
        if (isPrimary && lacksRight(error)) this.#learnBond(node, UNREADABLE);
        else if (isAuthoritative && mayHaveSet) host.terminate(new SessionStateLost(node));
        throw error;
      }
    };
    const examined = examine();
    const learning = Promise.allSettled([client.learning, examined]).then(() => {
      if (client.learning === learning) client.learning = undefined;
    });
    client.learning = learning;
    return examined;
  }

  async #examineNamed(node: NodeId, server: ServerConnection, changes: NamedChanges) {
    const after = await server.examineNamed(changes);
    if (after === undefined) return undefined;
    let bond = this.#nodes.get(node)?.bond;
    if (changes.asksLocks && bond === ONLY_LOCKS) bond = undefined;
    return { settings: after.settings, bond: bond ?? (after.hasLocks ? ONLY_LOCKS : undefined) };
  }

  /** Also refreshes the function cache. Only the primary is sure to have the latest views. */
  async #ask(
    node: NodeId,
    server: ServerConnection,
    isPrimary: boolean,
    assignments: Assignments | undefined,
  ): Promise<Remains> {
    this.#on(node).needsResetAll = true;
    const { pools, startup } = this.#with;
    const { hiddenCode, user } = pools;
    const known = hiddenCode.functionsOn(node);
    const own = new Set([...ownNamesOf(startup.values), ...(this.#ownSettings ?? [])]);
    const lent = ownNamesOf(server.settings.values);
    const ask = (hidden: boolean, functions: boolean) => {
      const suspected = [...new Set([...lent, ...known.settings])].filter((name) => !own.has(name));
      return server.examine({ own: [...own], suspected, hidden, functions }, user, assignments);
    };
    const { generation } = hiddenCode;
    const { settings, needsVersion, generation: ofFunctions } = known;
    const remains = await ask(isPrimary && !hiddenCode.isKnown, needsVersion);
    if (remains.hidden !== undefined) hiddenCode.learn(remains.hidden, generation);
    hiddenCode.isInReads = remains.hiddenInReads ?? hiddenCode.isInReads;
    if (needsVersion) {
      await known.learnVersion(remains.functionsVersion, ofFunctions, server);
      hiddenCode.summaries.learn(known, isPrimary);
    }
    await known.learnEffects(server);
    return known.settings.every((name) => settings.includes(name)) ? remains : ask(false, false);
  }

  /** `initial`: the connection's settings when it was acquired. */
  #learn(found: SessionSettings, lent: SessionSettings, isPrimary: boolean): void {
    const now = found.values;
    const { client, startup } = this.#with;
    const values = new Map(client.settings.values);
    // A statement may have changed a setting on one node only. The others must not undo that.
    for (const name of new Set([...lent.values.keys(), ...now.keys()])) {
      const [value, given] = [now.get(name), lent.values.get(name)];
      const isOlder = !isPrimary && (values.get(name) !== given || name === ISOLATION);
      if (value === given || isOlder) continue;
      if (value === undefined) values.delete(name);
      else values.set(name, value);
    }
    // Reset settings revert to their startup packet values.
    for (const [name, value] of startup.values) {
      if (!values.has(name)) values.set(name, value);
    }
    client.settings = settingsLike(found, values);
  }

  #learnBond(node: NodeId, found: string | undefined): void {
    const noted = this.#on(node);
    const bond = noted.lasting ?? found;
    if (bond === noted.bond) return;
    if (noted.bond === undefined) this.#nodes.delete(node); // move it to the end
    this.#nodes.set(node, noted);
    noted.bond = bond;
    this.#updateNoted();
    const { log } = this.#with.host;
    if (bond === undefined)
      log.write("LOG", `session shares its connection to DB node ${node} again`);
    else log.write("LOG", `session keeps its connection to DB node ${node}: ${bond}`);
  }
}
