/** Determines which cached catalog metadata a statement invalidates. */

import {
  anyField,
  childList,
  childNode,
  doBlockCode,
  isTemporary,
  nameParts,
  type TaggedNode,
  textField,
  unwrap,
} from "../syntax/parse_tree.ts";
import { analyzedBy, statementOf } from "../syntax/statement.ts";
import { analyzeStatementCode } from "./statement_code.ts";

export type DdlScope = "nothing" | "temporary" | "catalog" | "databases";

const scopeOrder: readonly DdlScope[] = ["nothing", "temporary", "catalog", "databases"];

function widerScope(a: DdlScope, b: DdlScope): DdlScope {
  return scopeOrder.indexOf(a) >= scopeOrder.indexOf(b) ? a : b;
}

/**
 * DDL that cannot change volatility, persistence, implicit code, or the objects in pg_catalog.
 * Any other CREATE, ALTER, DROP or RENAME may.
 */
const cacheNeutralDdl: ReadonlySet<string> = new Set([
  "CreateRoleStmt",
  "AlterRoleStmt",
  "AlterRoleSetStmt",
  "DropRoleStmt",
  "CreateTableSpaceStmt",
  "DropTableSpaceStmt",
  "CreatePublicationStmt",
  "AlterPublicationStmt",
  "CreateSubscriptionStmt",
  "AlterSubscriptionStmt",
  "DropSubscriptionStmt",
  "CreateStatsStmt",
  "CreateEventTrigStmt",
  "AlterSystemStmt",
  "AlterDatabaseStmt",
  "AlterDatabaseSetStmt",
  "AlterDefaultPrivilegesStmt",
]);

/** After these a name may refer to another database. */
const databaseTags: ReadonlySet<string> = new Set(["CreatedbStmt", "DropdbStmt"]);

const ddlTag = /^(?:Create|Alter|Drop|Rename|Define|Import|Composite|View|Rule)/;

/** The widest scope of a query's statements. It may drop the temporary tables that it has created. */
export function ddlScopeOfAll(all: readonly TaggedNode[]): DdlScope {
  let scope: DdlScope = "nothing";
  const created = new Set<string>();
  for (const raw of all) {
    const statement = all.length > 1 ? statementOf(raw) : undefined;
    if (statement?.kind === "create_temp_table") created.add(statement.name);
    const isOwn =
      statement?.kind === "drop_table" && statement.names.every((name) => created.has(name));
    if (!isOwn) scope = widerScope(scope, ddlScopeOf(raw));
  }
  return scope;
}

export function ddlScopeOf(raw: TaggedNode): DdlScope {
  if (raw.tag === "CreateStmt" || raw.tag === "CreateTableAsStmt" || raw.tag === "ViewStmt") {
    const owner = raw.tag === "CreateTableAsStmt" ? childNode(raw.node, "into") : raw.node;
    const relation = childNode(owner ?? raw.node, owner === raw.node ? "relation" : "rel");
    const view = childNode(raw.node, "view");
    return isTemporary(view ?? relation ?? raw.node) ? "temporary" : "catalog";
  }
  if (raw.tag === "SelectStmt") {
    const into = childNode(raw.node, "intoClause");
    if (into === undefined) return "nothing";
    return isTemporary(childNode(into, "rel") ?? into) ? "temporary" : "catalog";
  }
  if (raw.tag === "CreateSeqStmt")
    return isTemporary(childNode(raw.node, "sequence") ?? raw.node) ? "temporary" : "catalog";
  if (raw.tag === "DoStmt") return mayRunDdl(raw) ? "catalog" : "temporary";
  if (raw.tag === "ExplainStmt") {
    const inner = analyzedBy(raw.node);
    return inner === undefined ? "nothing" : ddlScopeOf(inner);
  }
  // These run code of a user, which usually creates only temporary tables.
  if (raw.tag === "CallStmt" || raw.tag === "DiscardStmt") return "temporary";
  if (cacheNeutralDdl.has(raw.tag)) return "nothing";
  if (isTempFunctionDdl(raw) || dropsFromTempSchema(raw)) return "temporary";
  if (databaseTags.has(raw.tag) || textField(raw.node, "renameType") === "OBJECT_DATABASE") {
    return "databases";
  }
  return ddlTag.test(raw.tag) ? "catalog" : "nothing";
}

/**
 * Whether it creates or drops only pg_temp functions, which are session-private. DROP … CASCADE may
 * also drop shared objects.
 */
export function isTempFunctionDdl({ tag, node }: TaggedNode): boolean {
  if (tag === "CreateFunctionStmt") return isInTempSchema(childList(node, "funcname"));
  if (tag !== "DropStmt" || textField(node, "behavior") === "DROP_CASCADE") return false;
  return childList(node, "objects").every((object) => {
    const called = unwrap(object, "ObjectWithArgs");
    return called !== undefined && isInTempSchema(childList(called, "objname"));
  });
}

function dropsFromTempSchema({ tag, node }: TaggedNode): boolean {
  if (tag !== "DropStmt" || textField(node, "behavior") === "DROP_CASCADE") return false;
  return childList(node, "objects").every((object) =>
    isInTempSchema(childList(unwrap(object, "List") ?? {}, "items")),
  );
}

/** Whether a DO block shows DDL on a permanent object, or hides what it runs. */
function mayRunDdl({ node }: TaggedNode): boolean {
  const hasLanguage = childList(node, "args").some((option) => {
    const element = unwrap(option, "DefElem") ?? {};
    const value = textField(unwrap(anyField(element, "arg"), "String") ?? {}, "sval");
    return textField(element, "defname") === "language" && value !== "plpgsql";
  });
  if (hasLanguage) return true;
  return doBlockCode(node).some((code) => {
    const { runsDdl, dynamicSql } = analyzeStatementCode(code);
    return runsDdl || dynamicSql === "fragment" || dynamicSql === "statement";
  });
}

const isInTempSchema = (name: readonly unknown[]): boolean => nameParts(name).at(-2) === "pg_temp";
