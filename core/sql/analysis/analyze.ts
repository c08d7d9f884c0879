/** Builds a `StatementAnalysis` from a parse tree. */

import type { SqlOutline } from "../syntax/outline.ts";
import {
  emptyNode,
  qualifiedName,
  type RawStatement,
  type RelationName,
  statementsOf,
  type TaggedNode,
  textField,
} from "../syntax/parse_tree.ts";
import { type PgpoolCommand, pgpoolCommandOf } from "../syntax/pgpool_command.ts";
import {
  readsOnly,
  type Statement,
  serializableScope,
  statementOf,
  type TransactionControl,
} from "../syntax/statement.ts";
import { bareLockCall } from "./advisory_locks.ts";
import { analyzeForCache, emptyCacheAnalysis, unknownCacheAnalysis } from "./cache_analysis.ts";
import { changedTables, noTables } from "./changed_tables.ts";
import { ddlScopeOfAll } from "./ddl_scope.ts";
import { destinationOf, type KindReason } from "./destination.ts";
import { locksExclusively } from "./exclusive_locks.ts";
import { fastPathKindOf } from "./fast_path_kind.ts";
import { analyzePoolEffects, noPoolEffects } from "./pool_effects.ts";
import { executedBy, namesOf, preparesOf } from "./prepare_analysis.ts";
import { READ_ALWAYS, readBitsByText, readBitsOf } from "./read_bits.ts";
import { analyzeForReplication, emptyReplicationAnalysis } from "./replication_analysis.ts";
import {
  addedStateOf,
  changesOnlySession,
  doBlockMentionsRole,
  doBlockSetsSession,
  isResetAll,
  nodeSettingScopeOf,
  outlivesTransaction,
  stateLevelOf,
  userFunctionsOf,
} from "./session_effects.ts";
import {
  indirectTempAccess,
  needsPrimary,
  readsCurrval,
  readsSessionState,
} from "./session_objects.ts";
import { analyzeStateFlags, stateFlag, unparsedSettingFlags } from "./session_state_flags.ts";
import { settingChangesOf } from "./setting_changes.ts";
import { settingStatementsOf } from "./setting_statements.ts";
import { bareSignalCall } from "./signal_calls.ts";
import { isStateless, isStatelessRead } from "./stateless_statements.ts";
import type { StatementAnalysis, StatementCounter } from "./statement_analysis.ts";
import { blockBehavior } from "./transaction_block.ts";
import { isChained, isRollbackTo, transactionEndOf } from "./transaction_end.ts";
import {
  type NodeSettingScope,
  routingPid,
  scanTree,
  type TreeScan,
  writesOf,
  writingTags,
} from "./tree_scan.ts";
import {
  callsSetConfig,
  mayCreateSessionObjects,
  maySet,
  mayUseSavepoints,
  mentionsRole,
} from "./unparsed_sql.ts";

export type { FunctionName, RelationName } from "../syntax/parse_tree.ts";
export type { PgpoolCommand } from "../syntax/pgpool_command.ts";
export type { Statement, TransactionControl } from "../syntax/statement.ts";
export type { CacheAnalysis, Changes } from "./cache_analysis.ts";
export type { DdlScope } from "./ddl_scope.ts";
export type { Destination, KindReason } from "./destination.ts";
export type { SessionStateLevel } from "./session_effects.ts";
export type { StatementAnalysis, StatementCounter } from "./statement_analysis.ts";
export type { NodeSettingScope } from "./tree_scan.ts";

/** The result of the parser. */
export type ParseOutcome =
  | { readonly kind: "tree"; readonly tree: unknown }
  | { readonly kind: "error"; readonly message: string }
  /** The text was not parsed, for example because it is too long. It may have any effect. */
  | {
      readonly kind: "not_analysed";
      readonly multiStatement: boolean;
      /** Set if it has only queries and transaction control, which rules out most effects. */
      readonly queries?: SqlOutline;
    };

/**
 * `sql` must be the parsed string if the analysis quotes it (PREPARE). Its first byte must match
 * the original query, because it decides whether a SELECT is a read.
 */
