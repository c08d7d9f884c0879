/**
 * Transaction pooling (`pool_mode`): each client behaves as on a dedicated connection and is
 * isolated from other clients' and servers' faults.
 */

import { afterAll, beforeAll, expect, test } from "bun:test";
import {
  type ConfigValue,
  cString,
  eventually,
  frame,
  Pgpool,
  Postgres,
  pcpAdmin,
  RawClient,
  Scope,
  serverPid,
} from "../harness/harness.ts";
import { bind, execute, parse, sync } from "../harness/messages.ts";

let scope: Scope;
let primary: Postgres;
const login = { user: "postgres", database: "test" };

beforeAll(async () => {
  scope = new Scope();
  primary = await Postgres.create(scope);
  await primary.sql("CREATE TABLE t (n int)");
}, 300_000);
afterAll(() => scope.close());

async function startPgpool(own: Scope, config: Record<string, ConfigValue> = {}): Promise<Pgpool> {
  const pgpool = await Pgpool.create(own, {
    backends: [primary],
    pcpUsers: [pcpAdmin],
    hba: ["host all all 127.0.0.1/32 trust"],
    // Fewer slots than clients, because clients that share connections need none.
    config: { num_init_children: 1, pool_mode: "transaction", default_pool_size: 2, ...config },
  });
  await pgpool.untilServing();
  return pgpool;
}

/** These clients' row in SHOW pool_server_pools. The querying client counts as one of them. */
async function poolOf(pgpool: Pgpool) {
  const pools = await pgpool.show("pool_server_pools");
  const { in_use, waiting } = pools.find(({ database }) => database === "test") ?? {};
  return { inUse: Number(in_use), waiting: Number(waiting) };
}

const twoClientsOf = (pgpool: Pgpool) =>
  Promise.all([RawClient.login(pgpool.tcp, login), RawClient.login(pgpool.tcp, login)]);

const nobodyHolds = (pgpool: Pgpool) =>
  eventually(
    () => poolOf(pgpool),
    ({ inUse, waiting }) => inUse === 0 && waiting === 0,
    { what: "all connections to be given back" },
  );

test("fifty clients on two connections keep their own settings and statements", async () => {
  await using own = new Scope();
  const pgpool = await startPgpool(own);
  const clients = await Promise.all(
    Array.from({ length: 50 }, (_, i) =>
      RawClient.login(
        pgpool.tcp,
        { ...login, parameters: { application_name: `client ${i}`, "app.tenant": `${i}` } },
        60_000,
      ),
    ),
  );
  const pids = new Set<string>();
  const work = async (client: RawClient, i: number) => {
    await client.rows(`SET search_path = 's${i}'`);
    client.send(parse("s1", `SELECT ${i} + $1::int AS sum`), sync);
    await client.until("Z");
    await client.rows(`PREPARE own AS SELECT 'sql ${i}' AS created`);
    for (let round = 0; round < 5; round++) {
      const [seen = {}] = await client.rows(
        `SELECT current_setting('application_name') AS name, current_setting('app.tenant') AS tenant,
                current_setting('search_path') AS path, ${serverPid} AS pid`,
      );
      const { pid } = seen;
      pids.add(pid ?? "");
      expect(seen).toMatchObject({ name: `client ${i}`, tenant: `${i}`, path: `s${i}` });
      client.send(bind("s1", [String(round)]), execute(), sync);
      const rows = (await client.until("Z")).filter(({ type }) => type === "D");
      expect(rows[0]?.body.subarray(6).toString()).toBe(String(i + round));
      expect(await client.rows("EXECUTE own")).toEqual([{ created: `sql ${i}` }]);
      await client.rows("BEGIN");
      await client.rows(`SET LOCAL search_path = 'local${i}'`);
      expect(await client.rows("SHOW search_path")).toEqual([{ search_path: `local${i}` }]);
      await client.rows(round % 2 === 0 ? "COMMIT" : "ROLLBACK");
    }
    await client.rows("RESET application_name; RESET search_path");
    expect(await client.rows("SHOW application_name")).toEqual([
      { application_name: `client ${i}` },
    ]);
  };
  await Promise.all(clients.map(work));
  expect(pids.size).toBe(2);
  await Promise.all(clients.map((client) => client.terminate()));
  await nobodyHolds(pgpool);
}, 120_000);

