/** In transaction pooling, prepared statements are shared, but each client sees only its own. */

import { afterEach, beforeEach, expect, test } from "bun:test";
import { cString, frame, RawClient } from "../harness/harness.ts";
import {
  type BoundValue,
  bind,
  closeStatement,
  describeStatement,
  execute,
  parse,
  sync,
} from "../harness/messages.ts";
import { login, oneConnection } from "../harness/one_connection.ts";

const servers = oneConnection();
let clients: RawClient[];

/** All clients share one connection. */
beforeEach(async () => {
  clients = await Promise.all(
    Array.from({ length: 4 }, () => RawClient.login(servers.pgpool.tcp, login)),
  );
  await clients[0]?.rows("DEALLOCATE ALL");
});
afterEach(() => {
  for (const client of clients) client.destroy();
});

type TestResponse = { readonly rows: readonly string[]; readonly error: string | undefined };

/** The first column, as text; and the first error. */
async function answered(client: RawClient): Promise<TestResponse> {
  const messages = await client.until("Z");
  const error = messages.find(({ type }) => type === "E")?.body.toString("latin1");
  return {
    rows: messages.flatMap(({ type, body }) =>
      type === "D" ? [body.subarray(6, 6 + body.readInt32BE(2)).toString()] : [],
    ),
    error: error
      ?.split("\0")
      .find((field) => field.startsWith("M"))
      ?.slice(1),
  };
}

async function prepare(client: RawClient, name: string, sql: string): Promise<TestResponse> {
  client.send(parse(name, sql), describeStatement(name), sync);
  return await answered(client);
}

async function run(client: RawClient, name: string, values: readonly BoundValue[] = []) {
  client.send(bind(name, values), execute(), sync);
  return await answered(client);
}

const names = async (client: RawClient) =>
  (
    await client.rows(
      "SELECT name FROM pg_prepared_statements WHERE name !~ '^pgpool_(probe|access)'",
    )
  ).map(({ name }) => name);

/** How often each shared statement has run since it was parsed. */
const planCounts = async (client: RawClient) =>
  (
    await client.rows(
      "SELECT generic_plans + custom_plans AS n FROM pg_prepared_statements WHERE name !~ '^pgpool_(probe|access)'",
    )
  ).map(({ n }) => Number(n));

test("clients share one statement, regardless of names", async () => {
  for (const [i, client] of clients.entries())
    await prepare(client, `mine_${i}`, "SELECT $1::int + 1");
  for (const [i, client] of clients.entries())
    expect((await run(client, `mine_${i}`, [i])).rows).toEqual([String(i + 1)]);
  expect(await planCounts(clients[0] as RawClient)).toEqual([clients.length]);
});

test("pipelined Parses of cached statements each bind their own SQL", async () => {
  for (const client of clients) {
    client.send(
      parse("a", "SELECT 'a'"),
      parse("b", "SELECT 'b'"),
      bind("b"),
      execute(),
      bind("a"),
      execute(),
      sync,
    );
    expect(await answered(client)).toEqual({ rows: ["b", "a"], error: undefined });
    client.send(parse("c", "SELECT 'a'"), bind("c", [1]), execute(), sync);
    expect((await answered(client)).error).toContain('prepared statement "c" requires 0');
  }
});

test("a Parse of a cached statement sees DDL that bypassed pgpool", async () => {
  const [client] = clients as [RawClient];
  const sql = "INSERT INTO bypassed VALUES ($1) RETURNING *";
  await client.rows("CREATE TABLE bypassed (a int)");
  await prepare(client, "before", sql);
  await servers.primary.sql("ALTER TABLE bypassed ADD b int");
  client.send(parse("added", sql), bind("added", ["007"]), execute(), sync);
  expect((await answered(client)).rows).toEqual(["7"]);
  expect((await run(client, "added", ["007"])).rows).toEqual(["7"]);
  await prepare(client, "described", sql);
  await servers.primary.sql("ALTER TABLE bypassed ALTER a TYPE text");
  await prepare(client, "retyped", sql);
  expect((await run(client, "retyped", ["007"])).rows).toEqual(["007"]);
  await prepare(client, "cached", "TABLE bypassed");
  await servers.primary.sql("DROP TABLE bypassed");
  expect((await prepare(client, "dropped", "TABLE bypassed")).error).toContain("does not exist");
});

