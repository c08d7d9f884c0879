/** Builds a `StatementAnalysis` from a parse tree. */

import {
  absent,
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
  serializedBy,
  statementOf,
  type TransactionControl,
} from "../syntax/statement.ts";
import { blankCacheFacts, cacheFactsOf, unknownCacheFacts } from "./cache_facts.ts";
import { changedTables, noTables } from "./changed_tables.ts";
import { destinationOf, type KindReason } from "./destination.ts";
import { locksExclusively } from "./exclusive_locks.ts";
import { holding, holdingFacts, settingsIn } from "./holdings.ts";
import { keptConnectionFacts, nothingKept } from "./kept_connections.ts";
import {
  addedBy,
  concernsSession,
  functionsRun,
  isResetAll,
  leavesOf,
  namesRoleInCode,
  outlastsTransaction,
  setsHereBy,
  setsLastingByBlock,
} from "./left_in_session.ts";
import { plainKindOf } from "./plain_kind.ts";
import { isPlain, isPlainRead } from "./plain_statements.ts";
import { executedBy, namesOf, preparesOf } from "./prepared_facts.ts";
import { READ_ALWAYS, readBitsByText, readBitsOf } from "./read_bits.ts";
import { type Redefines, redefinedBy, worseOf } from "./redefines.ts";
import { nothingReplicated, replicatedFacts } from "./replicated_facts.ts";
import { asksSession, needsPrimary, reachesUnnamed, readsLastNumber } from "./session_objects.ts";
import { settingChangesOf } from "./setting_changes.ts";
import { settingStatementsOf } from "./setting_statements.ts";
import type { StatementCounter, StatementFacts } from "./statement_facts.ts";
import { inBlock } from "./transaction_block.ts";
import { endOf, isChained, undoesPart } from "./transaction_end.ts";
import { findInTree, pidToFollow, type SetsHere, writingTags } from "./tree_findings.ts";
import {
  callsSetConfig,
  namesRole,
  seemsToKeepObjects,
  seemsToSet,
  seemsToUseSavepoints,
} from "./unparsed_texts.ts";

export type { FunctionName, RelationName } from "../syntax/parse_tree.ts";
export type { PgpoolCommand } from "../syntax/pgpool_command.ts";
export type { Statement, TransactionControl } from "../syntax/statement.ts";
export type { CacheFacts, Changes } from "./cache_facts.ts";
export type { Destination, KindReason } from "./destination.ts";
export type { Leaves } from "./left_in_session.ts";
export type { Redefines } from "./redefines.ts";
export type { StatementCounter, StatementFacts } from "./statement_facts.ts";
export type { SetsHere } from "./tree_findings.ts";

/** The result of the parser. */
export type ParseOutcome =
  | { readonly kind: "tree"; readonly tree: unknown }
  | { readonly kind: "error"; readonly message: string }
  /** The text was not parsed, for example because it is too long. It may have any effect. */
  | { readonly kind: "not_analysed"; readonly multiStatement: boolean };

/**
 * `sql` must be the parsed string if the analysis quotes it (PREPARE). Its first byte must match
 * the original query, because it decides whether a SELECT is a read.
 */
export function factsOf(sql: string, outcome: ParseOutcome): StatementFacts {
  if (sql === "") return emptyFacts(sql);
  const command = pgpoolCommandOf(sql);
  if (command !== undefined) return pgpoolFacts(command);
  // A server of another version may accept what this grammar refuses.
  if (outcome.kind === "error") {
    const sets = seemsToSet(sql);
    const holdings = { takes: sets ? settingsIn(sql) : holding.nothing, releases: holding.nothing };
    return { ...unparsable("unparsable", false), setsHere: setsIf(sets), holdings };
  }
  if (outcome.kind === "not_analysed") {
    const write = outcome.multiStatement ? undefined : writeByBeginning(sql);
    const facts = write ?? unparsable("not_analysed", outcome.multiStatement);
    const sets = write === undefined ? seemsToSet(sql) : callsSetConfig(sql);
    const leaves = sets || seemsToKeepObjects(sql) ? "state" : "nothing";
    const savepointsWithin = facts.multiStatement && seemsToUseSavepoints(sql) ? "some" : "none";
    const setting = { setsHere: setsIf(sets), hidesRole: sets && namesRole(sql) };
    const takes = leaves === "state" ? holding.other : holding.nothing;
    const holdings = { takes, releases: holding.nothing };
    return { ...facts, ...setting, isAnalysed: false, leaves, holdings, savepointsWithin };
  }
  const statements = statementsOf(outcome.tree);
  const first = statements[0];
  if (first === undefined) return emptyFacts(sql);
  return parsedFacts(sql, first, statements);
}

