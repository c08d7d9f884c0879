/**
 * Query cache analysis: whether a result is cacheable, and which results a statement invalidates.
 * Names are resolved later from the catalogs. Errs toward not caching and toward invalidating too
 * much.
 */

import { hasRelativeTime } from "../syntax/parse_time.ts";
import {
  anyField,
  childNode,
  type FunctionName,
  flagField,
  isComparableName,
  isTemporary,
  numberField,
  type RelationName,
  type TaggedNode,
  type TreeNode,
  tagged,
  textField,
  unqualified,
} from "../syntax/parse_tree.ts";
import { analyzedBy, readsOnly } from "../syntax/statement.ts";
import { changedBy } from "./changed_tables.ts";
import { isTempFunctionDdl } from "./ddl_scope.ts";
import { isReadOnlyBuiltin } from "./session_objects.ts";
import { scanTree, type TreeScan, writingTags } from "./tree_scan.ts";

/** The cached results that a statement invalidates. Each kind includes the previous ones. */
export type Changes =
  | { readonly kind: "nothing" }
  /** Results that read these tables, by `tableKey`. An unqualified name matches any schema. */
  | { readonly kind: "tables"; readonly names: readonly string[] }
  /** All results of this database. `isDdl` also invalidates its catalog metadata. */
  | { readonly kind: "database"; readonly isDdl: boolean }
  /** All results, since roles, privileges and databases are cluster-wide. */
  | { readonly kind: "all" };

export type CacheAnalysis = {
  /**
   * Whether this is a single SELECT whose result depends only on tables, settings and privileges, as far as
   * its text shows.
   */
  readonly isCacheable: boolean;
  /** Whether this is a single SELECT that can be cached with FORCE QUERY CACHE. */
  readonly isForceCacheable: boolean;
  /** The tables of such a SELECT, including the names of WITH queries. */
  readonly reads: readonly RelationName[];
  /** The functions that it calls, except those known to use only their arguments. */
  readonly functions: readonly FunctionName[];
  /** What the statement changes, without the functions that a SELECT calls. */
  readonly changes: Changes;
  /** For a single DML statement: its changes if the catalog shows that none of `calls` writes. */
  readonly dml: { readonly changes: Changes; readonly calls: readonly FunctionName[] } | undefined;
  /** Whether the statement may change a setting, the role or the meaning of names in this session. */
  readonly mayChangeSession: boolean;
  /** For DECLARE: the changes by each FETCH from the cursor. */
  readonly cursorChanges: Changes;
  /** For FETCH and MOVE, which run the query of a cursor. */
  readonly fetches: boolean;
};

export const noChanges: Changes = { kind: "nothing" };
const wholeDatabase: Changes = { kind: "database", isDdl: false };
const ddlChange: Changes = { kind: "database", isDdl: true };
const everything: Changes = { kind: "all" };

const none: readonly never[] = [];

export const emptyCacheAnalysis: CacheAnalysis = {
  isCacheable: false,
  isForceCacheable: false,
  reads: none,
  functions: none,
  changes: noChanges,
  dml: undefined,
  mayChangeSession: false,
  cursorChanges: noChanges,
  fetches: false,
};

/** Unparsable SQL may change anything. */
export const unknownCacheAnalysis: CacheAnalysis = {
  ...emptyCacheAnalysis,
  changes: everything,
  mayChangeSession: true,
};

/** `scan` covers the first statement. */
export function analyzeForCache(statements: readonly TaggedNode[], scan: TreeScan): CacheAnalysis {
  const [first] = statements;
  if (first === undefined) return emptyCacheAnalysis;
  const isOneSelect = statements.length === 1 && first.tag === "SelectStmt";
  const isReadOnly = isOneSelect && readsOnly(first.node) && scan.targets.length === 0;
  const isForceCacheable = isReadOnly && !scan.locksRows && !scan.selectsInto;
  const functions = isOneSelect ? scan.functions.filter(needsLookup) : none;
  const isOneDml = statements.length === 1 && writingTags.has(first.tag);
  const calls = isOneDml ? scan.functions.filter(mayWrite) : none;
  return {
    isCacheable:
      isForceCacheable &&
      scan.builtinTypesOnly &&
      !scan.unstable &&
      !callsDateConversion(functions),
    isForceCacheable,
    reads: isForceCacheable ? scan.tables : none,
    functions,
    changes: isOneSelect ? changesBySelect(first, scan) : changesOfAll(statements, scan),
    dml: calls.length > 0 ? { changes: changesByRows(first, scan), calls } : undefined,
    mayChangeSession: !isOneSelect && statements.some(mayChangeSession),
    cursorChanges: statements.reduce<Changes>(
      (all, { tag, node }) =>
        tag === "DeclareCursorStmt"
          ? mergedChanges(all, changesWhenRun(anyField(node, "query")))
          : all,
      noChanges,
    ),
    fetches: statements.some(({ tag }) => tag === "FetchStmt"),
  };
}

