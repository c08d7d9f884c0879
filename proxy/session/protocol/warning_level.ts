/** Applies `withWarningLevel` to a Query or Parse message. */
import { MESSAGE_LEVEL, withWarningLevel } from "../../../core/sql/syntax/message_level.ts";
import { FRONTEND } from "../../../core/wire/codes.ts";

const UNDERSCORE = 0x5f;
const LOWERCASE_BIT = 0x20;
const name = Buffer.from(MESSAGE_LEVEL).map((byte) => byte | LOWERCASE_BIT);
const FIRST_UNDERSCORE = MESSAGE_LEVEL.indexOf("_");

/** Undefined if the message needs no change. */
export function keepingWarnings(
  message: Uint8Array,
  standardStrings: boolean,
): Uint8Array | undefined {
  const [type] = message;
  if ((type !== FRONTEND.Query && type !== FRONTEND.Parse) || !containsName(message))
    return undefined;
  const from = type === FRONTEND.Parse ? message.indexOf(0, 5) + 1 : 5;
  const to = message.indexOf(0, from);
  if (from === 0 || to < 0) return undefined;
  // Latin-1 preserves the bytes of any client encoding.
  const original = Buffer.from(message.subarray(from, to)).toString("latin1");
  const sql = withWarningLevel(original, standardStrings);
  if (sql === undefined) return undefined;
  const parts = [message.subarray(0, from), Buffer.from(sql, "latin1"), message.subarray(to)];
  const rewritten = Buffer.concat(parts);
  rewritten.writeInt32BE(rewritten.length - 1, 1);
  return rewritten;
}

/** A case-insensitive search that spares other statements the decoding. */
function containsName(bytes: Uint8Array): boolean {
  for (let at = bytes.indexOf(UNDERSCORE); at >= 0; at = bytes.indexOf(UNDERSCORE, at + 1)) {
    const start = at - FIRST_UNDERSCORE;
    let matched = 0;
    while (((bytes[start + matched] ?? 0) | LOWERCASE_BIT) === name[matched]) matched++;
    if (matched === name.length) return true;
  }
  return false;
}
