/** Finds the positions in which a parameter has the same meaning as a literal. */

import {
  anyField,
  childList,
  emptyNode,
  functionOf,
  numberField,
  type TreeNode,
  tagged,
  textField,
  unwrap,
} from "../syntax/parse_tree.ts";
import { type Clause, castTypeOf, findNodes, hasColumn } from "./clauses.ts";

/** Operations that resolve each operand once. */
const binaryKinds: ReadonlySet<string> = new Set([
  ...["AEXPR_OP", "AEXPR_OP_ANY", "AEXPR_OP_ALL", "AEXPR_LIKE", "AEXPR_ILIKE"],
  ...["AEXPR_DISTINCT", "AEXPR_NOT_DISTINCT"],
]);
/** A literal on the left of these gets a type per item; a parameter has only one. */
const listKinds: ReadonlySet<string> = new Set(["AEXPR_IN", "AEXPR_BETWEEN", "AEXPR_NOT_BETWEEN"]);
/** Their first argument resolves alike for both. The parser turns ESCAPE into like_escape(). */
const transparentFunctions: ReadonlySet<string> = new Set(["upper", "lower", "like_escape"]);

/** UTF-8 byte offsets of constants and parameters. A negative number starts at its sign. */
export function valuePositionsOf(clauses: readonly Clause[]): Set<number> {
  const positions = new Set<number>();
  for (const { kind, expression } of clauses) {
    if (kind === "limit" || kind === "other") continue;
    const operands = findNodes(expression, "A_Expr").flatMap(operandsOppositeColumn);
    if (kind === "assignment") operands.push(...assignedValues(expression));
    for (const operand of operands) addPositions(operand, positions);
  }
  return positions;
}

function operandsOppositeColumn(operation: TreeNode): readonly unknown[] {
  const kind = textField(operation, "kind");
  const left = anyField(operation, "lexpr");
  const right = anyField(operation, "rexpr");
  if (listKinds.has(kind)) {
    return hasColumn(left) ? childList(unwrap(right, "List") ?? emptyNode, "items") : [];
  }
  if (!binaryKinds.has(kind)) return [];
  if (hasColumn(left)) return [right];
  return hasColumn(right) ? [left] : [];
}

/** `SET (a, b) = (1, 2)` assigns several values. */
function assignedValues(expression: unknown): readonly unknown[] {
  const multiple = unwrap(expression, "MultiAssignRef");
  if (multiple === undefined) return [expression];
  return childList(unwrap(anyField(multiple, "source"), "RowExpr") ?? emptyNode, "args");
}

function addPositions(operand: unknown, positions: Set<number>): void {
  const pending = [operand];
  for (const value of pending) {
    const { tag, node } = tagged(value) ?? { tag: "", node: emptyNode };
    if (tag === "ParamRef" || (tag === "A_Const" && isNumberOrString(node))) {
      positions.add(numberField(node, "location"));
    } else if (tag === "A_ArrayExpr") {
      pending.push(...childList(node, "elements"));
    } else if (tag === "TypeCast" && acceptsParameter(node)) {
      pending.push(anyField(node, "arg"));
    } else if (tag === "FuncCall" && transparentFunctions.has(functionOf(node)?.name ?? "")) {
      pending.push(childList(node, "args")[0]);
    }
  }
}

const isNumberOrString = (constant: TreeNode): boolean =>
  "ival" in constant || "fval" in constant || "sval" in constant;

function acceptsParameter(cast: TreeNode): boolean {
  // The syntax `date '…'` has no location, and requires a literal.
  if (numberField(cast, "location") < 0) return false;
  // The fields of an interval type determine how a literal is read: '1'::interval day.
  if (castTypeOf(cast).at(-1) === "interval") return false;
  // A second cast of a parameter would fail at execution, and only if a row reaches it.
  return unwrap(anyField(cast, "arg"), "TypeCast") === undefined;
}
