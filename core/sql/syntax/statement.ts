/**
 * The kinds of statements that pgpool treats differently, with the fields that it needs. They are one
 * union, so that the compiler finds each `switch` that lacks a new kind.
 */

import {
  anyField,
  childList,
  childNode,
  constantOf,
  flagField,
  isTemporary,
  nameParts,
  type TaggedNode,
  type TreeNode,
  tagged,
  textField,
  unwrap,
} from "./parse_tree.ts";
import type { PgpoolCommand } from "./pgpool_command.ts";

export type TransactionControl =
  | {
      readonly kind: "begin";
      /** START TRANSACTION, which has a different command tag. */
      readonly isStart: boolean;
      readonly readWrite: boolean;
      readonly readOnly: boolean;
      /** Lower case, as `repeatable read`; undefined when the statement names none. */
      readonly isolation: string | undefined;
    }
  | { readonly kind: "commit"; readonly chain: boolean }
  | { readonly kind: "rollback"; readonly chain: boolean }
  | { readonly kind: "savepoint"; readonly name: string }
  | { readonly kind: "release"; readonly name: string }
  | { readonly kind: "rollback_to"; readonly name: string }
  | {
      readonly kind: "two_phase";
      readonly step: "prepare" | "commit_prepared" | "rollback_prepared";
      readonly gid: string;
    };

/** The effect of a SET on the characteristics of the transaction; `none` for other parameters. */
type SetEffect = "serializable" | "read_write" | "read_only" | "none";

export type Statement =
  /** Only whitespace, `;` or comments. */
  | { readonly kind: "empty" }
  /** The text has a syntax error, or is too long to be parsed. */
  | { readonly kind: "unparsable" }
  /** PGPOOL SHOW, SET, RESET and EXPLAIN ROUTE, which pgpool answers. */
  | { readonly kind: "pgpool"; readonly command: PgpoolCommand }
  /** SHOW, including `SHOW pool_nodes` and the like: see `isPoolShow`. */
  | { readonly kind: "show"; readonly name: string }
  /** SELECT, VALUES, TABLE, WITH … SELECT. */
  | { readonly kind: "select" }
  | { readonly kind: "write"; readonly verb: "insert" | "update" | "delete" | "merge" }
  | {
      readonly kind: "copy";
      /** COPY … FROM, whatever the source. */
      readonly fromClient: boolean;
      /** The data are sent on the connection, not to or from a file or program of the server. */
      readonly throughClient: boolean;
      readonly toClient: boolean;
      /** The source is a table or a SELECT. */
      readonly reads: boolean;
    }
  | { readonly kind: "transaction"; readonly control: TransactionControl }
  | {
      readonly kind: "set";
      /** "" for RESET ALL. */
      readonly name: string;
      readonly form: "value" | "default" | "reset" | "reset_all" | "multi";
      readonly local: boolean;
      readonly effect: SetEffect;
      /** The isolation level in it, in lower case. */
      readonly isolation: string | undefined;
    }
  | {
      readonly kind: "prepare";
      readonly name: string;
      readonly inner: "select" | "write";
      /** The inner statement is a SELECT without INTO, locks or writing WITH at its own level. */
      readonly innerReads: boolean;
    }
  | { readonly kind: "execute"; readonly name: string }
  /** DEALLOCATE ALL when `name` is undefined. */
  | { readonly kind: "deallocate"; readonly name: string | undefined }
  | { readonly kind: "discard"; readonly target: "all" | "plans" | "sequences" | "temp" }
  | { readonly kind: "explain"; readonly analyze: boolean; readonly ofSelect: boolean }
  | { readonly kind: "create_temp_table"; readonly name: string }
  | { readonly kind: "drop_table"; readonly names: readonly string[] }
  | { readonly kind: "listen"; readonly listens: boolean }
  /** Everything else, by its tag in the parse tree. */
  | { readonly kind: "other"; readonly tag: string };

export function statementOf(raw: TaggedNode): Statement {
  const { tag, node } = raw;
  switch (tag) {
    case "SelectStmt":
      return { kind: "select" };
    case "InsertStmt":
      return { kind: "write", verb: "insert" };
    case "UpdateStmt":
      return { kind: "write", verb: "update" };
    case "DeleteStmt":
      return { kind: "write", verb: "delete" };
    case "MergeStmt":
      return { kind: "write", verb: "merge" };
    case "CopyStmt":
      return copyOf(node);
    case "TransactionStmt":
      return transactionOf(node);
    case "VariableSetStmt":
      return setOf(node);
    case "VariableShowStmt":
      return { kind: "show", name: textField(node, "name") };
    case "PrepareStmt":
      return prepareOf(node);
    case "ExecuteStmt":
      return { kind: "execute", name: textField(node, "name") };
    case "DeallocateStmt":
      return { kind: "deallocate", name: textField(node, "name") || undefined };
    case "DiscardStmt":
      return discardOf(node);
    case "ExplainStmt":
      return explainOf(node);
    case "ListenStmt":
      return { kind: "listen", listens: true };
    case "UnlistenStmt":
      return { kind: "listen", listens: false };
    case "CreateStmt":
    case "DropStmt":
      return tableDefinitionOf(raw);
    default:
      return { kind: "other", tag };
  }
}