export function analyzeSql(sql: string, outcome: ParseOutcome): StatementAnalysis {
  if (sql === "") return emptyAnalysis(sql);
  const command = pgpoolCommandOf(sql);
  if (command !== undefined) return analyzePgpoolCommand(command);
  // A server of another version may accept what this grammar refuses.
  if (outcome.kind === "error") {
    const sets = maySet(sql);
    const stateFlags = {
      acquires: sets ? unparsedSettingFlags(sql) : stateFlag.nothing,
      releases: stateFlag.nothing,
    };
    return {
      ...unparsable("unparsable", false),
      nodeSettingScope: settingScopeIf(sets),
      stateFlags,
    };
  }
  if (outcome.kind === "not_analysed") {
    if (outcome.queries !== undefined) return analyzeQueries(sql, outcome.queries);
    const write = outcome.multiStatement ? undefined : analyzeWritePrefix(sql);
    const analysis = write ?? unparsable("not_analysed", outcome.multiStatement);
    const sets = write === undefined ? maySet(sql) : callsSetConfig(sql);
    const stateLevel = sets || mayCreateSessionObjects(sql) ? "state" : "nothing";
    const savepointsWithin = analysis.multiStatement && mayUseSavepoints(sql) ? "some" : "none";
    const setting = {
      nodeSettingScope: settingScopeIf(sets),
      mayChangeRole: sets && mentionsRole(sql),
    };
    const acquires = stateLevel === "state" ? stateFlag.other : stateFlag.nothing;
    const stateFlags = { acquires, releases: stateFlag.nothing };
    return { ...analysis, ...setting, isAnalysed: false, stateLevel, stateFlags, savepointsWithin };
  }
  const statements = statementsOf(outcome.tree);
  const first = statements[0];
  if (first === undefined) return emptyAnalysis(sql);
  return analyzeStatements(sql, first, statements);
}

/** For unparsed SQL that has only queries. Their functions and triggers may write to any table. */
export const withoutDdl: Pick<StatementAnalysis, "ddlScope" | "cache"> = {
  ddlScope: "nothing",
  cache: { ...unknownCacheAnalysis, changes: { kind: "database", isDdl: false } },
};

function analyzeQueries(sql: string, { statementCount, calls }: SqlOutline): StatementAnalysis {
  const multiStatement = statementCount > 1;
  const write = multiStatement ? undefined : analyzeWritePrefix(sql);
  const takesLock = calls.values().some((name) => mayCreateSessionObjects(name));
  return {
    ...(write ?? unparsable("not_analysed", multiStatement)),
    isAnalysed: false,
    ...withoutDdl,
    stateLevel: takesLock ? "state" : "nothing",
    stateFlags: {
      acquires: takesLock ? stateFlag.other : stateFlag.nothing,
      releases: stateFlag.nothing,
    },
  };
}

const settingScopeIf = (sets: boolean): NodeSettingScope => (sets ? "session" : "nothing");

const none: readonly never[] = [];

const baseAnalysis: StatementAnalysis = {
  statement: { kind: "empty" },
  destination: "either",
  reason: "read",
  readBits: READ_ALWAYS,
  multiStatement: false,
  isAnalysed: true,
  onlySettings: false,
  resetsAll: false,
  settingChanges: none,
  settingStatements: none,
  counter: "other",
  readTables: none,
  maybeTemporary: none,
  calledFunctions: none,
  writtenTables: none,
  changedTables: noTables,
  signalledPid: undefined,
  signalCall: undefined,
  ddlScope: "nothing",
  stateLevel: "nothing",
  hasOnlyLocalState: false,
  addedState: "anything",
  lockCall: undefined,
  stateFlags: { acquires: stateFlag.nothing, releases: stateFlag.nothing },
  prepares: none,
  deallocates: none,
  deallocatesAfter: none,
  executesFirst: none,
  changesFirst: none,
  indirectTempAccess: "nothing",
  readsSessionState: false,
  readsCurrval: false,
  customSettingsRead: none,
  needsPrimary: false,
  usesTransactionTime: false,
  executes: undefined,
  lastParameter: 0,
  cursor: undefined,
  controls: none,
  serializes: "nothing",
  statementCount: 1,
  containsTransactionEnd: false,
  firstEndIndex: 0,
  firstEndIsRollback: false,
  containsClose: false,
  savepointsWithin: "none",
  containsCopy: false,
  laterWrites: false,
  nodeSettingScope: "nothing",
  mayChangeRole: false,
  setsInDoBlock: false,
  locksExclusively: false,
  userFunctions: none,
  mentions: none,
  usedTables: undefined,
  writes: none,
  ...emptyReplicationAnalysis,
  poolEffects: noPoolEffects,
  cache: emptyCacheAnalysis,
  blockBehavior: "idle",
  isStateless: false,
  isStatelessRead: false,
  fastPathKind: "other",
};