const setsIf = (sets: boolean): SetsHere => (sets ? "session" : "nothing");

const none: readonly never[] = [];

const blank: StatementFacts = {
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
  redefines: "nothing",
  leaves: "nothing",
  leavesOnlyLocal: false,
  adds: "anything",
  holdings: { takes: holding.nothing, releases: holding.nothing },
  prepares: none,
  deallocates: none,
  deallocatesAfter: none,
  executesFirst: none,
  changesFirst: none,
  reachesUnnamed: "nothing",
  asksSession: false,
  readsLastNumber: false,
  needsPrimary: false,
  executes: undefined,
  lastParameter: 0,
  cursor: undefined,
  controls: none,
  serializes: "nothing",
  endsWithin: false,
  endsAfter: 0,
  undoesFirst: false,
  closesWithin: false,
  savepointsWithin: "none",
  copiesWithin: false,
  laterWrites: false,
  setsHere: "nothing",
  hidesRole: false,
  setsByBlock: false,
  locksExclusively: false,
  runs: none,
  ...nothingReplicated,
  kept: nothingKept,
  cache: blankCacheFacts,
  inBlock: "idle",
  isPlain: false,
  isPlainRead: false,
  plainKind: "other",
};

/**
 * For a query with only whitespace, `;` or comments. Routed like a constant SELECT; the client gets
 * EmptyQueryResponse.
 */
const emptyFacts = (sql: string): StatementFacts => ({ ...blank, readBits: readBitsByText(sql) });

/** In the extended protocol the command may reach the primary, which reports a syntax error. */
function pgpoolFacts(command: PgpoolCommand): StatementFacts {
  return {
    ...blank,
    statement: { kind: "pgpool", command },
    destination: "primary",
    reason: "pgpool_command",
    readBits: 0,
  };
}

/** Unparsable SQL may do anything, so it goes to the primary and invalidates the relation cache. */
function unparsable(reason: KindReason, multiStatement: boolean): StatementFacts {
  return {
    ...blank,
    statement: { kind: "unparsable" },
    inBlock: "refused",
    destination: "primary",
    reason,
    readBits: 0,
    multiStatement,
    redefines: "catalog",
    laterWrites: multiStatement,
    locksExclusively: true,
    cache: unknownCacheFacts,
  };
}

const named = '("(?:[^"]|"")+"|[\\w$\\x80-\\uffff]+)';
const writePattern = new RegExp(
  `^(?:\\s|--\\n|/\\*\\*/)*(insert\\s+into|update|delete\\s+from)\\s+(?:only\\s+)?(?:${named}\\s*\\.\\s*)?${named}\\s`,
  "i",
);
const writeVerbs = { i: "insert", u: "update", d: "delete" } as const;

/** Analyzes a single long INSERT, UPDATE or DELETE from its prefix. */
function writeByBeginning(sql: string): StatementFacts | undefined {
  const [, words, schema, name] = writePattern.exec(sql.slice(0, 500)) ?? [];
  if (words === undefined || name === undefined) return undefined;
  const verb = writeVerbs[words.charAt(0).toLowerCase() as keyof typeof writeVerbs];
  const table = qualifiedName(schema === undefined ? undefined : unquoted(schema), unquoted(name));
  return {
    ...blank,
    statement: { kind: "write", verb },
    destination: "primary",
    reason: "write",
    readBits: 0,
    counter: verb,
    lastParameter: undefined,
    writtenTables: [table],
    changedTables: [table.name],
    inBlock: "refused",
    cache: unknownCacheFacts,
  };
}

const unquoted = (name: string): string =>
  name.startsWith('"') ? name.slice(1, -1).replaceAll('""', '"') : name.toLowerCase();