test("a new Parse does not reuse a plan that embeds a custom setting", async () => {
  const [one, other, unset] = clients as [RawClient, RawClient, RawClient];
  // The indirect call hides the setting from pgpool.
  await one.rows(`
    CREATE FUNCTION setting() RETURNS text STABLE LANGUAGE plpgsql
      AS $$BEGIN RETURN coalesce(current_setting('app.tenant', true), ''); END$$;
    CREATE FUNCTION tenant() RETURNS text IMMUTABLE LANGUAGE sql AS 'SELECT setting()';
    CREATE VIEW mislabelled AS SELECT tenant()`);
  let count = 0;
  const tenantOf = async (client: RawClient, beforeBind?: string) => {
    const name = `s${++count}`;
    await prepare(client, name, "TABLE mislabelled");
    if (beforeBind !== undefined) await client.rows(beforeBind);
    return (await run(client, name)).rows[0];
  };
  for (const [i, client] of [one, one, other].entries()) {
    await client.rows(`SET app.tenant = 't${i}'`);
    expect(await tenantOf(client)).toBe(`t${i}`);
  }
  for (const tenant of ["a", "b"]) {
    expect(await tenantOf(unset, `BEGIN; SET LOCAL app.tenant = '${tenant}'`)).toBe(tenant);
    await unset.rows("COMMIT");
  }
  for (const tenant of ["c", "d"]) {
    await unset.rows("BEGIN");
    expect(await tenantOf(unset, `SET LOCAL app.tenant = '${tenant}'`)).toBe(tenant);
    await unset.rows("COMMIT");
  }
  expect(await tenantOf(unset)).toBe("");
  await one.rows("DROP FUNCTION tenant, setting CASCADE");
});

test("each Parse evaluates 'now' again", async () => {
  const times = new Set<string | undefined>();
  for (const client of clients) {
    await prepare(client, "s", "SELECT 'now'::timestamptz");
    times.add((await run(client, "s")).rows[0]);
  }
  expect(times.size).toBe(clients.length);
});

test("eviction spares a recently used statement", async () => {
  const [client] = clients as [RawClient];
  await prepare(client, "hot", "SELECT 'hot'");
  for (let i = 0; i < 210; i++) {
    await prepare(client, `s${i}`, `SELECT ${i}`);
    await run(client, "hot");
  }
  expect(Math.max(...(await planCounts(client)))).toBe(209); // all but the first
});

test("statement names are private to each client and exist only once prepared", async () => {
  const [first, second, third] = clients as [RawClient, RawClient, RawClient];
  await prepare(first, "s", "SELECT 'first'");
  await prepare(second, "s", "SELECT 'second'");
  expect((await run(first, "s")).rows).toEqual(["first"]);
  expect((await run(second, "s")).rows).toEqual(["second"]);
  expect((await run(third, "s")).error).toBe('prepared statement "s" does not exist');
  expect((await prepare(first, "s", "SELECT 1")).error).toBe(
    'prepared statement "s" already exists',
  );
  first.send(closeStatement("s"), sync);
  expect(await answered(first)).toEqual({ rows: [], error: undefined });
  expect((await run(first, "s")).error).toBe('prepared statement "s" does not exist');
  await prepare(first, "s", "SELECT 'again'");
  expect((await run(first, "s")).rows).toEqual(["again"]);
  expect((await run(second, "s")).rows).toEqual(["second"]);
});

test("SQL finds a protocol-level statement by the client's name", async () => {
  const [first, second] = clients as [RawClient, RawClient];
  await prepare(first, "by_protocol", "SELECT 7 AS n");
  expect(await second.query("EXECUTE by_protocol")).toMatchObject({ rows: [] });
  expect(await first.rows("EXECUTE by_protocol")).toEqual([{ n: "7" }]);
  await second.rows("SELECT 1");
  expect(await first.rows("EXECUTE by_protocol")).toEqual([{ n: "7" }]);
  await first.rows("DEALLOCATE by_protocol");
  expect((await run(first, "by_protocol")).error).toBe(
    'prepared statement "by_protocol" does not exist',
  );
});

test("DEALLOCATE ALL and DISCARD ALL do not affect other clients", async () => {
  const [first, second] = clients as [RawClient, RawClient];
  for (const forgets of [
    "DEALLOCATE ALL",
    "DISCARD ALL",
    "DO 'BEGIN EXECUTE ''DEALLOCATE ALL''; END'",
  ]) {
    await prepare(first, "kept", "SELECT 'kept'");
    expect((await run(first, "kept")).rows).toEqual(["kept"]);
    await second.rows(forgets);
    expect([forgets, await run(first, "kept")]).toEqual([
      forgets,
      { rows: ["kept"], error: undefined },
    ]);
    first.send(closeStatement("kept"), sync);
    await answered(first);
  }
});

