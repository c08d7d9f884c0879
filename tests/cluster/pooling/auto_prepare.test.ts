/** `auto_prepare` reuses plans for unnamed statements without changing their results. */

import { afterEach, beforeEach, expect, test } from "bun:test";
import { RawClient } from "../harness/harness.ts";
import { type BoundValue, bind, execute, parse, sync } from "../harness/messages.ts";
import { login, oneConnection } from "../harness/one_connection.ts";

const servers = oneConnection({ auto_prepare: "on", max_prepared_statements: 5 });
let client: RawClient;
let other: RawClient;

beforeEach(async () => {
  client = await RawClient.login(servers.pgpool.tcp, login);
  other = await RawClient.login(servers.pgpool.tcp, login);
  await client.rows("DROP TABLE IF EXISTS t; CREATE TABLE t AS SELECT 1 AS a");
  await client.rows("DEALLOCATE ALL");
});
afterEach(() => {
  client.destroy();
  other.destroy();
});

/** The first value, or the SQLSTATE. */
async function result(from = client): Promise<string | undefined> {
  const messages = await from.until("Z");
  const error = messages.find(({ type }) => type === "E");
  if (error !== undefined) return /\0C(\w+)/.exec(error.body.toString())?.[1];
  expect(messages.map(({ type }) => type).join("")).toMatch(/^1?2D*CZ$/);
  const row = messages.find(({ type }) => type === "D")?.body;
  return row?.subarray(6, 6 + row.readInt32BE(2)).toString();
}

function run(sql: string, values: readonly BoundValue[] = [], on = client) {
  on.send(parse("", sql), bind("", values), execute(), sync);
  return result(on);
}

/** The distinct results of enough executions to prepare the statement. */
async function repeat(...args: Parameters<typeof run>) {
  const results = new Set<string | undefined>();
  for (let i = 0; i < 15; i++) results.add(await run(...args));
  return [...results];
}

const prepared = () =>
  other.rows(`SELECT statement, generic_plans > 0 AS generic FROM pg_prepared_statements
    WHERE name !~ '^pgpool_(probe|access)'`);
const select = "SELECT * FROM t WHERE a = $1";

test("clients share one plan for a repeated statement", async () => {
  for (const each of [client, other]) expect(await repeat(select, [1], each)).toEqual(["1"]);
  await run("SELECT 'once'");
  expect(await prepared()).toEqual([{ statement: select, generic: "t" }]);
});

test("max_prepared_statements applies, and named statements are not evicted", async () => {
  client.send(parse("s", "SELECT 'named'"), sync);
  await client.until("Z");
  for (let i = 0; i < 8; i++) expect(await repeat(`SELECT ${i}`)).toEqual([`${i}`]);
  expect((await prepared()).map(({ statement }) => statement).sort()).toEqual(
    ["'named'", 4, 5, 6, 7].map((value) => `SELECT ${value}`),
  );
});

test.each([
  ["ALTER TABLE t ADD b int", "1", "1"],
  ["ALTER TABLE t ALTER a TYPE text USING 'x'", "x", "x"],
  ["ALTER TABLE t ALTER a TYPE bigint USING 5e9", "5000000000", "5000000000"],
  ["DROP TABLE t", "1", "42P01"],
])("a statement is retried after %s bypassed pgpool", async (ddl, value, expected) => {
  await repeat(select, [1]);
  await servers.primary.sql(ddl);
  expect(await repeat(select, [value])).toEqual([expected]);
});

test("a retried write runs once, and before the next request", async () => {
  const update = "UPDATE t SET a = a + 1 RETURNING *";
  await repeat(update);
  await RawClient.session({ path: servers.primary.socketPath }, login, async (direct) => {
    await direct.rows("BEGIN; ALTER TABLE t ADD b int");
    client.send(parse("", update), bind(""), execute(), sync);
    while ((await direct.rows("SELECT 1 FROM pg_locks WHERE NOT granted")).length === 0)
      await Bun.sleep(5);
    client.send(parse("", "UPDATE t SET a = a * 2 RETURNING a"), bind(""), execute(), sync);
    await other.rows("SHOW pool_version");
    await direct.rows("COMMIT");
  });
  expect([await result(), await result()]).toEqual(["17", "34"]);
});

test("DDL through pgpool does not fail a transaction", async () => {
  await repeat(select, [1]);
  await other.rows("ALTER TABLE t ADD b int");
  await client.rows("BEGIN");
  expect(await repeat(select, [1])).toEqual(["1"]);
  await client.rows("ALTER TABLE t DROP b");
  expect(await repeat(select, [1])).toEqual(["1"]);
  await client.rows("ROLLBACK");
  expect(await repeat(select, [1])).toEqual(["1"]);
});

test("a statement that waits for DDL does not fail its transaction", async () => {
  await repeat(select, [1]);
  // Repeated transactions take the fast path.
  for (let round = 0; round < 6; round++) {
    await RawClient.session({ path: servers.primary.socketPath }, login, async (direct) => {
      await direct.rows(`BEGIN; ALTER TABLE t ADD c${round} int`);
      await client.rows("BEGIN");
      await client.rows("SELECT 1");
      const response = run(select, [1]);
      while ((await direct.rows("SELECT 1 FROM pg_locks WHERE NOT granted")).length === 0)
        await Bun.sleep(5);
      await direct.rows("COMMIT");
      expect(await response).toBe("1");
      await client.rows("COMMIT");
    });
  }
});

test("an error in a transaction is not retried", async () => {
  await client.rows("BEGIN");
  await repeat(select, [1]);
  expect(await run(select, ["x"])).toBe("22P02");
  expect((await client.query("COMMIT")).tags).toEqual(["ROLLBACK"]);
});

test("a write never uses outdated parameter types", async () => {
  const insert = "INSERT INTO t VALUES ($1) RETURNING a::text";
  expect(await repeat(insert, ["007"])).toEqual(["7"]);
  await servers.primary.sql("ALTER TABLE t ALTER a TYPE text");
  expect(await run(insert, ["007"])).toBe("007");
});

test("results follow search_path, the role and temporary tables", async () => {
  await client.rows("CREATE SCHEMA s; CREATE TABLE s.t AS SELECT 's' AS a; CREATE ROLE guest");
  await other.rows("SET search_path = s");
  for (let round = 0; round < 4; round++) {
    expect(await repeat("TABLE t")).toEqual(["1"]);
    expect(await repeat("TABLE t", [], other)).toEqual(["s"]);
    await run("BEGIN");
    await run("SELECT set_config($1, $2, true)", ["search_path", "s"]);
    expect(await repeat("TABLE t")).toEqual(["s"]);
    await run("COMMIT");
  }
  await other.rows("RESET search_path; SET ROLE guest");
  expect(await repeat("TABLE t", [], other)).toEqual(["42501"]);
  await client.rows("CREATE TEMP TABLE t AS SELECT 2 AS a");
  expect(await repeat("TABLE t")).toEqual(["2"]);
});

test("'now' is evaluated on each execution", async () => {
  expect(await repeat("SELECT 'now'::timestamptz")).toHaveLength(15);
});

test("the unnamed statement can be bound again", async () => {
  await repeat(select, [1]);
  client.send(bind("", [1]), execute(), sync);
  expect(await result()).toBe("1");
});
