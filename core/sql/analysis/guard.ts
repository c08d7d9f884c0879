/**
 * Builds a statement's guard: a SELECT of the columns on which its inferred parameter types depend.
 * After DDL, PostgreSQL parses a prepared statement again but keeps its parameter types. A Describe
 * of the guard fails if one of its columns has changed.
 */

import {
  anyField,
  childList,
  childNode,
  emptyNode,
  nameParts,
  numberField,
  type RelationName,
  relationOf,
  type TaggedNode,
  type TreeNode,
  textField,
  unwrap,
} from "../syntax/parse_tree.ts";
import { quoteName } from "../syntax/quoting.ts";
import {
  type Clause,
  castTypeOf,
  findNodes,
  flattenFrom,
  insertedRows,
  queryTags,
  visitNodes,
} from "./clauses.ts";
import { isBuiltinType } from "./tree_scan.ts";

const UNKNOWN_OID = 705;

/** Without a table, the column is in any table of the statement. */
type Column = { readonly table: RelationName | undefined; readonly name: string };

/** The tables of a single-level statement. */
type Scope = {
  readonly byAlias: ReadonlyMap<string, RelationName>;
  readonly target: RelationName | undefined;
  /** The table of unqualified columns, if there is only one. */
  readonly only: RelationName | undefined;
};

/** Undefined if no parameter type can depend on a column. Equivalent guards have the same text. */
export function guardOf(
  statement: TaggedNode,
  clauses: readonly Clause[],
  tables: readonly RelationName[],
  declaredTypes: readonly number[],
): string | undefined {
  const dependent = clauses.filter((clause) => infersParameterType(clause, declaredTypes));
  if (dependent.length === 0) return undefined;
  const scope = scopeOf(statement);
  const columns = dependent.flatMap((clause) => scope && columnsOf(clause, scope));
  if (!columns.every((column) => column !== undefined)) return selectFrom(tables, undefined);
  if (columns.length === 0) return undefined;
  const named = columns.map(({ table }) => table);
  return selectFrom(named.every((table) => table !== undefined) ? named : tables, columns);
}

function infersParameterType(clause: Clause, declaredTypes: readonly number[]): boolean {
  const { kind, expression } = clause;
  if (kind === "limit" && unwrap(expression, "ParamRef") !== undefined) return false;
  const typedByCast = new Set(
    findNodes(expression, "TypeCast")
      .filter((cast) => isFixedType(castTypeOf(cast)))
      .map((cast) => unwrap(anyField(cast, "arg"), "ParamRef")),
  );
  return findNodes(expression, "ParamRef").some((parameter) => {
    const declared = declaredTypes[numberField(parameter, "number") - 1] ?? 0;
    return (declared === 0 || declared === UNKNOWN_OID) && !typedByCast.has(parameter);
  });
}

const isFixedType = (name: readonly string[]): boolean =>
  isBuiltinType(name) && name.at(-1) !== "unknown";

/** Undefined unless each column reference is to a table's column, under its own name. */
function scopeOf(statement: TaggedNode): Scope | undefined {
  if (!isSingleLevel(statement)) return undefined;
  const { tag, node } = statement;
  const from = [...childList(node, "fromClause"), ...childList(node, "usingClause")];
  const { joins, items } = flattenFrom(from);
  if (joins.some((join) => "usingClause" in join || "isNatural" in join || "alias" in join)) {
    return undefined;
  }
  const written = childNode(node, "relation");
  const ranges = items.map((item) => unwrap(item, "RangeVar") ?? emptyNode);
  if (written !== undefined) ranges.push(written);

  const byAlias = new Map<string, RelationName>();
  for (const range of ranges) {
    const table = relationOf(range);
    const alias = childNode(range, "alias") ?? emptyNode;
    if (table === undefined || "colnames" in alias) return undefined;
    byAlias.set(textField(alias, "aliasname") || table.name, table);
  }
  if (byAlias.size < ranges.length) return undefined;
  const target = relationOf(written);
  if (tag === "InsertStmt" && target !== undefined) byAlias.set("excluded", target);
  return { byAlias, target, only: ranges.length === 1 ? relationOf(ranges[0]) : undefined };
}

function isSingleLevel({ tag, node }: TaggedNode): boolean {
  // The type of a frame offset depends on the ORDER BY of a window that may be defined elsewhere.
  if ("larg" in node || "windowClause" in node) return false;
  let subqueries = 0;
  visitNodes(node, (field) => {
    if (queryTags.has(field)) subqueries++;
  });
  return subqueries === (tag === "InsertStmt" && insertedRows(node).length > 0 ? 1 : 0);
}

/** An undefined item stands for a column that cannot be identified. */
function columnsOf(clause: Clause, scope: Scope): (Column | undefined)[] {
  const { kind, expression, target } = clause;
  const columns = findNodes(expression, "ColumnRef").map((each) => resolve(each, kind, scope));
  if (target !== undefined) return [...columns, { table: scope.target, name: target }];
  return kind === "assignment" ? [undefined] : columns;
}

function resolve(reference: TreeNode, kind: Clause["kind"], scope: Scope): Column | undefined {
  const fields = childList(reference, "fields");
  const parts = nameParts(fields);
  const [first, second] = parts;
  if (first === undefined || parts.length < fields.length || parts.length > 2) return undefined;
  if (second !== undefined) {
    const table = scope.byAlias.get(first);
    return table && { table, name: second };
  }
  // A table's name may be a whole-row reference. ON sees only some tables, so a name that is unique
  // there could be ambiguous in the guard.
  if (scope.byAlias.has(first) || kind === "join") return undefined;
  return { table: scope.only, name: first };
}

/** Without `columns`, selects all. */
function selectFrom(
  tables: readonly RelationName[],
  columns: readonly Column[] | undefined,
): string {
  const names = sortedSet(tables.map(quoteTable));
  const aliasOf = (name: string) => `t${names.indexOf(name) + 1}`;
  const list = columns?.map(({ table, name }) =>
    table === undefined ? quoteName(name) : `${aliasOf(quoteTable(table))}.${quoteName(name)}`,
  );
  const from = names.map((name) => `${name} AS ${aliasOf(name)}`);
  return `SELECT ${sortedSet(list ?? ["*"]).join(", ")} FROM ${from.join(", ")}`;
}

const sortedSet = (items: readonly string[]): string[] => [...new Set(items)].sort();

const quoteTable = ({ schema, name }: RelationName): string =>
  schema === undefined ? quoteName(name) : `${quoteName(schema)}.${quoteName(name)}`;
