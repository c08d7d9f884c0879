import { beforeAll, describe, expect, test } from "bun:test";
import type { NotPreparable } from "../../../../core/base/prepare_outcomes.ts";
import type { Preparable } from "../../../../core/sql/analysis/preparable.ts";
import { StatementParser } from "../../../../proxy/parser/parser.ts";

let parser: StatementParser;
beforeAll(async () => {
  parser = await StatementParser.load();
});

function accepted(sql: string, types: readonly number[] = []): Preparable {
  const result = parser.preparable(sql, types);
  if (typeof result === "string") throw new Error(`${result}: ${sql}`);
  return result;
}

describe("refusals", () => {
  const cases: [string, NotPreparable][] = [
    ["", "unsupported"],
    ["SELECT 1", "unsupported"],
    ["SELECT FROM", "unsupported"],
    ["BEGIN", "unsupported"],
    ["EXPLAIN SELECT * FROM t", "unsupported"],
    ["SELECT * FROM t; SELECT * FROM t", "unsupported"],
    ["SELECT * FROM t\0; DELETE FROM t", "unsupported"],
    ["SELECT * INTO u FROM t", "unsupported"],
    ["SELECT * INTO u FROM t UNION SELECT * FROM t", "unsupported"],
    ["DELETE FROM t WHERE CURRENT OF c", "unsupported"],
    ["MERGE INTO t USING u ON a = b WHEN MATCHED THEN DELETE", "unsupported"],
    ["WITH m AS (MERGE INTO t USING u ON a WHEN MATCHED THEN DELETE) TABLE t", "unsupported"],
    ["WITH c AS (SELECT 1) SELECT * FROM c", "unsupported"],
    ["SELECT * FROM db.s.t", "unsupported"],
    ["SELECT * FROM tablé", "unsupported"],
    ["SELECT * FROM t WHERE é = $1", "unsupported"],
    ["SELECT * FROM t /* \udce9 */ WHERE a = 1", "unsupported"],
    [`SELECT a${" + 1".repeat(501)} FROM t`, "too_long"],
    [`SELECT * FROM t WHERE a = '${"x".repeat(70_000)}'`, "too_long"],
    ["SELECT f(a) FROM t", "user_function"],
    ["SELECT public.lower(a) FROM t", "user_function"],
    ["SELECT * FROM t, f(1)", "user_function"],
    ["SELECT $1::mood, a FROM t", "user_function"],
    ["SELECT * FROM t WHERE a = 1 AND $1::mood = 'ok'", "user_function"],
    ["SELECT * FROM t WHERE a IN (SELECT $1::mood)", "user_function"],
    ["SELECT * FROM t WHERE a = 'app'::regrole", "user_type"],
    ["SELECT * FROM t WHERE a = ANY ('{t}'::regclass[])", "user_type"],
    ["SELECT * FROM t WHERE a < 'now()'", "relative_time"],
    ["SELECT * FROM t WHERE a < '10:00'", "relative_time"],
    ["SELECT * FROM t WHERE a < 'now'", "relative_time"],
    ["SELECT * FROM t WHERE a < E'n\\157w'", "relative_time"],
    ["SELECT * FROM t WHERE a < 'n'\n'ow'", "relative_time"],
    ["SELECT * FROM t WHERE a < 'n' -- c\n'ow'", "relative_time"],
  ];
  for (const [sql, reason] of cases) {
    test(JSON.stringify(sql.slice(0, 80)), () => expect(parser.preparable(sql, [])).toBe(reason));
  }
});

