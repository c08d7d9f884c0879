/** Per-session routing state and the functions that update it after each statement. No I/O. */

import { emptyMap, emptySet, writableMap } from "../../core/base/shared_empty.ts";
import type { NodeId } from "../../core/base/state.ts";
import type {
  NodeSettingScope,
  StatementAnalysis,
  TransactionControl,
} from "../../core/sql/analysis/analyze.ts";
import { areOnlyJit, mayBeRole } from "../../core/sql/analysis/setting_changes.ts";
import { isBegin, isPlainEnd, transactionEndOf } from "../../core/sql/analysis/transaction_end.ts";
import { discardsAll } from "../../core/sql/syntax/statement.ts";
import { ClientTransaction } from "../transaction/client_transaction.ts";
import type { CatalogLookups } from "./catalog_lookups.ts";
import {
  commitFunctionEffects,
  endFunctionEffects,
  type PrimaryOnlyState,
  recordDoBlockSetting,
  recordFunctions,
  setExecutionPhase,
} from "./executed_functions.ts";
import { callsWriter, withIndirectCalls } from "./functions.ts";
import { exemptsLocalSettings, isReplayable, isSetTransaction } from "./local_settings.ts";
import { noStatements, type PreparedStatements } from "./prepared_statements.ts";
import type { RoutingRules } from "./rules.ts";
import { effectOnDefaults } from "./transaction_defaults.ts";

/** Transaction and session state in one object, since every routing decision reads both. */
export class RoutingSession extends ClientTransaction implements PrimaryOnlyState {
  readonly user: string;
  readonly database: string;
  /** From the startup packet. A later SET is ignored. */
  readonly applicationName: string;
  readonly protocolMajor: number;
  readonly statements: PreparedStatements;

  /** Undefined until a statement needs it. */
  loadBalanceNode: NodeId | undefined;
  /** Transaction pooling: the seed of the first node selection, reused when the nodes change. */
  readonly balanceSeed: number;
  readonly usesTransactionPooling: boolean;
  /** Unlike `usesTransactionPooling`, false in session mode with pool limits. */
  readonly releasesConnections: boolean;
  /** The number of load-balance node selections. */
  selectionCount = 0;
  /** Whether the request being routed has already failed on a standby. */
  isRetrying = false;
  /** Nodes of the cluster to which this session has no connection. */
  lostNodes: Set<NodeId> = emptySet;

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
  setOnPrimary: NodeSettingScope = "nothing";
  /** Slot pool: standbys get a SET only once the primary has been outside a transaction. */
  hasPendingSettings = false;
  executedFunctions: PrimaryOnlyState["executedFunctions"] = emptyMap;
  mayHaveCreatedTemp = false;
  /** Set once a dedicated pooled connection may have had state that standbys lack. */
  deferredInspection: { requestStandbyRead(): boolean } | undefined;
  /** Slot pool: whether a trigger or view may have made a setting. */
  inferredState: { readonly affectsReads: boolean } | undefined;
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
      readonly balanceSeed?: number | undefined;
      readonly releasesConnections?: boolean;
    },
    statements = noStatements,
  ) {
    super();
    this.statements = statements;
    this.balanceSeed = client.balanceSeed ?? 0;
    this.usesTransactionPooling = client.balanceSeed !== undefined;
    this.releasesConnections = client.releasesConnections === true;
    this.startsSerializable = client.startsSerializable === true;
    this.user = client.user;
    this.database = client.database;
    this.applicationName = client.applicationName ?? "";
    this.protocolMajor = client.protocolMajor ?? 3;
  }
}

/**
 * Whether the query counts as a read under the current settings (see `StatementAnalysis.readBits`).
 */
export const isRead = (analysis: StatementAnalysis, rules: RoutingRules): boolean =>
  (analysis.readBits & rules.readBit) !== 0;

/**
 * Call when a statement is sent. In a transaction, reads after a write, SET or SAVEPOINT go to the
 * primary regardless of its outcome, so they need not wait for the response.
 */
export function recordWriteSent(
  session: RoutingSession,
  analysis: StatementAnalysis,
  rules: RoutingRules,
): void {
  if (session.status !== "T" || rules.onWrite !== "transaction") return;
  if (exemptsLocalSettings(session, rules) && (session.block.isLazy || isLogged(analysis, session)))
    return;
  const { statement } = analysis;
  const { kind } = statement;
  const isSet = kind === "set" && statement.effect !== "read_only";
  const isSavepoint = kind === "transaction" && statement.control.kind === "savepoint";
  if (kind === "write" || isSet || isSavepoint) session.writing = true;
}

