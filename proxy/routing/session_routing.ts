/** Per-session routing state and the functions that update it after each statement. No I/O. */

import { emptyMap, emptySet, ownMap } from "../../core/base/shared_empty.ts";
import type { NodeId } from "../../core/base/state.ts";
import type {
  SetsHere,
  StatementFacts,
  TransactionControl,
} from "../../core/sql/analysis/facts.ts";
import { areOnlyJit, mayBeRole } from "../../core/sql/analysis/setting_changes.ts";
import { endOf } from "../../core/sql/analysis/transaction_end.ts";
import { discardsAll } from "../../core/sql/syntax/statement.ts";
import type { CatalogLookups } from "./catalog_lookups.ts";
import { ClientTransaction } from "./client_transaction.ts";
import { callsWriter } from "./functions.ts";
import { noStatements, type PreparedStatements } from "./prepared_statements.ts";
import {
  dateRan,
  endRan,
  keepRan,
  noteRan,
  noteSetByBlock,
  type SettingsMade,
} from "./ran_functions.ts";
import type { RoutingRules } from "./rules.ts";
import { effectOnDefaults } from "./transaction_defaults.ts";

/** Transaction and session state in one object, since every routing decision reads both. */
export class RoutingSession extends ClientTransaction implements SettingsMade {
  readonly user: string;
  readonly database: string;
  /** From the startup packet. A later SET is ignored. */
  readonly applicationName: string;
  readonly protocolMajor: number;
  readonly statements: PreparedStatements;

  /** Undefined until a statement needs it. */
  loadBalanceNode: NodeId | undefined;
  /** Transaction pooling: the seed of the first node selection, reused when the nodes change. */
  readonly lot: number;
  readonly sharesConnections: boolean;
  /** The number of load-balance node selections. */
  choices = 0;
  /** Nodes of the cluster to which this session has no connection. */
  lostNodes: Set<NodeId> = emptySet;
  /**
   * Nodes whose connection missed a SET. In transaction pooling this applies only until the
   * primary's settings are queried.
   */
  nodesWithoutSettings: ReadonlySet<NodeId> = emptySet;

  /** Whether there was a write, as disable_load_balance_on_write defines it. */
  writing = false;
  /** The default isolation level of the session; "unknown" when it may have changed. */
  defaultIsolation: ClientTransaction["isolation"] = "unknown";
  /** The client may have changed the defaults of transactions, which standbys need not have. */
  mayHaveDefaults = false;
  /**
   * The login made SERIALIZABLE the default on standbys too, so they cannot run reads outside a
   * transaction block.
   */
  readonly startsSerializable: boolean;

  /** Settings that only the primary has. Reads must go there too. (In Pgpool-II they go to any node.) */
  setOnPrimary: SetsHere = "nothing";
  ran: SettingsMade["ran"] = emptyMap;
  mayHaveCreated = false;
  /** The session has set a role, possibly on the primary only. */
  hasSetRole = false;

  /** check_temp_table = trace. */
  tracedTables: Map<string, "creating" | "created" | "dropping"> = emptyMap;

  /** For dml_adaptive: the tables that the transaction block has written, in lower case. */
  dmlTables: Set<string> = emptySet;

  /** For dml_adaptive_global: tables changed in this transaction and not committed yet. */
  changedTables: Set<string> = emptySet;

  constructor(
    client: {
      readonly user: string;
      readonly database: string;
      readonly applicationName?: string;
      readonly protocolMajor?: number;
      readonly startsSerializable?: boolean;
      readonly lot?: number | undefined;
    },
    statements = noStatements,
  ) {
    super();
    this.statements = statements;
    this.lot = client.lot ?? 0;
    this.sharesConnections = client.lot !== undefined;
    this.startsSerializable = client.startsSerializable === true;
    this.user = client.user;
    this.database = client.database;
    this.applicationName = client.applicationName ?? "";
    this.protocolMajor = client.protocolMajor ?? 3;
  }
}

/**
 * Whether the query counts as a read under the current settings (see `StatementFacts.readBits`).
 */
export const isRead = (facts: StatementFacts, rules: RoutingRules): boolean =>
  (facts.readBits & rules.readBit) !== 0;

/**
 * Call when a statement is sent. In a transaction, reads after a write, SET or SAVEPOINT go to the
 * primary regardless of its outcome, so they need not wait for the response.
 */