function changesOfAll(statements: readonly TaggedNode[], scan: TreeScan): Changes {
  let changes = noChanges;
  for (const [index, each] of statements.entries()) {
    changes = mergedChanges(changes, changesOf(each, index === 0 ? scan : scanTree(each.node)));
    // Prepared statements are not resolved in a multi-statement query.
    if (statements.length > 1 && each.tag === "ExecuteStmt")
      changes = mergedChanges(changes, wholeDatabase);
  }
  return changes;
}

export function mergedChanges(a: Changes, b: Changes): Changes {
  if (a.kind === "nothing") return b;
  if (b.kind === "nothing") return a;
  if (a.kind === "all" || b.kind === "all") return everything;
  if (a.kind === "database" || b.kind === "database") {
    const isDdl = (a.kind === "database" && a.isDdl) || (b.kind === "database" && b.isDdl);
    return isDdl ? ddlChange : wholeDatabase;
  }
  const names = [...new Set([...a.names, ...b.names])];
  return names.length > MERGED_TABLES_MAX ? wholeDatabase : { kind: "tables", names };
}

/** For changes that overlap DDL: ALTER SCHEMA RENAME does not wait for writers. */
export const inAnySchema = (changes: Changes): Changes =>
  changes.kind === "tables" ? { kind: "tables", names: changes.names.map(unqualified) } : changes;

export const includesDdl = (changes: Changes): boolean =>
  changes.kind === "all" || (changes.kind === "database" && changes.isDdl);

/** Each merge copies the names, so changes of more tables count as a change of the whole database. */
const MERGED_TABLES_MAX = 1000;

/**
 * The changes by a SELECT if each function that it calls may write. For modes in which pgpool does not read
 * the catalogs.
 */
export const changesIncludingCalls = ({ changes, functions }: CacheAnalysis): Changes =>
  functions.length === 0 ? changes : mergedChanges(changes, unknownWrite);

/** The changes by an unknown function. */
export const unknownWrite: Changes = wholeDatabase;

function changesOf(statement: TaggedNode, scan: TreeScan): Changes {
  const { tag, node } = statement;
  if (nonModifyingTags.has(tag)) return noChanges;
  if (tag === "SelectStmt")
    return mergedChanges(changesBySelect(statement, scan), changesByCalls(scan));
  if (writingTags.has(tag))
    return mergedChanges(changesByRows(statement, scan), changesByCalls(scan));
  switch (tag) {
    case "ExecuteStmt": // these are the calls in its arguments
      return changesByCalls(scan);
    case "CopyStmt": {
      const writes = flagField(node, "is_from") || scan.targets.length > 0;
      const calls = changesByCalls(scan);
      return writes ? mergedChanges(changesByRows(statement, scan), calls) : calls;
    }
    case "TruncateStmt":
      // TRUNCATE … CASCADE also empties the tables with foreign keys to these.
      if (textField(node, "behavior") === "DROP_CASCADE") return wholeDatabase;
      return changesByRows(statement, scan);
    case "ExplainStmt": {
      const inner = analyzedBy(node);
      return inner === undefined ? noChanges : changesWhenRun(anyField(node, "query"));
    }
    case "TransactionStmt":
      return textField(node, "kind") === "TRANS_STMT_COMMIT_PREPARED" ? ddlChange : noChanges;
    case "CreateStmt":
    case "CreateTableAsStmt": {
      if (!createsTemporary(tag, node)) return ddlChange;
      const query = anyField(node, "query");
      return query === undefined ? changesByCalls(scan) : changesWhenRun(query);
    }
    case "GrantStmt":
      if (!flagField(node, "is_grant") || altersSharedObject(node)) return everything;
      // With a new privilege for a schema, names may refer to other objects in the search path.
      return textField(node, "objtype") === "OBJECT_SCHEMA" ? ddlChange : wholeDatabase;
    case "CommentStmt":
      return altersSharedObject(node) ? everything : wholeDatabase;
    case "DeclareCursorStmt":
      // COMMIT runs the rest of the query of a cursor WITH HOLD.
      if ((numberField(node, "options") & CURSOR_HOLD) === 0) return noChanges;
      return changesWhenRun(anyField(node, "query"));
    default:
      if (isTempFunctionDdl(statement)) return noChanges;
      return clusterWideTags.has(tag) || altersSharedObject(node) ? everything : ddlChange;
  }
}

