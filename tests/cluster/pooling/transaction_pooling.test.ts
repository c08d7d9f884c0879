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
                current_setting('search_path') AS path, pg_backend_pid() AS pid`,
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

test("a dblink connection or a running backup pins the session", async () => {
  await using own = new Scope();
  const pgpool = await startPgpool(own, { default_pool_size: 3 });
  await primary.sql("CREATE EXTENSION IF NOT EXISTS dblink");
  const remote = `host=${primary.host} port=${primary.port} dbname=test user=postgres`;
  const [[linker, backer], other] = [await twoClientsOf(pgpool), await pgpool.loginAllNodes(login)];
  await linker.rows(`SELECT dblink_connect('c', '${remote}')`);
  await backer.rows("SELECT pg_backup_start('a', true)");
  await other.rows("BEGIN");
  expect(await other.rows("SELECT dblink_get_connections() AS c")).toEqual([{ c: null }]);
  expect(await linker.rows("SELECT * FROM dblink('c', 'SELECT 1') AS t (n int)")).toEqual([
    { n: "1" },
  ]);
  expect(await backer.rows("SELECT FROM pg_backup_stop(false)")).toHaveLength(1);
  for (const client of [linker, backer, other]) await client.terminate();
});

test.each(["session", "transaction"])(
  "the next client finds no temporary slot in mode %s",
  async (pool_mode) => {
    await using own = new Scope();
    const pgpool = await startPgpool(own, { pool_mode });
    // pgpool learns what the function does from its first call.
    for (const slot of ["first", "second", "third"]) {
      await pgpool.sql(`SELECT pg_create_physical_replication_slot('${slot}', true, true)`);
      await eventually(
        () => primary.value("SELECT count(*) FROM pg_replication_slots"),
        (count) => count === "0",
      );
    }
  },
);

test("idle connections to template1 do not block CREATE DATABASE", async () => {
  await using own = new Scope();
  const pgpool = await startPgpool(own, { default_pool_size: 2, min_pool_size: 2 });
  const inTemplate = (use: (client: RawClient) => Promise<unknown>) =>
    RawClient.session(pgpool.tcp, { ...login, database: "template1" }, use);
  await inTemplate(async (client) => {
    await client.rows("BEGIN; DO 'BEGIN END'");
    await inTemplate((other) => other.rows("DO 'BEGIN END'"));
    await client.rows("COMMIT");
    await client.rows("CREATE DATABASE from_within");
    // The client has kept one connection, so it needs no new login.
    const pid = "SELECT pg_backend_pid() AS pid";
    const before = await client.rows(pid);
    await primary.sql("CREATE ROLE ticking LOGIN");
    await RawClient.session(pgpool.tcp, { user: "ticking", database: "test" }, () =>
      eventually(
        () => primary.value("SELECT count(*) FROM pg_stat_activity WHERE usename = 'ticking'"),
        (count) => count === "2",
      ),
    );
    expect(await client.rows(pid)).toEqual(before);
  });
  await primary.sql("CREATE DATABASE of_template");
  for (const name of ["from_within", "of_template"])
    expect(await pgpool.sql(`DROP DATABASE ${name}`)).toEqual([]);
}, 60_000);

test.each([1, 2])(
  "LOAD pins the session permanently, as shown by SHOW pool_processes (workers = %d)",
  async (workers) => {
    await using own = new Scope();
    const pgpool = await startPgpool(own, { workers, num_init_children: 2, default_pool_size: 4 });
    const keeper = await RawClient.login(pgpool.tcp, login);
    // With workers, this one is served by another process.
    const other = await RawClient.login(pgpool.tcp, login);
    await keeper.rows("LOAD 'plpgsql'");
    const backend = "SELECT pg_backend_pid() AS pid";
    const kept = await keeper.rows(backend);
    await keeper.rows("DISCARD ALL");
    expect(await other.rows(backend)).not.toEqual(kept);
    expect(await keeper.rows(backend)).toEqual(kept);

    const shown = await eventually(
      () => other.rows("SHOW pool_processes"),
      (rows) => rows.length === 3,
    );
    const status = "Idle (keeps connection: loaded library)";
    expect(shown[2]).toMatchObject({ database: "test", username: "postgres", status });
    const pids = shown.map(({ pool_pid: pid }) => pid ?? "");
    expect(new Set(pids).size).toBe(3);
    const listed = await pgpool.pcp(["proc-count"]);
    expect(pids.filter((pid) => listed.stdout.includes(pid))).toEqual(pids.slice(0, 2));
    expect(await pgpool.pcp(["proc-info", "--all"])).toMatchObject({ code: 0 });

    expect(await pgpool.pcp(["kill-client", pids[2] ?? ""])).toMatchObject({ code: 0 });
    await keeper.closed();
    await eventually(
      () => primary.sql(`SELECT 1 FROM pg_stat_activity WHERE pid = ${kept[0]?.["pid"]}`),
      (rows) => rows.length === 0,
      { what: "the connection with the library to be closed" },
    );
    await other.terminate();
  },
);

test("the unnamed statement survives internal queries on a pinned connection", async () => {
  await using own = new Scope();
  const pgpool = await startPgpool(own);
  const client = await RawClient.login(pgpool.tcp, login);
  client.send(parse("", "CREATE TEMP TABLE mine (n int)"), bind(""), execute(), sync);
  await client.until("Z");
  client.send(bind(""), sync);
  expect((await client.until("Z")).map(({ type }) => type).join("")).toBe("2Z");
  await client.terminate();
  await nobodyHolds(pgpool);
});

test.each([
  ["in a transaction", async (client: RawClient) => void (await client.rows("BEGIN; LOCK t"))],
  [
    "in COPY",
    async (client: RawClient) => {
      client.send(frame("Q", cString("COPY t FROM STDIN")), frame("d", Buffer.from("1\n")));
      await client.until("G");
    },
  ],
  [
    "in a pipeline",
    async (client: RawClient) => {
      for (let i = 0; i < 100; i++) client.send(parse("", "SELECT 1"), bind(""), execute());
    },
  ],
  [
    "in a statement",
    async (client: RawClient) => client.send(frame("Q", cString("SELECT pg_sleep(60)"))),
  ],
])("a client that disconnects %s leaves no state", async (_, body) => {
  await using own = new Scope();
  const pgpool = await startPgpool(own);
  const client = await RawClient.login(pgpool.tcp, login);
  const { pid } = (await client.rows("SELECT pg_backend_pid() AS pid"))[0] ?? {};
  await body(client);
  await eventually(
    () => primary.value(`SELECT query FROM pg_stat_activity WHERE pid = ${pid}`),
    (query) => /LOCK|COPY|SELECT 1|pg_sleep/.test(query ?? ""),
    { what: "the client's statement to reach the server" },
  );
  await eventually(
    () => poolOf(pgpool),
    ({ inUse, waiting }) => inUse === 1 && waiting === 0,
    { what: "the scan of stored code to release its connection" },
  );
  client.destroy();
  await nobodyHolds(pgpool);
  expect(
    await pgpool.sql("INSERT INTO t VALUES (1); DELETE FROM t; SELECT count(*) FROM t"),
  ).toEqual([{ count: "0" }]);
});

test("a statement times out waiting for a connection, and its session continues", async () => {
  await using own = new Scope();
  const pgpool = await startPgpool(own, { default_pool_size: 1, query_wait_timeout: 2 });
  const holder = await RawClient.login(pgpool.tcp, login);
  const client = await RawClient.login(pgpool.tcp, login);
  await holder.rows("BEGIN");
  const { errors, status } = await client.query("SELECT 1");
  expect(errors[0]).toMatchObject({ C: "53300", S: "ERROR" });
  expect(status).toBe("I");
  client.send(parse("", "SELECT 2"), bind(""), execute(), sync);
  expect((await client.until("Z")).map(({ type }) => type).join("")).toBe("EZ");
  await holder.rows("COMMIT");
  expect(await client.rows("SELECT 3 AS three")).toEqual([{ three: "3" }]);
});

test("a client that disconnects while queued is not served", async () => {
  await using own = new Scope();
  const pgpool = await startPgpool(own, { default_pool_size: 1 });
  const holder = await RawClient.login(pgpool.tcp, login);
  const client = await RawClient.login(pgpool.tcp, login);
  await holder.rows("BEGIN");
  const untilWaiting = (count: string) =>
    eventually(
      () => holder.rows("SHOW pool_server_pools"),
      (pools) => pools.some(({ waiting }) => waiting === count),
      { what: `${count} clients to wait` },
    );
  client.send(frame("Q", cString("INSERT INTO t VALUES (4711)")));
  await untilWaiting("1");
  client.destroy();
  await untilWaiting("0");
  await holder.rows("COMMIT");
  expect(await holder.rows("SELECT FROM t WHERE n = 4711")).toEqual([]);
});

test("clients acquire connections in FIFO order", async () => {
  await using own = new Scope();
  const pgpool = await startPgpool(own, { default_pool_size: 1 });
  const holder = await RawClient.login(pgpool.tcp, login);
  const clients = await Promise.all(
    Array.from({ length: 8 }, () => RawClient.login(pgpool.tcp, login)),
  );
  await holder.rows("BEGIN");
  const order: number[] = [];
  const responses: Promise<void>[] = [];
  for (const [i, client] of clients.entries()) {
    responses.push(client.rows("SELECT 1").then(() => void order.push(i)));
    await eventually(
      () => holder.rows("SHOW pool_server_pools"),
      (pools) => pools.some(({ waiting }) => waiting === String(i + 1)),
    );
  }
  await holder.rows("COMMIT");
  await Promise.all(responses);
  expect(order).toEqual([...clients.keys()]);
});

test("a cancel request aborts its target statement, waiting or running", async () => {
  await using own = new Scope();
  const pgpool = await startPgpool(own, { default_pool_size: 1 });
  const cancel = async (key: { pid: number; secret: Buffer } | undefined) => {
    const packet = Buffer.alloc(12 + (key?.secret.length ?? 0));
    packet.writeInt32BE(packet.length, 0);
    packet.writeInt32BE(80877102, 4);
    packet.writeInt32BE(key?.pid ?? 0, 8);
    key?.secret.copy(packet, 12);
    const canceller = await RawClient.connect(pgpool.tcp);
    canceller.send(packet);
    await canceller.closed();
  };
  const first = await RawClient.connect(pgpool.tcp);
  const { key: firstKey } = await first.login(login);
  const second = await RawClient.connect(pgpool.tcp);
  const { key: secondKey } = await second.login(login);
  const running = first.query("SELECT pg_sleep(61)");
  await eventually(
    () =>
      primary.value(
        "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep' AND query LIKE '%(61)'",
      ),
    (count) => count === "1",
  );
  const waiting = second.query("SELECT 1");
  await cancel(secondKey);
  expect((await waiting).errors[0]?.C).toBe("57014");
  // A client that was still waiting would hit query_wait_timeout.
  expect(await second.rows("SHOW pool_server_pools")).toMatchObject([{ waiting: "0" }]);
  await cancel(firstKey);
  expect((await running).errors[0]?.C).toBe("57014");
  expect(await second.rows("SELECT 2 AS two")).toEqual([{ two: "2" }]);
});

test("a server restart does not affect an idle client, but fails a transaction", async () => {
  await using own = new Scope();
  const server = await Postgres.create(own);
  const pgpool = await Pgpool.create(own, {
    backends: [server],
    config: { pool_mode: "transaction", failover_on_backend_error: false },
  });
  await pgpool.untilServing();
  const idle = await RawClient.login(pgpool.tcp, login, 60_000);
  await idle.rows("SET app.mine = 'kept'");
  const busy = await RawClient.login(pgpool.tcp, login, 60_000);
  await busy.rows("BEGIN");
  await server.stop("fast");
  const response = idle.rows("SELECT current_setting('app.mine') AS mine");
  await server.start();
  expect(await response).toEqual([{ mine: "kept" }]);
  const lost = await busy.query("SELECT 1");
  expect(lost.errors[0]?.C).toBe("57P01");
}, 120_000);

test("pool_mode = statement rejects transactions, and the mode can be set per user and database", async () => {
  await using own = new Scope();
  const pgpool = await startPgpool(own, {
    pool_mode: "statement",
    user_pool_mode_list: "other:transaction",
  });
  await primary.sql("CREATE ROLE other LOGIN");
  const client = await RawClient.login(pgpool.tcp, login);
  expect(await client.rows("SELECT 1 AS one")).toEqual([{ one: "1" }]);
  client.send(frame("Q", cString("BEGIN")));
  const responses = await client.closed();
  expect(responses.some(({ type, body }) => type === "E" && body.includes("pool_mode"))).toBe(true);

  const query = (sql: string) => frame("Q", cString(sql));
  const run = (sql: string) => Buffer.concat([parse("", sql), bind(""), execute()]);
  const insert = "INSERT INTO t VALUES (-7)";
  const inserted = async () => (await primary.sql("SELECT n FROM t WHERE n = -7")).length;
  for (const pipeline of [
    [query("BEGIN"), query(insert), query("COMMIT")],
    [query("SELECT 1; BEGIN"), query(`${insert}; COMMIT`)],
    [run("BEGIN"), sync, run(insert), sync, run("COMMIT"), sync],
    [run("BEGIN"), query(insert), query("COMMIT")],
    [parse("b", "BEGIN"), query("EXECUTE b"), query(insert), query("COMMIT")],
  ]) {
    const hasty = await RawClient.login(pgpool.tcp, login);
    hasty.send(Buffer.concat([...pipeline, frame("X")]));
    const received = await hasty.closed();
    expect(received.at(-1)?.body.toString()).toContain("pool_mode");
    expect(received.map(({ type }) => type)).not.toContain("Z");
  }
  expect(await inserted()).toBe(0);
  // A transaction block within one request holds the connection only for that request.
  const whole = await RawClient.login(pgpool.tcp, login);
  const block = [run("BEGIN"), run(insert), run("COMMIT"), sync];
  whole.send(Buffer.concat([query(`BEGIN; ${insert}; COMMIT`), ...block, frame("X")]));
  expect((await whole.closed()).filter(({ type }) => type === "E")).toEqual([]);
  expect(await inserted()).toBe(2);
  await primary.sql("DELETE FROM t WHERE n = -7");

  const other = await RawClient.login(pgpool.tcp, { ...login, user: "other" });
  await other.rows("BEGIN");
  await other.rows("COMMIT");
  await other.terminate();
  await primary.sql("DROP ROLE other");
});

test("a client that holds a connection too long is terminated, and excess clients are rejected", async () => {
  await using own = new Scope();
  const pgpool = await startPgpool(own, { kept_connection_timeout: 1, max_client_conn: 2 });
  const keeper = await RawClient.login(pgpool.tcp, login);
  const other = await RawClient.login(pgpool.tcp, login);
  await expect(RawClient.login(pgpool.tcp, login)).rejects.toThrow("53300");
  await keeper.rows("CREATE TEMP TABLE mine ()");
  const responses = await keeper.closed();
  expect(responses.some(({ type, body }) => type === "E" && body.includes("temporary"))).toBe(true);
  expect(await other.rows("SELECT 1 AS one")).toEqual([{ one: "1" }]);
});

test.each([
  ["at login", { "app.tenant": "5" }, "SET search_path = x"],
  ["within a function", {}, "SELECT enter_tenant('5')"],
  ["by a trigger", {}, "INSERT INTO entered VALUES (5)"],
])("a tenant set %s does not leak to the next client", async (_, parameters, sql) => {
  await using own = new Scope();
  await primary.sql(`CREATE OR REPLACE FUNCTION enter_tenant(t text) RETURNS void LANGUAGE sql
    AS $$ SELECT set_config('app.' || 'tenant', t, false) $$;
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
  const pgpool = await startPgpool(own, { default_pool_size: 1, query_wait_timeout: 1 });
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