test("SQL whose meaning depends on differing settings is not shared", async () => {
  const [first, second] = clients as [RawClient, RawClient];
  const sql = "SELECT to_char('01/02/2020'::date, 'Mon')";
  await first.rows("SET datestyle = 'ISO, MDY'");
  await second.rows("SET datestyle = 'ISO, DMY'");
  for (const client of [first, second]) await prepare(client, "s", sql);
  for (let round = 0; round < 2; round++) {
    expect((await run(first, "s")).rows).toEqual(["Jan"]);
    expect((await run(second, "s")).rows).toEqual(["Feb"]);
  }
  // In the transaction that sets it, too.
  second.send(parse("b", "BEGIN"), bind("b"), execute(), sync);
  await answered(second);
  await second.rows("SET LOCAL datestyle = 'ISO, MDY'");
  await prepare(second, "local", sql);
  expect((await run(second, "local")).rows).toEqual(["Jan"]);
  await second.rows("COMMIT");
  expect((await run(second, "s")).rows).toEqual(["Feb"]);
  await prepare(second, "late", sql);
  expect((await run(second, "late")).rows).toEqual(["Feb"]);
});

test("a statement whose columns changed is rejected, even if another client has parsed it again", async () => {
  const [first, second] = clients as [RawClient, RawClient];
  await first.rows("CREATE TABLE altered (a int); INSERT INTO altered VALUES (1)");
  await prepare(first, "s", "SELECT * FROM altered");
  expect((await run(first, "s")).rows).toEqual(["1"]);
  await second.rows("ALTER TABLE altered ADD b int");
  await prepare(second, "s", "SELECT * FROM altered");
  expect((await run(second, "s")).rows).toEqual(["1"]);
  expect((await run(first, "s")).error).toBe("cached plan must not change result type");
  first.send(closeStatement("s"), sync);
  await answered(first);
  await prepare(first, "s", "SELECT * FROM altered");
  expect((await run(first, "s")).rows).toEqual(["1"]);
});

test("statements per connection are limited", async () => {
  const [first, second] = clients as [RawClient, RawClient];
  for (let i = 0; i < 250; i++) await prepare(first, `s${i}`, `SELECT ${i}`);
  expect((await names(second)).length).toBeLessThanOrEqual(200);
  for (const i of [0, 100, 249, 0]) expect((await run(first, `s${i}`)).rows).toEqual([String(i)]);
  await second.rows("BEGIN");
  for (let i = 0; i < 250; i++) await prepare(second, `s${i}`, `SELECT ${-i}`);
  for (const i of [1, 249, 1]) expect((await run(second, `s${i}`)).rows).toEqual([String(-i)]);
  await second.rows("COMMIT");
});

test("many statements can be prepared before one Sync", async () => {
  const [first, second] = clients as [RawClient, RawClient];
  const all = Array.from({ length: 250 }, (_, i) => i);
  first.send(...all.map((i) => parse(`many${i}`, `SELECT ${i} AS many`)), sync);
  expect(await answered(first)).toEqual({ rows: [], error: undefined });
  for (const i of [0, 249]) expect((await run(first, `many${i}`)).rows).toEqual([String(i)]);
  await prepare(second, "one", "SELECT 'one'");
  first.send(parse("one", "SELECT 'one'"), sync, frame("Q", cString("DEALLOCATE ALL")));
  for (let i = 0; i < 2; i++) await answered(first);
  expect((await run(second, "one")).rows).toEqual(["one"]);
});

test("a PREPARE executed through the protocol leaks no state", async () => {
  const [first, second] = clients as [RawClient, RawClient];
  await first.rows("PREPARE sets AS SELECT set_config('search_path', 'elsewhere', false)");
  expect((await run(first, "sets")).rows).toEqual(["elsewhere"]);
  expect(await second.rows("SHOW search_path")).not.toEqual([{ search_path: "elsewhere" }]);
  expect(await first.rows("SHOW search_path")).toEqual([{ search_path: "elsewhere" }]);
});

test("a skipped DEALLOCATE leaves the statement intact", async () => {
  const [first, second] = clients as [RawClient, RawClient];
  await prepare(first, "still", "SELECT 'here' AS it");
  expect((await first.query("SELECT 1/0; DEALLOCATE still")).errors).toHaveLength(1);
  expect(await first.rows("EXECUTE still")).toEqual([{ it: "here" }]);
  await second.rows("PREPARE still AS SELECT 1");
});

test("a failed Parse and the messages skipped after it leave all clients' statements intact", async () => {
  const [first, second] = clients as [RawClient, RawClient];
  await prepare(second, "good", "SELECT 'good'");
  first.send(parse("bad", "SELECT nothing"), parse("good", "SELECT 'good'"), sync);
  expect((await answered(first)).error).toBe('column "nothing" does not exist');
  expect((await run(first, "good")).error).toBe('prepared statement "good" does not exist');
  expect((await run(second, "good")).rows).toEqual(["good"]);
  await prepare(first, "good", "SELECT 'good'");
  expect((await run(first, "good")).rows).toEqual(["good"]);
  expect((await run(second, "good")).rows).toEqual(["good"]);
});