test.each([
  ["SELECT count(*), now() FROM t, s.t, t AS x;", "s.t t"],
  ["SELECT * FROM t AS x FOR UPDATE OF x", "t"],
  ["UPDATE t SET a = (SELECT b FROM u) FROM v", "t u v"],
  ["WITH c AS (TABLE t), d AS (TABLE c) SELECT * FROM d, s.c", "s.c t"],
  ["WITH t AS (TABLE t) TABLE t", "t"],
  ["WITH c AS (TABLE d), d AS (TABLE t) TABLE c", "d t"],
  ["WITH RECURSIVE c AS (TABLE t UNION TABLE c) TABLE c", "t"],
  ["WITH c AS (TABLE t) DELETE FROM c", "c t"],
  ["SELECT * FROM (WITH c AS (TABLE t) TABLE c) x, c", "c t"],
  ["(WITH c AS (TABLE t) TABLE c) UNION TABLE u", "t u"],
  ["WITH c AS (DELETE FROM t RETURNING *) INSERT INTO u TABLE c", "t u"],
])("tables of %s", (sql, expected) => {
  const names = accepted(sql).tables.map(({ key }) => key.replace("\0", "."));
  expect(names.sort().join(" ")).toBe(expected);
});

describe("constant folding", () => {
  test.each<[string, number[]?]>([
    ["SELECT * FROM t WHERE a = $1 OR ($1 ~ '^[0-9]+$' AND b = $1::int)"],
    ["SELECT * FROM t WHERE b = CASE WHEN $2 THEN CAST($1::text AS int) END"],
    ["SELECT * FROM t WHERE b = CASE $2 WHEN 'id' THEN $1::int END", [25, 25]],
    ["SELECT * FROM t WHERE a / b > 1 OR $1"],
    ["SELECT * FROM t WHERE a / b > 1 OR NOT ($1 AND c)"],
    ["SELECT * FROM t WHERE a = coalesce($1, (SELECT b FROM u))"],
    ["SELECT * FROM t JOIN u ON $1 <> 0 AND u.a = 10 / $1"],
    ["SELECT * FROM t WHERE a IN (SELECT a FROM u WHERE $1 OR sqrt(b) > 1)"],
    ["WITH p AS (SELECT $1 AS k) SELECT * FROM t, p WHERE a = k OR (k < 'a' AND b = k::int)"],
    ["SELECT * FROM t, (VALUES ($1)) p (k) WHERE k < 'a' AND b = k::int"],
    ["SELECT CASE WHEN $1 OR a / b > 1 THEN 1 END FROM t"],
    ["SELECT f(a) FROM t WHERE $1 OR f(b)"],
  ])("protects %s", (sql, types = []) =>
    expect(parser.preparable(sql, types)).toBe("constant_folding"),
  );

  test.each([
    "SELECT * FROM t WHERE a = $1::int AND b / c > $2",
    "SELECT * FROM t WHERE $1::uuid IS NULL OR a = $1::uuid",
    "SELECT * FROM t WHERE a = $1 AND ($2::text IS NULL OR lower(b) LIKE '%' || $2 || '%')",
    "SELECT * FROM t WHERE $1 OR a BETWEEN '2020-01-01'::date AND $2",
    "UPDATE t SET a = CASE WHEN length($1) > 0 THEN $1 ELSE a END",
    "UPDATE t SET a = coalesce($1, a), n = n + 1 WHERE b = $2",
    "UPDATE t SET a = CASE WHEN b = $1 THEN a / 2 ELSE coalesce(c / 2, $2) END",
  ])("does not matter for %s", (sql) => expect(accepted(sql).tables).toHaveLength(1));
});

test.each([
  ["SELECT * FROM t", false],
  ["SELECT * FROM t FOR UPDATE", true],
  ["DELETE FROM t", true],
  ["WITH c AS (UPDATE t SET a = 1 RETURNING a) TABLE c", true],
])("%s is a write: %p", (sql, isWrite) => expect(accepted(sql).isWrite).toBe(isWrite));

test("assignments are the parameters that only some rows may get", () => {
  const sql = "INSERT INTO t (a) VALUES ($1) ON CONFLICT (a) DO UPDATE SET b = $2::int, c = c + $3";
  expect(accepted(sql).assignments).toEqual([{ parameter: 2, column: "b" }]);
});

