/**
 * Finds the parameters whose column limits their size. A custom plan rejects a value that is too
 * large in planning; a generic plan only for a row that gets it, which an UPDATE may not have.
 */

import {
  anyField,
  childList,
  emptyNode,
  numberField,
  type TaggedNode,
  type TreeNode,
  textField,
  unwrap,
} from "../syntax/parse_tree.ts";
import { findNodes, hasColumn, visitNodes } from "./clauses.ts";

export type Assignment = { readonly parameter: number; readonly column: string };

/** For a domain, the type and modifier are those of its base type. */
export type ColumnType = {
  readonly name: string;
  readonly type: number;
  readonly modifier: number;
};

/** A value fits if its length in bytes, or its absolute value, is below the limit. */
export type ValueLimit = {
  readonly parameter: number;
  readonly kind: "length" | "magnitude";
  readonly limit: number;
};

export const limitedTypes = {
  int2: 21,
  int4: 23,
  bpchar: 1042,
  varchar: 1043,
  numeric: 1700,
} as const;
/** Type modifiers include this offset. */
const VARHDRSZ = 4;

/** Those of UPDATE, ON CONFLICT and INSERT … SELECT. The rows of VALUES are always evaluated. */
export function assignmentsOf({ tag, node }: TaggedNode): readonly Assignment[] {
  const assignments: Assignment[] = [];
  visitNodes({ [tag]: node }, (field, each) => {
    const isInsert = field === "InsertStmt";
    if (!isInsert && field !== "UpdateStmt" && field !== "onConflictClause") return;
    const source = isInsert ? unwrap(anyField(each, "selectStmt"), "SelectStmt") : each;
    const columns = targetsOf(each, isInsert ? "cols" : "targetList");
    for (const [index, target] of targetsOf(source ?? emptyNode, "targetList").entries()) {
      const value = anyField(target, "val");
      const column = textField(columns[index] ?? emptyNode, "name");
      for (const parameter of hasColumn(value) ? [] : findNodes(value, "ParamRef"))
        assignments.push({ parameter: numberField(parameter, "number"), column });
    }
  });
  return assignments;
}

const targetsOf = (node: TreeNode, field: string): readonly TreeNode[] =>
  childList(node, field).map((each) => unwrap(each, "ResTarget") ?? emptyNode);

/** In the order of the parameters. `columns` are those of all relations that the statement names. */
export const valueLimitsOf = (
  assignments: readonly Assignment[],
  columns: readonly ColumnType[],
  parameterTypes: readonly number[],
): readonly ValueLimit[] =>
  assignments
    .toSorted((a, b) => a.parameter - b.parameter)
    .flatMap(({ parameter, column }) =>
      columns.flatMap((each) => {
        const limit = each.name === column && limitOf(each, parameterTypes[parameter - 1]);
        return limit ? { parameter, ...limit } : [];
      }),
    );

function limitOf(
  { type, modifier }: ColumnType,
  parameterType: number | undefined,
): Omit<ValueLimit, "parameter"> | undefined {
  const { int2, int4, numeric } = limitedTypes;
  // Bind checks the range of the parameter's own type.
  if (type === int2 || type === int4)
    return parameterType === type
      ? undefined
      : { kind: "magnitude", limit: 2 ** (type === int2 ? 15 : 31) - 1 };
  if (modifier < VARHDRSZ) return undefined;
  const size = modifier - VARHDRSZ;
  if (type !== numeric) return { kind: "length", limit: size + 1 };
  // The scale is a signed number of 11 bits. The largest value is excluded, because of rounding.
  const [precision, scale] = [size >> 16, (size << 21) >> 21];
  return { kind: "magnitude", limit: 10 ** (precision - scale) - 10 ** -scale };
}