/** Call when a statement is sent, so that a block can be pipelined to the primary. */
export function recordBoundarySent(session: RoutingSession, analysis: StatementAnalysis): void {
  if (isPlainEnd(analysis)) session.pendingBoundary = "end";
  else if (session.isBetweenBlocks && isBegin(analysis.statement) && !analysis.multiStatement)
    session.pendingBoundary = "begin";
}

/** Whether the statement makes settings that the block replays wherever it goes. */
const isLogged = (analysis: StatementAnalysis, session: RoutingSession): boolean =>
  session.block.isMovable &&
  analysis.statement.kind !== "transaction" &&
  isReplayable(analysis, session);

/** Call when a statement has succeeded. */
export function recordSuccess(
  session: RoutingSession,
  analysis: StatementAnalysis,
  rules: RoutingRules,
  catalog: CatalogLookups,
): void {
  const { statement } = analysis;
  const control = statement.kind === "transaction" ? statement.control : undefined;
  if (control !== undefined && !analysis.multiStatement) session.onBoundary(statement);
  const inTransaction = session.status !== "I";
  if (isLogged(analysis, session)) {
    if (!exemptsLocalSettings(session, rules)) recordWrite(session, analysis, rules, catalog);
    else if (statement.kind === "set") recordTransactionModes(session, statement);
  } else {
    if (control !== undefined) recordTransactionControl(session, control, rules);
    else recordWrite(session, analysis, rules, catalog);
    if (analysis.multiStatement) recordMultiStatement(session, analysis, rules);
    recordObjects(session, analysis, inTransaction);
    recordNodeLocalChanges(session, analysis, rules, catalog);
  }
  recordLocalSettings(session, analysis);
  session.wasOpen = inTransaction;
}

function recordLocalSettings(session: RoutingSession, analysis: StatementAnalysis): void {
  if (session.status === "I" || (isSetTransaction(analysis) && !analysis.multiStatement)) return;
  session.hasLocalSettings ||= analysis.settingChanges.length > 0;
}

/** Call when a query string has failed but some of its effects may persist. */
export function recordPartialSuccess(
  session: RoutingSession,
  analysis: StatementAnalysis,
  rules: RoutingRules,
  catalog: CatalogLookups,
): void {
  if (analysis.statement.kind !== "transaction") recordWrite(session, analysis, rules, catalog);
  if (analysis.laterWrites) markWriting(session, rules);
  if (analysis.savepointsWithin !== "none") markWriting(session, rules, "savepoint");
  session.hasSetRole ||= analysis.settingChanges.some(
    (each) => isRole(each) && each.to === "value",
  );
  recordLocalSettings(session, analysis);
  recordNodeLocalChanges(session, analysis, rules, catalog);
}

/** Records settings and locks that may exist only on the node that ran the query. */
function recordNodeLocalChanges(
  session: RoutingSession,
  analysis: StatementAnalysis,
  rules: RoutingRules,
  catalog: CatalogLookups,
): void {
  const inTransaction = session.status !== "I";
  session.hasSetRole ||= analysis.mayChangeRole;
  if (analysis.locksExclusively) session.recordLock();
  if (!rules.replicates) recordExecutedCode(session, analysis, catalog);
  const setsHere = primaryOnlyIsolationScope(analysis) ?? analysis.nodeSettingScope;
  if (setsHere !== "nothing" && !selectsOnlyJit(analysis))
    recordSetOnPrimary(session, setsHere, inTransaction);
  const effect = effectOnDefaults(analysis, catalog);
  if (effect === "none" || (effect === "resets" && !session.mayHaveDefaults)) return;
  session.defaultIsolation = "unknown";
  session.isolationByDefault = false;
  // A standalone RESET ALL may still be rolled back with its segment.
  const isCommitted = !inTransaction && (analysis.onlySettings || discardsAll(analysis.statement));
  session.mayHaveDefaults = effect === "may_change" || !isCommitted;
}

