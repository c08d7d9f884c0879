/** A client whose encoding is not UTF-8. The server converts its SQL. */
import { expect } from "bun:test";
import { bind, execute, frame, gatherResult, type RawClient, sync } from "./harness.ts";

/** An encoding, and a name in it. In the first three some second bytes are those of a backslash, a bracket or a capital. */
export const encodedNames = [
  ["SJIS", "日本のアカウントのマスター表"],
  ["BIG5", "許功"],
  ["GBK", "乕乗"],
  ["EUC_JP", "店"], // its bytes are valid UTF-8
  ["LATIN1", "größe"],
] as const;

/** Returns a function that runs a text with `name` in the place of each `#`, and gives the first value. "parse" only prepares it, as `s`. */
export async function encodedClient(
  client: RawClient,
  encoding: string,
  name: string,
  protocol = "simple",
) {
  const [{ hex } = {}] = await client.rows(
    `SELECT encode(convert_to(convert_from('\\x${Buffer.from(name).toString("hex")}', 'UTF8'), '${encoding}'), 'hex') AS hex`,
  );
  const encoded = Buffer.from(hex ?? "", "hex").toString("latin1");
  return async (sql: string) => {
    const text = Buffer.from(`${sql.replaceAll("#", encoded)}\0`, "latin1");
    if (protocol === "simple") client.send(frame("Q", text));
    else if (protocol === "parse")
      client.send(frame("P", Buffer.from("s\0"), text, Buffer.alloc(2)), sync);
    else client.send(frame("P", Buffer.alloc(1), text, Buffer.alloc(2)), bind(""), execute(), sync);
    const { errors, rows } = gatherResult(await client.until("Z"));
    expect(errors, sql).toEqual([]);
    return rows[0]?.[0];
  };
}