describe("the guard", () => {
  test.each<[string, number[]]>([
    ["SELECT * FROM t WHERE a = 1", []],
    ["SELECT * FROM t WHERE a = $1 AND b = $2", [23, 25]],
    ["SELECT * FROM t WHERE a = $1::int LIMIT $2 OFFSET $3", []],
    ["SELECT $1, a FROM t", []],
    ["SELECT * FROM (SELECT * FROM t WHERE a = $1::text LIMIT $2) x", []],
  ])("is not needed for %s", (sql, types) => expect(accepted(sql, types).guard).toBeUndefined());

  test("covers only parameters without a declared type", () => {
    const sql = "SELECT * FROM t WHERE a = $1 AND b = $2 AND c = $3 AND d = $4";
    expect(accepted(sql, [0, 23, 705]).guard).toBe('SELECT t1."a", t1."c", t1."d" FROM "t" AS t1');
  });

  const ofT = (...names: string[]) =>
    `SELECT ${names.map((name) => `t1."${name}"`).join(", ")} FROM "t" AS t1`;
  test.each([
    ["SELECT x FROM t WHERE b = $1 OR NOT (a > $2 AND c = 1)", ofT("a", "b")],
    ["SELECT * FROM u JOIN t x ON x.id = u.id WHERE x.a = $1", ofT("a")],
    ["SELECT * FROM t x JOIN t y ON y.b = $2 WHERE x.a = $1", ofT("a", "b")],
    [
      "SELECT coalesce(a, $1), z FROM t HAVING max(b) > $2 AND y ORDER BY c <-> $3",
      ofT("a", "b", "c"),
    ],
    ["SELECT * FROM t WHERE a = $1::mood", ofT("a")],
    ["SELECT * FROM t WHERE a = $1::unknown", ofT("a")],
    ["UPDATE t SET a = $1, b = c + $2, d = 1 RETURNING e = $3, f", ofT("a", "b", "c", "e")],
    ["UPDATE t SET (a, b) = ($1, $2), c[$3] = 1", ofT("a", "b", "c")],
    ["UPDATE t SET a = $1 FROM u", ofT("a")],
    ["INSERT INTO t (a, b, c) VALUES ($1, 1, 2), (3, 4, $2::mood)", ofT("a", "c")],
    [
      "INSERT INTO t (z) VALUES (1) ON CONFLICT (z) DO UPDATE SET a = excluded.b + $1 WHERE t.c < $2",
      ofT("a", "b", "c"),
    ],
    ['DELETE FROM s."T" WHERE "a""b" = $1', 'SELECT t1."a""b" FROM "s"."T" AS t1'],
    ["DELETE FROM u USING t WHERE a = $1", 'SELECT "a" FROM "t" AS t1, "u" AS t2'],
  ])("of %s selects columns", (sql, guard) => expect(accepted(sql).guard).toBe(guard));

  test.each([
    "SELECT * FROM u WHERE a IN (SELECT a FROM t WHERE b = $1)",
    "WITH c AS (TABLE u) SELECT * FROM t, c WHERE c.a = $1",
    "SELECT a FROM t UNION SELECT $1 FROM u",
    "SELECT * FROM t JOIN u USING (a) WHERE a = $1",
    "SELECT * FROM t NATURAL JOIN u WHERE a = $1",
    "SELECT * FROM (t JOIN u ON true) j WHERE j.a = $1",
    "SELECT * FROM t JOIN u ON a = $1",
    "SELECT * FROM t x (a), u WHERE x.a = $1",
    "SELECT * FROM t, u, unnest(t.a) x WHERE x.x = $1",
    "SELECT * FROM t, u WHERE t = $1",
    "SELECT * FROM t, u WHERE ROW(t.*) = $1",
    "SELECT sum(a) OVER (w RANGE $1 PRECEDING) FROM t, u WINDOW w AS (ORDER BY b)",
    "INSERT INTO t (a) SELECT $1 FROM u",
  ])("of %s selects all columns", (sql) => {
    expect(accepted(sql).guard).toBe('SELECT * FROM "t" AS t1, "u" AS t2');
  });

  test("of an INSERT without a column list selects all columns", () => {
    expect(accepted("INSERT INTO t VALUES ($1)").guard).toBe('SELECT * FROM "t" AS t1');
  });
});

