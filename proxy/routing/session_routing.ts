/**
 * The state of a client's session for routing, and functions that update it after statements. They use no
 * sockets and send no queries.
 */

import type { NodeId } from "../../core/cluster/state.ts";
import { emptyMap, emptySet, ownMap } from "../../core/shared_empty.ts";
import type { SetsHere, StatementFacts, TransactionControl } from "../../core/sql/facts.ts";
import { endOf, isBegin, isChained } from "../../core/sql/transaction_end.ts";
import type { CatalogLookups } from "./catalog_lookups.ts";
import { callsWriter, endRan, forgetRan, noteRan, type SettingsMade } from "./functions.ts";
import { noStatements, type PreparedStatements } from "./prepared_statements.ts";
import type { RoutingRules } from "./rules.ts";

/** As in ReadyForQuery. */
export type TransactionStatus = "I" | "T" | "E";

type Isolation = "unknown" | "read_committed" | "repeatable_read" | "serializable";

export class RoutingSession implements SettingsMade {
  readonly user: string;
  readonly database: string;
  /** The name in the start-up packet. A later SET does not count. */
  readonly applicationName: string;
  readonly protocolMajor: number;
  readonly statements: PreparedStatements;

  /** The node for reads; undefined until the first statement that needs one. */
  loadBalanceNode: NodeId | undefined;
  /** How often it was chosen. */
  choices = 0;
  /**
   * Whether the node for reads may lack this transaction: it was chosen after the BEGIN, or it has run a COMMIT
   * that the primary skipped.
   */
  mayLackBegin = false;
  /**
   * The transaction status after the last statement that all its nodes have answered. It changes together with
   * the fields below, which describe the same transaction. `NodeLink.status` changes earlier when the primary
   * answers before other nodes, and later when BEGIN, COMMIT or ROLLBACK is executed without a Sync.
   */
  status: TransactionStatus = "I";
  /** Nodes of the cluster to which this session has no connection. */
  lostNodes: Set<NodeId> = emptySet;

  /** Whether there was a write, as disable_load_balance_on_write defines it. */
  writing = false;
  /**
   * Whether there was a write in this transaction, with any disable_load_balance_on_write. For the query
   * cache.
   */
  reallyWriting = false;
  /** Where the first error of this transaction occurred. */
  failure: "none" | "primary" | "elsewhere" = "none";
  isolation: Isolation = "unknown";
  /**
   * Whether the transaction was opened within a query string of several statements. Then it exists only on
   * the primary.
   */
  multiStatementTransaction = false;
  /** BEGIN READ ONLY and its like. */
  readOnlyTransaction = false;
  /** Where the transaction's first statement went that looks at data. */
  snapshotNode: NodeId | undefined;
  /** The other nodes need not be told of that statement (`Transactions.showReads`). */
  areReadsShown = false;

  /** SET has changed something in this transaction that stays when it commits. */
  hasSet = false;

  /** The default isolation level of the session; "unknown" when it may have changed. */
  defaultIsolation: Isolation = "unknown";
  /** The client may have changed the defaults of transactions, which standbys need not have. */
  mayHaveDefaults = false;
  /** Whether this transaction has the default isolation level. */
  isolationByDefault = true;
  /** Status after the last statement noted, to tell what the next one changed. */
  wasInTransaction = false;
  /** Whether there was a write other than SAVEPOINT, and whether it came before the first savepoint. */
  wroteData = false;
  wroteBeforeSavepoint = false;

  /** The nodes that have all settings of the session; undefined before the first setting. */
  settingsOn: readonly NodeId[] | undefined;
  /** Settings that only the primary has. Reads must go there too. (In Pgpool-II they go to any node.) */
  setOnPrimary: SetsHere = "nothing";
  ran: SettingsMade["ran"] = emptyMap;

  /** check_temp_table = trace. */
  tracedTables: Map<string, "creating" | "created" | "dropping"> = emptyMap;

  /**
   * For dml_adaptive: whether there is an explicit transaction, and the tables that it has written, in
   * lower case.
   */
  dmlTransaction = false;
  dmlTables: Set<string> = emptySet;

  /** For dml_adaptive_global: tables changed in this transaction and not committed yet. */
  changedTables: Set<string> = emptySet;

  constructor(
    client: {
      readonly user: string;
      readonly database: string;
      readonly applicationName?: string;
      readonly protocolMajor?: number;
    },
    statements = noStatements,
  ) {
    this.statements = statements;
    this.user = client.user;
    this.database = client.database;
    this.applicationName = client.applicationName ?? "";
    this.protocolMajor = client.protocolMajor ?? 3;
  }

  get failed(): boolean {
    return this.failure !== "none";
  }
}

/** Whether the text counts as a read under the present settings (see `StatementFacts.readBits`). */
export const isRead = (facts: StatementFacts, rules: RoutingRules): boolean =>
  (facts.readBits & rules.readBit) !== 0;

/**
 * Whether the statement must run on the primary even when the transaction has its snapshot elsewhere,
 * because later statements need its effect on the session.
 */
export const isPrimarys = ({ leaves, needsPrimary }: StatementFacts): boolean =>
  leaves === "state" || needsPrimary;

