/** SHOW, the log and the dashboard name the head of a lock chain. */
import { afterAll, beforeAll, expect, test } from "bun:test";
import { overviewSchema } from "../../../pcp/http/schema.ts";
import { Browser } from "../harness/browser.ts";
import {
  eventually,
  freePort,
  ourBinary,
  Pgpool,
  Postgres,
  pcpAdmin,
  RawClient,
  Scope,
  serverPid,
  testNeeding,
} from "../harness/harness.ts";

const browserTest = await testNeeding("chromium");

const shared = new Scope();
let primary: Postgres;
beforeAll(async () => {
  primary = await Postgres.create(shared);
  for (const user of ["app", "bob", "plain", "monitor"]) await primary.createRole(user, "secret");
  await primary.sql(`GRANT pg_monitor TO monitor; CREATE TABLE orders (i int);
    INSERT INTO orders VALUES (1); GRANT ALL ON orders TO app;
    REVOKE CONNECT ON DATABASE test FROM PUBLIC; GRANT CONNECT ON DATABASE test TO app, bob, monitor`);
});
afterAll(() => shared.close());

async function start(
  scope: Scope,
  config: Readonly<Record<string, number | string>>,
  backends = [primary],
) {
  const pgpool = await Pgpool.create(scope, {
    program: ourBinary(),
    backends,
    pcpUsers: [pcpAdmin],
    hba: ["local all all trust", "host all all 127.0.0.1/32 trust"],
    config: {
      ...{ pool_mode: "transaction", default_pool_size: 2, stats_users: "monitor" },
      ...{ sr_check_user: "monitor", sr_check_database: "postgres", ...config },
    },
  });
  await pgpool.untilServing();
  const login = async (user: string, database = "test", target = pgpool.tcp, name = "") => {
    const parameters = { application_name: name };
    const client = await RawClient.login(target, { user, database, parameters }, 60_000);
    scope.defer(() => client.destroy());
    return client;
  };
  /** Leaves a transaction open on the primary. */
  const block = async (sql: string) => {
    const direct = { host: "127.0.0.1", port: primary.port };
    const head = await login("postgres", "test", direct, "<b>migration</b>");
    const pid = (await head.rows(`SELECT ${serverPid} AS pid`))[0]?.["pid"];
    await head.rows(`BEGIN; ${sql}`);
    return { head, pid };
  };
  return { pgpool, login, block };
}

const locksOf = (client: RawClient) => client.rows("SHOW pool_locks");
const untilChain = (client: RawClient) =>
  eventually(
    () => locksOf(client),
    (rows) => rows.length > 0,
  );

test("with workers and a full pool, the head is logged once and shown to authorized users", async () => {
  await using scope = new Scope();
  const { pgpool, login, block } = await start(scope, { workers: 2 });
  const [monitor, bob] = [await login("monitor"), await login("bob")];
  const [outsider, admin] = [await login("bob", "postgres"), await login("monitor", "pgbouncer")];
  const readers = await Promise.all(Array.from({ length: 8 }, () => login("app")));
  const { pid } = await block("LOCK orders");
  const pending = readers.map((each) => each.rows("TABLE orders"));

  const terminate = expect.stringContaining(`WHERE pid = ${pid} `);
  const visible = { pid, lock: "AccessShareLock on public.orders", database: "test", terminate };
  const all = { ...visible, application_name: "<b>migration</b>", state: "idle in transaction" };
  const [row] = await untilChain(monitor);
  expect(row).toMatchObject({ ...all, note: null });
  expect(Number(row?.["transaction_seconds"])).toBeGreaterThanOrEqual(1);
  expect(await locksOf(bob)).toMatchObject([{ ...all, state: null, transaction_seconds: null }]);
  expect(await locksOf(outsider)).toEqual([]);
  // This is a second check, which must not log again.
  expect(await locksOf(admin)).toMatchObject([all]);
  await pgpool.logged(/HINT: .*pg_terminate_backend/);
  expect(pgpool.log().match(/behind process \d+/g)).toEqual([`behind process ${pid}`]);

  await primary.sql(row?.["terminate"] ?? "");
  await Promise.all(pending);
  await eventually(async () => (await locksOf(monitor)).length === 0);
});

test("the statement ends the holder of a session-level lock only while it blocks", async () => {
  await using scope = new Scope();
  const { login, block } = await start(scope, {});
  const admin = await login("monitor", "pgbouncer");
  const { head } = await block("SELECT pg_advisory_lock(1); COMMIT");
  const waiter = await login("app");
  const wait = () => waiter.rows("SELECT pg_advisory_xact_lock(1)");
  const first = wait();
  const terminate = (await untilChain(admin))[0]?.["terminate"] ?? "";
  await head.rows("SELECT pg_advisory_unlock(1)");
  await first;
  expect(await primary.sql(terminate)).toEqual([]);

  await head.rows("SELECT pg_advisory_lock(1)");
  const second = wait();
  await eventually(async () => (await primary.sql(terminate)).length === 1);
  await second;
});

