/** Recognizes a request that differs from an earlier one only in its integers, or in the values of its Bind. */
import { matchesBytes } from "../../core/sql/text_pattern.ts";
import { FRONTEND } from "../../core/wire/codes.ts";
import { int32 } from "./server_frames.ts";

export type RequestPattern = {
  /** The pattern of the text of a Query (`TextPattern.bytes`); undefined in the extended protocol. */
  readonly text: Uint8Array | undefined;
  /** The position of the Bind, and the numbers of bytes in front of its values and behind them; 0 for a Query. */
  readonly bindAt: number;
  readonly headSize: number;
  readonly tailSize: number;
};

export const queryPattern = (text: Uint8Array): RequestPattern => ({
  text,
  bindAt: 0,
  headSize: 0,
  tailSize: 0,
});

/** Whether the bytes are a request like the one in the first `beforeSize` bytes of `before`. */
export function matches(
  pattern: RequestPattern,
  before: Uint8Array,
  beforeSize: number,
  bytes: Uint8Array,
): boolean {
  const { text, bindAt, headSize, tailSize } = pattern;
  if (text !== undefined) return isQuery(text, bytes);
  // The length of the Bind, which follows its type, depends on the values.
  const bindEnd = bytes.length - tailSize;
  if (bindEnd < headSize || int32(bytes, bindAt + 1) !== bindEnd - bindAt - 1) return false;
  for (let at = 0; at <= bindAt; at++) if (bytes[at] !== before[at]) return false;
  for (let at = bindAt + 5; at < headSize; at++) if (bytes[at] !== before[at]) return false;
  const shift = beforeSize - bytes.length;
  for (let at = bindEnd; at < bytes.length; at++)
    if (bytes[at] !== before[at + shift]) return false;
  return true;
}

function isQuery(text: Uint8Array, bytes: Uint8Array): boolean {
  const textEnd = bytes.length - 1;
  if (bytes[0] !== FRONTEND.Query || int32(bytes, 1) !== textEnd || bytes[textEnd] !== 0)
    return false;
  return matchesBytes(text, bytes, 5, textEnd);
}
