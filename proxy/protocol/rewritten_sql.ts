/** Replaces the SQL of a Query or Parse message. */
import { FRONTEND } from "../../core/wire/codes.ts";

/** `rewrite` may add only ASCII. Undefined if it changes nothing, or the message is malformed. */
export function withRewrittenSql(
  message: Uint8Array,
  rewrite: (sql: string) => string | undefined,
): Uint8Array | undefined {
  const from = message[0] === FRONTEND.Parse ? message.indexOf(0, 5) + 1 : 5;
  const to = message.indexOf(0, from);
  if (from === 0 || to < 0) return undefined;
  // Latin-1 preserves the bytes of any client encoding.
  const sql = rewrite(Buffer.from(message.subarray(from, to)).toString("latin1"));
  if (sql === undefined) return undefined;
  const parts = [message.subarray(0, from), Buffer.from(sql, "latin1"), message.subarray(to)];
  const rewritten = Buffer.concat(parts);
  rewritten.writeInt32BE(rewritten.length - 1, 1);
  return rewritten;
}