function copyOf(node: TreeNode): Statement {
  const query = tagged(anyField(node, "query"));
  const server = anyField(node, "filename") !== undefined || flagField(node, "is_program");
  const from = flagField(node, "is_from");
  return {
    kind: "copy",
    fromClient: from,
    throughClient: !server,
    toClient: !from && !server,
    reads: !from && !server && (query === undefined || isReadingSelect(query)),
  };
}

const isReadingSelect = ({ tag, node }: TaggedNode): boolean =>
  tag === "SelectStmt" && !writesInWith(node);

function transactionOf(node: TreeNode): Statement {
  return { kind: "transaction", control: controlOf(node) };
}

function controlOf(node: TreeNode): TransactionControl {
  const chain = flagField(node, "chain");
  const name = textField(node, "savepoint_name");
  switch (textField(node, "kind")) {
    case "TRANS_STMT_COMMIT":
      return { kind: "commit", chain };
    case "TRANS_STMT_ROLLBACK":
      return { kind: "rollback", chain };
    case "TRANS_STMT_SAVEPOINT":
      return { kind: "savepoint", name };
    case "TRANS_STMT_RELEASE":
      return { kind: "release", name };
    case "TRANS_STMT_ROLLBACK_TO":
      return { kind: "rollback_to", name };
    case "TRANS_STMT_PREPARE":
      return { kind: "two_phase", step: "prepare", gid: textField(node, "gid") };
    case "TRANS_STMT_COMMIT_PREPARED":
      return { kind: "two_phase", step: "commit_prepared", gid: textField(node, "gid") };
    case "TRANS_STMT_ROLLBACK_PREPARED":
      return { kind: "two_phase", step: "rollback_prepared", gid: textField(node, "gid") };
    default: {
      const isStart = textField(node, "kind") === "TRANS_STMT_START";
      return { kind: "begin", isStart, ...modesOf(childList(node, "options")) };
    }
  }
}

type TransactionModes = {
  readonly readWrite: boolean;
  readonly readOnly: boolean;
  readonly isolation: string | undefined;
};

/** The options of BEGIN, SET TRANSACTION and SET SESSION CHARACTERISTICS. */
function modesOf(options: readonly unknown[]): TransactionModes {
  let readWrite = false;
  let readOnly = false;
  let isolation: string | undefined;
  for (const option of options) {
    const element = unwrap(option, "DefElem");
    if (element === undefined) continue;
    const value = constantOf(anyField(element, "arg"));
    const name = textField(element, "defname");
    if (name === "transaction_read_only" && value.kind === "integer") {
      readWrite = value.value === 0;
      readOnly = value.value !== 0;
    }
    if (name === "transaction_isolation" && value.kind === "string") {
      isolation = value.value.toLowerCase();
    }
  }
  return { readWrite, readOnly, isolation };
}

const setForms = {
  VAR_SET_VALUE: "value",
  VAR_SET_DEFAULT: "default",
  VAR_SET_CURRENT: "value",
  VAR_SET_MULTI: "multi",
  VAR_RESET: "reset",
  VAR_RESET_ALL: "reset_all",
} as const;

function setOf(node: TreeNode): Statement {
  const kind = textField(node, "kind");
  const form = kind in setForms ? setForms[kind as keyof typeof setForms] : "value";
  // Names of settings are case-insensitive even when quoted.
  const name = textField(node, "name").toLowerCase();
  const local = flagField(node, "is_local");
  const effect = setEffectOf(node, form, name);
  return { kind: "set", name, form, local, effect, isolation: isolationSet(node, form, name) };
}

/** What the statements set to SERIALIZABLE. The default also counts for the current transaction. */
export function serializableScope(
  statements: readonly Statement[],
): "nothing" | "transaction" | "default" {
  const naming = statements.filter(namesSerializable);
  if (naming.length === 0) return "nothing";
  return naming.some((each) => defaultIsolationChange(each) === "level")
    ? "default"
    : "transaction";
}

function namesSerializable(statement: Statement): boolean {
  if (statement.kind === "set") return statement.effect === "serializable";
  if (statement.kind !== "transaction") return false;
  return statement.control.kind === "begin" && statement.control.isolation === "serializable";
}

/**
 * Whether the statement sets the session's default isolation level or resets it to the login value.
 */
export function defaultIsolationChange(statement: Statement): "level" | "reset" | undefined {
  if (statement.kind === "discard") return statement.target === "all" ? "reset" : undefined;
  if (statement.kind !== "set" || statement.local) return undefined;
  const { name, form, isolation } = statement;
  if (form === "reset_all") return "reset";
  if (name === "session characteristics") return isolation === undefined ? undefined : "level";
  if (name !== "default_transaction_isolation") return undefined;
  return form === "value" ? "level" : "reset";
}

function isolationSet(node: TreeNode, form: string, name: string): string | undefined {
  const args = childList(node, "args");
  if (form === "multi") return modesOf(args).isolation;
  if (form !== "value" || name !== "transaction_isolation") return undefined;
  const value = constantOf(args[0]);
  return value.kind === "string" ? value.value.toLowerCase() : undefined;
}