test.each([
  ["CREATE TEMP TABLE mine AS SELECT 1 AS n", "temporary table", "DROP TABLE mine"],
  ["LISTEN news; SELECT pg_advisory_lock(7)", "LISTEN and advisory lock", "DISCARD ALL"],
  ["SELECT pg_advisory_lock(7)", "advisory lock", "SELECT pg_advisory_unlock(7)"],
  ["DECLARE c CURSOR WITH HOLD FOR SELECT 1", "cursor WITH HOLD", "CLOSE c"],
  ["DO 'BEGIN CREATE TEMP TABLE mine (); END'", "temporary table", "DISCARD ALL"],
])("%s pins the session", async (begins, bond, ends) => {
  await using own = new Scope();
  const pgpool = await startPgpool(own);
  const client = await RawClient.login(pgpool.tcp, login);
  const bonds = async () => {
    const clients = await pgpool.show("pool_clients");
    return clients
      .map(({ keeps_connection_for: reason }) => reason)
      .filter((reason) => reason !== "");
  };
  await client.rows(begins);
  await eventually(bonds, (all) => all.join() === bond);
  await pgpool.logged(new RegExp(`session is pinned to DB node 0: ${bond}`));
  await client.rows(ends);
  await eventually(bonds, (all) => all.length === 0);
  await client.terminate();
  await nobodyHolds(pgpool);
});

test.each([
  ["at login", { "app.tenant": "5" }, "SET search_path = x"],
  ["within a function", {}, "SELECT enter_tenant('5')"],
  ["by a trigger", {}, "INSERT INTO entered VALUES (5)"],
])("a tenant set %s does not leak to the next client", async (_, parameters, sql) => {
  await using own = new Scope();
  await primary.sql(`CREATE OR REPLACE FUNCTION enter_tenant(t text) RETURNS void LANGUAGE sql
    AS $$ SELECT set_config('app.tenant', t, false) $$;
    CREATE OR REPLACE FUNCTION entering() RETURNS trigger LANGUAGE plpgsql
    AS $$ BEGIN PERFORM enter_tenant(new.n::text); RETURN new; END $$;
    DROP TABLE IF EXISTS entered; CREATE TABLE entered (n int);
    CREATE TRIGGER entering BEFORE INSERT ON entered FOR EACH ROW EXECUTE FUNCTION entering()`);
  const pgpool = await startPgpool(own, { default_pool_size: 1 });
  const one = await RawClient.login(pgpool.tcp, { ...login, parameters });
  for (let i = 0; i < 2; i++) await one.rows(sql);
  await nobodyHolds(pgpool);
  const tenant = "SELECT coalesce(current_setting('app.tenant', true), '') AS tenant";
  await RawClient.session(pgpool.tcp, login, async (other) => {
    expect(await other.rows(tenant)).toEqual([{ tenant: "" }]);
  });
  await one.terminate();
});

test("a COPY that fails in the middle of a message leaves the next client a usable connection", async () => {
  await using own = new Scope();
  const pgpool = await startPgpool(own, { default_pool_size: 1 });
  const copying = await RawClient.login(pgpool.tcp, login);
  copying.send(frame("Q", cString("COPY t FROM STDIN")));
  await copying.until("G");
  const data = frame("d", Buffer.from(`no number\n${"1\n".repeat(100_000)}`));
  copying.send(frame("d", Buffer.from("no number\n")), data.subarray(0, 20_000));
  await copying.until("E");
  await copying.until("Z");
  const other = await RawClient.login(pgpool.tcp, login);
  const response = other.rows("SELECT 7 AS n");
  copying.send(data.subarray(20_000), frame("c"));
  expect(await response).toEqual([{ n: "7" }]);
  expect(await copying.rows("SELECT 8 AS n")).toEqual([{ n: "8" }]);
  await nobodyHolds(pgpool);
  await Promise.all([copying.terminate(), other.terminate()]);
});