/** Without the changes by functions. */
function changesBySelect(select: TaggedNode, scan: TreeScan): Changes {
  if (scan.selectsInto) return ddlChange;
  return scan.targets.length === 0 ? noChanges : changesByRows(select, scan);
}

/** The changes by each FETCH from a cursor, or by each EXECUTE of a prepared statement. */
export function changesWhenRun(query: unknown): Changes {
  const statement = tagged(query);
  if (statement === undefined || statement.tag === "ExecuteStmt") return wholeDatabase;
  return changesOf(statement, scanTree(statement.node));
}

function changesByRows(statement: TaggedNode, scan: TreeScan): Changes {
  const names = [...new Set(changedBy(statement.tag, statement.node, scan.targets))];
  if (names.length === 0 || !names.every(isComparableName)) return wholeDatabase;
  // A direct write to a catalog may change anything.
  if (names.some((name) => unqualified(name).startsWith("pg_"))) return everything;
  return { kind: "tables", names };
}

const mayWrite = (called: FunctionName): boolean =>
  needsLookup(called) && !isReadOnlyBuiltin(called);

const changesByCalls = ({ functions }: TreeScan): Changes =>
  functions.some(mayWrite) ? wholeDatabase : noChanges;

/**
 * Statements that change neither rows nor definitions nor privileges. Some run other statements, which are
 * examined elsewhere.
 */
const nonModifyingTags: ReadonlySet<string> = new Set([
  ...["VariableSetStmt", "VariableShowStmt", "DeallocateStmt", "DiscardStmt", "FetchStmt"],
  ...["ListenStmt", "UnlistenStmt", "NotifyStmt", "LockStmt", "ConstraintsSetStmt"],
  ...["PrepareStmt", "CheckPointStmt", "ClosePortalStmt", "VacuumStmt", "ReindexStmt"],
  ...["LoadStmt", "IndexStmt", "CreateStatsStmt", "ClusterStmt"],
]);

/** PostgreSQL's CURSOR_OPT_HOLD (parsenodes.h). */
const CURSOR_HOLD = 0x20;

/** Statements about roles, privileges and databases, which concern all databases. */
const clusterWideTags: ReadonlySet<string> = new Set([
  ...["GrantRoleStmt", "CreateRoleStmt", "AlterRoleStmt", "AlterRoleSetStmt"],
  ...["DropRoleStmt", "DropOwnedStmt", "ReassignOwnedStmt", "AlterSystemStmt"],
  ...["CreatedbStmt", "DropdbStmt", "AlterDatabaseStmt", "AlterDatabaseSetStmt"],
  ...["AlterDatabaseRefreshCollStmt", "DropTableSpaceStmt", "AlterTableSpaceOptionsStmt"],
]);

const sharedObjectTypes: ReadonlySet<string> = new Set([
  ...["OBJECT_DATABASE", "OBJECT_ROLE", "OBJECT_TABLESPACE", "OBJECT_PARAMETER_ACL"],
]);

/** RENAME, OWNER TO, GRANT or COMMENT on a cluster-wide object. */
const altersSharedObject = (node: TreeNode): boolean =>
  ["renameType", "objectType", "objtype"].some((field) =>
    sharedObjectTypes.has(textField(node, field)),
  );

function createsTemporary(tag: string, node: TreeNode): boolean {
  const parent = tag === "CreateStmt" ? node : (childNode(node, "into") ?? node);
  const relation = childNode(parent, tag === "CreateStmt" ? "relation" : "rel");
  return relation !== undefined && isTemporary(relation);
}

/** Whether the statement may change the role, settings or temporary objects of the session. */
function mayChangeSession({ tag, node }: TaggedNode): boolean {
  switch (tag) {
    case "VariableSetStmt":
    case "DiscardStmt":
    case "LoadStmt":
    case "CallStmt":
    case "DoStmt":
    case "ExecuteStmt":
    case "FetchStmt":
    case "CreateExtensionStmt":
    case "AlterSystemStmt":
      return true;
    case "TransactionStmt":
    case "VariableShowStmt":
      return false;
    default:
      return scanTree(node).functions.some(needsLookup);
  }
}

