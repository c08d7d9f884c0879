import { expect, test } from "bun:test";
import type { PrepareOutcome } from "../../../core/base/prepare_outcomes.ts";
import { fingerprintOf, QUERY_LENGTH_MAX } from "../../../core/sql/syntax/fingerprint.ts";
import { forClient } from "../../../core/wire/encodings.ts";
import { StatementParser } from "../../../proxy/parser/parser.ts";
import { ownerKey, STATEMENTS_MAX, StatementStats } from "../../../proxy/stats/statement_stats.ts";

const parser = await StatementParser.load();
const call = {
  hasFailed: false,
  isContinuation: false,
  prepares: false,
  prepareOutcome: "disabled",
  servedBy: "primary",
  reason: "write",
} as const;

function record(stats: StatementStats, sql: string, analysis = parser.analysis(sql), user = "app") {
  stats.record(ownerKey("shop", user), analysis, { ...call, sql }, 2, 1);
  return stats;
}
const entryOf = (sql: string, analysis = parser.analysis(sql)) =>
  record(new StatementStats(), sql, analysis).view()[0];

test.each([
  ["/* a /* b */ c */ SELECT  1.5e-3,\n-7 AS t1 -- d", "SELECT $1, $2 AS t1"],
  ["SELECT a - 1, $5, true WHERE b IS NOT NULL;", "SELECT a - $1, $2, $3 WHERE b IS NOT NULL"],
  ["SELECT 'a''b', E'\\'c'\n'\\'d', x'ff', U&'e', 'now'", "SELECT $1, $2, $3, $4, $5"],
  [`SELECT '\\' AS "it's", 'secret'`, `SELECT $1 AS "it's", $2`],
  ["SELECT a IN (1, 2), ARRAY['x']", "SELECT a IN ($1, ...), ARRAY[$2, ...]"],
  ["INSERT INTO t VALUES (1, 'a'), (2, NULL)", "INSERT INTO t VALUES ($1, $2)"],
  ['DECLARE "c_1" CURSOR FOR SELECT close FROM t', "DECLARE $1 CURSOR FOR SELECT close FROM t"],
  ["PREPARE p1 AS TABLE t; CLOSE c1; CLOSE ALL", "PREPARE $1 AS TABLE t; CLOSE $2; CLOSE ALL"],
  ["PREPARE TRANSACTION 'a'", "PREPARE TRANSACTION $1"],
  ["ALTER ROLE r PASSWORD 'secret'", "ALTER ROLE r PASSWORD $1"],
  ["DO $x$ BEGIN PERFORM $$secret$$; END $x$", "DO $1"],
  ['SET app.key = secret; SET a TO "b"; TABLE t', "SET app.key = $1; SET a TO $2; TABLE t"],
  ['SET a.b = U&"secret"', "SET a.b = $1"],
  [
    "CREATE TABLE t (a int REFERENCES u ON DELETE SET DEFAULT, b time with time zone, c int)",
    "CREATE TABLE t (a int REFERENCES u ON DELETE SET DEFAULT, b time with time zone, c int)",
  ],
  ["SET app.zone TO secret", "SET app.zone TO $1"],
  ['SET LOCAL TIME ZONE "Asia/Tokyo"', "SET LOCAL TIME ZONE $1"],
  [
    "CREATE PROCEDURE p() SET a.b = x, y SET c.d TO z LANGUAGE sql AS ''",
    "CREATE PROCEDURE p() SET a.b = $1, $2 SET c.d TO $3 LANGUAGE sql AS $4",
  ],
  ["ALTER ROLE r PASSWORD secret", "<unparsable>"],
  ["SELECT 'O'Secret'", "<unparsable>"],
  ["SELECT 1 /* secret", "<unparsable>"],
])("normalizes %j", (sql, query) => {
  expect(entryOf(sql)?.query).toBe(query);
});