/**
 * For a query with only whitespace, `;` or comments. Routed like a constant SELECT; the client gets
 * EmptyQueryResponse.
 */
const emptyAnalysis = (sql: string): StatementAnalysis => ({
  ...baseAnalysis,
  readBits: readBitsByText(sql),
});

/** In the extended protocol the command may reach the primary, which reports a syntax error. */
function analyzePgpoolCommand(command: PgpoolCommand): StatementAnalysis {
  return {
    ...baseAnalysis,
    statement: { kind: "pgpool", command },
    destination: "primary",
    reason: "pgpool_command",
    readBits: 0,
  };
}

/** Unparsable SQL may do anything, so it goes to the primary and invalidates the relation cache. */
function unparsable(reason: KindReason, multiStatement: boolean): StatementAnalysis {
  return {
    ...baseAnalysis,
    statement: { kind: "unparsable" },
    blockBehavior: "refused",
    destination: "primary",
    reason,
    readBits: 0,
    multiStatement,
    ddlScope: "catalog",
    laterWrites: multiStatement,
    locksExclusively: true,
    cache: unknownCacheAnalysis,
  };
}

const identifier = '("(?:[^"]|"")+"|[\\w$\\x80-\\uffff]+)';
const writePattern = new RegExp(
  `^(?:\\s|--[^\\n\\r]*[\\n\\r]|/\\*(?:[^*/]|/(?!\\*))*\\*/)*(insert\\s+into|update|delete\\s+from)\\s+(?:only\\s+)?(?:${identifier}\\s*\\.\\s*)?${identifier}(?:\\s(?!\\s*\\.)|\\()`,
  "i",
);
const writeVerbs = { i: "insert", u: "update", d: "delete" } as const;

/** Analyzes a single long INSERT, UPDATE or DELETE from its prefix. */
function analyzeWritePrefix(sql: string): StatementAnalysis | undefined {
  const [, words, schema, name] = writePattern.exec(sql.slice(0, 500)) ?? [];
  if (words === undefined || name === undefined) return undefined;
  const verb = writeVerbs[words.charAt(0).toLowerCase() as keyof typeof writeVerbs];
  const table = qualifiedName(schema === undefined ? undefined : unquoted(schema), unquoted(name));
  return {
    ...baseAnalysis,
    statement: { kind: "write", verb },
    destination: "primary",
    reason: "write",
    readBits: 0,
    counter: verb,
    lastParameter: undefined,
    writtenTables: [table],
    changedTables: [table.name],
    blockBehavior: "refused",
    cache: unknownCacheAnalysis,
  };
}

const unquoted = (name: string): string =>
  name.startsWith('"') ? name.slice(1, -1).replaceAll('""', '"') : name.toLowerCase();

