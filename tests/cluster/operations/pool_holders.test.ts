/** SHOW, the API and doctor report which clients hold a pool's connections. */
import { afterAll, beforeAll, expect, test } from "bun:test";
import { join } from "node:path";
import { overviewSchema } from "../../../pcp/http/schema.ts";
import {
  eventually,
  freePort,
  ourBinary,
  Pgpool,
  Postgres,
  pcpAdmin,
  RawClient,
  runCommand,
  Scope,
} from "../harness/harness.ts";
import { cString, frame } from "../harness/raw_peer.ts";

const shared = new Scope();
let primary: Postgres;
beforeAll(async () => {
  primary = await Postgres.create(shared);
  for (const user of ["app", "bob", "monitor"]) await primary.createRole(user, "secret");
  await primary.sql("CREATE FUNCTION slow() RETURNS void LANGUAGE sql AS 'SELECT pg_sleep(600)'");
});
afterAll(() => shared.close());

async function start(scope: Scope, config: Readonly<Record<string, number>>) {
  const pgpool = await Pgpool.create(scope, {
    program: ourBinary(),
    backends: [primary],
    pcpUsers: [pcpAdmin],
    hba: ["local all all trust", "host all all 127.0.0.1/32 trust"],
    config: { pool_mode: "transaction", default_pool_size: 4, stats_users: "monitor", ...config },
  });
  await pgpool.untilServing();
  const login = async (user: string, application_name = "", database = "test") => {
    const client = await RawClient.login(pgpool.tcp, {
      user,
      database,
      parameters: { application_name },
    });
    scope.defer(() => client.destroy());
    return client;
  };
  return { pgpool, login };
}

const query = (sql: string) => frame("Q", cString(sql));

test("each holder is reported with its state, to authorized users only", async () => {
  await using scope = new Scope();
  const port = await freePort();
  const { pgpool, login } = await start(scope, { http_port: port });
  const [monitor, waiter] = [await login("monitor"), await login("app")];
  const holders = () => monitor.rows("SHOW pool_holders");
  await (await login("app", "import")).rows("CREATE TEMP TABLE staging (id int)");
  const web = await login("app", "web");
  await web.rows("BEGIN");
  await web.rows("SELECT 42, 'private'");
  const reports = await login("app", "reports");
  // Repeated statements take the fast path.
  for (let n = 0; n < 5; n++)
    for (const sql of ["SELECT pg_sleep(000)", "SELECT 1"]) await reports.rows(sql);
  reports.send(query("SELECT pg_sleep(600)"));
  const impatient = await login("app", "cron");
  impatient.send(query("SELECT slow()"));
  await eventually(() =>
    primary.value("SELECT pid FROM pg_stat_activity WHERE query = 'SELECT slow()'"),
  );
  impatient.send(frame("X")); // after Terminate, the statement is not canceled
  impatient.destroy();
  waiter.send(query("SELECT 1"));

  const rows = await eventually(holders, (all) =>
    all.some(({ state, seconds }) => state === "abandoned" && Number(seconds) >= 3),
  );
  for (const row of [
    { state: "pinned", application_name: "import", pin_reason: "temporary table" },
    { state: "idle_in_transaction", application_name: "web", query: "SELECT $1, $2" },
    { state: "active", application_name: "reports", query: "SELECT pg_sleep($1)" },
    { state: "abandoned", application_name: "cron", query: "SELECT slow()" },
  ])
    expect(rows).toContainEqual(expect.objectContaining({ username: "app", ...row }));

  const seenByOthers = JSON.stringify(await (await login("bob")).rows("SHOW pool_holders"));
  expect(seenByOthers).toContain("abandoned");
  expect(seenByOthers).not.toMatch(/SELECT|reports|[0-9a-f]{16}/);

  const headers = { authorization: `Basic ${btoa("admin:secret")}` };
  const response = await fetch(`http://127.0.0.1:${port}/api/overview`, { headers });
  expect(overviewSchema.parse(await response.json()).holders).toContainEqual(
    expect.objectContaining({ application: "reports", query: "SELECT pg_sleep($1)" }),
  );

  const doctor = async (user: string) => {
    const args = ["doctor", "-f", join(pgpool.dir, "pgpool.conf"), "-U", user, "-d", "test"];
    return (await runCommand([ourBinary()?.path ?? "", ...args], { env: { PGPASSWORD: "secret" } }))
      .stdout;
  };
  // doctor must not need a connection of the full pool.
  const [own, others] = await Promise.all([doctor("app"), doctor("bob")]);
  expect(own).toMatch(/% active: SELECT pg_sleep\(\$1\).*By application:.*% reports/s);
  expect(others).toMatch(/% abandoned\n.*may not see/s);
  expect(others).not.toContain("pg_sleep");
});

