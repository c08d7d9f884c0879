import { describe, expect, test } from "bun:test";
import * as fc from "fast-check";
import { TokenizedSql, tokensOf } from "../../../../core/sql/syntax/tokens.ts";
import { codePoint } from "../../../unicode.ts";
import { sqlFromTokens, sqlWithConstants } from "../sql_generators.ts";

const texts = (sql: string): string[] => tokensOf(sql).map(({ from, to }) => sql.slice(from, to));

describe("tokensOf", () => {
  test.each([
    ["a.b::c", "a", ".", "b", "::", "c"],
    ["'a''b' E'\\'' $$x'$$ $t$ $$ $t$", "'a''b'", "E'\\''", "$$x'$$", "$t$ $$ $t$"],
    ["'a' -- c\n 'b' 'c' 'd'", "'a' -- c\n 'b'", "'c'", "'d'"],
    ['"a ""b" U&"c" é1$', '"a ""b"', 'U&"c"', "é1$"],
    ["1.5e-3 .5 1. 0xFF $12", "1.5e-3", ".5", "1.", "0xFF", "$12"],
    ["a /* /* ' */ */ b -- c", "a", "b"],
    ["B'1'n'x'", "B'1'", "n'x'"],
    ["/* open", ...[]],
    ["a $b$ 'c", "a", "$b$ 'c"],
  ])("%j", (sql, ...expected) => {
    expect(texts(sql)).toEqual(expected);
  });

  test("tokens of any input are consecutive and non-empty", async () => {
    await fc.assert(
      fc.property(
        fc.oneof(sqlFromTokens, sqlWithConstants, fc.string({ unit: codePoint })),
        (sql) => {
          let at = 0;
          for (const { from, to } of tokensOf(sql)) {
            expect(from).toBeGreaterThanOrEqual(at);
            expect(to).toBeGreaterThan(from);
            at = to;
          }
          expect(at).toBeLessThanOrEqual(sql.length);
        },
      ),
      { seed: 5, numRuns: 500 },
    );
  });
});

test("byte offsets are mapped in multibyte text", () => {
  const sql = "é '𝄞\udc80' now";
  const bytes = Buffer.from(sql).indexOf("now");
  const text = new TokenizedSql(sql);
  expect(text.tokenAtByte(bytes)).toBe(2);
  expect(text.tokenAtByte(bytes + 1)).toBeUndefined();
  expect(text.tokenAtByte(0)).toBe(0);
});