test.each([
  ["that waits here for its end holds no connection", 1_000_000, 0],
  ["that is on its way to the server keeps the connection to its end", 6_000_000, 1],
])("half a message %s, and the rest reaches no other client's session", async (_, size, inUse) => {
  await using own = new Scope();
  const pgpool = await startPgpool(own, { default_pool_size: 1 });
  const slow = await RawClient.login(pgpool.tcp, login);
  const long = frame("Q", cString(`SELECT length('${"x".repeat(size)}') AS n`));
  slow.send(frame("Q", cString("SELECT 1 AS n")), long.subarray(0, size / 2));
  await slow.until("Z");
  const other = await RawClient.login(pgpool.tcp, login);
  const response = other.rows("SELECT 7 AS n");
  const before = { inUse, waiting: inUse };
  await eventually(
    () => poolOf(pgpool),
    (now) => Bun.deepEquals(now, before),
    { what: `the other to ${inUse === 0 ? "have its answer" : "wait"}` },
  );
  if (inUse === 0) expect(await response).toEqual([{ n: "7" }]);
  slow.send(long.subarray(size / 2));
  expect(await slow.until("Z").then((output) => output.map(({ type }) => type).join(""))).toBe(
    "TDCZ",
  );
  expect(await response).toEqual([{ n: "7" }]);
  await nobodyHolds(pgpool);
  await Promise.all([slow.terminate(), other.terminate()]);
});

test("a client that defaults to serializable reads on standbys and leaves them usable by others", async () => {
  await using own = new Scope();
  const backends = [primary, await primary.createSynchronousStandby()];
  const pgpool = await Pgpool.create(own, {
    backends: backends.map(({ host, port }, weight) => ({ host, port, weight })),
    config: { pool_mode: "transaction", default_pool_size: 1 },
  });
  await pgpool.untilServing();
  const [strict, other] = [
    await RawClient.login(pgpool.tcp, login),
    await RawClient.login(pgpool.tcp, login),
  ];
  await strict.rows("SET SESSION CHARACTERISTICS AS TRANSACTION ISOLATION LEVEL SERIALIZABLE");
  for (let round = 0; round < 3; round++) {
    expect(await strict.rows("SELECT count(*) FROM t")).toEqual([{ count: "0" }]);
    expect(await other.rows("SELECT count(*) FROM t")).toEqual([{ count: "0" }]);
    await strict.rows("BEGIN");
    await strict.rows("INSERT INTO t VALUES (1)");
    expect(await strict.rows("SELECT current_setting('transaction_isolation') AS level")).toEqual([
      { level: "serializable" },
    ]);
    await strict.rows("ROLLBACK");
    await other.rows("BEGIN; INSERT INTO t VALUES (1)");
    expect(await other.rows("SELECT current_setting('transaction_isolation') AS level")).toEqual([
      { level: "read committed" },
    ]);
    await other.rows("ROLLBACK");
  }
  for (const client of [strict, other]) client.destroy();
});

test("a COPY after a query string with a DEALLOCATE gets only the client's data", async () => {
  await using own = new Scope();
  const pgpool = await startPgpool(own);
  const client = await RawClient.login(pgpool.tcp, login);
  client.send(parse("s", "SELECT 7"), sync);
  await client.until("Z");
  client.send(
    ...["SELECT 1/0; DEALLOCATE s", "COPY t FROM STDIN"].map((sql) => frame("Q", cString(sql))),
  );
  await client.until("G");
  client.send(frame("d", Buffer.from("1\n")), frame("c"));
  expect((await client.until("Z")).map(({ type }) => type).join("")).toBe("CZ");
  await client.terminate();
});

const sleepers =
  "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep' AND query LIKE '%4711%'";

const untilSleepersAre = (expected: string) =>
  eventually(
    () => primary.value(sleepers),
    (count) => count === expected,
  );