test("a statement from PREPARE is rejected when its columns have changed since, as PostgreSQL does", async () => {
  const [first, second] = clients as [RawClient, RawClient];
  const refused = "cached plan must not change result type";
  await first.rows("CREATE TABLE grown (a int); INSERT INTO grown VALUES (1)");
  await first.rows("PREPARE sql_s AS SELECT * FROM grown");
  await first.rows("PREPARE same AS SELECT a FROM grown");
  expect(await first.rows("EXECUTE sql_s")).toEqual([{ a: "1" }]);
  await second.rows("ALTER TABLE grown ADD b int");
  for (let round = 0; round < 2; round++) {
    await expect(first.rows("EXECUTE sql_s")).rejects.toThrow(refused);
    expect(await first.rows("EXECUTE same")).toEqual([{ a: "1" }]);
    expect(await second.rows("SELECT 1 AS one")).toEqual([{ one: "1" }]);
  }
  expect((await run(first, "sql_s")).error).toBe(refused);
  first.send(parse("", "EXECUTE sql_s"), bind(""), execute(), sync);
  expect((await answered(first)).error).toBe(refused);

  await first.rows("BEGIN");
  await expect(first.rows("EXECUTE sql_s")).rejects.toThrow(refused);
  await expect(first.rows("SELECT 1")).rejects.toThrow("current transaction is aborted");
  await first.rows("ROLLBACK");
  expect(await first.rows("EXECUTE same")).toEqual([{ a: "1" }]);

  await first.rows("DEALLOCATE sql_s");
  await first.rows("PREPARE sql_s AS SELECT * FROM grown");
  expect(await first.rows("EXECUTE sql_s")).toEqual([{ a: "1", b: null }]);
  await second.rows("SELECT 1");
  expect(await first.rows("EXECUTE sql_s")).toEqual([{ a: "1", b: null }]);
});

test.each([
  ["PREPARE", (client: RawClient) => client.rows("PREPARE s1 AS SELECT 1 AS one")],
  ["Parse", (client: RawClient) => prepare(client, "s1", "SELECT 1 AS one")],
])("an EXECUTE of a statement from %s is described with its columns", async (_, make) => {
  const [first, second] = clients as [RawClient, RawClient];
  const described = async () => (await first.until("Z")).map(({ type }) => type).join("");
  await make(first);
  await prepare(first, "e", "EXECUTE s1");
  await second.rows("SELECT 1");
  first.send(describeStatement("e"), sync);
  expect(await described()).toBe("tTZ");
  // The first message on the connection is a Parse with a duplicate name.
  first.send(parse("e", "SELECT 2"), sync, describeStatement("e"), sync);
  expect(await described()).toBe("EZ");
  expect(await described()).toBe("tTZ");
  expect((await run(first, "e")).rows).toEqual(["1"]);
});

test("PREPARE cannot reuse the name of an internal statement", async () => {
  const [first, second] = clients as [RawClient, RawClient];
  await prepare(first, "own", "SHOW pool_version");
  await expect(first.rows("PREPARE own AS SELECT 1")).rejects.toThrow("already exists");
  await second.rows("PREPARE own AS SELECT 2");
  expect((await run(first, "own")).rows).toHaveLength(1);
  await first.rows("DEALLOCATE own; PREPARE own AS SELECT 1 AS one");
  expect(await first.rows("EXECUTE own")).toEqual([{ one: "1" }]);
});

test.each([
  ["Parse", [parse("q", "SELECT * FROM gone"), sync]],
  ["Parse with a Describe", [parse("q", "SELECT * FROM gone"), describeStatement("q"), sync]],
  ["PREPARE", [frame("Q", cString("PREPARE q AS SELECT * FROM gone"))]],
])("a Query without a Sync before it ends when it executes an invalid %s", async (_, preparing) => {
  const [client, other] = clients as [RawClient, RawClient];
  await other.rows("CREATE TABLE gone AS SELECT 1");
  client.send(...preparing);
  await answered(client);
  const executeAfter = (sql: string) => {
    client.send(parse("", sql), bind(""), execute(), frame("Q", cString("EXECUTE q")));
    return answered(client);
  };
  expect(await executeAfter("SET work_mem = '7MB'")).toEqual({ rows: ["1"], error: undefined });
  await other.rows("DROP TABLE gone");
  for (const sql of ["SET work_mem = '9MB'", "BEGIN"]) {
    expect((await executeAfter(sql)).error).toBe('relation "gone" does not exist');
    expect((await client.query("COMMIT")).tags).toEqual([sql === "BEGIN" ? "ROLLBACK" : "COMMIT"]);
  }
  expect(await client.rows("SHOW work_mem")).toEqual([{ work_mem: "7MB" }]);
});
