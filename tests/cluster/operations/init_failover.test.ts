/** `pgpool init --failover`, and the commands that it prints. */
import { expect } from "bun:test";
import { existsSync, readFileSync } from "node:fs";
import { join } from "node:path";
import {
  eventually,
  freePort,
  mustRun,
  ourBinary,
  Postgres,
  runCommand,
  Scope,
  superuser,
  testNeeding,
} from "../harness/harness.ts";

const test = await testNeeding("dist/pgpool", "postgres", "psql");
const binary = ourBinary()?.path ?? "";

const modeIn = (directory: string) =>
  /^synchronous_mode = '?(\w+)/m.exec(readFileSync(join(directory, "pgpool.conf"), "utf8"))?.[1];

test("init --failover writes a configuration that switches over, or nothing", async () => {
  await using scope = new Scope();
  const { owner } = scope;
  const hba = ["host all all 127.0.0.1/32 trust", "host replication all 127.0.0.1/32 trust"];
  const primary = await Postgres.create(scope, { hba });
  await primary.sql("CREATE ROLE app LOGIN IN ROLE pg_monitor; CREATE ROLE dba LOGIN SUPERUSER");
  await primary.sql("GRANT CREATE ON SCHEMA public TO app");
  const servers = [primary, await primary.createStandby(), await primary.createStandby()];
  for (const server of servers) {
    await server.sql(
      "ALTER SYSTEM SET synchronous_standby_names = 'ANY 1 (server0, server1, server2)'",
    );
    await server.reload();
  }
  await eventually(async () => {
    const rows = await primary.sql(
      "SELECT pid FROM pg_stat_replication WHERE sync_state = 'quorum'",
    );
    return rows.length === 2;
  });
  const run = (args: readonly string[], env = {}) => runCommand([binary, ...args], { owner, env });
  const directory = join(scope.dir, "conf");
  const init = [
    ...["init", "--failover", "-d", directory, `-cpcp_socket_dir=${scope.dir}`],
    ...[`-cport=${await freePort()}`, `-cpcp_port=${await freePort()}`],
    ...servers.map(({ port }) => `postgres://app@127.0.0.1:${port}/test`),
  ];
  const denied = expect.stringContaining('user "app" may not run pg_promote()');
  expect(await run(init)).toMatchObject({ code: 1, stderr: denied });
  expect(existsSync(directory)).toBe(false);

  const covered = expect.stringContaining("a standby is promoted after synchronous fencing");
  const written = await run([...init, "-crecovery_user=dba"]);
  expect(written.code).toBe(0);
  expect(written.stdout).toContain("switchover: available");
  expect(written.stdout).toContain("a standby is promoted at startup");
  expect(written.stdout).not.toMatch(/pg_hba.conf|could not be repointed/);
  // The servers' own setting never commits without a standby, and neither does its replacement.
  expect(written.stdout).toContain("synchronous_mode = strict");
  const unmanaged = await run([
    ...init.with(3, `${directory}2`),
    "-crecovery_user=dba",
    "--synchronous=off",
  ]);
  expect(unmanaged).toMatchObject({ code: 0, stdout: covered });
  expect(modeIn(`${directory}2`)).toBe("off");
  const printed = (label: string) =>
    new RegExp(`${label}(.*)`).exec(written.stdout)?.[1]?.trim().split(" ") ?? [];
  const file = ["-f", join(directory, "pgpool.conf")];
  const unprivileged = ["-f", join(`${directory}2`, "pgpool.conf"), "-crecovery_user=app"];
  expect(await run(["doctor", ...file])).toMatchObject({ code: 0, stdout: covered });
  expect(await run(["doctor", ...unprivileged])).toMatchObject({ code: 1, stdout: denied });
  expect(await run(["check", "--connect", ...unprivileged])).toMatchObject({
    code: 0,
    stdout: denied,
  });

  const argv = [binary, ...printed("Start pgpool: +pgpool")] as const;
  const pgpool = scope.start({
    name: "pgpool",
    argv,
    owner,
    logPath: join(scope.dir, "pgpool.log"),
  });
  await pgpool.untilReady(async () => pgpool.log().includes("successfully started"));
  const switchover = printed("Switch over: +pgpool");
  expect(await run(switchover.with(-1, "1"))).toMatchObject({ code: 0 });
  const write = "CREATE TABLE t AS SELECT inet_server_port(); TABLE t";
  const port = await mustRun([primary.program("psql"), "-XAtqc", write, ...printed("Connect to:")]);
  expect(port.trim()).toBe(String(servers[1]?.port));
});