export function noteWriteSent(
  session: RoutingSession,
  { statement }: StatementFacts,
  rules: RoutingRules,
): void {
  if (session.status !== "T" || rules.onWrite !== "transaction") return;
  const { kind } = statement;
  const isSet = kind === "set" && statement.effect !== "read_only";
  const isSavepoint = kind === "transaction" && statement.control.kind === "savepoint";
  if (kind === "write" || isSet || isSavepoint) session.writing = true;
}

/**
 * Call this when a statement has succeeded. `nodes` are those that have run it, and so have its
 * settings.
 */
export function noteSuccess(
  session: RoutingSession,
  facts: StatementFacts,
  rules: RoutingRules,
  catalog: CatalogLookups,
  nodes: readonly NodeId[],
): void {
  const { statement } = facts;
  const control = statement.kind === "transaction" ? statement.control : undefined;
  if (control !== undefined && !facts.multiStatement) session.noteBoundary(statement);
  const inTransaction = session.status !== "I";
  if (control !== undefined) noteTransaction(session, control, rules);
  else noteWrite(session, facts, rules, catalog);
  if (facts.multiStatement) noteMultiStatement(session, facts, rules);
  noteObjects(session, facts, inTransaction);
  if (isForSession(facts)) noteSettings(session, nodes);
  noteChangesHere(session, facts, rules, catalog);
  session.noteStatement(inTransaction);
}

/** Call when a query string has failed but some of its effects may persist. */
export function notePartialSuccess(
  session: RoutingSession,
  facts: StatementFacts,
  rules: RoutingRules,
  catalog: CatalogLookups,
): void {
  if (facts.statement.kind !== "transaction") noteWrite(session, facts, rules, catalog);
  if (facts.laterWrites) markWriting(session, rules);
  session.hasSetRole ||= facts.settingChanges.some((each) => isRole(each) && each.to === "value");
  noteChangesHere(session, facts, rules, catalog);
}

/**
 * A query string changed savepoints on the primary only, so the rest of the transaction reads
 * there. `mayHaveSet`: the transaction ran a session-level SET, which may now persist on only some
 * nodes.
 */
export function noteSavepointsOnPrimary(session: RoutingSession, mayHaveSet: boolean): void {
  noteSetHere(session, mayHaveSet ? "session" : "transaction", session.status !== "I");
}

/** Records settings and locks that may exist only on the node that ran the query. */
function noteChangesHere(
  session: RoutingSession,
  facts: StatementFacts,
  rules: RoutingRules,
  catalog: CatalogLookups,
): void {
  const inTransaction = session.status !== "I";
  session.hasSetRole ||= facts.hidesRole;
  if (facts.locksExclusively) session.noteLock();
  if (!rules.replicates) noteCode(session, facts, catalog);
  const setsHere =
    levelSetHere(facts) ?? (session.begunOn === "primary" ? setsInIt(facts) : facts.setsHere);
  if (setsHere !== "nothing" && !selectsOnlyJit(facts))
    noteSetHere(session, setsHere, inTransaction);
  const effect = effectOnDefaults(facts, catalog);
  if (effect === "none" || (effect === "resets" && !session.mayHaveDefaults)) return;
  session.defaultIsolation = "unknown";
  session.isolationByDefault = false;
  // A standalone RESET ALL may still be rolled back with its segment.
  const isCommitted = !inTransaction && (facts.onlySettings || discardsAll(facts.statement));
  session.mayHaveDefaults = effect === "may_change" || !isCommitted;
}

/** A standby rejects READ WRITE, so it also misses an isolation level in the same SET. */
function levelSetHere({ statement, multiStatement }: StatementFacts): SetsHere | undefined {
  if (statement.kind !== "set" || multiStatement) return undefined;
  if (statement.effect !== "read_write" || statement.isolation === undefined) return undefined;
  return statement.name === "transaction" ? "transaction" : "session";
}

const selectsOnlyJit = ({ statement, multiStatement, settingChanges }: StatementFacts): boolean =>
  statement.kind === "select" && !multiStatement && areOnlyJit(settingChanges);

/** Records the functions, DO blocks and prepared statements that the query ran. */
function noteCode(session: RoutingSession, facts: StatementFacts, catalog: CatalogLookups): void {
  const inTransaction = session.status !== "I";
  if (facts.runs.length > 0) noteRan(session, facts.runs, catalog, inTransaction);
  if (facts.setsByBlock) noteSetByBlock(session, facts.hidesRole, inTransaction);
  for (const name of facts.executed) {
    const setting = session.statements.known(name)?.setting;
    if (setting === undefined) continue;
    noteRan(session, setting.runs, catalog, inTransaction);
    if (setting.setsHere !== "nothing") noteSetHere(session, setting.setsHere, inTransaction);
  }
  // After PREPARE TRANSACTION the transaction counts as open until Sync.
  const { endsWithin, statement } = facts;
  if (endsWithin || statement.kind === "unparsable" || endOf(statement) === "two_phase")
    keepRan(session);
}

