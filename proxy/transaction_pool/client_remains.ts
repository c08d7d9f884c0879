/**
 * What one client has left on the connections that it shares. Its statements show on which nodes there may be
 * something. Unless they name all of it, the server then tells the settings, which follow the client, and whether
 * something ties the client to its connection.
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
  /** Each of the client's connections is given these. */
  settings: SessionSettings;
  learning: Promise<void> | undefined;
  followChanges(node: NodeId): NamedChanges | undefined;
  restorationAfter(facts: StatementFacts): Restoration | undefined;
}

interface Surroundings {
  readonly client: Client;
  readonly host: { readonly log: Log; terminate(error: PgpoolError): void };
  readonly pools: Pick<UserPools, "hiddenCode" | "user">;
  /** The settings in the client's start-up packet. */
  readonly startup: SessionSettings;
}

/** What the client has on its connection to one node. */
class OnNode {
  /** The client may have changed the server's session since the last check. */
  toExamine = false;
  /** Some of these changes are not among the connection's `NamedChanges`. */
  hasUnnamed = false;
  /** The connection may have settings of the application's own whose names pgpool does not know. */
  needsResetAll = false;
  /** The node has run a statement for this which the primary may not have run. */
  ranAlone = false;
  /** The client's own text shows that it may have set something. */
  setByText = false;
  /** What that text has set since the last check. */
  assignments: Assignments | undefined;
  /** Whether a statement of the transaction `unsettles`, and whether one of those `changesMeaning`. */
  isUnsettled = false;
  hasOtherMeaning = false;
  /** The reason why the client keeps the connection. */
  bond: string | undefined;
  /** A reason that lasts until the client disconnects. */
  lasting: string | undefined;
}

export class ClientRemains {
  /**
   * Whether any connection must be examined, is kept, or is unsettled. It is a field, as each query reads it.
   * While it is false, the questions about a node load no other object.
   */
  isNoted = false;
  readonly #with: Surroundings;
  /** Those with a bond are in the order in which they got it. */
  readonly #nodes = new Map<NodeId, OnNode>();
  #ownSettings: Set<string> | undefined;
  /**
   * A statement that was prepared with Parse may leave something in the session when SQL's EXECUTE
   * runs it.
   */
  #preparedLeaves = false;
  /** A statement that was prepared with SQL's PREPARE may do so when a Bind message executes it. */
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

  // ---------------------------------------------------------------- questions

  isToExamine(node: NodeId): boolean {
    return this.#noted(node)?.toExamine === true;
  }

  /** Whether this node must be examined, and another one too. */
  isToExamineWithOthers(node: NodeId): boolean {
    if (!this.isToExamine(node)) return false;
    for (const [id, { toExamine }] of this.#nodes) if (toExamine && id !== node) return true;
    return false;
  }

  /** Whether the client's known settings may lack one on this node that changes what a text means. */
  mayMeanOtherwise(node: NodeId): boolean {
    const noted = this.#noted(node);
    if (noted === undefined) return false;
    return noted.hasOtherMeaning || (noted.toExamine && (noted.hasUnnamed || noted.isUnsettled));
  }

  /** Whether the client keeps its connection to this node. */
  keeps(node: NodeId): boolean {
    return this.#noted(node)?.bond !== undefined;
  }

  /** Whether a text that is parsed there now has the same meaning for other clients. */
  isSettled(node: NodeId): boolean {
    return this.#noted(node)?.isUnsettled !== true && !this.keeps(node);
  }

  /** The first reason why the client keeps a connection. */
  get bond(): string | undefined {
    if (!this.isNoted) return undefined;
    for (const { bond } of this.#nodes.values()) if (bond !== undefined) return bond;
    return undefined;
  }

  // ---------------------------------------------------------------- what statements show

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

  /** Returns false when the changes cannot be followed on this connection. */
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

  /** Nothing runs on this node any more, and no transaction is open. Returns whether it must be examined now. */
  cameToRest(node: NodeId): boolean {
    const noted = this.#noted(node);
    if (noted === undefined) return false;
    const { toExamine } = noted;
    noted.toExamine = noted.isUnsettled = noted.hasOtherMeaning = false;
    this.#updateNoted();
    return toExamine;
  }

  // ---------------------------------------------------------------- what the server tells

  /**
   * Finds what the client has left. Until it is known, the client gets no other connection. When the
   * server cannot tell, a client that may have set something must not go on with other settings. If only its
   * present role may not ask, it keeps the connection to the primary.
   */
  examine(node: NodeId, server: ServerConnection, isPrimary: boolean): Promise<void> {
    const { client, host } = this.#with;
    const noted = this.#on(node);
    const { ranAlone, setByText, hasUnnamed, assignments } = noted;
    noted.ranAlone = noted.setByText = noted.hasUnnamed = false;
    noted.assignments = undefined;
    const changes = hasUnnamed ? undefined : server.changes;
    server.changes = undefined;
    // What all nodes have run counts as on the primary, where the transaction may have failed to commit.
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

  /** The server also tells what has changed in the database's functions. Only the primary is sure to have the newest views. */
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

  /** `lent`: the settings of the connection when the client got it. */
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
    // Settings that the client has reset have the values from its start-up packet.
    for (const [name, value] of startup.values) {
      if (!values.has(name)) values.set(name, value);
    }
    client.settings = settingsLike(found, values);
  }

  #learnBond(node: NodeId, found: string | undefined): void {
    const noted = this.#on(node);
    const bond = noted.lasting ?? found;
    if (bond === noted.bond) return;
    if (noted.bond === undefined) this.#nodes.delete(node); // the node becomes the last one
    this.#nodes.set(node, noted);
    noted.bond = bond;
    this.#updateNoted();
    const { log } = this.#with.host;
    if (bond === undefined)
      log.write("LOG", `session shares its connection to DB node ${node} again`);
    else log.write("LOG", `session keeps its connection to DB node ${node}: ${bond}`);
  }
}