for (const method of ["init --failover", "a start from URLs"])
  test(`${method} promotes no standby that lacks an acknowledged commit`, async () => {
    await using scope = new Scope();
    const { owner, dir } = scope;
    const primary = await Postgres.create(scope);
    const standby = await primary.createStandby();
    const env = { XDG_STATE_HOME: dir, PGPOOL_RUN_DIR: join(dir, "run") };
    const run = (...args: string[]) => runCommand([binary, ...args], { owner, env });
    const options = [
      ...[`-cport=${await freePort()}`, "-chealth_check_period=1", "-chealth_check_max_retries=0"],
      `postgres://${superuser}@127.0.0.1:${primary.port},127.0.0.1:${standby.port}/test`,
    ];
    const file = ["-f", join(dir, "conf/pgpool.conf")];
    const usesFiles = method === "init --failover";
    if (usesFiles) {
      const pcp = [`-cpcp_port=${await freePort()}`, `-cpcp_socket_dir=${dir}`];
      const init = () => run("init", "--failover", "-d", join(dir, "conf"), ...pcp, ...options);
      await primary.sql("ALTER DATABASE postgres SET synchronous_commit = local");
      expect((await init()).stderr).toContain("could lose acknowledged commits");
      await primary.sql("ALTER DATABASE postgres RESET synchronous_commit");
      await eventually(init, ({ code }) => code === 0, { what: "the standby to stream" });
      expect(await run("check", "--connect", ...file)).toMatchObject({ code: 0 });
      expect(await run("doctor", ...file)).toMatchObject({ code: 0 });
    }
    const names = [0, 1].map((id) => `-cbackend_application_name${id}=server${id}`);
    const args = usesFiles ? file : ["-cfailover_method=promote", ...names, ...options];
    const logPath = join(dir, "pgpool.log");
    const argv = [binary, "serve", ...args] as const;
    const pgpool = scope.start({ name: "pgpool", argv, owner, env, logPath });
    const logged = (text: string) =>
      eventually(pgpool.log.bind(pgpool), (log) => log.includes(text), { deadlineMs: 30_000 });
    await logged("on timeline 1: server1");
    if (usesFiles) expect(await run("doctor", ...file)).toMatchObject({ code: 0 });

    // The commit returns once the only standby has been removed.
    await standby.stop();
    await primary.sql("CREATE TABLE alone ()");
    await primary.kill();
    await standby.start();
    await logged("no standby is promoted");
    await logged("had no synchronous standby");
    expect(await standby.isInRecovery()).toBe(true);
  }, 90_000);

test("init --pgpools configures a cluster before its standbys exist, or writes nothing", async () => {
  await using scope = new Scope();
  const primary = await Postgres.create(scope);
  const ports = [primary.port, await freePort(), await freePort()];
  const url = `postgres://${superuser}@${ports.map((port) => `127.0.0.1:${port}`).join()}/test`;
  const directory = join(scope.dir, "conf");
  const init = (...args: string[]) =>
    runCommand([binary, "init", "--failover", "-d", directory, ...args, url]);
  const three = "--pgpools=127.0.0.2,127.0.0.1,127.0.0.3";
  const two = "--pgpools=127.0.0.2,127.0.0.1";
  const refusals: readonly (readonly [args: string[], message: string])[] = [
    [[three], "cannot use node 1"],
    [["--new-standbys", two], "at least three hosts"],
    [["--new-standbys", `${two},127.0.0.1`], "listed twice"],
    [["--new-standbys", `${three}:9999`], "invalid host"],
    [["--new-standbys", "--pgpools=a,b,c"], "local to one host"],
    [["--new-standbys", two, "--etcd=127.0.0.1"], "not a valid endpoint"],
    [["--etcd=http://127.0.0.1:1"], "--etcd requires --pgpools"],
  ];
  for (const [args, message] of refusals) {
    expect((await init(...args)).stderr).toContain(message);
    expect(existsSync(directory)).toBe(false);
  }

  const etcd = `--etcd=http://127.0.0.1:${await freePort()}`;
  const written = await init("--new-standbys", two, etcd, "-cport=6432");
  expect(written).toMatchObject({ code: 0 });
  expect(written.stdout).toContain("a standby is promoted after synchronous fencing");
  expect(written.stdout).toContain(
    `-p ${ports[2]} --application-name server2 postgres://${superuser}@127.0.0.1:${primary.port}\n`,
  );
  const file = join(directory, "pgpool.conf");
  const text = readFileSync(file, "utf8");
  expect(text.match(/^(listen_addresses|pgpool_port1|wd_store) .*/gm)).toEqual([
    expect.stringContaining("*"),
    expect.stringContaining("6432"),
    expect.stringContaining("etcd"),
  ]);
  expect(modeIn(directory)).toBe("on");
  const prefixes = (config: string) => config.match(/^wd_etcd_prefix .*/gm);
  const system = await primary.value("SELECT system_identifier FROM pg_control_system()");
  expect(prefixes(text)).toEqual([`wd_etcd_prefix = '/pgpool/${system}/'`]);
  const other = join(scope.dir, "other");
  await init("--new-standbys", two, etcd, "-cwd_etcd_prefix=/own/", "-d", other);
  expect(prefixes(readFileSync(join(other, "pgpool.conf"), "utf8"))).toEqual([
    "wd_etcd_prefix = '/own/'",
  ]);
  expect(await runCommand([binary, "check", "-f", file])).toMatchObject({ code: 0 });
  const doctor = async (...args: string[]) =>
    (await runCommand([binary, "doctor", "-f", file, ...args])).stdout;
  expect(await doctor()).not.toContain("has no quorum");
  expect(
    await doctor(
      "-cfailover_method=external",
      "-csynchronous_mode=off",
      "-csynchronous_fencing=off",
    ),
  ).toContain("has no quorum");
  expect((await init("--new-standbys", three)).stderr).toContain("already exists");
  expect(readFileSync(file, "utf8")).toBe(text);
});