/** A standby rejects READ WRITE, so it also misses an isolation level in the same SET. */
function primaryOnlyIsolationScope({
  statement,
  multiStatement,
}: StatementAnalysis): NodeSettingScope | undefined {
  if (statement.kind !== "set" || multiStatement) return undefined;
  if (statement.effect !== "read_write" || statement.isolation === undefined) return undefined;
  return statement.name === "transaction" ? "transaction" : "session";
}

const selectsOnlyJit = ({
  statement,
  multiStatement,
  settingChanges,
}: StatementAnalysis): boolean =>
  statement.kind === "select" && !multiStatement && areOnlyJit(settingChanges);

/** Records the functions, DO blocks and prepared statements that the query ran. */
function recordExecutedCode(
  session: RoutingSession,
  analysis: StatementAnalysis,
  catalog: CatalogLookups,
): void {
  const inTransaction = session.status !== "I";
  const calls = withIndirectCalls(analysis.userFunctions, analysis, catalog);
  if (calls.length > 0) recordFunctions(session, calls, catalog, inTransaction);
  if (analysis.setsInDoBlock) recordDoBlockSetting(session, analysis.mayChangeRole, inTransaction);
  for (const name of analysis.executed) {
    const setting = session.statements.infoOf(name)?.setting;
    if (setting === undefined) continue;
    recordFunctions(session, setting.userFunctions, catalog, inTransaction);
    if (setting.nodeSettingScope !== "nothing")
      recordSetOnPrimary(session, setting.nodeSettingScope, inTransaction);
  }
  // After PREPARE TRANSACTION the transaction counts as open until Sync.
  const { containsTransactionEnd, statement } = analysis;
  if (
    containsTransactionEnd ||
    statement.kind === "unparsable" ||
    transactionEndOf(statement) === "two_phase"
  )
    commitFunctionEffects(session);
}

/** Whether the statement changes settings beyond the current transaction. */
export function setsSessionScope({ statement, reason, onlySettings }: StatementAnalysis): boolean {
  if (onlySettings || reason !== "session_setting") return onlySettings;
  return statement.kind !== "set" || !(statement.local || statement.name === "transaction");
}

function recordSetOnPrimary(
  session: RoutingSession,
  sets: NodeSettingScope,
  inTransaction: boolean,
): void {
  if (session.setOnPrimary === "session") return;
  if (sets === "session" || inTransaction) session.setOnPrimary = sets;
}

/** The query string may have begun or ended a transaction at any place. */
function recordMultiStatement(
  session: RoutingSession,
  analysis: StatementAnalysis,
  rules: RoutingRules,
): void {
  if (analysis.laterWrites) markWriting(session, rules);
  if (analysis.savepointsWithin !== "none") markWriting(session, rules, "savepoint");
  if (session.status === "I") endTransaction(session, rules);
}