test("the statement of a client that has disconnected counts until it is cancelled", async () => {
  await using own = new Scope();
  const pgpool = await startPgpool(own, { default_pool_size: 1 });
  const [leaver, next] = await twoClientsOf(pgpool);
  const talk = "FOR n IN 1..10 LOOP PERFORM pg_sleep(0.05); RAISE NOTICE 'x'; END LOOP";
  leaver.send(frame("Q", cString(`DO $$BEGIN ${talk}; PERFORM pg_sleep(4711); END$$`)));
  await leaver.until("N");
  leaver.destroy();
  expect(await next.rows(sleepers)).toEqual([{ count: "0" }]);
  await next.terminate();
  await nobodyHolds(pgpool);
});

test("a RECONNECT cancels the statement of a client that has disconnected", async () => {
  await using own = new Scope();
  const pgpool = await startPgpool(own, { admin_users: "postgres" });
  const leaver = await RawClient.login(pgpool.tcp, login);
  const operator = await RawClient.login(pgpool.tcp, { ...login, database: "pgbouncer" });
  leaver.send(frame("Q", cString("SELECT pg_sleep(4711)")));
  await untilSleepersAre("1");
  leaver.destroy();
  await operator.rows("RECONNECT");
  await untilSleepersAre("0");
  await operator.terminate();
});

test("a write before a Terminate is completed", async () => {
  await using own = new Scope();
  const pgpool = await startPgpool(own);
  const [leaver, vanisher] = await twoClientsOf(pgpool);
  const locker = await RawClient.login(primary, login);
  await locker.rows("CREATE TABLE last_words (n int)");
  await locker.rows("BEGIN; LOCK last_words");
  leaver.send(frame("Q", cString("INSERT INTO last_words VALUES (1)")));
  await eventually(
    () => primary.value("SELECT count(*) FROM pg_locks WHERE NOT granted"),
    (count) => count === "1",
  );
  leaver.send(frame("X"));
  leaver.destroy();
  // The INSERT has waited long enough when a later statement is cancelled.
  vanisher.send(frame("Q", cString("SELECT pg_sleep(4711)")));
  await untilSleepersAre("1");
  vanisher.destroy();
  await untilSleepersAre("0");
  await locker.rows("COMMIT");
  expect(await locker.rows("BEGIN; LOCK last_words; TABLE last_words")).toEqual([{ n: "1" }]);
  await locker.terminate();
});

test("a client is unpinned after a Close of its WITH HOLD cursor", async () => {
  await using own = new Scope();
  const pgpool = await startPgpool(own, { default_pool_size: 1, query_wait_timeout: 5 });
  const [client, other] = await twoClientsOf(pgpool);
  await client.rows("BEGIN; DECLARE c CURSOR WITH HOLD FOR SELECT 1; COMMIT");
  client.send(frame("C", cString("Pc")), sync);
  await client.until("Z");
  expect(await other.rows("SELECT count(*) FROM pg_cursors")).toEqual([{ count: "0" }]);
  await Promise.all([client.terminate(), other.terminate()]);
});

test("a lone Sync gets a response while the pool is full", async () => {
  await using own = new Scope();
  const pgpool = await startPgpool(own, { default_pool_size: 1, query_wait_timeout: 5 });
  const [holder, client] = await twoClientsOf(pgpool);
  await holder.rows("BEGIN");
  client.send(sync);
  expect((await client.until("Z")).map(({ type }) => type)).toEqual(["Z"]);
  await Promise.all([holder.terminate(), client.terminate()]);
});

test("a login succeeds if the pool fills up after its role check", async () => {
  await using own = new Scope();
  const pgpool = await startPgpool(own, { default_pool_size: 1, query_wait_timeout: 5 });
  const [first, second] = await twoClientsOf(pgpool);
  const untilWaiting = (count: string) =>
    eventually(
      () => first.rows("SHOW pool_server_pools"),
      (pools) => pools.some(({ waiting }) => waiting === count),
    );
  await first.rows("BEGIN");
  const entering = RawClient.login(pgpool.tcp, { ...login, parameters: { application_name: "x" } });
  await Promise.race([untilWaiting("1"), entering]);
  const begun = second.rows("BEGIN");
  await Promise.race([untilWaiting("2"), entering]);
  await first.rows("COMMIT");
  await begun;
  for (const client of [await entering, first, second]) await client.terminate();
});