/** Whether the statement changes settings beyond the current transaction. */
export function isForSession({ statement, reason, onlySettings }: StatementFacts): boolean {
  if (onlySettings || reason !== "session_setting") return onlySettings;
  return statement.kind !== "set" || !(statement.local || statement.name === "transaction");
}

/** What the statement sets on the primary alone, as no other node has the transaction. */
function setsInIt(facts: StatementFacts): SetsHere {
  if (facts.statement.kind !== "set" || facts.setsHere === "session") return facts.setsHere;
  return isForSession(facts) ? "session" : "transaction";
}

function noteSettings(session: RoutingSession, nodes: readonly NodeId[]): void {
  // The load-balance node gets no statements of a transaction that it has not begun.
  const { loadBalanceNode: reader } = session;
  if (reader !== undefined && !nodes.includes(reader)) session.setOnPrimary = "session";
}

function noteSetHere(session: RoutingSession, sets: SetsHere, inTransaction: boolean): void {
  if (session.setOnPrimary === "session") return;
  if (sets === "session" || inTransaction) session.setOnPrimary = sets;
}

/** The query string may have begun or ended a transaction at any place. */
function noteMultiStatement(
  session: RoutingSession,
  facts: StatementFacts,
  rules: RoutingRules,
): void {
  if (facts.laterWrites) markWriting(session, rules);
  if (facts.savepointsWithin !== "none") markWriting(session, rules, "savepoint");
  if (session.status === "I") endTransaction(session, rules);
  else if (session.begunOn === "none") session.noteBegunInText(true);
}

function noteTransaction(
  session: RoutingSession,
  control: TransactionControl,
  rules: RoutingRules,
): void {
  switch (control.kind) {
    case "begin":
      // Inside a transaction BEGIN only warns. (Pgpool-II clears its write flag here.)
      if (session.begunOn !== "none") return;
      if (forgetsWrites(rules)) session.writing = false;
      session.dmlTables = emptySet;
      session.noteBegin(control, session.defaultIsolation);
      if (session.wroteData) markWriting(session, rules);
      return;
    case "commit":
    case "rollback":
      settleTracedTables(session, control.kind === "commit" && !session.failed);
      if (control.kind === "rollback" && session.ran.size > 0) endRan(session, true);
      endTransaction(session, rules, control.chain);
      return;
    case "rollback_to":
      session.noteRollbackTo();
      if (forgetsWrites(rules)) session.writing = session.wroteData;
      // Writes before the savepoint still count. (Pgpool-II clears them all.)
      if (!session.wroteData) session.dmlTables = emptySet;
      return;
    case "savepoint":
    case "release":
      markWriting(session, rules, control.kind);
      return;
    case "two_phase":
      // PREPARE TRANSACTION ends a failed transaction.
      if (session.status === "I" || session.failed) endTransaction(session, rules);
      else markWriting(session, rules);
      return;
  }
}

/** Whether writes keep reads on the primary only until the end of their transaction. */
export const forgetsWrites = (rules: RoutingRules): boolean =>
  rules.onWrite !== "trans_transaction" && rules.onWrite !== "always";

function endTransaction(session: RoutingSession, rules: RoutingRules, chain = false): void {
  if (session.setOnPrimary === "transaction") session.setOnPrimary = "nothing";
  if (session.ran.size > 0) endRan(session);
  if (forgetsWrites(rules)) session.writing = false;
  session.dmlTables = emptySet;
  session.noteEnd(chain, session.defaultIsolation);
}

function markWriting(
  session: RoutingSession,
  { onWrite }: RoutingRules,
  what: "data" | "savepoint" | "release" = "data",
): void {
  const inTransaction = session.status !== "I";
  const countsInIt = onWrite === "transaction" || onWrite === "trans_transaction";
  if (onWrite === "always" || (inTransaction && countsInIt)) session.writing = true;
  if (session.hasBegun) session.noteWritten(what);
}