function setEffectOf(node: TreeNode, form: string, name: string): SetEffect {
  const args = childList(node, "args");
  if (form === "multi") {
    const modes = modesOf(args);
    if (modes.isolation === "serializable") return "serializable";
    if (modes.readWrite) return "read_write";
    return modes.readOnly ? "read_only" : "none";
  }
  if (form !== "value") return "none";
  const value = constantOf(args[0]);
  if (name === "transaction_isolation" || name === "default_transaction_isolation") {
    const level = value.kind === "string" ? value.value.toLowerCase() : "";
    return level === "serializable" ? "serializable" : "none";
  }
  return name === "transaction_read_only" ? readOnlyEffect(value) : "none";
}

/** As in Pgpool-II only these spellings are recognised, and not `no` or '0'. */
function readOnlyEffect(value: ReturnType<typeof constantOf>): SetEffect {
  switch (value.kind) {
    case "integer":
      return value.value === 0 ? "read_write" : "read_only";
    case "string": {
      const word = value.value.toLowerCase();
      if (word === "off" || word === "f" || word === "false") return "read_write";
      return word === "on" || word === "t" || word === "true" ? "read_only" : "none";
    }
    case "other":
      return "none";
  }
}

function prepareOf(node: TreeNode): Statement {
  const query = tagged(anyField(node, "query"));
  const select = query?.tag === "SelectStmt" ? query.node : undefined;
  return {
    kind: "prepare",
    name: textField(node, "name"),
    inner: select === undefined ? "write" : "select",
    innerReads: select !== undefined && readsOnly(select),
  };
}

/** Whether a SELECT has no INTO, no locking clause and no writing WITH at its own level. */
export function readsOnly(select: TreeNode): boolean {
  return (
    childNode(select, "intoClause") === undefined &&
    childList(select, "lockingClause").length === 0 &&
    !writesInWith(select)
  );
}

/** Whether this SELECT's top-level WITH clause modifies data. */
export function writesInWith(select: TreeNode): boolean {
  const withClause = childNode(select, "withClause");
  if (withClause === undefined) return false;
  return childList(withClause, "ctes").some((cte) => {
    const expression = tagged(cte);
    const query = expression && tagged(anyField(expression.node, "ctequery"));
    return query !== undefined && query.tag !== "SelectStmt";
  });
}

function discardOf(node: TreeNode): Statement {
  switch (textField(node, "target")) {
    case "DISCARD_PLANS":
      return { kind: "discard", target: "plans" };
    case "DISCARD_SEQUENCES":
      return { kind: "discard", target: "sequences" };
    case "DISCARD_TEMP":
      return { kind: "discard", target: "temp" };
    default:
      return { kind: "discard", target: "all" };
  }
}

/** As in Pgpool-II the option `analyze` counts with any value. */
function analyzes(explain: TreeNode): boolean {
  return childList(explain, "options").some((option) => {
    const element = unwrap(option, "DefElem");
    return element !== undefined && textField(element, "defname").toLowerCase() === "analyze";
  });
}

/** The statement that this EXPLAIN runs. */
export function analyzedBy(explain: TreeNode): TaggedNode | undefined {
  return analyzes(explain) ? tagged(anyField(explain, "query")) : undefined;
}

function explainOf(node: TreeNode): Statement {
  const analyze = analyzes(node);
  const query = tagged(anyField(node, "query"));
  const ofSelect = query?.tag === "SelectStmt" && readsOnly(query.node);
  return { kind: "explain", analyze, ofSelect };
}

function tableDefinitionOf({ tag, node }: TaggedNode): Statement {
  if (tag === "CreateStmt") {
    const relation = childNode(node, "relation");
    if (relation !== undefined && isTemporary(relation)) {
      return { kind: "create_temp_table", name: textField(relation, "relname") };
    }
    return { kind: "other", tag };
  }
  if (textField(node, "removeType") !== "OBJECT_TABLE") return { kind: "other", tag };
  const names = childList(node, "objects").map((object) => {
    const list = unwrap(object, "List");
    return list === undefined ? "" : (nameParts(childList(list, "items")).at(-1) ?? "");
  });
  return { kind: "drop_table", names };
}

/** The SHOW commands that pgpool answers itself, in lower case as the parser gives them. */
const poolShows: ReadonlySet<string> = new Set([
  "pool_status",
  "pool_pools",
  "pool_processes",
  "pool_nodes",
  "pool_version",
  "pool_cache",
  "pool_health_check_stats",
  "pool_backend_stats",
  "pool_route_stats",
  "pool_cache_stats",
  "pool_clients",
  "pool_server_pools",
  "pool_login_delays",
  "pool_statements",
  "pool_isolation",
  "pool_isolation_causes",
  "pool_holders",
  "pool_locks",
  "pool_workload",
]);

export function isPoolShow(statement: Statement): boolean {
  return statement.kind === "show" && poolShows.has(statement.name);
}

export const discardsAll = (statement: Statement): boolean =>
  statement.kind === "discard" && statement.target === "all";
