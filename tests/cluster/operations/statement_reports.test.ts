/** Statement statistics through SHOW, the console, PCP, HTTP and doctor. */
import { afterAll, beforeAll, expect, test } from "bun:test";
import { join } from "node:path";
import {
  eventually,
  freePort,
  mustRun,
  ourBinary,
  Pgpool,
  Postgres,
  pcpAdmin,
  RawClient,
  Scope,
} from "../harness/harness.ts";

let shared: Scope;
let primary: Postgres;

beforeAll(async () => {
  shared = new Scope();
  primary = await Postgres.create(shared);
  for (const user of ["app", "bob", "monitor", "admin"]) await primary.createRole(user, "secret");
}, 300_000);
afterAll(() => shared.close());

test.each([1, 2])("statistics are shown and reset with %d workers", async (workers) => {
  await using scope = new Scope();
  const port = await freePort();
  const pgpool = await Pgpool.create(scope, {
    program: ourBinary(),
    backends: [primary],
    pcpUsers: [pcpAdmin],
    hba: ["local all all trust", "host all all 127.0.0.1/32 trust"],
    config: {
      ...{ workers, num_init_children: 16, http_port: port, track_statements: "on" },
      ...{ admin_users: "admin", stats_users: "monitor" },
    },
  });
  await pgpool.untilServing();
  const login = async (user: string, database = "test") => {
    const client = await RawClient.login(pgpool.tcp, { user, database });
    scope.defer(() => client.terminate());
    return client;
  };
  const api = (path: string, method = "GET") => {
    const authorization = `Basic ${btoa("admin:secret")}`;
    const headers = { authorization, "content-type": "application/json" };
    return fetch(`http://127.0.0.1:${port}/api/${path}`, { method, headers });
  };
  // A worker that responds late is missing from that report.
  const expectCalls = (client: RawClient, expected: readonly string[]) =>
    eventually(async () => {
      const rows = await client.rows("SHOW pool_statements");
      const probes = rows.filter(({ query }) => query?.includes("probe"));
      expect(probes.map(({ username, calls }) => `${username} ${calls}`).sort()).toEqual([
        ...expected,
      ]);
      return true;
    });
  const [app, bob] = [await login("app"), await login("bob")];
  const apps = [app, await login("app"), await login("app"), await login("app")];
  const runLoad = async () => {
    for (let n = 0; n < 50; n++)
      for (const client of [...apps, bob]) await client.rows(`SELECT ${n} AS probe`);
  };
  const all = ["app 200", "bob 50"];

  await runLoad();
  await Promise.all(apps.map((client) => expectCalls(client, ["app 200"])));
  await expectCalls(bob, ["bob 50"]);
  const extended = JSON.stringify(await bob.extended("SHOW pool_statements"));
  expect(extended.match(/SELECT \$1 AS probe/g)).toHaveLength(1);
  const [monitor, admin] = [await login("monitor", "pgpool"), await login("admin", "pgpool")];
  await expect(monitor.rows("RESET pool_statements")).rejects.toThrow("admin access needed");
  await expect(app.rows("RESET pool_statements")).rejects.toThrow();
  for (const client of [monitor, await login("monitor"), await login("admin")])
    await expectCalls(client, all);

  const top = {
    enabled: true,
    statements: [{ user: "app", calls: 200, prepared_calls: 0, prepare_reason: "disabled" }],
  };
  expect(await (await api("statements?sort=calls&limit=1")).json()).toMatchObject(top);
  expect((await api("statements?sort=size")).status).toBe(400);
  const pcp = (...args: string[]) => pgpool.pcp(["statements", ...args]);
  expect(JSON.parse((await pcp("--sort=calls", "--limit=1", "--json")).stdout)).toMatchObject(top);
  expect((await pcp()).stdout).toMatch(/app +\| 200 .*SELECT \$1 AS probe/);
  expect((await pcp("--sort=size")).stderr).toContain("must be one of total_ms");

  for (const reset of [
    () => admin.rows("RESET pool_statements"),
    () => pgpool.pcp(["reset-statements"]),
    () => api("reset_statements", "POST"),
  ]) {
    await reset();
    await expectCalls(monitor, []);
    await runLoad();
    await expectCalls(monitor, all);
  }
});

test("doctor advises an unprivileged user of init", async () => {
  await using scope = new Scope();
  await primary.sql("CREATE FUNCTION price(int) RETURNS int LANGUAGE sql AS 'SELECT $1'");
  await primary.sql("CREATE TABLE items (id int); GRANT SELECT ON items TO app");
  const servers = [primary, await primary.createStandby({ hot_standby_feedback: "on" })];
  const urls = servers.map(({ port }) => `postgres://app:secret@127.0.0.1:${port}/test`);
  const [binary, port] = [ourBinary()?.path ?? "", await freePort()];
  await mustRun([
    binary,
    "init",
    "-d",
    scope.dir,
    `-cport=${port}`,
    "-cdefault_pool_size=5",
    "-cauto_prepare=off",
    ...urls,
  ]);
  const file = `-f${join(scope.dir, "pgpool.conf")}`;
  const logPath = join(scope.dir, "log");
  const server = scope.start({ name: "pgpool", argv: [binary, "serve", file], logPath });
  await server.untilReady(async () => server.log().includes("successfully started"));
  const login = async () => {
    const credentials = { user: "app", password: "secret", database: "test" };
    const client = await RawClient.login({ host: "127.0.0.1", port }, credentials);
    scope.defer(() => client.terminate());
    return client;
  };

  const client = await login();
  for (let n = 0; n < 1700; n++)
    await client.extended(n % 5 < 2 ? "SELECT abs(price($1))" : "SELECT $1::int FROM items", [
      `${n}`,
    ]);
  for (let n = 0; n < 4; n++) await (await login()).rows("CREATE TEMP TABLE t ()");
  const advice = await mustRun([binary, "doctor", file]);
  expect(advice).toContain('price in database "test" keeps 40% of reads on the primary');
  expect(advice).toContain("ALTER FUNCTION public.price(integer) STABLE;");
  expect(advice).not.toContain("function abs");
  expect(advice).toContain("auto_prepare = on");
  expect(advice).toMatch(/4 of 5 connections are pinned .*: temporary table/);
});