test.each([
  ["INSERT INTO t VALUES (1, 'secr", "INSERT INTO t VALUES ($1, ..."],
  ["SELECT 'a\\' secret '", "SELECT ..."],
  ["DO $$ secr", "DO ..."],
  ['SELECT "secr', "SELECT ..."],
  ["SELECT /* secr", "SELECT"],
  ["ALTER ROLE r PASSWORD secr", "ALTER ROLE r PASSWORD ..."],
])("omits the unverified part of the prefix %j", (sql, query) => {
  expect(entryOf(sql, parser.analyzePrefix(sql))?.query).toBe(query);
});

test.each(["1", "-1", "'a'", "$1", "$1::uuid", "(1, 2)"])("IN lists of %s have one id", (item) => {
  const idOf = (length: number) =>
    entryOf(`SELECT 1 WHERE a IN (${Array(length).fill(item)}) AND b`)?.id;
  expect(new Set([1, 2, 5, 3000].map(idOf)).size).toBe(1);
});

test("truncated statements keep distinct ids", () => {
  const [one, other] = ["t", "u"].map((t) => entryOf(`SELECT ${"abc, ".repeat(900)}d FROM ${t}`));
  expect(one?.query).toHaveLength(QUERY_LENGTH_MAX);
  expect(one?.query).toBe(other?.query as string);
  expect(one?.id).not.toBe(other?.id as string);
});

test("evicts rare entries and keeps a frequent one until the reset", () => {
  const stats = new StatementStats();
  for (let n = 0; n < 10; n++) record(stats, `SELECT s.f(${n})`);
  for (let n = 0; n < 2 * STATEMENTS_MAX; n++) record(stats, "TABLE t", undefined, `user${n}`);
  expect(stats.view().length).toBeLessThanOrEqual(STATEMENTS_MAX);
  expect(stats.view().filter(({ user }) => user === "app")).toMatchObject([
    { calls: 10, totalMs: 20, maxMs: 2, waitMs: 10, isRead: true, functions: ["s.f"] },
  ]);
  stats.reset();
  expect(record(stats, "SELECT s.f(1)").view()).toMatchObject([{ calls: 1 }]);
});

test.each<[(PrepareOutcome | undefined)[], number, number, string | undefined]>([
  [["not_repeated", "not_repeated"], 0, 0, "not_repeated"],
  [["not_repeated", "prepared", "prepared"], 2, 0, "not_repeated"],
  [["prepared", "session_state", "prepared"], 2, 0, "session_state"],
  [["cache_full", "plan_not_bounded", undefined], 0, 1, "plan_not_bounded"],
  [["prepared", "cached"], 1, 0, "cached"],
  [["cached", "pipelined", "cached"], 0, 0, "pipelined"],
  [["prepared_by_client"], 1, 0, "prepared_by_client"],
])("counts the outcomes %j", (outcomes, preparedCalls, cacheFullCalls, prepareReason) => {
  const [stats, sql] = [new StatementStats(), "TABLE t"];
  for (const prepareOutcome of outcomes)
    stats.record(ownerKey("a", "b"), parser.analysis(sql), { ...call, sql, prepareOutcome }, 1, 0);
  expect(stats.view()).toMatchObject([{ preparedCalls, cacheFullCalls, prepareReason }]);
});

test.each([
  ["SELECT a FROM t FOR UPDATE", true],
  ["DELETE FROM t", true],
  ["SELECT 1", false],
  ["TABLE t; TABLE u", false],
  ["COMMIT", false],
])("%j is preparable: %p", (sql, isPreparable) => {
  expect(entryOf(sql)).toMatchObject({ isPreparable });
});

test("the ID of a statement does not depend on the client's encoding", () => {
  const [orders, goods] = ["SELECT n FROM заказы", "SELECT n FROM товары"];
  const idIn = (sql: string, encoding: string) => fingerprintOf(forClient(sql, encoding), true).id;
  expect(idIn(orders, "WIN1251")).toBe(idIn(orders, "UTF8"));
  expect(idIn(orders, "WIN1251")).not.toBe(idIn(goods, "WIN1251"));
});
