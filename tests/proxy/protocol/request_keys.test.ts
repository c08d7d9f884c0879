/**
 * Cached requests are found by a key, so that a search compares only the one that is likely to
 * match.
 */
import { expect, test } from "bun:test";
import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import { encodeFrontend } from "../../../core/wire/frontend.ts";
import { requestKey } from "../../../proxy/protocol/request_keys.ts";
import { RecentParses } from "../../../proxy/session/forwarding/prepared/recent_parses.ts";
import { Prepared } from "../../../proxy/session/statements/statements.ts";

const keyOf = (sql: string) => requestKey(encodeFrontend({ kind: "Query", sql }));

test.each([
  ["SELECT u1_0.a FROM u u1_0 WHERE id = 1", "SELECT u1_0.a FROM u u1_0 WHERE id = 234", true],
  ["SELECT t1.a FROM t1 WHERE b='c'", "SELECT t1.a FROM t1 WHERE b='de'", true],
  ["SELECT a FROM t WHERE b=-1", "SELECT a FROM t WHERE b=-23", true],
  ["SELECT u1_0.a FROM u u1_0 WHERE id = 1", "SELECT u1_0.b FROM u u1_0 WHERE id = 1", false],
  ["SELECT a FROM t1", "SELECT a FROM t2", false],
  ["SELECT 1 FROM t WHERE a = 'b'", "SELECT 1 FROM u WHERE a = 'b'", false],
])("%s and %s have one key: %p", (one, other, isSame) => {
  expect(keyOf(one) === keyOf(other)).toBe(isSame);
});

function parsed(sql: string): Prepared {
  const message = encodeFrontend({ kind: "Parse", statement: "", sql, parameterTypes: [] });
  const analysis = {} as StatementAnalysis;
  return new Prepared({ name: "", sql, analysis, message, links: [], why: "read" });
}

/** The message stands between other bytes, as in a chunk. */
const found = (recent: RecentParses, { message }: Prepared) =>
  recent.find(Buffer.concat([Buffer.of(1), message, Buffer.of(2)]), 1, message.length + 1);

test("the last sixteen Parse messages are found", () => {
  const recent = new RecentParses();
  const all = Array.from({ length: 20 }, (_, at) => parsed(`SELECT a${at}`));
  for (const each of all) recent.add(each);
  expect(all.filter((each) => found(recent, each) === each)).toEqual(all.slice(4));
});

function withOneKey(): [Prepared, Prepared] {
  const byKey = new Map<number, Prepared>();
  for (let at = 0; ; at++) {
    const statement = parsed(`SELECT "${Bun.hash(String(at))}"`);
    const key = requestKey(statement.message);
    const earlier = byKey.get(key);
    if (earlier !== undefined) return [earlier, statement];
    byKey.set(key, statement);
  }
}

test("a Parse is not taken for another one with the same key", () => {
  const recent = new RecentParses();
  const [one, other] = withOneKey();
  recent.add(one);
  expect(found(recent, other)).toBeUndefined();
  recent.add(other);
  expect(found(recent, other)).toBe(other);
  expect(found(recent, one)).toBeUndefined(); // this shows that the keys are equal
});
