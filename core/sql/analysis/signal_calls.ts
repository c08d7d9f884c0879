/** Recognizes statements that consist of one call of pg_cancel_backend() or pg_terminate_backend(). */
import {
  anyField,
  childList,
  childNode,
  emptyNode,
  nameParts,
  numberField,
  type TaggedNode,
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
  const found = bareCallOf(statement);
  if (found === undefined) return undefined;
  const { name, call, alias } = found;
  if (name !== "pg_cancel_backend" && name !== "pg_terminate_backend") return undefined;
  const [argument, ...others] = childList(call, "args");
  const pid = others.length === 0 ? pidOf(withoutIntegerCast(argument)) : undefined;
  return pid === undefined ? undefined : { name, column: alias || name, pid };
}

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