function recordTransactionControl(
  session: RoutingSession,
  control: TransactionControl,
  rules: RoutingRules,
): void {
  switch (control.kind) {
    case "begin":
      // Inside a transaction BEGIN only warns. (Pgpool-II clears its write flag here.)
      if (session.wasOpen) return;
      if (areWritesTransactionScoped(rules)) session.writing = false;
      session.dmlTables = emptySet;
      session.onBegin(control, session.defaultIsolation);
      if (session.wroteData) markWriting(session, rules);
      return;
    case "commit":
    case "rollback":
      resolveTracedTables(session, control.kind === "commit" && !session.failed);
      if (control.kind === "rollback" && session.executedFunctions.size > 0)
        endFunctionEffects(session, true);
      endTransaction(session, rules, control.chain);
      return;
    case "rollback_to":
      session.onRollbackTo();
      if (areWritesTransactionScoped(rules)) session.writing = session.wroteData;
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
export const areWritesTransactionScoped = (rules: RoutingRules): boolean =>
  rules.onWrite !== "trans_transaction" && rules.onWrite !== "always";

function endTransaction(session: RoutingSession, rules: RoutingRules, chain = false): void {
  if (session.setOnPrimary === "transaction") session.setOnPrimary = "nothing";
  if (session.executedFunctions.size > 0) endFunctionEffects(session);
  if (areWritesTransactionScoped(rules)) session.writing = false;
  session.dmlTables = emptySet;
  session.onEnd(chain, session.defaultIsolation);
}

function markWriting(
  session: RoutingSession,
  { onWrite }: RoutingRules,
  what: "data" | "savepoint" | "release" = "data",
): void {
  const inTransaction = session.status !== "I";
  const appliesInTransaction = onWrite === "transaction" || onWrite === "trans_transaction";
  // A lazy block replays its savepoints.
  const isExempt = what !== "data" && session.block.isLazy;
  if (onWrite === "always" || (inTransaction && appliesInTransaction && !isExempt))
    session.writing = true;
  if (session.hasBegun) session.recordWrite(what);
}

function recordWrite(
  session: RoutingSession,
  analysis: StatementAnalysis,
  rules: RoutingRules,
  catalog: CatalogLookups,
): void {
  const { statement } = analysis;
  if (statement.kind === "set") {
    recordTransactionModes(session, statement);
    const isInInternal = session.internalState !== "none" && rules.onWrite !== "always";
    if (statement.effect === "read_only" || isInInternal) return;
  }
  if (statement.kind === "empty") return;
  // An unknown function counts as writing, so that reads stay on the primary.
  const writes =
    !isRead(analysis, rules) ||
    callsWriter(withIndirectCalls(analysis.calledFunctions, analysis, catalog), rules, catalog) !==
      false;
  if (writes) markWriting(session, rules);
}

/** Records changes of the transaction's characteristics by SET. */
function recordTransactionModes(
  session: RoutingSession,
  { name, effect, isolation }: Extract<StatementAnalysis["statement"], { kind: "set" }>,
): void {
  const setsDefault = name === "session characteristics" || name.startsWith("default_");
  if (!session.hasBegun || setsDefault) return;
  const setsAccess = effect === "read_only" || effect === "read_write";
  if (isolation !== undefined) session.isLevelSet = true;
  session.setModes(isolation, setsAccess ? effect === "read_only" : undefined);
}

/** After a RESET ALL outside of a transaction all nodes have the same settings again. It leaves the role as it is. */
function recordResets(
  session: RoutingSession,
  analysis: StatementAnalysis,
  inTransaction: boolean,
): void {
  const { statement, multiStatement, settingChanges } = analysis;
  const isAll =
    discardsAll(statement) || (statement.kind === "set" && statement.form === "reset_all");
  const resetsAll = !inTransaction && (analysis.resetsAll || (isAll && !multiStatement));
  for (const change of settingChanges) {
    if (!isRole(change)) continue;
    if (change.to === "value") session.hasSetRole = true;
    else if (resetsAll && change.name === "session_authorization") {
      session.hasSetRole = false;
      session.executedFunctions.clear();
    }
  }
  if (!resetsAll) return;
  if (!session.hasSetRole) session.setOnPrimary = "nothing";
  setExecutionPhase(session, session.hasSetRole ? "before_reset_in_role" : "before_reset");
}

/** The segment of a RESET ALL may not have been committed. */
export function recordResetRollback(session: RoutingSession): void {
  session.setOnPrimary = "session";
  setExecutionPhase(session, "earlier");
}

/** A computed setting name may be `role`. */
const isRole = (change: StatementAnalysis["settingChanges"][number]): boolean =>
  !change.isLocal && mayBeRole(change);

function recordObjects(
  session: RoutingSession,
  analysis: StatementAnalysis,
  inTransaction: boolean,
): void {
  const { statement } = analysis;
  recordResets(session, analysis, inTransaction);
  if (analysis.multiStatement) return;
  switch (statement.kind) {
    case "discard":
      if (statement.target === "all" || statement.target === "temp") session.tracedTables.clear();
      return;
    case "create_temp_table":
      session.tracedTables = writableMap(session.tracedTables);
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

function resolveTracedTables(session: RoutingSession, committed: boolean): void {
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
export function recordIsolation(session: RoutingSession, result: string): void {
  const [, level = "", readOnly] = /^(.*?)(?: (on|off))?$/.exec(result) ?? [];
  session.setModes(level, readOnly === "on" && !session.readOnlyTransaction ? true : undefined);
  if (session.isolation === "serializable") session.serializable.onReported(false);
  if (session.isolationByDefault) session.defaultIsolation = session.isolation;
}

/** Whether this is a temporary table of this session (check_temp_table = trace). */
export const isTraced = (session: RoutingSession, name: string): boolean =>
  session.tracedTables.has(name);
