/** Splits a statement into the expressions within which PostgreSQL infers parameter types. */

import {
  anyField,
  childList,
  childNode,
  emptyNode,
  isNode,
  nameParts,
  type TaggedNode,
  type TreeNode,
  textField,
  unwrap,
  walkTree,
} from "../syntax/parse_tree.ts";

export type Clause = {
  /** "where" and "join" are split at AND, OR and NOT. "limit" includes OFFSET. */
  readonly kind: "where" | "join" | "assignment" | "limit" | "other";
  readonly expression: unknown;
  /** The assigned column; undefined in an INSERT without a column list. */
  readonly target?: string | undefined;
};

export const queryTags: ReadonlySet<string> = new Set([
  "SelectStmt",
  "InsertStmt",
  "UpdateStmt",
  "DeleteStmt",
]);

/** Calls `visit` for each node of an expression, including those of subqueries. */
export function visitNodes(
  expression: unknown,
  visit: (tag: string, node: TreeNode) => void,
): void {
  walkTree({ tag: "", node: { expression } }, (tag, child) => {
    if (isNode(child)) visit(tag, child);
    return true;
  });
}

/** The nodes with this tag, except in subqueries, which have their own clauses. */
export function findNodes(expression: unknown, tag: string): TreeNode[] {
  const found: TreeNode[] = [];
  walkTree({ tag: "", node: { expression } }, (field, child) => {
    if (field === tag && isNode(child)) found.push(child);
    return !queryTags.has(field);
  });
  return found;
}

export const hasColumn = (expression: unknown): boolean =>
  findNodes(expression, "ColumnRef").length > 0;

export const castTypeOf = (cast: TreeNode): string[] =>
  nameParts(childList(childNode(cast, "typeName") ?? emptyNode, "names"));

/** The rows of INSERT … VALUES. With ORDER BY, LIMIT or WITH, VALUES is an ordinary subquery. */
export function insertedRows(insert: TreeNode): readonly unknown[] {
  const source = unwrap(anyField(insert, "selectStmt"), "SelectStmt") ?? emptyNode;
  const isPlain = Object.keys(source).every((field) => plainValuesFields.has(field));
  return isPlain ? childList(source, "valuesLists") : [];
}
const plainValuesFields: ReadonlySet<string> = new Set(["valuesLists", "limitOption", "op"]);

/** The clauses of all query levels. */
export function clausesOf(statement: TaggedNode): Clause[] {
  const clauses: Clause[] = [];
  const levels = [statement];
  const add = (kind: Clause["kind"], expression: unknown, target?: string) => {
    clauses.push({ kind, expression, target });
    walkTree({ tag: "", node: { expression } }, (tag, node) => {
      if (!queryTags.has(tag) || !isNode(node)) return true;
      levels.push({ tag, node });
      return false;
    });
  };
  for (const level of levels) splitLevel(level, add);
  return clauses;
}

type AddClause = (kind: Clause["kind"], expression: unknown, target?: string) => void;

function splitLevel({ tag, node }: TaggedNode, add: AddClause): void {
  for (const [field, value] of Object.entries(node)) {
    if (typeof value !== "object") continue;
    const items: readonly unknown[] = Array.isArray(value) ? value : [value];
    if (field === "whereClause") splitCondition("where", value, add);
    else if (field === "havingClause") splitCondition("other", value, add);
    else if (field === "fromClause" || field === "usingClause") splitFrom(items, add);
    else if (field === "limitCount" || field === "limitOffset") add("limit", value);
    else if (field === "larg" || field === "rarg") add("other", { SelectStmt: value });
    else if (field === "targetList" && tag === "UpdateStmt") splitAssignments(items, add);
    else if (field === "cols") splitSubscripts(items, add);
    else if (field === "selectStmt" && insertedRows(node).length > 0) splitRows(node, add);
    // ON CONFLICT has the SET and WHERE of an UPDATE. Its index predicate is in another field.
    else if (field === "onConflictClause" && isNode(value))
      splitLevel({ tag: "UpdateStmt", node: value }, add);
    else if (field === "returningClause" && isNode(value))
      for (const item of childList(value, "exprs")) add("other", item);
    else for (const item of items) add("other", item);
  }
}

function splitCondition(kind: Clause["kind"], condition: unknown, add: AddClause): void {
  const parts = [condition];
  for (const part of parts) {
    const operation = unwrap(part, "BoolExpr");
    if (operation === undefined) add(kind, part);
    else parts.push(...childList(operation, "args"));
  }
}

/** The joins of a FROM list, and the items that they join. */
export function flattenFrom(from: readonly unknown[]): { joins: TreeNode[]; items: unknown[] } {
  const joins: TreeNode[] = [];
  const items: unknown[] = [];
  const pending = [...from];
  for (const item of pending) {
    const join = unwrap(item, "JoinExpr");
    if (join === undefined) items.push(item);
    else {
      joins.push(join);
      pending.push(anyField(join, "larg"), anyField(join, "rarg"));
    }
  }
  return { joins, items };
}

function splitFrom(from: readonly unknown[], add: AddClause): void {
  const { joins, items } = flattenFrom(from);
  for (const join of joins) splitCondition("join", anyField(join, "quals"), add);
  for (const item of items) add("other", item);
}

const targetsOf = (list: readonly unknown[]): TreeNode[] =>
  list.map((item) => unwrap(item, "ResTarget") ?? emptyNode);

function splitAssignments(list: readonly unknown[], add: AddClause): void {
  for (const target of targetsOf(list)) {
    add("assignment", anyField(target, "val"), textField(target, "name"));
  }
  splitSubscripts(list, add);
}

/** The type of a subscript depends on its column: integer for an array, text for jsonb. */
function splitSubscripts(list: readonly unknown[], add: AddClause): void {
  for (const target of targetsOf(list)) {
    for (const subscript of childList(target, "indirection")) {
      add("other", subscript, textField(target, "name"));
    }
  }
}

function splitRows(insert: TreeNode, add: AddClause): void {
  const names = targetsOf(childList(insert, "cols")).map((target) => textField(target, "name"));
  for (const row of insertedRows(insert)) {
    const values = childList(unwrap(row, "List") ?? emptyNode, "items");
    for (const [index, value] of values.entries()) add("assignment", value, names[index]);
  }
}
