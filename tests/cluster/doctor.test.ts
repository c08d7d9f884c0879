/** `pgpool doctor` and `pgpool import` of the built binary, with real servers. */
import { expect, test } from "bun:test";
import { readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import {
  eventually,
  findPostgres,
  freePort,
  ourBinary,
  Postgres,
  RawClient,
  runCommand,
  Scope,
  startCluster,
  testNeeding,
} from "./harness.ts";

const path = ourBinary()?.path ?? "dist/pgpool";

test("doctor says what to change, the worst first", async () => {
  await using scope = new Scope();
  const { pgpool, standbys } = await startCluster(scope, {
    standbys: 1,
    pgpool: { config: { num_init_children: 4, failover_command: "/no/such/script %d" } },
  });
  const doctor = async () => {
    const { code, stdout } = await runCommand([path, "doctor", "-f", pgpool.configPath, "--json"]);
    const advice = JSON.parse(stdout) as { readonly harm: string; readonly message: string }[];
    return { code, advice };
  };
  const { code, advice } = await doctor();
  expect(code).toBe(1);
  const messages = advice.map(({ harm, message }) => `${harm}: ${message}`);
  expect(messages).toContain(
    "failover: failover_command cannot run: /no/such/script does not exist",
  );
  expect(messages.filter((message) => /outage|data|clock/.test(message))).toEqual([]);
  await standbys[0]?.stop("immediate");
  expect((await doctor()).advice[0]).toMatchObject({ harm: "outage" });
});

const newestTest = await testNeeding("postgres (conda-forge)");

newestTest(
  "doctor counts reserved_connections, and knows what pg_read_all_stats may read",
  async () => {
    await using scope = new Scope();
    const install = await findPostgres("conda-forge");
    const settings = { max_connections: 20, reserved_connections: 10 };
    const config = { num_init_children: 8, sr_check_user: "watcher" };
    const { pgpool, primary } = await startCluster(scope, {
      postgres: { install, settings },
      pgpool: { config, startLater: true },
    });
    await primary.sql("CREATE ROLE watcher LOGIN IN ROLE pg_read_all_stats");
    const { stdout } = await runCommand([path, "doctor", "-f", pgpool.configPath]);
    expect(stdout).toContain("has room for 7 connections");
    expect(stdout).not.toContain("how far standbys are behind");
  },
);

test("import makes files of PgBouncer's that serve its clients", async () => {
  await using scope = new Scope();
  const server = await Postgres.create(scope);
  await server.createRole("ann", "secret");
  const dir = scope.makeDir("import");
  const port = await freePort();
  const ini = join(dir, "pgbouncer.ini");
  const settings = {
    listen_addr: "127.0.0.1",
    listen_port: port,
    unix_socket_dir: dir,
    auth_type: "scram-sha-256",
    auth_file: "users.txt",
    pool_mode: "transaction",
    pidfile: join(dir, "pid"),
  };
  const lines = Object.entries(settings).map(([name, value]) => `${name} = ${value}`);
  const database = `* = host=127.0.0.1 port=${server.port}`;
  writeFileSync(ini, ["[databases]", database, "[pgbouncer]", ...lines, ""].join("\n"));
  writeFileSync(join(dir, "users.txt"), '"ann" "secret"\n');
  const made = await runCommand([path, "import", "-d", dir, ini]);
  expect(made).toMatchObject({ code: 0, stderr: "" });
  const nested = await runCommand([path, "import", "-d", join(dir, "new", "etc"), ini]);
  expect(nested).toMatchObject({ code: 0, stderr: "" });
  const again = await runCommand([path, "import", "-d", dir, ini]);
  expect(again.code).not.toBe(0);
  expect(again.stderr).toContain("exists already");

  const conf = join(dir, "pgpool.conf");
  const own = `pcp_port = ${await freePort()}\npcp_socket_dir = '${dir}'\nwork_dir = '${dir}'\n`;
  writeFileSync(conf, readFileSync(conf, "utf8") + own);
  scope.start({
    name: "pgpool",
    argv: [path, "-n", "-f", conf, "-a", join(dir, "pool_hba.conf")],
    logPath: join(dir, "log"),
  });
  const login = { user: "ann", database: "postgres", password: "secret" };
  const client = await eventually(
    () => RawClient.login({ host: "127.0.0.1", port }, login),
    undefined,
    { deadlineMs: 20_000 },
  );
  expect(await client.rows("SELECT current_user AS me")).toEqual([{ me: "ann" }]);
  await client.terminate();

  const doctor = await runCommand([path, "doctor", "-f", conf]);
  expect(doctor.stdout).toContain("answers, but sr_check_user is not set");
  expect(doctor.code).toBe(0);
});