test("a catalog lookup is not attributed to the client's previous statement", async () => {
  await using scope = new Scope();
  const { login } = await start(scope, { default_pool_size: 1 });
  const [admin, client] = [await login("monitor", "", "pgbouncer"), await login("app")];
  await client.rows("BEGIN");
  await client.rows("SELECT 1 AS previous");
  const pid = Number(
    await primary.value("SELECT pid FROM pg_stat_activity WHERE query = 'SELECT 1 AS previous'"),
  );
  const secondsIn = async (state: string) =>
    (await admin.rows("SHOW pool_holders"))
      .filter((row) => row["state"] === state)
      .reduce((sum, row) => sum + Number(row["seconds"]), 0);
  const [active, internal] = [await secondsIn("active"), await secondsIn("internal")];
  process.kill(pid, "SIGSTOP");
  scope.defer(() => void process.kill(pid, "SIGCONT"));
  client.send(query("SELECT slow()"));
  const held = async () => (await secondsIn("internal")) + (await secondsIn("active"));
  await eventually(async () => (await held()) >= active + internal + 2);
  expect(await secondsIn("active")).toBe(active);
});

test("doctor recommends lazy_transactions for idle transactions that have only read", async () => {
  await using scope = new Scope();
  await primary.sql("CREATE TABLE visits (n int); GRANT ALL ON visits TO app");
  const { pgpool, login } = await start(scope, {});
  const [monitor, waiter] = [await login("monitor"), await login("app")];
  const blocks = [
    ["BEGIN", "TABLE visits"],
    ["BEGIN READ ONLY", "TABLE visits"],
    ["BEGIN", "INSERT INTO visits VALUES (1)", "TABLE visits"],
    ["BEGIN ISOLATION LEVEL REPEATABLE READ", "TABLE visits"],
  ];
  for (const block of blocks) {
    const client = await login("app");
    // Repeated statements take the fast path.
    for (let n = 0; n < 5; n++) for (const sql of [...block, "ROLLBACK"]) await client.rows(sql);
    for (const sql of block) await client.rows(sql);
  }
  waiter.send(query("SELECT 1"));
  await eventually(
    () => monitor.rows("SHOW pool_holders"),
    (rows) => Number(rows[0]?.["seconds"]) >= 8,
    { deadlineMs: 30_000 },
  );
  const args = ["doctor", "-f", join(pgpool.dir, "pgpool.conf"), "-U", "monitor", "-d", "test"];
  const { stdout } = await runCommand([ourBinary()?.path ?? "", ...args], {
    env: { PGPASSWORD: "secret" },
  });
  expect(stdout).toMatch(/lazy_transactions = on would free about [45]\d%/);
});

test("the holders of all workers are listed", async () => {
  await using scope = new Scope();
  const { login } = await start(scope, { workers: 2, default_pool_size: 2 });
  const admin = await login("monitor", "", "pgbouncer");
  const clients: RawClient[] = [];
  while (clients.length < 24) clients.push(await login("app"));
  for (const [n, client] of clients.entries()) client.send(query(`BEGIN; SELECT 1 AS c${n}`));
  const idle = async () =>
    (await admin.rows("SHOW pool_holders")).filter(({ state }) => state === "idle_in_transaction");
  expect(await eventually(idle, (rows) => rows.length >= 2)).toHaveLength(2);
});

test("doctor does not advise a larger pool when the server has no free connection", async () => {
  await using scope = new Scope();
  await primary.createRole("checker", "secret");
  await primary.sql("ALTER ROLE checker CONNECTION LIMIT 0");
  const { pgpool, login } = await start(scope, { default_pool_size: 1 });
  const [monitor, ...clients] = [await login("monitor"), await login("app"), await login("app")];
  for (const client of clients) client.send(query("SELECT pg_sleep(600)"));
  await eventually(
    async () => (await monitor?.rows("SHOW pool_holders"))?.[0],
    // Logins and catalog lookups hold the connection first.
    (top) =>
      top?.["state"] === "active" && Number(top["seconds"]) >= 3 && Number(top["percent"]) > 50,
  );
  const args = ["doctor", "-f", join(pgpool.dir, "pgpool.conf"), "-U", "app", "-d", "test"];
  const checker = ["-c", "sr_check_user=checker", "-c", "sr_check_password=secret"];
  const { stdout } = await runCommand([ourBinary()?.path ?? "", ...args, ...checker], {
    env: { PGPASSWORD: "secret" },
  });
  expect(stdout).toMatch(/server has no free connection.*could not check locks/s);
  expect(stdout).not.toMatch(/too small|Check the password/);
});
