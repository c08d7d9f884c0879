/** Reads the values of a Bind. `values` is its body from the format codes on. */
import type { ValueLimit } from "../../core/sql/analysis/value_limits.ts";
import { latin1Text, text } from "../protocol/messages.ts";
import { int32 } from "../protocol/server_frames.ts";
import { int16 } from "../session/statements/parameters.ts";

/** Whether a value may not fit its column. Numbers in binary format are not checked. */
export function exceedsLimit(values: Uint8Array, limits: readonly ValueLimit[]): boolean {
  const formats = int16(values, 0);
  let at = 2 + 2 * formats + 2;
  let current = 1;
  for (const { parameter, kind, limit } of limits) {
    for (; current < parameter && at < values.length; current++)
      at += 4 + Math.max(0, int32(values, at));
    const length = int32(values, at);
    // The server reports a malformed message.
    if (at + 4 + Math.max(0, length) > values.length) return true;
    if (kind === "length" && length >= limit) return true;
    if (kind === "length" || length < 0 || !isText(values, parameter)) continue;
    if (!(Math.abs(Number(latin1Text(values, at + 4, at + 4 + length))) < limit)) return true;
  }
  return false;
}

function isText(values: Uint8Array, parameter: number): boolean {
  const formats = int16(values, 0);
  return formats === 0 || int16(values, formats === 1 ? 2 : 2 * parameter) === 0;
}

const integer = (bytes: Buffer): string | undefined =>
  bytes.length === 0
    ? undefined
    : `${BigInt.asIntN(8 * bytes.length, BigInt(`0x${bytes.toString("hex")}`))}`;
const characters = (bytes: Buffer): string => text(bytes, 0, bytes.length);

/** By type OID: the types of most keys. */
const binaryDecoders: Readonly<Record<number, (bytes: Buffer) => string | undefined>> = {
  20: integer,
  21: integer,
  23: integer,
  25: characters,
  1043: characters,
  2950: (bytes) => bytes.toString("hex"),
};

/** The values in text format, by parameter number. Omits NULL, and most binary formats. */
export function textValuesOf(
  values: Uint8Array,
  types: readonly number[],
): ReadonlyMap<number, string> {
  const found = new Map<number, string>();
  let at = 2 + 2 * int16(values, 0) + 2;
  if (int16(values, at - 2) !== types.length) return found;
  for (const [index, type] of types.entries()) {
    const length = int32(values, at);
    const end = at + 4 + Math.max(0, length);
    const decode = isText(values, index + 1) ? characters : binaryDecoders[type];
    const value = length < 0 ? undefined : decode?.(Buffer.from(values.subarray(at + 4, end)));
    if (value?.isWellFormed() && !value.includes("\0")) found.set(index + 1, value);
    at = end;
  }
  return found;
}