/** Call this at each ReadyForQuery of the primary, before `noteSuccess` for the statement. */
export function noteReady(session: RoutingSession, status: TransactionStatus): void {
  session.status = status;
}

/**
 * Call this when a statement is sent. The reads behind a write in a transaction go to the primary whether it
 * succeeds or fails, so they need not wait for its answer.
 */
export function noteWriteSent(
  session: RoutingSession,
  { statement }: StatementFacts,
  rules: RoutingRules,
): void {
  if (statement.kind === "write" && session.status === "T" && rules.onWrite === "transaction")
    session.writing = true;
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
  if (control !== undefined && !facts.multiStatement) noteBoundary(session, statement);
  const inTransaction = session.status !== "I";
  if (control !== undefined) noteTransaction(session, control, rules, inTransaction);
  else noteWrite(session, facts, rules, catalog, inTransaction);
  if (facts.multiStatement) noteMultiStatement(session, facts, rules, inTransaction);
  noteObjects(session, facts, inTransaction);
  if (facts.runs.length > 0 && !rules.replicates) noteRan(session, facts, catalog, inTransaction);
  if (isForSession(facts)) {
    noteSettings(session, nodes);
    if (inTransaction) session.hasSet = true;
  }
  const setsHere = session.multiStatementTransaction ? setsInIt(facts) : facts.setsHere;
  if (setsHere !== "nothing") noteSetHere(session, setsHere, inTransaction);
  if (mayChangeDefaults(facts)) {
    session.defaultIsolation = "unknown";
    session.mayHaveDefaults = true;
    session.isolationByDefault = false;
  }
  session.wasInTransaction = inTransaction;
}

/** Whether the statement makes settings for later transactions. */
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
  session.settingsOn = session.settingsOn?.filter((node) => nodes.includes(node)) ?? nodes;
}

function noteSetHere(session: RoutingSession, sets: SetsHere, inTransaction: boolean): void {
  if (session.setOnPrimary === "session") return;
  if (sets === "session" || inTransaction) session.setOnPrimary = sets;
}

/** In a pipeline the next statement is routed before the ReadyForQuery with the transaction status. */
function noteBoundary(session: RoutingSession, statement: StatementFacts["statement"]): void {
  const end = endOf(statement);
  if (end === "commit" || end === "rollback") session.status = isChained(statement) ? "T" : "I";
  else if (end === "none" && session.status === "I" && isBegin(statement)) session.status = "T";
}

/** The query string may have begun or ended a transaction at any place. */
function noteMultiStatement(
  session: RoutingSession,
  facts: StatementFacts,
  rules: RoutingRules,
  inTransaction: boolean,
): void {
  if (!inTransaction) {
    endTransaction(session, rules);
  } else if (!session.wasInTransaction) {
    session.multiStatementTransaction = true;
  }
  if (facts.laterWrites && inTransaction) markWriting(session, rules, inTransaction);
}

function noteTransaction(
  session: RoutingSession,
  control: TransactionControl,
  rules: RoutingRules,
  inTransaction: boolean,
): void {
  switch (control.kind) {
    case "begin":
      // Within a transaction BEGIN is only a warning. (Pgpool-II forgets earlier writes here.)
      if (session.wasInTransaction) return;
      beginTransaction(session, rules);
      noteModes(session, control);
      return;
    case "commit":
    case "rollback":
      settleTracedTables(session, control.kind === "commit" && !session.failed);
      endTransaction(session, rules, control.chain);
      return;
    case "rollback_to":
      session.failure = "none";
      if (forgetsWrites(rules)) session.writing = session.wroteBeforeSavepoint;
      session.wroteData = session.wroteBeforeSavepoint;
      session.reallyWriting = session.wroteBeforeSavepoint;
      return;
    case "savepoint":
      if (session.wroteData) session.wroteBeforeSavepoint = true;
      markWriting(session, rules, inTransaction, false);
      return;
    case "release":
      markWriting(session, rules, inTransaction, false);
      return;
    case "two_phase":
      // PREPARE TRANSACTION ends a failed transaction.
      if (!inTransaction || session.failed) endTransaction(session, rules);
      else markWriting(session, rules, inTransaction);
      return;
  }
}

/** Whether writes keep reads on the primary only until the end of their transaction. */
export const forgetsWrites = (rules: RoutingRules): boolean =>
  rules.onWrite !== "trans_transaction" && rules.onWrite !== "always";

function beginTransaction(session: RoutingSession, rules: RoutingRules): void {
  if (forgetsWrites(rules)) session.writing = false;
  session.reallyWriting = false;
  session.failure = "none";
  session.wroteData = false;
  session.wroteBeforeSavepoint = false;
  session.isolation = session.defaultIsolation;
  session.isolationByDefault = true;
  session.readOnlyTransaction = false;
  session.snapshotNode = undefined;
  session.mayLackBegin = false;
  session.areReadsShown = false;
  session.hasSet = false;
}

