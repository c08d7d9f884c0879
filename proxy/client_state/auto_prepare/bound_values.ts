/** Checks the values of a Bind against the limits of their columns. */
import type { ValueLimit } from "../../../core/sql/analysis/value_limits.ts";
import { latin1Text } from "../../session/protocol/messages.ts";
import { int32 } from "../../session/protocol/server_frames.ts";
import { int16 } from "../../session/statements/parameters.ts";

/** `values` is the Bind from its format codes on. Numbers in binary format are not checked. */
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
    const isText = formats === 0 || int16(values, formats === 1 ? 2 : 2 * parameter) === 0;
    if (kind === "length" || length < 0 || !isText) continue;
    if (!(Math.abs(Number(latin1Text(values, at + 4, at + 4 + length))) < limit)) return true;
  }
  return false;
}
