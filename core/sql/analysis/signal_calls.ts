/** Recognizes statements that consist of one call of pg_cancel_backend() or pg_terminate_backend(). */
import {
  anyField,
  childList,
  childNode,
  emptyNode,
  nameParts,
  numberField,
  type TaggedNode,
  type TreeNode,
  textField,
  unwrap,
} from "../syntax/parse_tree.ts";
import { bareCallOf } from "./bare_call.ts";

export type SignalFunction = "pg_cancel_backend" | "pg_terminate_backend";

export type SignalCall = {
  readonly name: SignalFunction;
  /** The name of the result column. */
  readonly column: string;
  /** A constant, or the statement's only parameter. */
  readonly pid: number | "$1";
};

export function bareSignalCall(statement: TaggedNode): SignalCall | undefined {
  const { fromClause, whereClause, ...select } = statement.node;
  const found = bareCallOf({ ...statement, node: select });
  if (found === undefined) return undefined;
  const { name, call, alias } = found;
  if (name !== "pg_cancel_backend" && name !== "pg_terminate_backend") return undefined;
  const [argument, ...others] = childList(call, "args");
  const hasTimeout = name === "pg_terminate_backend" && typeof pidOf(others[0]) === "number";
  if (others.length > Number(hasTimeout)) return undefined;
  const isFiltered = fromClause !== undefined || whereClause !== undefined;
  const id = isFiltered ? selectedPid(statement.node, argument) : argument;
  const pid = pidOf(withoutIntegerCast(id));
  return pid === undefined ? undefined : { name, column: alias || name, pid };
}

/** The ID in `SELECT f(pid) FROM pg_stat_activity WHERE pid = ID`. */
function selectedPid(select: TreeNode, argument: unknown): unknown {
  const [source, ...others] = childList(select, "fromClause");
  const view = unwrap(source, "RangeVar") ?? emptyNode;
  const condition = unwrap(anyField(select, "whereClause"), "A_Expr") ?? emptyNode;
  const selectsByPid =
    others.length === 0 &&
    textField(view, "relname") === "pg_stat_activity" &&
    ["", "pg_catalog"].includes(textField(view, "schemaname")) &&
    textField(condition, "kind") === "AEXPR_OP" &&
    nameParts(childList(condition, "name")).join() === "=" &&
    [argument, anyField(condition, "lexpr")].every(isPidColumn);
  return selectsByPid ? anyField(condition, "rexpr") : undefined;
}

const isPidColumn = (expression: unknown): boolean =>
  nameParts(childList(unwrap(expression, "ColumnRef") ?? emptyNode, "fields")).at(-1) === "pid";

function withoutIntegerCast(expression: unknown): unknown {
  const cast = unwrap(expression, "TypeCast");
  if (cast === undefined) return expression;
  const type = nameParts(childList(childNode(cast, "typeName") ?? emptyNode, "names")).at(-1);
  return type === "int4" ? anyField(cast, "arg") : expression;
}

/** Drivers that interpolate parameters may quote a number. */
function pidOf(expression: unknown): SignalCall["pid"] | undefined {
  const parameter = unwrap(expression, "ParamRef");
  if (parameter !== undefined) return numberField(parameter, "number") === 1 ? "$1" : undefined;
  const constant = unwrap(expression, "A_Const") ?? emptyNode;
  const integer = childNode(constant, "ival");
  if (integer !== undefined) return numberField(integer, "ival");
  const text = textField(childNode(constant, "sval") ?? emptyNode, "sval");
  return /^\d{1,10}$/.test(text) ? Number(text) : undefined;
}
