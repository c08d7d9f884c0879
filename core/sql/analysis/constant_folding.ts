/**
 * Finds statements that rely on constant folding. A custom plan of `$1 ~ '^\d+$' AND id = $1::int`
 * omits the cast for other values, but a generic plan evaluates it, and fails.
 */

import {
  anyField,
  childList,
  emptyNode,
  functionOf,
  isNode,
  nameParts,
  numberField,
  type TreeNode,
  textField,
  unwrap,
  walkTree,
} from "../syntax/parse_tree.ts";
import { castTypeOf, visitNodes } from "./clauses.ts";

const branchTags: ReadonlySet<string> = new Set(["BoolExpr", "CaseExpr", "CoalesceExpr"]);
/** These raise no error that depends on a value. BETWEEN is an operator in the parse tree. */
const safeOperator = /^(?:[<>]=?|=|<>|!?~~\*?|\|\||->>?|@>|<@|&&|(?:NOT )?BETWEEN.*)$/;
const safeFunctions: ReadonlySet<string> = new Set(["lower", "upper", "concat", "now"]);

/** `declaredTypes` are the type OIDs of the Parse message. */
export function reliesOnConstantFolding(
  statement: TreeNode,
  declaredTypes: readonly number[],
): boolean {
  if (!contains(statement, (tag) => tag === "ParamRef")) return false;
  const inputCasts = inputCastsOf(statement, declaredTypes);
  const hasParameterColumns = contains(statement, isRowOfParameters);
  // Folding one condition can remove other parts of the outermost conditional expression.
  return outermostBranches(statement).some(
    ({ whole, removable }) =>
      (hasParameterColumns ||
        contains(whole, (tag, node) => conditionsOf(tag, node).some(dependsOnlyOnParameters))) &&
      contains(removable, (tag, node) => mayFail(tag, node) && !inputCasts.has(node)),
  );
}

function contains(expression: unknown, matches: (tag: string, node: TreeNode) => boolean): boolean {
  let isFound = false;
  visitNodes(expression, (tag, node) => {
    isFound ||= matches(tag, node);
  });
  return isFound;
}

type Branch = { readonly whole: unknown; readonly removable: unknown };

function outermostBranches(statement: TreeNode): readonly Branch[] {
  const branches: Branch[] = [];
  const pending: unknown[] = [statement];
  for (const expression of pending)
    walkTree({ tag: "", node: { expression } }, (tag, node) => {
      if (!branchTags.has(tag) || !isNode(node)) return true;
      const whole = { [tag]: node };
      const [first, ...rest] = childList(node, "args");
      if (tag !== "CaseExpr") branches.push({ whole, removable: whole });
      else {
        // Every plan evaluates the first test.
        const when = unwrap(first, "CaseWhen") ?? emptyNode;
        branches.push({
          whole,
          removable: [anyField(when, "result"), rest, anyField(node, "defresult")],
        });
        pending.push(anyField(node, "arg"), anyField(when, "expr"));
      }
      return false;
    });
  return branches;
}

/** The operands whose value decides whether others are evaluated. */
function conditionsOf(tag: string, node: TreeNode): readonly unknown[] {
  if (tag === "BoolExpr") return childList(node, "args");
  if (tag === "CoalesceExpr") return childList(node, "args").slice(0, -1);
  if (tag !== "CaseExpr") return [];
  const tests = childList(node, "args").map((each) =>
    anyField(unwrap(each, "CaseWhen") ?? emptyNode, "expr"),
  );
  return tests.map((test) => [anyField(node, "arg"), test]);
}

const dependsOnlyOnParameters = (expression: unknown): boolean =>
  contains(expression, (tag) => tag === "ParamRef") &&
  !contains(expression, (tag) => tag === "ColumnRef");

/** The planner replaces the columns of a subquery such as `(SELECT $1 AS key)` with their values. */
function isRowOfParameters(tag: string, node: TreeNode): boolean {
  const field = tag === "CommonTableExpr" ? "ctequery" : "subquery";
  const query = unwrap(anyField(node, field), "SelectStmt");
  if (query === undefined) return false;
  const rows = childList(query, "valuesLists");
  return (rows.length === 1 ? rows : childList(query, "targetList")).some(dependsOnlyOnParameters);
}

function mayFail(tag: string, node: TreeNode): boolean {
  switch (tag) {
    case "A_Expr":
      return !safeOperator.test(nameParts(childList(node, "name")).join("."));
    case "FuncCall":
      return !safeFunctions.has(functionOf(node)?.name ?? "");
    case "TypeCast":
      return (
        castTypeOf(node).at(-1) !== "text" && unwrap(anyField(node, "arg"), "A_Const") === undefined
      );
    case "SubLink":
      // It can return more than one row.
      return textField(node, "subLinkType") === "EXPR_SUBLINK";
    default:
      return false;
  }
}

/** The casts that only give a parameter its type. Bind converts such a value for any plan. */
function inputCastsOf(statement: TreeNode, declaredTypes: readonly number[]): Set<TreeNode> {
  const casts = new Map<TreeNode, TreeNode>();
  const typesByNumber = new Map<number, Set<string>>();
  // A cast is visited before its operand.
  visitNodes(statement, (tag, node) => {
    const operand = tag === "TypeCast" ? unwrap(anyField(node, "arg"), "ParamRef") : undefined;
    if (operand !== undefined) casts.set(operand, node);
    if (tag !== "ParamRef") return;
    const [number, cast] = [numberField(node, "number"), casts.get(node)];
    const types = typesByNumber.get(number) ?? new Set();
    typesByNumber.set(number, types.add(cast ? castTypeOf(cast).join(".") : ""));
  });
  const hasOneType = (number: number) =>
    (declaredTypes[number - 1] ?? 0) === 0 && typesByNumber.get(number)?.size === 1;
  return new Set(
    [...casts].filter(([each]) => hasOneType(numberField(each, "number"))).map(([, cast]) => cast),
  );
}
