/** Clients share the plans of prepared statements, without outdated results or early generic plans. */

import { afterEach, beforeAll, beforeEach, expect, test } from "bun:test";
import { defaultChecks, eventually, Pgpool, RawClient, Scope } from "../harness/harness.ts";
import { type BoundValue, bind, execute, parse, sync } from "../harness/messages.ts";
import { login, oneConnection } from "../harness/one_connection.ts";

// With a second connection, a poll of the catalogs would move clients away from their plans.
const servers = oneConnection();
let scope: Scope;
let client: RawClient;
let other: RawClient;

beforeAll(async () => {
  await servers.primary.sql(`CREATE FUNCTION folded_clock(int) RETURNS timestamptz IMMUTABLE COST 1
    LANGUAGE plpgsql AS 'BEGIN RETURN clock_timestamp(); END';
    CREATE TABLE events (at timestamptz, id bigint); CREATE SEQUENCE event_ids`);
  // Until the code scan ends, plans are discarded.
  await RawClient.session(servers.pgpool.tcp, login, (first) =>
    eventually(
      async () => {
        const before = await first.rows("SHOW pool_isolation");
        for (let i = 0; i < 2; i++) await first.rows("SELECT folded_clock(1)");
        return Bun.deepEquals(await first.rows("SHOW pool_isolation"), before);
      },
      (isUnchanged) => isUnchanged,
      { what: "statements without probes" },
    ),
  );
});
beforeEach(async () => {
  scope = new Scope();
  client = await RawClient.login(servers.pgpool.tcp, login);
  other = await RawClient.login(servers.pgpool.tcp, login);
});
afterEach(async () => {
  client.destroy();
  other.destroy();
  await scope.close();
});

/** Reconnects both clients to a pgpool with a larger pool. */
async function useTwoConnections(): Promise<Pgpool> {
  const config = { ...defaultChecks, pool_mode: "transaction", default_pool_size: 2 };
  const pgpool = await Pgpool.create(scope, { backends: [servers.primary], config });
  await pgpool.untilServing();
  for (const each of [client, other]) each.destroy();
  client = await RawClient.login(pgpool.tcp, login);
  other = await RawClient.login(pgpool.tcp, login);
  return pgpool;
}

/** Sends the messages and a Sync. Returns the first column of each row. */
async function request(on: RawClient, ...messages: Buffer[]): Promise<string[]> {
  on.send(...messages, sync);
  const response = await on.until("Z");
  expect(response.find(({ type }) => type === "E")?.body.toString()).toBeUndefined();
  return response
    .filter(({ type }) => type === "D")
    .map(({ body }) => body.subarray(6, 6 + body.readInt32BE(2)).toString());
}

const execution = (name: string, values: readonly BoundValue[] = [1]) => [
  bind(name, values),
  execute(),
];
const times = <T>(count: number, value: T): T[] => Array(count).fill(value);

async function run(on: RawClient, name: string, count: number): Promise<string[]> {
  const plans: string[] = [];
  for (let i = 0; i < count; i++) plans.push(...(await request(on, ...execution(name))));
  return plans;
}

/** A custom plan evaluates the right operand first, during planning. */
const sql =
  "SELECT CASE WHEN clock_timestamp() > folded_clock($1) THEN 'custom' ELSE 'generic' END";

test("a statement that is prepared, run once and deallocated gets a custom plan", async () => {
  for (let i = 0; i < 10; i++) {
    await request(client, parse(`s${i}`, sql));
    expect(await run(client, `s${i}`, 1)).toEqual(["custom"]);
    await client.rows(`DEALLOCATE s${i}`);
  }
});

test("a new client gets one custom plan, then shares the generic plan of the others", async () => {
  await request(other, parse("s", sql));
  expect((await run(other, "s", 12)).at(-1)).toBe("generic");
  for (let i = 0; i < 7; i++) {
    await request(client, parse(`s${i}`, sql));
    expect(await run(other, "s", 6)).toEqual(times(6, "generic"));
    expect(await run(client, `s${i}`, 3)).toEqual(["custom", "generic", "generic"]);
  }
});

test("the first execution gets a custom plan after those of other statements", async () => {
  const names = Array.from({ length: 8 }, (_, i) => `s${i}`);
  await request(client, ...names.map((name) => parse(name, sql)));
  const plans = await request(client, ...names.flatMap((name) => execution(name)));
  expect(plans).toEqual(times(8, "custom"));
});

test.each([
  ["SELECT set_config('app.tenant', $1, true)", ["7"]],
  ["SELECT set_config($1, $2, true)", ["app.tenant", "7"]],
  ["SET LOCAL app.tenant = 7", []],
  ["SET LOCAL search_path = public", []],
  ["SELECT set_config('role', $1, true), set_config('search_path', $2, true)", ["none", "public"]],
  ["INSERT INTO events VALUES (now(), nextval('event_ids'))", []],
  ["LOCK events", []],
  ["SELECT pg_advisory_xact_lock(1)", []],
  ["SELECT pg_advisory_lock(1), pg_advisory_unlock(1)", []],
])("a plan is reused in a transaction after %s", async (first, values) => {
  await request(client, parse("first", first));
  const plans: string[] = [];
  for (let i = 0; i < 12; i++) {
    await client.rows("BEGIN");
    await request(client, ...execution("first", values));
    if (i === 0) await request(client, parse("s", `${sql} -- ${first}`));
    plans.push(...(await run(client, "s", 1)));
    await client.rows("COMMIT");
  }
  expect(plans.slice(-3)).toEqual(times(3, "generic"));
});

