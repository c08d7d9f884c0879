/**
 * Functions to read the JSON parse trees of libpg_query. They return "absent" for anything missing or of
 * another type. Note that nodes of a fixed type are not wrapped in their tag, and that fields with a
 * default value (false, 0, "", empty list) are left out.
 */

export type TreeNode = { readonly [field: string]: unknown };

/** One statement of a text: its tag, such as `SelectStmt`, and its fields. */
export type TaggedNode = { readonly tag: string; readonly node: TreeNode };

export const emptyNode: TreeNode = {};

export function isNode(value: unknown): value is TreeNode {
  return typeof value === "object" && value !== null && !Array.isArray(value);
}

/** The value of a field of any type; undefined when it is left out. */
export const anyField = (node: TreeNode, field: string): unknown => node[field];

/** A boolean field; false when left out. */
export const flagField = (node: TreeNode, field: string): boolean => node[field] === true;

export function childNode(node: TreeNode, field: string): TreeNode | undefined {
  const value = node[field];
  return isNode(value) ? value : undefined;
}

export function childList(node: TreeNode, field: string): readonly unknown[] {
  const value = node[field];
  return Array.isArray(value) ? value : [];
}

/** A string field; "" when left out, as libpg_query leaves out empty strings. */
export function textField(node: TreeNode, field: string): string {
  const value = node[field];
  return typeof value === "string" ? value : "";
}

/** A number field; 0 when left out. */
export function numberField(node: TreeNode, field: string): number {
  const value = node[field];
  return typeof value === "number" ? value : 0;
}

/** `{"SelectStmt": {…}}` as a tag and its fields; undefined for anything else. */
export function tagged(value: unknown): TaggedNode | undefined {
  if (!isNode(value)) return undefined;
  for (const tag in value) return { tag, node: childNode(value, tag) ?? emptyNode };
  return undefined;
}

/** The node's fields if it has this tag. */
export function unwrap(value: unknown, tag: string): TreeNode | undefined {
  return isNode(value) ? childNode(value, tag) : undefined;
}

/** The strings of a list of `{"String": {"sval": …}}`, as names are written. */
export function nameParts(list: readonly unknown[]): string[] {
  const parts: string[] = [];
  for (const item of list) {
    const text = unwrap(item, "String");
    if (text !== undefined) parts.push(textField(text, "sval"));
  }
  return parts;
}

/** A constant, with or without a cast: `'x'::text` is the string x. */
export type Constant =
  | { readonly kind: "string"; readonly value: string }
  | { readonly kind: "integer"; readonly value: number }
  | { readonly kind: "other" };

export function constantOf(value: unknown): Constant {
  const cast = unwrap(value, "TypeCast");
  const constant = unwrap(cast === undefined ? value : anyField(cast, "arg"), "A_Const");
  if (constant === undefined) return { kind: "other" };
  const text = childNode(constant, "sval");
  if (text !== undefined) return { kind: "string", value: textField(text, "sval") };
  const integer = childNode(constant, "ival");
  if (integer !== undefined) return { kind: "integer", value: numberField(integer, "ival") };
  return { kind: "other" };
}

/** The name of a relation. `key` is unique, as a name cannot contain a NUL. */
export type RelationName = {
  readonly schema: string | undefined;
  readonly name: string;
  readonly key: string;
};
/** A function's last one or two name parts. */
export type FunctionName = RelationName;

/**
 * Whether the name is comparable across clients. Unless client_encoding is UTF8, only ASCII names
 * are.
 */
export const isComparableName = (name: string): boolean =>
  name.isWellFormed() && !name.includes("\ufffd");

export function qualifiedName(schema: string | undefined, name: string): RelationName {
  return { schema, name, key: schema === undefined ? name : `${schema}\0${name}` };
}

/** The name in a `RelationName.key`, without its schema. */
export const unqualified = (key: string): string => key.slice(key.indexOf("\0") + 1);

/** The key for change tracking. Omits a schema that may have another name in the catalogs. */
export const tableKey = ({ schema, name, key }: RelationName): string =>
  schema === "pg_temp" || !isComparableName(key) ? name : key;

/**
 * Calls `visit` for each node and list with its field or tag; the result decides whether to
 * descend. Iterative, so that deep expressions cannot overflow the stack.
 */
export function walkTree(
  statement: TaggedNode,
  visit: (field: string, child: TreeNode | readonly unknown[]) => boolean,
): void {
  const pending: unknown[] = [{ [statement.tag]: statement.node }];
  while (pending.length > 0) {
    const value = pending.pop();
    if (Array.isArray(value)) {
      for (const item of value) if (typeof item === "object") pending.push(item);
      continue;
    }
    if (!isNode(value)) continue;
    for (const field in value) {
      const child = value[field];
      if ((isNode(child) || Array.isArray(child)) && visit(field, child)) pending.push(child);
    }
  }
}

export function relationOf(value: unknown): RelationName | undefined {
  if (!isNode(value)) return undefined;
  const name = textField(value, "relname");
  if (name === "") return undefined;
  return qualifiedName(textField(value, "schemaname") || undefined, name);
}

/** The name in a FuncCall. */
export function functionOf(call: unknown): FunctionName | undefined {
  const parts = isNode(call) ? nameParts(childList(call, "funcname")) : [];
  const name = parts.at(-1);
  return name === undefined ? undefined : qualifiedName(parts.at(-2), name);
}

/** Whether the relation that a statement creates is declared TEMPORARY, or named with the schema pg_temp. */
export const isTemporary = (relation: TreeNode): boolean =>
  textField(relation, "relpersistence") === "t" || textField(relation, "schemaname") === "pg_temp";

/** `offset` and `length` in bytes of UTF-8; length 0 is up to the end of the text. */
export type RawStatement = TaggedNode & { readonly offset: number; readonly length: number };

/** The statements of a tree as the parser gives it. */
export function statementsOf(tree: unknown): readonly RawStatement[] {
  if (!isNode(tree)) return [];
  const found: RawStatement[] = [];
  for (const raw of childList(tree, "stmts")) {
    if (!isNode(raw)) continue;
    const statement = tagged(anyField(raw, "stmt"));
    if (statement === undefined) continue;
    const offset = anyField(raw, "stmt_location");
    const length = anyField(raw, "stmt_len");
    found.push({
      ...statement,
      offset: typeof offset === "number" ? offset : 0,
      length: typeof length === "number" ? length : 0,
    });
  }
  return found;
}

/** The code of a DO block, without the name of its language. */
export const doBlockCode = (block: TreeNode): readonly string[] =>
  childList(block, "args").flatMap((option) => {
    const element = unwrap(option, "DefElem") ?? {};
    const code = constantOfText(anyField(element, "arg"));
    return code === undefined || textField(element, "defname") !== "as" ? [] : [code];
  });

function constantOfText(value: unknown): string | undefined {
  const text = unwrap(value, "String");
  return text === undefined ? undefined : textField(text, "sval");
}