function analyzeStatements(
  sql: string,
  first: RawStatement,
  all: readonly RawStatement[],
): StatementAnalysis {
  const statement = statementOf(first);
  const scan = scanTree(first.node);
  const scans = all.map((each) => (each === first ? scan : scanTree(each.node)));
  const { destination, reason } = destinationOf(first, statement, scan);
  const readBits = readBitsOf(sql, first, statement);
  const examined = functionsAffectRouting(first, statement);
  const onlySettings = all.length > 1 && areOnlySettings(all, statement);
  const nodeSettingScope = onlySettings ? "nothing" : nodeSettingScopeOf(all, scan);
  const mayBeBareCall = all.length === 1 && scan.functions.length > 0;
  const analysis = {
    statement,
    destination,
    reason,
    readBits,
    multiStatement: all.length > 1,
    isAnalysed: true,
    onlySettings,
    resetsAll: onlySettings && all.some(isResetAll),
    settingChanges: settingChangesOf(all, scan),
    settingStatements: settingStatementsOf(sql, all, onlySettings),
    counter: counterOf(first.tag),
    readTables: readTablesOf(first, scan.tables, readBits),
    maybeTemporary: readBits !== 0 ? scan.tables : none,
    calledFunctions: examined ? scan.functions : none,
    writtenTables: writtenTablesOf(first, scan.tables, readBits),
    changedTables: changedTables(all, scan.targets),
    signalledPid: first.tag === "SelectStmt" ? routingPid(scan) : undefined,
    signalCall: mayBeBareCall ? bareSignalCall(first) : undefined,
    ddlScope: ddlScopeOfAll(all),
    stateLevel: onlySettings ? "settings" : stateLevelOf(all, all.length === 1),
    hasOnlyLocalState: nodeSettingScope === "transaction" && !all.some(outlivesTransaction),
    addedState: addedStateOf(all, scan),
    lockCall: mayBeBareCall ? bareLockCall(first) : undefined,
    stateFlags: analyzeStateFlags(all, onlySettings),
    prepares: preparesOf(sql, all),
    ...namesOf(all),
    indirectTempAccess:
      readBits === 0 && statement.kind !== "execute"
        ? "nothing"
        : indirectTempAccess(scan.functions, scan.builtinTypesOnly),
    readsSessionState: readsSessionState(statement, scan),
    readsCurrval: readsCurrval(all, scan),
    customSettingsRead: scan.customSettings,
    needsPrimary: needsPrimary(statement, scan),
    usesTransactionTime: scans.some((each) => each.usesTransactionTime),
    executes: executedBy(first),
    lastParameter: analyzedTags.has(first.tag) ? scan.lastParameter : 0,
    cursor:
      all.length === 1 && cursorTags.has(first.tag)
        ? textField(first.node, "portalname")
        : undefined,
    controls: all.some(isControl) ? all.flatMap(controlOf) : none,
    serializes: serializableScope(
      all.length > 1 ? all.map((each) => statementOf(each)) : [statement],
    ),
    statementCount: all.length,
    containsTransactionEnd: all.length > 1 && all.some(isEnd),
    firstEndIndex: Math.max(0, all.findIndex(isEnd)),
    firstEndIsRollback:
      all.length > 1 && transactionEndOf(statementOf(all.find(isEnd) ?? first)) === "rollback",
    containsClose: all.length > 1 && all.some(mayClosePortals),
    savepointsWithin: savepointsIn(all),
    containsCopy: all.length > 1 && all.some(({ tag }) => tag === "CopyStmt"),
    laterWrites: all.some((each) => each !== first && mayWrite(each)),
    nodeSettingScope,
    mayChangeRole: nodeSettingScope === "session" && all.some(doBlockMentionsRole),
    setsInDoBlock: all.some(doBlockSetsSession),
    locksExclusively: all.some(locksExclusively),
    userFunctions: onlySettings ? none : userFunctionsOf(all, scan),
    mentions:
      scans.length === 1 ? scan.mentions : [...new Set(scans.flatMap((each) => each.mentions))],
    usedTables: all.every(namesItsTables) ? tablesOf(scans) : undefined,
    writes: all.flatMap(({ tag, node }, at) => [
      ...writesOf(tag, node),
      ...(scans[at]?.writes ?? none),
    ]),
    ...analyzeForReplication(all, scan),
    poolEffects: analyzePoolEffects(all),
    cache: analyzeForCache(all, scan),
    blockBehavior: blockBehavior(all),
  };
  const classified = {
    ...analysis,
    isStateless: isStateless(analysis),
    isStatelessRead: isStatelessRead(analysis, READ_ALWAYS),
  };
  return { ...classified, fastPathKind: fastPathKindOf(classified) };
}

const tagsWithNamedTables: ReadonlySet<string> = new Set([
  ...["SelectStmt", ...writingTags, "CopyStmt", "CallStmt"],
  ...["TransactionStmt", "VariableSetStmt", "VariableShowStmt"],
]);

const namesItsTables = ({ tag }: TaggedNode): boolean => tagsWithNamedTables.has(tag);

const tablesOf = (scans: readonly TreeScan[]): readonly RelationName[] =>
  scans.length === 1 ? (scans[0]?.tables ?? none) : scans.flatMap(({ tables }) => tables);

/**
 * The primary is needed for unlogged tables. A PREPARE or COPY may be load balanced even if it reads
 * catalogs.
 */
function readTablesOf(
  { tag }: TaggedNode,
  tables: readonly RelationName[],
  readBits: number,
): readonly RelationName[] {
  if (tag === "SelectStmt") return tables;
  return readBits === 0 ? none : tables.filter(({ name }) => !name.startsWith("pg_"));
}

