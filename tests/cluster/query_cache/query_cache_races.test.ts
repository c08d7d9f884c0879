/** The query cache under concurrent session, schema and server changes. */

import { afterAll, beforeAll, expect, test } from "bun:test";
import {
  pcp,
  primaryOf,
  type TestCluster,
  untilStatuses,
  withTestCluster,
} from "../harness/failover_fixture.ts";
import {
  cString,
  eventually,
  frame,
  Pgpool,
  Postgres,
  parse,
  RawClient,
  Scope,
  sync,
} from "../harness/harness.ts";
import { countHits, run, SessionPair } from "./query_cache_fixture.ts";

let scope: Scope;
let server: Postgres;
let pgpool: Pgpool;

beforeAll(async () => {
  scope = new Scope();
  server = await Postgres.create(scope);
  pgpool = await Pgpool.create(scope, {
    backends: [server],
    config: { memory_cache_enabled: true, log_disconnections: true },
  });
  await pgpool.untilServing();
}, 300_000);
afterAll(() => scope.close());

const login = { user: "postgres", database: "test" };
const query = (sql: string) => frame("Q", cString(sql));

/** Opens a transaction on the server itself that holds the locks of this statement. */
async function locking(sql: string): Promise<RawClient> {
  const holder = await RawClient.login(server, login);
  await holder.rows(`BEGIN; ${sql}`);
  return holder;
}

const untilValue = (sql: string, wanted: string) =>
  eventually(
    () => server.value(sql),
    (value) => value === wanted,
    { what: `${wanted} from ${sql}` },
  );

const untilBlocked = () => untilValue("SELECT count(*) FROM pg_locks WHERE NOT granted", "1");

test("a lost writer is awaited, although it is newer than a transaction's view of pg_stat_activity", async () => {
  await server.sql("CREATE ROLE leaving LOGIN SUPERUSER");
  await pgpool.sql("CREATE TABLE lost AS SELECT 1 AS i");
  const reader = await SessionPair.login(pgpool, server);
  await reader.proxied.rows("BEGIN");
  await reader.proxied.rows("SELECT pid FROM pg_stat_activity");
  const holder = await locking("SELECT FROM lost FOR UPDATE");
  const writer = await RawClient.login(pgpool.tcp, { ...login, user: "leaving" });
  writer.send(query("UPDATE lost SET i = 2"));
  await untilBlocked();
  writer.destroy();
  await pgpool.logged(/disconnection: .*user=leaving/);
  await reader.proxied.rows("TABLE lost");
  await holder.terminate();
  await untilValue("TABLE lost", "2");
  expect(await reader.proxied.rows("TABLE lost")).toEqual([{ i: "2" }]);
  await reader.proxied.rows("COMMIT");
  await eventually(
    () => countHits(pgpool, () => reader.expectSameThrice("TABLE lost")),
    (hits) => hits > 0,
    { what: "the table's results to be kept again" },
  );
  reader.disconnect();
});

test("a trigger created while a pipeline waits applies to its writes", async () => {
  await pgpool.sql(`CREATE TABLE fired AS SELECT 1 AS i; CREATE TABLE noted AS SELECT 1 AS i;
    CREATE TABLE later (i int); CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS
    'BEGIN UPDATE noted SET i = new.i; RETURN new; END'`);
  const reader = await SessionPair.login(pgpool, server);
  await reader.expectSameThrice("TABLE noted");
  const [ofLater, ofNoted] = [
    await locking("LOCK later"),
    await locking("LOCK noted IN SHARE MODE"),
  ];
  const definer = await RawClient.login(pgpool.tcp, login);
  await definer.rows("BEGIN");
  await definer.rows("CREATE TRIGGER t AFTER UPDATE ON fired FOR EACH ROW EXECUTE FUNCTION note()");
  const writer = await RawClient.login(pgpool.tcp, login);
  writer.send(query("UPDATE fired SET i = 2"), query("INSERT INTO later VALUES (1)"));
  await untilBlocked();
  await definer.rows("COMMIT");
  await reader.expectSameThrice("TABLE noted");
  await ofNoted.terminate();
  await writer.until("Z");
  expect((await reader.expectSame("TABLE noted")).rows).toEqual([["2"]]);
  await ofLater.terminate();
  await writer.until("Z");
  expect(await countHits(pgpool, () => reader.expectSameThrice("TABLE noted"))).toBe(2);
  for (const client of [definer, writer]) client.destroy();
  reader.disconnect();
});

test.each(["SELECT fill($)", "SELECT 1; SELECT fill($)", "INSERT INTO filling VALUES ($)"])(
  "a temporary table created by %s is private to its session",
  async (call) => {
    await pgpool.sql(`CREATE TABLE IF NOT EXISTS plain (i int);
      CREATE OR REPLACE FUNCTION fill(n int) RETURNS int LANGUAGE plpgsql AS
      'BEGIN CREATE TEMP TABLE own AS SELECT n; RETURN n; END';
      CREATE TABLE IF NOT EXISTS filling (i int);
      CREATE OR REPLACE FUNCTION fills() RETURNS trigger LANGUAGE plpgsql AS
      'BEGIN PERFORM fill(new.i); RETURN new; END';
      CREATE OR REPLACE TRIGGER t AFTER INSERT ON filling FOR EACH ROW EXECUTE FUNCTION fills()`);
    const clients = [
      await SessionPair.login(pgpool, server),
      await SessionPair.login(pgpool, server),
    ];
    for (const [n, client] of clients.entries()) {
      await client.both("DELETE FROM plain WHERE false");
      expect((await client.expectSame("TABLE own")).codes).toEqual(["42P01"]);
      await client.both(call.replace("$", String(n)));
    }
    for (const client of clients) await client.expectSameThrice("TABLE own");
    for (const client of clients) client.disconnect();
  },
);

