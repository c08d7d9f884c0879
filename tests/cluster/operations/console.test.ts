/** The admin console's reports, and the effects of its commands on clients. */
import { afterAll, beforeAll, describe, expect, test } from "bun:test";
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
  superuser,
  type Target,
  testNeeding,
} from "../harness/harness.ts";

const exporterTest = await testNeeding("prometheus-pgbouncer-exporter");

let scope: Scope;
let server: Postgres;
let pgpool: Pgpool;

beforeAll(async () => {
  scope = new Scope();
  server = await Postgres.create(scope);
  await server.createRole("ann", "secret");
  await server.createRole("watcher", "secret");
  pgpool = await Pgpool.create(scope, {
    program: ourBinary(),
    backends: [server],
    pcpUsers: [pcpAdmin],
    config: { num_init_children: 8, admin_users: superuser, stats_users: "watcher" },
    hba: ["local all all trust", "host all all 127.0.0.1/32 trust"],
  });
  await pgpool.untilServing();
  await pgpool.sql("CREATE TABLE done (id int)");
}, 300_000);
afterAll(() => scope.close());

const console = (to: Target = pgpool.tcp, user = superuser): Promise<RawClient> =>
  RawClient.login(to, { user, database: "pgbouncer" });

describe("SHOW", () => {
  test("lists clients and their connections", async () => {
    const client = await RawClient.login(pgpool.tcp, { user: "ann", database: "test" });
    const operator = await console();
    const clients = await operator.rows("SHOW CLIENTS");
    const own = clients.find(({ user }) => user === "ann") ?? {};
    const { id, link, ptr: mark } = own;
    expect(own).toMatchObject({ type: "C", database: "test", state: "active", addr: "127.0.0.1" });
    const servers = await operator.rows("SHOW SERVERS");
    expect(servers.find(({ ptr }) => ptr === link)).toMatchObject({
      port: String(server.port),
      link: mark ?? "",
    });
    const pools = await operator.rows("SHOW POOLS");
    expect(pools.find(({ user }) => user === "ann")).toMatchObject({
      cl_active: "1",
      sv_active: "1",
    });
    expect(await operator.rows(`KILL_CLIENT ${id}`)).toEqual([]);
    expect((await client.until("E")).at(-1)?.body.toString()).toContain("57P01");
    await operator.terminate();
  });

  test("lists clients in transaction pooling", async () => {
    await using mine = new Scope();
    const sharing = await Pgpool.create(mine, {
      program: ourBinary(),
      backends: [server],
      config: { admin_users: superuser, pool_mode: "transaction", default_pool_size: 5 },
      hba: ["host all all 127.0.0.1/32 trust"],
    });
    await sharing.untilServing();
    const parameters = { application_name: "report" };
    const client = await RawClient.login(sharing.tcp, {
      user: "ann",
      database: "test",
      parameters,
    });
    await client.rows("BEGIN");
    const operator = await console(sharing.tcp);
    const clients = await operator.rows("SHOW CLIENTS");
    expect(clients.find(({ user }) => user === "ann")).toMatchObject({ state: "active" });
    const pools = await operator.rows("SHOW POOLS");
    expect(pools.find(({ user }) => user === "ann")).toMatchObject({
      cl_active: "1",
      sv_active: "1",
      pool_mode: "transaction",
    });
    const servers = await operator.rows("SHOW SERVERS");
    const { link, ptr } = clients.find(({ user }) => user === "ann") ?? {};
    expect(servers.filter(({ user }) => user === "ann")).toMatchObject([
      { state: "active", ptr: link, link: ptr, application_name: "report" },
    ]);
    // An open transaction may finish; new statements wait.
    const paused = operator.rows("PAUSE");
    await client.rows("COMMIT");
    expect(await paused).toEqual([]);
    const response = client.rows("SELECT 1 AS one");
    await operator.rows("RESUME");
    expect(await response).toEqual([{ one: "1" }]);
    for (const each of [client, operator]) await each.terminate();
  });

  exporterTest("works with a PgBouncer exporter", async () => {
    await using mine = new Scope();
    const port = await freePort();
    await pgpool.sql("SELECT 1");
    mine.start({
      name: "exporter",
      argv: [
        ...(["prometheus-pgbouncer-exporter", "--host", "127.0.0.1"] as const),
        ...["--port", String(port), "--pgbouncer-host", "127.0.0.1"],
        ...["--pgbouncer-port", String(pgpool.port), "--pgbouncer-user", "watcher"],
      ],
      logPath: `${mine.makeDir("exporter")}/log`,
    });
    const text = await eventually(
      async () => await (await fetch(`http://127.0.0.1:${port}/metrics`)).text(),
      (response) => response.includes("pgbouncer_requests_total"),
      { deadlineMs: 20_000 },
    );
    expect(text).toMatch(/^pgbouncer_requests_total\{database="test"\} [1-9]/m);
    expect(text).toMatch(/^pgbouncer_active_clients\{database="test",user=".*"\} /m);
    expect(text).toMatch(/^pgbouncer_pool_size\{database="test"\} 8/m);
  });
});