/**
 * Whether the functions of a statement decide on load balancing. This includes COPY: Pgpool-II ignores its
 * functions, and the standby refuses the statement.
 */
function functionsAffectRouting(first: TaggedNode, statement: Statement): boolean {
  if (first.tag === "SelectStmt" || statement.kind === "prepare") return true;
  if (statement.kind === "execute" || executedBy(first)?.creates === false) return true;
  if (statement.kind === "copy") return statement.toClient;
  return statement.kind === "explain" && statement.analyze && statement.ofSelect;
}

function writtenTablesOf(
  first: TaggedNode,
  tables: readonly RelationName[],
  readBits: number,
): readonly RelationName[] {
  if (writingTags.has(first.tag)) return tables;
  return first.tag === "SelectStmt" && readBits !== READ_ALWAYS ? tables : none;
}

const otherTags: ReadonlySet<string> = new Set([
  "CheckPointStmt",
  "ClosePortalStmt",
  "CopyStmt",
  "DeallocateStmt",
  "DeclareCursorStmt",
  "DiscardStmt",
  "ExecuteStmt",
  "ExplainStmt",
  "FetchStmt",
  "ListenStmt",
  "LoadStmt",
  "LockStmt",
  "NotifyStmt",
  "PrepareStmt",
  "TransactionStmt",
  "UnlistenStmt",
  "VacuumStmt",
  "VariableSetStmt",
  "VariableShowStmt",
  "CallStmt",
  "DoStmt",
  "ConstraintsSetStmt",
]);

function counterOf(tag: string): StatementCounter {
  switch (tag) {
    case "SelectStmt":
      return "select";
    case "InsertStmt":
      return "insert";
    case "UpdateStmt":
      return "update";
    case "DeleteStmt":
      return "delete";
    case "MergeStmt":
      return "other";
    default:
      return otherTags.has(tag) ? "other" : "ddl";
  }
}

function mayWrite(raw: TaggedNode): boolean {
  if (raw.tag === "TransactionStmt" || raw.tag === "VariableShowStmt") return false;
  if (raw.tag !== "SelectStmt") return true;
  const scan = scanTree(raw.node);
  return scan.functions.length > 0 || scan.locksRows || !readsOnly(raw.node);
}

/** Statements that PostgreSQL analyzes at Parse rather than at execution. */
const analyzedTags: ReadonlySet<string> = new Set([
  ...["SelectStmt", "InsertStmt", "UpdateStmt", "DeleteStmt", "MergeStmt", "CallStmt"],
  ...["DeclareCursorStmt", "ExplainStmt", "CreateTableAsStmt"],
]);

const cursorTags: ReadonlySet<string> = new Set([
  "DeclareCursorStmt",
  "FetchStmt",
  "ClosePortalStmt",
]);

/** psqlODBC queries the isolation level after its SETs. */
function areOnlySettings(all: readonly TaggedNode[], first: Statement): boolean {
  const isRollback = transactionEndOf(first) === "rollback" && !isChained(first);
  const { tag, node = emptyNode } = all.at(-1) ?? {};
  const showsIsolation =
    tag === "VariableShowStmt" && textField(node, "name") === "transaction_isolation";
  const settings = all.slice(isRollback ? 1 : 0, showsIsolation ? -1 : undefined);
  if (showsIsolation && settings.some((each) => each.tag !== "VariableSetStmt")) return false;
  return settings.length > 0 && settings.every(changesOnlySession);
}

const isControl = ({ tag }: TaggedNode): boolean => tag === "TransactionStmt";

function controlOf(raw: TaggedNode): readonly TransactionControl[] {
  const statement = statementOf(raw);
  return statement.kind === "transaction" ? [statement.control] : none;
}

const isEnd = (raw: TaggedNode): boolean => transactionEndOf(statementOf(raw)) !== "none";

function savepointsIn(all: readonly TaggedNode[]): StatementAnalysis["savepointsWithin"] {
  if (all.length === 1 || !all.some(isSavepointCommand)) return "none";
  return all.every(isSavepointCommand) ? "all" : "some";
}

const isSavepointCommand = ({ tag, node }: TaggedNode): boolean =>
  tag === "TransactionStmt" && textField(node, "savepoint_name") !== "";

const mayClosePortals = (raw: TaggedNode): boolean =>
  raw.tag === "ClosePortalStmt" || isRollbackTo(statementOf(raw));
