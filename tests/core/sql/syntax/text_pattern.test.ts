import { describe, expect, test } from "bun:test";
import fc from "fast-check";
import { normalizeQuery } from "../../../../core/sql/syntax/normalize.ts";
import { PatternCache, TextPattern } from "../../../../core/sql/syntax/text_pattern.ts";
import { sqlFromTokens, sqlWithConstants } from "../sql_generators.ts";

/** Whether texts have the same shape as this one. */
function sameAs(text: string): (other: string) => boolean {
  const shape = normalizeQuery(text);
  return (other) => {
    const { text, shareable } = normalizeQuery(other);
    return shareable && text === shape.text;
  };
}

describe("a pattern", () => {
  const sql = "SELECT a FROM t WHERE id = 42 AND b < 7";
  const pattern = TextPattern.of(sql, sameAs(sql));

  test.each([
    "SELECT a FROM t WHERE id = 1 AND b < 123456789",
    "SELECT a FROM t WHERE id = 0042 AND b < 0",
  ])("matches %s", (text) => expect(pattern?.matches(text)).toBe(true));

  test.each([
    "SELECT a FROM t WHERE id = 42",
    "SELECT a FROM t WHERE id = 42 AND b < 7 AND c",
    "SELECT a FROM t WHERE id = 42 AND b < ",
    "SELECT a FROM t WHERE id = 42 AND b < 7.5",
    "SELECT a FROM t WHERE id = 42 AND b < 1234567890",
    "SELECT a FROM t WHERE id = -42 AND b < 7",
    "SELECT a FROM t WHERE id = 42 AND c < 7",
    "",
  ])("does not match %j", (text) => expect(pattern?.matches(text)).toBe(false));

  test.each(["SELECT a FROM t", 'SELECT "a 1" FROM t', "SELECT x::float(5)", "SET a TO 1"])(
    "is not created where no number may differ: %s",
    (text) => expect(TextPattern.of(text, sameAs(text))).toBeUndefined(),
  );

  test("never matches a different normalized query", () => {
    let matched = 0;
    fc.assert(
      fc.property(
        fc.oneof(sqlWithConstants, sqlFromTokens),
        fc.array(fc.nat(2_000_000_000), { minLength: 1, maxLength: 4 }),
        (text, numbers) => {
          const isSame = sameAs(text);
          const created = TextPattern.of(text, isSame);
          if (created === undefined) return;
          let next = 0;
          const other = text.replace(/(?<!\w)\d+/g, () => String(numbers[next++ % numbers.length]));
          if (!created.matches(other)) return;
          matched++;
          expect(isSame(other)).toBe(true);
        },
      ),
      { numRuns: 5000, seed: 20 },
    );
    expect(matched).toBeGreaterThan(200);
  });
});

test("the pattern cache finds its entries and accepts a new one in the same bucket", () => {
  const memory = new PatternCache<string>();
  const texts = (id: number) => [
    `SELECT abalance FROM t1 WHERE a = ${id}`,
    `SELECT abalance FROM t1 x, b = ${id}`,
  ];
  const [first = "", second = ""] = texts(1);
  memory.add(first, "first", sameAs(first));
  expect(memory.get(texts(2)[0] ?? "")).toBe("first");
  expect(memory.get(second)).toBeUndefined();
  for (let i = 0; i < 16; i++) memory.add(second, "second", sameAs(second));
  expect(memory.get(texts(3)[1] ?? "")).toBe("second");
});

test("the pattern cache matches positive and negative numbers", () => {
  const memory = new PatternCache<string>();
  const text = (id: number) => `UPDATE accounts SET balance = balance + ${id}`;
  for (let i = 1; i <= 17; i++) {
    for (const id of [i, -i]) {
      if (memory.get(text(id)) === undefined) memory.add(text(id), "known", sameAs(text(id)));
    }
  }
  expect([memory.get(text(100)), memory.get(text(-100))]).toEqual(["known", "known"]);
});