describe("a non-admin user", () => {
  test("reaches the database of that name, if any, instead of the console", async () => {
    await expect(console(pgpool.tcp, "ann")).rejects.toThrow('database "pgbouncer" does not exist');
  });

  test("in stats_users has read-only access", async () => {
    const watcher = await console(pgpool.tcp, "watcher");
    expect(await watcher.rows("SHOW VERSION")).toEqual([
      { version: expect.stringContaining("PgBouncer 1.18.0") as unknown as string },
    ]);
    await expect(watcher.rows("PAUSE")).rejects.toThrow("admin access needed");
    await expect(watcher.rows("SELECT 1")).rejects.toThrow("invalid command 'SELECT 1'");
    await watcher.terminate();
  });

  test("needs the pool_passwd password when pool_hba.conf is disabled", async () => {
    await using mine = new Scope();
    const other = await Pgpool.create(mine, {
      program: ourBinary(),
      backends: [server],
      passwd: ["ann:TEXTsecret"],
      config: { admin_users: "ann,watcher" },
    });
    const login = { user: "ann", database: "pgbouncer", password: "secret" };
    const operator = await RawClient.login(other.tcp, login);
    expect(await operator.rows("SHOW STATE")).toHaveLength(3);
    await operator.terminate();
    for (const wrong of [
      { ...login, password: "other" },
      { ...login, user: "watcher" },
    ]) {
      await expect(RawClient.login(other.tcp, wrong)).rejects.toThrow("authentication failed");
    }
  });
});

describe("PAUSE", () => {
  test("under load loses nothing across a server restart", async () => {
    let acknowledged = 0;
    let goesOn = true;
    const write = async () => {
      const client = await RawClient.login(pgpool.tcp, { user: superuser, database: "test" });
      while (goesOn) {
        await client.rows("INSERT INTO done VALUES (1)");
        acknowledged++;
      }
      await client.terminate();
    };
    const writers = Array.from({ length: 4 }, write);
    const operator = await console();
    await eventually(
      () => acknowledged,
      (count) => count > 50,
    );
    await operator.rows("PAUSE");
    const count = acknowledged;
    await expect(operator.rows("PAUSE")).rejects.toThrow("already suspended/paused");
    const late = pgpool.sql("SELECT count(*) FROM done");
    await server.stop("fast");
    await server.start();
    expect(acknowledged).toBe(count);
    await operator.rows("RESUME");
    await eventually(
      () => acknowledged,
      (now) => now > count + 50,
    );
    goesOn = false;
    await Promise.all([...writers, late]);
    expect(await pgpool.sql("SELECT count(*) FROM done")).toEqual([{ count: `${acknowledged}` }]);
    await operator.terminate();
  });

  test("waits only for open transactions in its database", async () => {
    const login = { user: superuser, database: "test" };
    const client = await RawClient.login(pgpool.tcp, login);
    await client.rows("BEGIN");
    const operator = await console();
    const paused = operator.rows("PAUSE test");
    const second = await console();
    await eventually(
      () => second.rows("SHOW DATABASES"),
      (rows) => rows.some(({ name, paused: is }) => name === "test" && is === "1"),
    );
    expect(await pgpool.sql("SELECT 1 AS one", "postgres")).toEqual([{ one: "1" }]);
    await client.rows("SELECT 1");
    await client.rows("COMMIT");
    expect(await paused).toEqual([]);
    const response = client.rows("SELECT 2 AS two");
    expect((await pgpool.pcp(["resume", "test"])).stdout).toContain("Command Successful");
    expect(await response).toEqual([{ two: "2" }]);
    for (const each of [client, operator, second]) await each.terminate();
  });
});

test("DISABLE rejects new clients, KILL terminates existing ones", async () => {
  const client = await RawClient.login(pgpool.tcp, { user: superuser, database: "test" });
  const operator = await console();
  await operator.rows("DISABLE test");
  await expect(pgpool.sql("SELECT 1")).rejects.toThrow("does not allow connections: test");
  expect(await client.rows("SELECT 1 AS one")).toEqual([{ one: "1" }]);
  await operator.rows("ENABLE test");
  await operator.rows("KILL test");
  expect((await client.until("E")).at(-1)?.body.toString()).toContain("57P01");
  await operator.rows("RESUME test");
  expect(await pgpool.sql("SELECT 1 AS one")).toEqual([{ one: "1" }]);
  await operator.terminate();
});

test("RECONNECT closes connections as clients release them, and WAIT_CLOSE waits for that", async () => {
  const client = await RawClient.login(pgpool.tcp, { user: superuser, database: "test" });
  const [before] = await client.rows(`SELECT ${serverPid} AS pid`);
  const operator = await console();
  await operator.rows("RECONNECT");
  const closed = operator.rows("WAIT_CLOSE");
  expect(await client.rows(`SELECT ${serverPid} AS pid`)).toEqual([before ?? {}]);
  await client.terminate();
  expect(await closed).toEqual([]);
  expect(await pgpool.sql(`SELECT ${serverPid} AS pid`)).not.toEqual([before ?? {}]);
  await operator.terminate();
});