/** A chained transaction keeps its predecessor's characteristics. */
function endTransaction(session: RoutingSession, rules: RoutingRules, chain = false): void {
  const { isolation, isolationByDefault, readOnlyTransaction, mayLackBegin } = session;
  if (session.setOnPrimary === "transaction") session.setOnPrimary = "nothing";
  if (session.ran.size > 0) endRan(session);
  beginTransaction(session, rules);
  session.multiStatementTransaction = session.multiStatementTransaction && chain;
  if (!chain) return;
  session.isolation = isolation;
  session.isolationByDefault = isolationByDefault;
  session.readOnlyTransaction = readOnlyTransaction;
  session.mayLackBegin = mayLackBegin;
}

function noteModes(
  session: RoutingSession,
  modes: Extract<TransactionControl, { kind: "begin" }>,
): void {
  session.isolationByDefault = modes.isolation === undefined;
  session.isolation =
    modes.isolation === undefined ? session.defaultIsolation : levelOf(modes.isolation);
  session.readOnlyTransaction = modes.readOnly;
}

function levelOf(level: string): Isolation {
  switch (level.toLowerCase()) {
    case "serializable":
      return "serializable";
    case "repeatable read":
      return "repeatable_read";
    default:
      return "read_committed";
  }
}

function markWriting(
  session: RoutingSession,
  rules: RoutingRules,
  inTransaction: boolean,
  data = true,
): void {
  const setting = rules.onWrite;
  const counts =
    setting === "always" ||
    (inTransaction && (setting === "transaction" || setting === "trans_transaction"));
  if (counts) session.writing = true;
  if (!inTransaction) return;
  session.reallyWriting = true;
  if (data) session.wroteData = true;
}

function noteWrite(
  session: RoutingSession,
  facts: StatementFacts,
  rules: RoutingRules,
  catalog: CatalogLookups,
  inTransaction: boolean,
): void {
  const { statement } = facts;
  if (statement.kind === "set") {
    noteOwnModes(session, statement, inTransaction);
    if (statement.effect === "read_only") return;
  }
  if (statement.kind === "empty") return;
  // An unknown function counts as writing, so that reads stay on the primary.
  const writes =
    !isRead(facts, rules) || callsWriter(facts.calledFunctions, rules, catalog) !== false;
  if (writes) markWriting(session, rules, inTransaction);
}

/** Records changes of the transaction's characteristics by SET. */
function noteOwnModes(
  session: RoutingSession,
  { name, effect, isolation }: Extract<StatementFacts["statement"], { kind: "set" }>,
  inTransaction: boolean,
): void {
  if (!inTransaction) return;
  const concernsLater = name === "session characteristics" || name.startsWith("default_");
  if (concernsLater) return;
  if (isolation !== undefined) session.isolation = levelOf(isolation);
  if (effect === "read_write") session.readOnlyTransaction = false;
  // After a savepoint this may be undone.
  if (effect === "read_only") session.readOnlyTransaction = !session.reallyWriting;
}

function noteObjects(session: RoutingSession, facts: StatementFacts, inTransaction: boolean): void {
  const { statement } = facts;
  if (facts.resetsAll && !inTransaction) forgetRan(session);
  if (facts.multiStatement) return;
  switch (statement.kind) {
    case "discard":
      if (statement.target === "all") forgetRan(session);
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
      // Within a transaction this may be undone.
      if (statement.form === "reset_all" && !inTransaction) forgetRan(session);
      return;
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

const defaultChangers: ReadonlySet<StatementFacts["statement"]["kind"]> = new Set([
  "discard",
  "unparsable",
  "execute",
  "other",
] as const);

/**
 * Whether the statement may have changed default_transaction_isolation, or the level of this transaction.
 * SET may, and so may a user's code. Reads and writes cannot, except by a function for that.
 */
function mayChangeDefaults(facts: StatementFacts): boolean {
  const { statement, multiStatement, setsHere, runs } = facts;
  if (multiStatement || setsHere !== "nothing" || runs.length > 0) return true;
  if (statement.kind !== "set") return defaultChangers.has(statement.kind);
  return statement.form === "reset_all" || concernsTransactions.test(statement.name);
}
const concernsTransactions = /transaction|isolation|^session/i;

/**
 * Call this when the client's statement has failed, on the primary or elsewhere. `inTransaction`: whether
 * the primary or the node with the error is in a transaction block.
 */
export function noteError(
  session: RoutingSession,
  where: "primary" | "elsewhere",
  inTransaction: boolean,
): void {
  session.wasInTransaction = inTransaction;
  if (inTransaction && session.failure === "none") session.failure = where;
}

/**
 * Records the result of the query for the isolation level: a level, and possibly `on` or `off` for
 * read-only.
 */
export function noteIsolation(session: RoutingSession, answer: string): void {
  const [, level = "", readOnly] = /^(.*?)(?: (on|off))?$/.exec(answer) ?? [];
  session.isolation = levelOf(level);
  // After a savepoint this may be undone.
  if (readOnly === "on" && !session.reallyWriting) session.readOnlyTransaction = true;
  if (session.isolationByDefault) session.defaultIsolation = session.isolation;
}

/** Whether this is a temporary table of this session (check_temp_table = trace). */
export const isTraced = (session: RoutingSession, name: string): boolean =>
  session.tracedTables.has(name);