// "§" precedes each value position.
test.each([
  "SELECT 1, a + 2 FROM t WHERE a = §3 AND §'é' < b AND c = §-4.5 LIMIT 6 OFFSET 7",
  "SELECT * FROM t WHERE a IN (§1, §2) AND b NOT BETWEEN §3 AND §4 AND c IS DISTINCT FROM §5",
  "SELECT * FROM t WHERE '1' IN (a, b) AND '2' BETWEEN a AND b AND 3 = 3 AND a = 4 + 5",
  "SELECT * FROM t WHERE a = ANY (ARRAY[§1, §2]) AND b = ANY (§'{}') AND §3 = ANY (c)",
  "SELECT * FROM t WHERE upper(a::text) LIKE upper(§'x') AND b LIKE §'y' ESCAPE '!'",
  "SELECT * FROM t WHERE a = §'x'::varchar(3) AND b = CAST(§'y' AS mood) AND c = -5::int",
  "SELECT * FROM t WHERE a = date '2020-01-01' AND b = '1'::interval day AND c = '1'::text::int",
  "SELECT * FROM t WHERE a = true AND b = NULL AND c = B'1' AND nullif(d, 1) AND e[1] = §2",
  "SELECT (SELECT 1 FROM u WHERE a = §2) FROM t JOIN v ON v.a % §3 = §4",
  "SELECT a FROM t WHERE a = §1 UNION SELECT a FROM u WHERE a IN (SELECT b + 2 FROM v WHERE c = §3)",
  "SELECT DISTINCT ON (a + 1) count(*) FILTER (WHERE a = 2) FROM t GROUP BY a + 1 HAVING a > 3 ORDER BY 1",
  "UPDATE t SET a = §1, b = b + §2, (c, d) = (§3, §'x'), e[4] = §5 WHERE f = §6 RETURNING a + 7",
  "INSERT INTO t VALUES (§1, §'x'::uuid, DEFAULT, 2 + 3), (§4, §'y', ARRAY[§5], §6)",
  "INSERT INTO t VALUES (1) LIMIT 2",
  "INSERT INTO t SELECT 1 FROM u WHERE a = §2",
  "INSERT INTO t VALUES (§1) ON CONFLICT (a) WHERE b > 2 DO UPDATE SET c = §3 WHERE t.d < §4",
  "WITH c AS (UPDATE t SET a = §1 RETURNING 2) DELETE FROM u USING v JOIN c ON v.a = §$1",
])("value positions of %s", (marked) => {
  const parts = marked.split("§");
  const expected = parts.slice(1).map((_, i) => Buffer.byteLength(parts.slice(0, i + 1).join("")));
  expect([...accepted(parts.join("")).valuePositions].sort((a, b) => a - b)).toEqual(expected);
});

test.each([
  ["SELECT * FROM t", 0],
  ["UPDATE t SET a = $1 WHERE b = $2::int", 0],
  ["SELECT * FROM t WHERE a = $1 LIMIT $2", 2],
  ["SELECT * FROM t WHERE a = $2 LIMIT $1", 1],
  ["SELECT * FROM t WHERE a = $1 ORDER BY $1", 1],
  ["SELECT * FROM t WHERE a = -$1", 1],
])("in %s, the last parameter that is no value is %d", (sql, expected) => {
  expect(accepted(sql).lastNonValueParameter).toBe(expected);
});