test("a user without privileges finds the head, and says what it cannot see", async () => {
  await using scope = new Scope();
  const { pgpool, login, block } = await start(scope, { sr_check_user: "plain" });
  const admin = await login("monitor", "pgbouncer");
  const { head, pid } = await block("UPDATE orders SET i = 1");
  const pending = (await login("app")).rows("UPDATE orders SET i = 1");
  expect(await untilChain(admin)).toMatchObject([
    {
      ...{ pid, waiting: "1", application_name: "<b>migration</b>", state: null },
      lock: expect.stringMatching(/^a row lock on the relation with OID \d+$/),
      note: expect.stringMatching(/pg_read_all_stats.*name in database "test"/),
    },
  ]);
  await head.rows("COMMIT");
  await pending;

  pgpool.reload({ sr_check_user: "ghost" });
  expect(await untilChain(admin)).toMatchObject([
    { pid: null, note: expect.stringMatching(/^Could not check.*"ghost" does not exist/) },
  ]);
});

test("on a standby, WAL replay is named only if the lock has no holder on the primary", async () => {
  await using scope = new Scope();
  const standby = await primary.createStandby();
  scope.defer(() => standby.stop());
  const config = { sr_check_user: "bob", backend_weight0: 0 };
  const { login, block } = await start(scope, config, [primary, standby]);
  const [monitor, reader] = [await login("monitor"), await login("app")];
  await reader.rows("TABLE orders");
  const { head, pid } = await block("LOCK orders; SELECT pg_switch_wal()");
  await eventually(() =>
    standby.value("SELECT 1 FROM pg_locks WHERE mode = 'AccessExclusiveLock'"),
  );
  const pending = reader.rows("TABLE orders");
  const terminate = expect.stringContaining(`WHERE pid = ${pid} `);
  expect(await untilChain(monitor)).toMatchObject([{ node_id: "0", pid, waiting: "1", terminate }]);
  const pendingOnPrimary = primary.sql("TABLE orders");
  const merged = await eventually(
    () => locksOf(monitor),
    (rows) => rows[0]?.["waiting"] === "2",
  );
  expect(merged).toMatchObject([{ node_id: "0", pid, note: expect.stringContaining("node 1") }]);

  await standby.sql("SELECT pg_wal_replay_pause()");
  await head.rows("COMMIT");
  await pendingOnPrimary;
  const replay = await eventually(
    () => locksOf(monitor),
    (rows) => rows[0]?.["node_id"] === "1",
  );
  expect(replay).toMatchObject([
    {
      ...{ node_id: "1", lock: "AccessShareLock on public.orders", state: "WAL replay" },
      ...{ terminate: null, note: expect.stringContaining("on the primary") },
    },
  ]);
  await standby.sql("SELECT pg_wal_replay_resume()");
  await pending;
});

browserTest("the dashboard shows the chain until it ends", async () => {
  await using scope = new Scope();
  const port = await freePort();
  const { login, block } = await start(scope, { http_port: port });
  const { head, pid } = await block("UPDATE orders SET i = 1");
  const pending = (await login("app")).rows("UPDATE orders SET i = 1");
  const browser = await Browser.open(scope, `http://admin:secret@localhost:${port}/`);
  await browser.until(`document.querySelector("#locks td") !== null`);
  expect(await browser.text("#locks")).toMatch(
    new RegExp(
      `a row lock on public.orders.*<b>migration</b>.*pg_terminate_backend.* pid = ${pid} `,
      "s",
    ),
  );
  await browser.value(`document.querySelector("#locks button").click()`);
  const terminate = String(await browser.text("#dialog dd:last-child"));
  expect(terminate).toMatch(/^SELECT pg_terminate_backend/);
  const headers = { authorization: `Basic ${btoa("admin:secret")}` };
  const response = await fetch(`http://127.0.0.1:${port}/api/overview`, { headers });
  expect(overviewSchema.parse(await response.json()).locks).toMatchObject([{ pid: Number(pid) }]);
  await head.rows("COMMIT");
  await pending;
  // The dialog is still open, and the process runs another transaction.
  await head.rows("BEGIN; UPDATE orders SET i = 1");
  expect(await primary.sql(terminate)).toEqual([]);
  await head.rows("COMMIT");
  await browser.until(`document.querySelector("#locks-section").hidden`);
  await browser.close();
});