function noteWrite(
  session: RoutingSession,
  facts: StatementFacts,
  rules: RoutingRules,
  catalog: CatalogLookups,
): void {
  const { statement } = facts;
  if (statement.kind === "set") {
    noteOwnModes(session, statement);
    const isInOwn = session.own !== "none" && rules.onWrite !== "always";
    if (statement.effect === "read_only" || isInOwn) return;
  }
  if (statement.kind === "empty") return;
  // An unknown function counts as writing, so that reads stay on the primary.
  const writes =
    !isRead(facts, rules) || callsWriter(facts.calledFunctions, rules, catalog) !== false;
  if (writes) markWriting(session, rules);
}

/** Records changes of the transaction's characteristics by SET. */
function noteOwnModes(
  session: RoutingSession,
  { name, effect, isolation }: Extract<StatementFacts["statement"], { kind: "set" }>,
): void {
  const concernsLater = name === "session characteristics" || name.startsWith("default_");
  if (!session.hasBegun || concernsLater) return;
  const setsAccess = effect === "read_only" || effect === "read_write";
  if (isolation !== undefined) session.isLevelSet = true;
  session.noteModes(isolation, setsAccess ? effect === "read_only" : undefined);
}

/** After a RESET ALL outside of a transaction all nodes have the same settings again. It leaves the role as it is. */
function noteResets(session: RoutingSession, facts: StatementFacts, inTransaction: boolean): void {
  const { statement, multiStatement, settingChanges } = facts;
  const isAll =
    discardsAll(statement) || (statement.kind === "set" && statement.form === "reset_all");
  const resetsAll = !inTransaction && (facts.resetsAll || (isAll && !multiStatement));
  for (const change of settingChanges) {
    if (!isRole(change)) continue;
    if (change.to === "value") session.hasSetRole = true;
    else if (resetsAll && change.name === "session_authorization") {
      session.hasSetRole = false;
      session.ran.clear();
    }
  }
  if (!resetsAll) return;
  if (!session.hasSetRole) session.setOnPrimary = "nothing";
  dateRan(session, session.hasSetRole ? "before_reset_in_role" : "before_reset");
}

/** The segment of a RESET ALL may not have been committed. */
export function noteResetUndone(session: RoutingSession): void {
  session.setOnPrimary = "session";
  dateRan(session, "earlier");
}

/** A computed setting name may be `role`. */
const isRole = (change: StatementFacts["settingChanges"][number]): boolean =>
  !change.isLocal && mayBeRole(change);

function noteObjects(session: RoutingSession, facts: StatementFacts, inTransaction: boolean): void {
  const { statement } = facts;
  noteResets(session, facts, inTransaction);
  if (facts.multiStatement) return;
  switch (statement.kind) {
    case "discard":
      if (statement.target === "all" || statement.target === "temp") session.tracedTables.clear();
      return;
    case "create_temp_table":
      session.tracedTables = ownMap(session.tracedTables);
      session.tracedTables.set(statement.name, inTransaction ? "creating" : "created");
      return;
    case "drop_table":
      for (const name of statement.names) {
        if (!inTransaction) session.tracedTables.delete(name);
        else if (session.tracedTables.has(name)) session.tracedTables.set(name, "dropping");
      }
      return;
    case "set":
    case "empty":
    case "unparsable":
    case "pgpool":
    case "show":
    case "select":
    case "write":
    case "copy":
    case "transaction":
    case "prepare":
    case "execute":
    case "deallocate":
    case "explain":
    case "listen":
    case "other":
      return;
  }
}

function settleTracedTables(session: RoutingSession, committed: boolean): void {
  for (const [name, state] of session.tracedTables) {
    if (state === "created") continue;
    if (committed === (state === "creating")) session.tracedTables.set(name, "created");
    else session.tracedTables.delete(name);
  }
}

/**
 * Records the result of the query for the isolation level: a level, and possibly `on` or `off` for
 * read-only.
 */
export function noteIsolation(session: RoutingSession, answer: string): void {
  const [, level = "", readOnly] = /^(.*?)(?: (on|off))?$/.exec(answer) ?? [];
  session.noteModes(level, readOnly === "on" && !session.readOnlyTransaction ? true : undefined);
  if (session.isolation === "serializable") session.serializable.noteShown(false);
  if (session.isolationByDefault) session.defaultIsolation = session.isolation;
}

/** Whether this is a temporary table of this session (check_temp_table = trace). */
export const isTraced = (session: RoutingSession, name: string): boolean =>
  session.tracedTables.has(name);