/** Whether the body of a function uses only its arguments, so that the result depends only on these. */
export const isPureBody = (body: string, { isCacheable, reads, functions }: CacheAnalysis) =>
  isCacheable && reads.length === 0 && functions.length === 0 && !hasRelativeTime(body);

export const needsLookup = ({ schema, name }: FunctionName): boolean =>
  (schema !== undefined && schema !== "pg_catalog") || !pureFunctions.has(name);

/**
 * Built-in functions that depend only on their arguments and on settings, which are part of the
 * cache key. A catalog lookup detects user functions with the same names.
 */
export const pureFunctions: ReadonlySet<string> = new Set([
  ...["count", "sum", "avg", "min", "max", "array_agg", "string_agg", "bool_and", "bool_or"],
  ...["every", "stddev", "variance", "stddev_pop", "stddev_samp", "var_pop", "var_samp"],
  ...["row_number", "rank", "dense_rank", "percent_rank", "cume_dist", "ntile", "lag", "lead"],
  ...["first_value", "last_value", "nth_value", "percentile_cont", "percentile_disc", "mode"],
  ...["lower", "upper", "initcap", "length", "char_length", "character_length", "octet_length"],
  ...["substring", "substr", "left", "right", "btrim", "ltrim", "rtrim", "replace", "translate"],
  ...["position", "strpos", "split_part", "lpad", "rpad", "repeat", "reverse", "overlay"],
  ...["starts_with", "ascii", "chr", "md5", "concat", "concat_ws", "format", "quote_ident"],
  ...["regexp_replace", "regexp_match", "regexp_matches", "regexp_split_to_array", "like_escape"],
  ...["abs", "round", "ceil", "ceiling", "floor", "trunc", "mod", "power", "sqrt", "sign", "exp"],
  ...["ln", "log", "div", "gcd", "lcm", "width_bucket", "degrees", "radians", "pi"],
  ...["date_part", "extract", "date_trunc", "to_char", "make_date", "make_time", "make_interval"],
  ...["justify_days", "justify_hours", "isfinite", "overlaps"],
  ...["generate_series", "unnest", "array_length", "array_upper", "array_lower", "cardinality"],
  ...["array_append", "array_prepend", "array_cat", "array_position", "array_remove"],
  ...["array_to_string", "string_to_array", "array_ndims", "array_dims"],
  ...["json_build_object", "jsonb_build_object", "json_build_array", "jsonb_build_array"],
  ...["json_agg", "jsonb_agg", "json_object_agg", "jsonb_object_agg", "to_json", "to_jsonb"],
  ...["row_to_json", "array_to_json", "jsonb_array_length", "json_array_length", "jsonb_typeof"],
  ...["jsonb_array_elements", "jsonb_array_elements_text", "json_array_elements", "jsonb_each"],
  ...["jsonb_each_text", "jsonb_object_keys", "jsonb_extract_path", "jsonb_extract_path_text"],
  ...["jsonb_set", "jsonb_strip_nulls", "jsonb_pretty", "encode", "decode", "sha256", "hashtext"],
  ...["to_tsvector", "to_tsquery", "plainto_tsquery", "websearch_to_tsquery", "ts_rank"],
  ...["bit_count", "lower_inc", "upper_inc", "isempty"],
]);

/** Conversions that are written as a function call, in which a text such as `today` would become a date. */
const conversions: ReadonlySet<string> = new Set([
  ...["date", "time", "timestamp", "timestamptz", "timetz", "daterange", "tsrange", "tstzrange"],
  ...["datemultirange", "tsmultirange", "tstzmultirange", "abstime"],
]);
const callsDateConversion = (functions: readonly FunctionName[]): boolean =>
  functions.some(({ name }) => conversions.has(name));

/** Whether this reported parameter affects how PostgreSQL parses string literals. */
export const affectsLiterals = (parameter: string): boolean =>
  /^(?:TimeZone|DateStyle|IntervalStyle|standard_conforming_strings)$/.test(parameter);

export type CacheHint = "force" | "no" | "none";

/** Reads the comment for the query cache at the beginning of the text. */
export function cacheHintOf(sql: string): CacheHint {
  if (sql.charCodeAt(0) !== 0x2f) return "none"; // a slash
  const head = sql.slice(0, 21).toLowerCase();
  if (head.startsWith("/*force query cache*/")) return "force";
  return head.startsWith("/*no query cache*/") ? "no" : "none";
}