test.each([
  ["TimeZone", "Asia/Tokyo", "at > '2026-01-02'"],
  ["DateStyle", "ISO, DMY", "day > '01/03/2026'"],
  ["IntervalStyle", "sql_standard", "span > '-1 2:03:04'"],
])("a prepared statement keeps its constants after a change of %s", async (name, value, what) => {
  await pgpool.sql(`CREATE TABLE IF NOT EXISTS times AS
    SELECT timestamptz '2026-01-01 20:00+00' AS at, date '2026-02-01' AS day, interval '-1 day' AS span`);
  const parameters = { TimeZone: "UTC", DateStyle: "ISO, MDY" };
  const early = await SessionPair.login(pgpool, server, { parameters });
  const late = await SessionPair.login(pgpool, server, { parameters });
  const prepare = [parse("s", `SELECT ${what} FROM times`), sync];
  await early.expectSameFrames(...prepare);
  for (const client of [early, late]) await client.both(`SET ${name} TO '${value}'`);
  await late.expectSameFrames(...prepare);
  const hits = await countHits(pgpool, async () => {
    for (const client of [early, late, late, early, early])
      await client.expectSameFrames(...run("s"));
  });
  expect(hits).toBe(1);
  for (const client of [early, late]) client.disconnect();
});

/** The primary is detached, and its standby has not replayed that `i` has become 2. */
const withoutPrimary = (body: (testCluster: TestCluster, standby: Postgres) => Promise<void>) =>
  withTestCluster(
    1,
    { memory_cache_enabled: true, search_primary_node_timeout: 1 },
    async (testCluster) => {
      const [primary, standby] = testCluster.nodes;
      if (primary === undefined || standby === undefined) throw new Error("a server is missing");
      await primary.sql("CREATE TABLE t AS SELECT 1 AS i");
      await standby.catchUpWith(primary);
      await standby.sql("SELECT pg_wal_replay_pause()");
      await testCluster.pgpool.sql("UPDATE t SET i = 2");
      await pcp(testCluster.pgpool, "detach-node", "0");
      await untilStatuses(testCluster.pgpool, "down up");
      await body(testCluster, standby);
    },
  );

const untilPrimary = (within: Pgpool, node: number) =>
  eventually(
    () => primaryOf(within),
    (found) => found === node,
    { what: `node ${node} to be the primary` },
  );

test("results from a standby that stood in for the primary are invalidated on promotion", () =>
  withoutPrimary(async (testCluster, standby) => {
    expect(await testCluster.pgpool.sql("TABLE t")).toEqual([{ i: "1" }]);
    await standby.promote();
    await untilPrimary(testCluster.pgpool, 1);
    expect(await testCluster.pgpool.sql("TABLE t")).toEqual([{ i: "2" }]);
  }));

test("a session that stays on that standby when the primary is back caches no results", () =>
  withoutPrimary(async (testCluster) => {
    const staying = await RawClient.login(testCluster.pgpool.tcp, login);
    await staying.rows("SELECT pg_advisory_lock(1)");
    await pcp(testCluster.pgpool, "attach-node", "0");
    await untilPrimary(testCluster.pgpool, 0);
    const sql = "/*NO LOAD BALANCE*/ TABLE t";
    expect(await staying.rows(sql)).toEqual([{ i: "1" }]);
    expect(await testCluster.pgpool.sql(sql)).toEqual([{ i: "2" }]);
    staying.destroy();
  }));

test("a RESET ALL that leaves the time zone as it was lets prepared statements use the cache", async () => {
  await using own = new Scope();
  const config = { memory_cache_enabled: true, pool_mode: "transaction" };
  const sharing = await Pgpool.create(own, { backends: [server], config });
  await sharing.untilServing();
  await sharing.sql("CREATE TABLE zoned AS SELECT timestamptz '2026-01-01 20:00+00' AS at");
  const client = await SessionPair.login(sharing, server, {
    parameters: { TimeZone: "Asia/Tokyo" },
  });
  const prepare = (name: string) => [parse(name, "SELECT at > '2026-01-02' FROM zoned"), sync];
  const hitsOf = (name: string) =>
    countHits(sharing, async () => {
      for (let round = 0; round < 3; round++) {
        client.proxied.send(...run(name));
        await client.proxied.until("Z");
      }
    });
  await client.expectSameFrames(...prepare("same"));
  await client.both("RESET ALL");
  expect(await hitsOf("same")).toBe(2);
  await client.both("SET TimeZone TO 'UTC'");
  await client.expectSameFrames(...prepare("other"));
  await client.both("RESET ALL");
  expect(await hitsOf("other")).toBe(0);
  client.disconnect();
});
