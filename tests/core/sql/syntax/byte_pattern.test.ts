import { expect, test } from "bun:test";
import * as fc from "fast-check";
import { bytePatternOf, matchesBytes } from "../../../../core/sql/syntax/byte_pattern.ts";
import { normalizeQuery } from "../../../../core/sql/syntax/normalize.ts";

function matches(first: string, other: string): boolean {
  const { text, shareable } = normalizeQuery(first);
  const pattern = bytePatternOf(first, (each) => shareable && normalizeQuery(each).text === text);
  const bytes = Buffer.from(other);
  return pattern !== undefined && matchesBytes(pattern, bytes, 0, bytes.length);
}

test.each([
  ["SELECT 1, 'a'", "SELECT 23, ''", true],
  ["SELECT 'a'::date", "SELECT 'Grüße; -- \"1'::date", true],
  ["SELECT \"it's 1\", 'a', \"it's\"", "SELECT \"it's 1\", 'b', \"it's\"", true],
  ['SELECT "n1" FROM "t 1"', 'SELECT "n1" FROM "t 2"', false],
  ["SELECT 'a'", "SELECT 'a'; DELETE FROM t; SELECT 'b'", false],
  ["SELECT 'a'", "SELECT 'a\\'", false],
  ["SELECT 'a'", "SELECT 'a\0'", false],
  ["SELECT 'a'", "SELECT 'a", false],
  ["SELECT 1 /* 'a' */", "SELECT 1 /* '*/; DELETE FROM t /*' */", false],
  ["SELECT 1 /* 'a' */", "SELECT 2 /* 'a' */", true],
  ["SELECT 'a' /*traceparent='00-4b-01'*/", "SELECT 'b' /*traceparent='00-f9e-01'*/", true],
  ["/*route='%2Fa',id=1*/ SELECT 1", "/*route='/b/c',id=23*/ SELECT 2", true],
  ["SELECT 1 /* 'a' */", "SELECT 1 /* '/*' */", false],
  ["SELECT 1 /* 'a*b' */", "SELECT 2 /* 'a*b' */", true],
  ["SELECT /* it's */ a /* it's */", "SELECT /* it's */ f() /* it's */", false],
  ["SELECT 1 /* /* */ 'a' */", "SELECT 1 /* /* */ '*/, f() /*' */", false],
  ["SELECT 1 -- /* 'a' */", "SELECT 1 -- /* '\n, f() --' */", false],
  ["SELECT 1 -- 'a'", "SELECT 1 -- '\n; DELETE FROM t --'", false],
  ["SELECT $x$ 'a' $x$", "SELECT $x$ '$x$; DELETE FROM t; SELECT $x$' $x$", false],
  ["SELECT E'a'", "SELECT E'b'", false],
  ["SELECT current_setting('a'), 1", "SELECT current_setting('b'), 1", false],
  ["SELECT current_setting('a'), 1", "SELECT current_setting('a'), 2", true],
  ["SELECT current_setting('other')", "SELECT current_setting('b')", false],
  ["SET a = 'b'", "SET a = 'c'", false],
  ["SELECT 'a'::date", "SELECT 'now'::date", false],
  ["SELECT 'a'::date", "SELECT ' Today '::date", false],
  ["SELECT 'a'::date", "SELECT '\tTOMORROW\n'::date", false],
  ["SELECT 'a', 1, 'b'::date", "SELECT 'a', 1, 'yesterday'::date", false],
  ["SELECT 'a'::date", "SELECT 'nowhere'::date", true],
  ["SELECT 'a'::date", "SELECT 'not'::date", true],
  ["SELECT 'now'::date, 1", "SELECT 'now'::date, 2", true],
  ["SELECT 'now'::date, 1", "SELECT 'a'::date, 1", false],
  ["COMMIT", "COMMIT", true],
  ["SELECT é", "SELECT é", false],
])("after %j, %j matches: %p", (first, other, expected) => {
  expect(matches(first, other)).toBe(expected);
});

test("queries that match a pattern normalize identically", async () => {
  const piece = fc.constantFrom(
    ..."' ' ' \" -- /* */ $$ $a$ \n ; E U& \\ 1 a ( ) , float".split(" "),
    " ",
  );
  const text = fc.array(piece, { maxLength: 4 }).map((pieces) => pieces.join(""));
  const frame = fc.oneof(
    fc.tuple(text, text),
    fc.tuple(text, text, text, text).map(([a, b, c, d]) => [`${a}/*${b}`, `${c}*/${d}`]),
  );
  await fc.assert(
    fc.property(frame, text, text, ([before, behind], one, other) => {
      const [first, second] = [one, other].map((each) => `SELECT ${before}'${each}'${behind}`);
      if (matches(first as string, second as string))
        expect(normalizeQuery(second as string)).toEqual(normalizeQuery(first as string));
    }),
    { seed: 7, numRuns: 5000 },
  );
});