function parsedFacts(
  sql: string,
  first: RawStatement,
  all: readonly RawStatement[],
): StatementFacts {
  const statement = statementOf(first);
  const below = findInTree(first.node);
  const { destination, reason } = destinationOf(first, statement, below);
  const readBits = readBitsOf(sql, first, statement);
  const examined = examinedFunctions(first, statement);
  const onlySettings = all.length > 1 && areOnlySettings(all, statement);
  const setsHere = onlySettings ? "nothing" : setsHereBy(all, below);
  const facts = {
    statement,
    destination,
    reason,
    readBits,
    multiStatement: all.length > 1,
    isAnalysed: true,
    onlySettings,
    resetsAll: onlySettings && all.some(isResetAll),
    settingChanges: settingChangesOf(all, below),
    settingStatements: settingStatementsOf(sql, all, onlySettings),
    counter: counterOf(first.tag),
    readTables: readTablesOf(first, below.tables, readBits),
    maybeTemporary: readBits !== 0 ? below.tables : none,
    calledFunctions: examined ? below.functions : none,
    writtenTables: writtenTablesOf(first, below.tables, readBits),
    changedTables: changedTables(all, below.targets),
    signalledPid: first.tag === "SelectStmt" ? pidToFollow(below) : undefined,
    redefines: all.reduce<Redefines>((worst, each) => worseOf(worst, redefinedBy(each)), "nothing"),
    leaves: onlySettings ? "settings" : leavesOf(all, all.length === 1),
    leavesOnlyLocal: setsHere === "transaction" && !all.some(outlastsTransaction),
    adds: addedBy(all, below),
    holdings: holdingFacts(all, onlySettings),
    prepares: preparesOf(sql, all),
    ...namesOf(all),
    reachesUnnamed:
      readBits === 0 && statement.kind !== "execute"
        ? "nothing"
        : reachesUnnamed(below.functions, below.plainTypesOnly),
    asksSession: asksSession(statement, below),
    readsLastNumber: readsLastNumber(all, below),
    needsPrimary: needsPrimary(statement, below),
    executes: executedBy(first),
    lastParameter: analyzedTags.has(first.tag) ? below.lastParameter : 0,
    cursor:
      all.length === 1 && cursorTags.has(first.tag)
        ? textField(first.node, "portalname")
        : undefined,
    controls: all.some(isControl) ? all.flatMap(controlOf) : none,
    serializes: serializedBy(all.length > 1 ? all.map((each) => statementOf(each)) : [statement]),
    endsWithin: all.length > 1 && all.some(isEnd),
    endsAfter: Math.max(0, all.findIndex(isEnd)),
    undoesFirst: all.length > 1 && endOf(statementOf(all.find(isEnd) ?? first)) === "rollback",
    closesWithin: all.length > 1 && all.some(closesSome),
    savepointsWithin: savepointsIn(all),
    copiesWithin: all.length > 1 && all.some(({ tag }) => tag === "CopyStmt"),
    laterWrites: all.some((each) => each !== first && mayWrite(each)),
    setsHere,
    hidesRole: setsHere === "session" && all.some(namesRoleInCode),
    setsByBlock: all.some(setsLastingByBlock),
    locksExclusively: all.some(locksExclusively),
    runs: onlySettings ? none : functionsRun(all, below),
    ...replicatedFacts(all, below),
    kept: keptConnectionFacts(all),
    cache: cacheFactsOf(all, below),
    inBlock: inBlock(all),
  };
  const known = { ...facts, isPlain: isPlain(facts), isPlainRead: isPlainRead(facts, READ_ALWAYS) };
  return { ...known, plainKind: plainKindOf(known) };
}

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
function examinedFunctions(first: TaggedNode, statement: Statement): boolean {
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
  const below = findInTree(raw.node);
  return below.functions.length > 0 || below.locksRows || !readsOnly(raw.node);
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
  const isRollback = endOf(first) === "rollback" && !isChained(first);
  const { tag, node = absent } = all.at(-1) ?? {};
  const asksLevel =
    tag === "VariableShowStmt" && textField(node, "name") === "transaction_isolation";
  const settings = all.slice(isRollback ? 1 : 0, asksLevel ? -1 : undefined);
  if (asksLevel && settings.some((each) => each.tag !== "VariableSetStmt")) return false;
  return settings.length > 0 && settings.every(concernsSession);
}

const isControl = ({ tag }: TaggedNode): boolean => tag === "TransactionStmt";

function controlOf(raw: TaggedNode): readonly TransactionControl[] {
  const statement = statementOf(raw);
  return statement.kind === "transaction" ? [statement.control] : none;
}

const isEnd = (raw: TaggedNode): boolean => endOf(statementOf(raw)) !== "none";

function savepointsIn(all: readonly TaggedNode[]): StatementFacts["savepointsWithin"] {
  if (all.length === 1 || !all.some(concernsSavepoint)) return "none";
  return all.every(concernsSavepoint) ? "all" : "some";
}

const concernsSavepoint = ({ tag, node }: TaggedNode): boolean =>
  tag === "TransactionStmt" && textField(node, "savepoint_name") !== "";

const closesSome = (raw: TaggedNode): boolean =>
  raw.tag === "ClosePortalStmt" || undoesPart(statementOf(raw));
