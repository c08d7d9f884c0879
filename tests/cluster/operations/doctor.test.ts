/** `pgpool doctor` and `pgpool import` of the built binary, with real servers. */
import { expect, test } from "bun:test";
import { readFileSync, rmSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import {
  eventually,
  findPostgres,
  freePort,
  ourBinary,
  Pgpool,
  Postgres,
  RawClient,
  runCommand,
  Scope,
  serverPid,
  startCluster,
  testNeeding,
} from "../harness/harness.ts";

const path = ourBinary()?.path ?? "dist/pgpool";

test("doctor lists fixes, most severe first", async () => {
  await using scope = new Scope();
  const { pgpool, standbys } = await startCluster(scope, {
    standbys: 1,
    pgpool: { config: { num_init_children: 4, failover_command: "/no/such/script %d" } },
  });
  const doctor = async () => {
    const { code, stdout } = await runCommand([path, "doctor", "-f", pgpool.configPath, "--json"]);
    const advice = JSON.parse(stdout) as { readonly impact: string; readonly message: string }[];
    return { code, advice };
  };
  const { code, advice } = await doctor();
  expect(code).toBe(1);
  const messages = advice.map(({ impact, message }) => `${impact}: ${message}`);
  expect(messages).toContain(
    "failover: failover_command cannot run: /no/such/script does not exist",
  );
  expect(messages.filter((message) => /outage|data|clock/.test(message))).toEqual([]);
  await standbys[0]?.stop("immediate");
  expect((await doctor()).advice[0]).toMatchObject({ impact: "outage" });
});

const runDoctor = (pgpool: Pgpool, ...args: readonly string[]) =>
  runCommand([path, "doctor", "-f", pgpool.configPath, ...args]);

test("doctor fails when clients cannot log in", async () => {
  await using scope = new Scope();
  const server = await Postgres.create(scope);
  await server.createRole("app", "secret");
  await server.setHba([
    "host all app 127.0.0.1/32 scram-sha-256",
    "host all all 127.0.0.1/32 trust",
    "local all all trust",
  ]);
  const config = { pool_mode: "transaction", sr_check_user: "app", sr_check_password: "secret" };
  const pgpool = await Pgpool.create(scope, { backends: [server], config });
  await pgpool.logged(/successfully started/);
  const failure = (text: string) => ({ code: 1, stdout: expect.stringContaining(text) });
  expect(await runDoctor(pgpool)).toMatchObject(failure("pool_passwd has no usable entry"));
  pgpool.writeFiles({ auth_user: "app", auth_password: "secret" });
  expect(await runDoctor(pgpool)).toMatchObject(failure("auth_query failed on backend 0"));
  pgpool.writeFiles();
  writeFileSync(join(pgpool.dir, "pool_passwd"), "app:TEXTsecret\n");
  expect(await runDoctor(pgpool)).toMatchObject({ code: 0, stdout: "No problems found.\n" });
  expect(await runDoctor(pgpool, "-U", "ghost")).toMatchObject(failure('"ghost" through pgpool'));
});

test("doctor names the head of a lock chain instead of the pool size", async () => {
  await using scope = new Scope();
  const server = await Postgres.create(scope);
  await server.sql("CREATE TABLE orders (i int); CREATE ROLE monitor LOGIN");
  const config = { pool_mode: "transaction", default_pool_size: 2, sr_check_database: "postgres" };
  const pgpool = await Pgpool.create(scope, { backends: [server], config });
  await pgpool.untilServing();
  const login = (address: Pgpool["tcp"], application_name: string) =>
    RawClient.login(
      address,
      { user: "postgres", database: "test", parameters: { application_name } },
      60_000,
    );
  const direct = { host: "127.0.0.1", port: server.port };
  const [report, migration] = [await login(direct, "report"), await login(direct, "ddl")];
  const readers = await Promise.all([1, 2, 3].map(() => login(pgpool.tcp, "web")));
  const untilWaiting = (count: number) =>
    eventually(
      async () => (await server.sql("SELECT 1 FROM pg_locks WHERE NOT granted")).length === count,
    );
  const pid = (await report.rows(`SELECT ${serverPid} AS pid`))[0]?.["pid"];
  await report.rows("BEGIN; TABLE orders");
  const pending = [migration.rows("ALTER TABLE orders ADD j int")];
  await untilWaiting(1);
  pending.push(...readers.map((each) => each.rows("TABLE orders")));
  await untilWaiting(3);

  const check = async (user: string) =>
    (await runDoctor(pgpool, "-c", `sr_check_user=${user}`, "-U", "monitor", "--json")).stdout;
  const head = `3 statements wait behind process ${pid} \\(application ..report.., user ..postgres.., database ..test..`;
  const privileged = await check("postgres");
  expect(privileged).toMatch(
    new RegExp(
      `${head}, idle in transaction, transaction started \\d+ s ago\\), which blocks AccessExclusiveLock on public.orders`,
    ),
  );
  expect(privileged).toContain(
    `pg_terminate_backend(pid) FROM pg_stat_activity WHERE pid = ${pid} `,
  );
  expect(privileged).not.toContain("too small");
  expect(await check("monitor")).toMatch(
    new RegExp(`${head}\\).*visible only to its own role`, "s"),
  );

  await report.rows("COMMIT");
  await Promise.all(pending);

  // The same full pool without a lock is too small, so the assertion above can fail.
  const sleeping = readers.map((each) => each.rows("SELECT pg_sleep(600)").catch(() => []));
  const unlocked = await eventually(
    () => check("postgres"),
    (advice) => advice.includes("too small"),
  );
  expect(unlocked).not.toContain("wait behind");
  for (const client of [report, migration, ...readers]) client.destroy();
  await Promise.all(sleeping);
});

test("reload and doctor report what only the running pgpool knows", async () => {
  await using scope = new Scope();
  const server = await Postgres.create(scope);
  const pgpool = await Pgpool.create(scope, {
    backends: [server, server],
    config: { num_init_children: 4, backend_clustering_mode: "raw" },
    files: { pgpool_status: "up\ndown" },
  });
  await pgpool.untilServing();
  // Valid for a start, but a reload cannot raise num_init_children.
  pgpool.writeFiles({
    num_init_children: 20,
    process_management_mode: "dynamic",
    max_spare_children: 15,
  });
  const reload = () => runCommand([...pgpool.argv, "reload"]);
  expect(await reload()).toMatchObject({
    code: 1,
    stderr: expect.stringMatching(/reload failed\n.*line \d+ .*max_spare_children:15/),
  });
  const { stdout } = await runDoctor(pgpool);
  expect(stdout).toContain("the last reload failed");
  expect(stdout).toMatch(/backend 1 .* is detached/);
  pgpool.writeFiles();
  expect(await reload()).toMatchObject({ code: 0 });
  expect((await runDoctor(pgpool)).stdout).not.toContain("reload failed");
});

test("after an unclean stop, reads use the main node until the nodes match", async () => {
  await using scope = new Scope();
  const [main, other] = [await Postgres.create(scope), await Postgres.create(scope)];
  const config = {
    backend_clustering_mode: "native_replication",
    num_init_children: 4,
    backend_weight0: 0,
  };
  const pgpool = await Pgpool.create(scope, { backends: [main, other], config });
  const warnsAtStart = async () => {
    const before = pgpool.log().length;
    await pgpool.start();
    await pgpool.logged(/successfully started/);
    return pgpool.log().slice(before).includes("the nodes may differ");
  };
  const readPort = async () =>
    Number((await pgpool.sql("SELECT inet_server_port() AS port"))[0]?.["port"]);
  await pgpool.untilServing();
  expect(await readPort()).toBe(other.port);
  await pgpool.sql(
    `CREATE TABLE "T" (t int, v text); CREATE TABLE same (at timestamptz); CREATE SEQUENCE s`,
  );
  await main.sql(`INSERT INTO "T" VALUES (1, NULL); INSERT INTO same VALUES ('epoch'), (NULL)`);
  await other.sql(`INSERT INTO "T" VALUES (1, ''); INSERT INTO same VALUES (NULL), ('epoch');
    SELECT nextval('s'); CREATE TABLE extra (); ALTER DATABASE test SET TimeZone = 'Asia/Tokyo'`);
  await pgpool.kill();
  rmSync(join(pgpool.dir, "pgpool.pid")); // as systemd does
  expect((await runDoctor(pgpool)).stdout).toContain("the nodes may differ");
  expect(await warnsAtStart()).toBe(true);
  expect(await readPort()).toBe(main.port);
  expect(JSON.stringify(await pgpool.sql("PGPOOL EXPLAIN ROUTE SELECT 1"))).toContain(
    "unclean_stop",
  );
  const { code, stdout } = await runDoctor(pgpool, "--compare");
  expect(code).toBe(1);
  expect(stdout.match(/\w+ \S+(?= in database "test" differs)/g)?.sort()).toEqual([
    "sequence public.s",
    'table public."T"',
    "table public.extra",
  ]);

  await other.sql(`UPDATE "T" SET v = NULL; ALTER SEQUENCE s RESTART; DROP TABLE extra`);
  await pgpool.sql("CREATE ROLE app LOGIN");
  expect((await runDoctor(pgpool, "--compare", "-U", "app")).stdout).toContain("permission denied");
  await pgpool.stop();
  expect(await warnsAtStart()).toBe(true);
  expect(await readPort()).toBe(main.port);
  expect(await runDoctor(pgpool, "--compare")).toMatchObject({ code: 0 });
  await pgpool.logged(/the unclean stop is resolved/);
  expect(await readPort()).toBe(other.port);
  await pgpool.stop();
  expect(await warnsAtStart()).toBe(false);
});

test("doctor accepts the files of init for an unprivileged role without WAL functions", async () => {
  await using scope = new Scope();
  const primary = await Postgres.create(scope);
  await primary.createRole("app", "secret");
  await primary.sql(`REVOKE EXECUTE ON FUNCTION pg_control_system, pg_last_wal_receive_lsn,
    pg_last_wal_replay_lsn, pg_stat_get_wal_receiver FROM PUBLIC`);
  const standby = await primary.createStandby({ hot_standby_feedback: "on" });
  for (const servers of [[primary], [primary, standby]]) {
    const cwd = scope.makeDir(`init${servers.length}`);
    const urls = servers.map(({ port }) => `postgres://app:secret@127.0.0.1:${port}/test`);
    const ports = ["-c", `port=${await freePort()}`, "-c", `pcp_port=${await freePort()}`];
    expect(await runCommand([path, "init", ...ports, ...urls], { cwd })).toMatchObject({ code: 0 });
    const { code, stdout } = await runCommand([path, "doctor", "-f", join(cwd, "pgpool.conf")]);
    expect(stdout).not.toMatch(/^(Outage|Data integrity|Failover|Security|Configuration)/m);
    expect(code).toBe(0);
  }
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
      standbys: 1,
      postgres: { install, settings },
      pgpool: { config, startLater: true },
    });
    await primary.sql("CREATE ROLE watcher LOGIN IN ROLE pg_read_all_stats");
    const { stdout } = await runCommand([path, "doctor", "-f", pgpool.configPath]);
    expect(stdout).toContain("allows 7 connections");
    expect(stdout).not.toContain("pg_stat_replication");
  },
);

test("import converts PgBouncer's files to a working configuration", async () => {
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
  const created = await runCommand([path, "import", "-d", dir, ini]);
  expect(created).toMatchObject({ code: 0, stderr: "" });
  const nested = await runCommand([path, "import", "-d", join(dir, "new", "etc"), ini]);
  expect(nested).toMatchObject({ code: 0, stderr: "" });
  const again = await runCommand([path, "import", "-d", dir, ini]);
  expect(again.code).not.toBe(0);
  expect(again.stderr).toContain("already exists");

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
  expect(doctor.stdout).toContain("is reachable, but sr_check_user is not set");
  expect(doctor.code).toBe(0);
});