test("results follow a local search_path and role, also with different columns", async () => {
  await client.rows(`CREATE SCHEMA a; CREATE SCHEMA b; CREATE SCHEMA c; CREATE ROLE a; CREATE ROLE b;
    CREATE TABLE a.own AS SELECT unnest('{a,b}'::text[]) AS owner;
    CREATE TABLE b.own AS SELECT 'other' AS owner; CREATE TABLE c.own AS SELECT 7 AS id;
    ALTER TABLE a.own ENABLE ROW LEVEL SECURITY; CREATE POLICY p ON a.own USING (owner = user);
    GRANT USAGE ON SCHEMA a, b, c TO PUBLIC; GRANT SELECT ON a.own, b.own, c.own TO PUBLIC`);
  const tenants = [
    [client, "a", "a", "a"],
    [other, "a", "b", "b"],
    [client, "b", "a", "other"],
    [other, "c", "a", "7"],
  ] as const;
  for (let round = 0; round < 4; round++)
    for (const [i, [on, schema, role, expected]] of tenants.entries()) {
      await on.rows(`BEGIN; SET LOCAL search_path = ${schema}; SET LOCAL ROLE ${role}`);
      if (round === 0) await request(on, parse(`s${i}`, "TABLE own"));
      expect(await request(on, ...execution(`s${i}`, []))).toEqual([expected]);
      await on.rows("COMMIT");
    }
});

/** Prepares the statement, and returns the results of three executions. */
async function prepareAndRun(on: RawClient, text: string): Promise<string[]> {
  await request(on, parse("s", text));
  const results: string[] = [];
  for (let i = 0; i < 3; i++) results.push(...(await request(on, ...execution("s", []))));
  return results;
}

test("no execution sees a 'now' from before the client's Parse", async () => {
  const text = "SELECT extract(epoch FROM 'now'::timestamptz)";
  const earlier = (await prepareAndRun(other, text)).map(Number);
  const later = (await prepareAndRun(client, text)).map(Number);
  expect(Math.min(...later)).toBeGreaterThan(Math.max(...earlier));
});

test.each([
  ["bypassed pgpool", "bypassed", "a", (ddl: string) => servers.primary.sql(ddl)],
  ["changes no description", "computed", "a || ''", (ddl: string) => client.rows(ddl)],
])("every execution sees DDL before the Parse that %s", async (_, name, column, migrate) => {
  await client.rows(`CREATE SCHEMA ${name}; CREATE TABLE ${name} AS SELECT 'old' AS a`);
  for (const each of [client, other]) await each.rows(`SET search_path = ${name}, public`);
  const text = `SELECT ${column} FROM ${name}`;
  expect(await prepareAndRun(other, text)).toEqual(times(3, "old"));
  await migrate(`CREATE TABLE ${name}.${name} AS SELECT 'new' AS a`);
  expect(await prepareAndRun(client, text)).toEqual(times(3, "new"));
});

test("a temporary table hides the table of a shared statement for its client only", async () => {
  await useTwoConnections();
  await client.rows("CREATE TEMP TABLE first (); DROP TABLE first");
  await client.rows("CREATE TABLE public.hidden AS SELECT 'permanent' AS a");
  const text = "SELECT a || '' FROM hidden";
  expect(await prepareAndRun(other, text)).toEqual(times(3, "permanent"));
  await client.rows("CREATE TEMP TABLE hidden AS SELECT 'temporary' AS a");
  expect(await prepareAndRun(client, text)).toEqual(times(3, "temporary"));
  expect(await request(other, ...execution("s", []))).toEqual(["permanent"]);
  await client.rows("DISCARD TEMP");
});

test("repeated Parses are counted", async () => {
  const count = async () => Number((await client.rows("SHOW pool_isolation"))[0]?.["reparses"]);
  await prepareAndRun(other, "SELECT 1 AS counted");
  const before = await count();
  await prepareAndRun(client, "SELECT 1 AS counted");
  expect(await count()).toBe(before);
  await other.rows("DEALLOCATE ALL");
  await request(client, ...execution("s", []));
  expect(await count()).toBe(before + 1);
});

test("a Bind on another connection sees a shadowing table created before the Parse", async () => {
  const pgpool = await useTwoConnections();
  await client.rows("CREATE SCHEMA postgres; CREATE TABLE public.t AS SELECT 'old' AS a");
  await other.rows("BEGIN");
  await request(other, parse("s", "TABLE t"), ...execution("s", []));
  await servers.primary.sql("CREATE TABLE postgres.t AS SELECT 'new' AS a");
  await request(client, parse("s", "TABLE t"));
  await RawClient.session(pgpool.tcp, login, async (blocker) => {
    // Occupy the connection that got the Parse.
    await blocker.rows("BEGIN; SELECT 1");
    await other.rows("COMMIT");
    expect(await request(client, ...execution("s", []))).toEqual(["new"]);
  });
});
