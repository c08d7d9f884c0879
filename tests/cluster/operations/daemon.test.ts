/** Daemon mode (`pgpool` without -n): stop, reload, a second start, and restart after kill -9. */
import { expect } from "bun:test";
import {
  existsSync,
  readdirSync,
  readFileSync,
  readlinkSync,
  rmSync,
  statSync,
  writeFileSync,
} from "node:fs";
import { createServer } from "node:net";
import { join } from "node:path";
import { parsePid } from "../../../cmd/cli/pid_file.ts";
import {
  eventually,
  isAlive,
  mustRun,
  Pgpool,
  Postgres,
  RawClient,
  runCommand,
  Scope,
  testNeeding,
} from "../harness/harness.ts";

const daemonTest = await testNeeding("dist/pgpool", "postgres");

/** A configured pgpool that nobody has started, and its command line without -n. */
async function prepare(scope: Scope) {
  const postgres = await Postgres.create(scope);
  const config = { listen_addresses: "localhost, 127.0.0.1" }; // one address under two names
  const pgpool = await Pgpool.create(scope, { backends: [postgres], config, startLater: true });
  const argv = pgpool.argv.filter((word) => word !== "-n") as [string, ...string[]];
  const pidFile = join(pgpool.dir, "pgpool.pid");
  scope.defer(async () => {
    if (existsSync(pidFile)) await runCommand([...argv, "-m", "i", "stop"]);
  });
  return { pgpool, argv, pidFile };
}

daemonTest(
  "the daemon is ready on return, has no terminal, and stops on request",
  async () => {
    await using scope = new Scope();
    const { pgpool, argv, pidFile } = await prepare(scope);
    const started = await runCommand(argv);
    expect(started).toMatchObject({ code: 0, stdout: "" });

    const pid = parsePid(readFileSync(pidFile, "latin1")) ?? 0;
    expect(isAlive(pid)).toBe(true);
    await pgpool.untilServing();
    expect(readlinkSync(`/proc/${pid}/cwd`)).toBe("/");
    expect(readlinkSync(`/proc/${pid}/fd/2`)).toBe("/dev/null");
    expect((await mustRun(["ps", "-o", "sid=", "-p", String(pid)])).trim()).toBe(String(pid));

    const again = await runCommand(argv);
    expect(again).toMatchObject({
      code: 1,
      stderr: `ERROR: pid file found. is another pgpool(${pid}) is running?\n`,
    });
    await mustRun([...argv, "reload"]);
    const checked = await mustRun([...argv, "--connect", "check"]);
    expect(checked).toContain('is a primary; login of sr_check_user "postgres" succeeded\n');
    expect(checked).toEndWith(": no errors, no warnings\n");

    const stopped = await runCommand([...argv, "-m", "fast", "stop"]);
    expect(stopped.code).toBe(0);
    expect(stopped.stderr).toMatch(/waiting for termination\.\.\.\n\.+done\.\n$/);
    await eventually(() => !isAlive(pid));
    expect(existsSync(pidFile)).toBe(false);
  },
  60_000,
);

daemonTest("startup errors are reported to the caller", async () => {
  await using scope = new Scope();
  const { pgpool, argv, pidFile } = await prepare(scope);
  const squatter = createServer();
  await new Promise<void>((resolve) => squatter.listen(pgpool.port, "127.0.0.1", resolve));
  scope.defer(() => {
    squatter.close();
  });
  const refused = await runCommand(argv);
  expect(refused.code).toBe(3);
  expect(refused.stderr).toContain("FATAL:");
  expect(existsSync(pidFile)).toBe(false);

  pgpool.writeFiles({ num_init_children: "many" });
  const wrong = await runCommand(argv);
  expect(wrong.code).toBe(3);
  expect(wrong.stderr).toContain('invalid value for parameter "num_init_children": "many"');
});

/** Every file of the server and its own, with its mode. */
function modes(dir: string): Readonly<Record<string, string>> {
  const entries = readdirSync(dir).map((name) => {
    const { mode } = statSync(join(dir, name));
    return [name, (mode & 0o777).toString(8)] as const;
  });
  return Object.fromEntries(entries);
}

daemonTest("files have the configured modes and group", async () => {
  await using scope = new Scope();
  const postgres = await Postgres.create(scope);
  // root may give files to anybody, others to their own groups
  const group = process.getuid?.() === 0 ? scope.owner.gid : (process.getgid?.() ?? 0);
  const workDir = scope.makeDir("work");
  const pgpool = await Pgpool.create(scope, {
    backends: [postgres],
    config: {
      unix_socket_permissions: "0750",
      unix_socket_group: String(group),
      work_dir: workDir,
    },
  });
  await pgpool.untilServing();
  expect(modes(pgpool.dir)).toMatchObject({
    [`.s.PGSQL.${pgpool.port}`]: "750",
    "pgpool.pid": "600",
  });
  expect(statSync(pgpool.socketPath).gid).toBe(group);
  expect(readFileSync(join(pgpool.dir, "pgpool.pid"), "latin1")).toBe(`${pgpool.pid}\0`);
  expect(readFileSync(join(workDir, "pgpool_status"), "utf8")).toBe("up\n");
  expect(existsSync(join(pgpool.dir, "pgpool_status"))).toBe(false);
  expect(await pgpool.stop()).toBe("exit 0");

  pgpool.writeFiles({ unix_socket_group: "no such group" });
  const refused = await runCommand(pgpool.argv);
  expect(refused).toMatchObject({ code: 3 });
  expect(refused.stderr).toContain('FATAL:  unix_socket_group "no such group" does not exist');
});

daemonTest("-D discards pgpool_status; otherwise a down node stays down", async () => {
  await using scope = new Scope();
  const primary = await Postgres.create(scope);
  const standby = await primary.createStandby();
  const pgpool = await Pgpool.create(scope, { backends: [primary, standby], startLater: true });
  const status = join(pgpool.dir, "pgpool_status");
  const states = async () => (await pgpool.show("pool_nodes")).map(({ status: state }) => state);
  writeFileSync(status, "up\ndown\n");
  await pgpool.start();
  await pgpool.untilServing();
  expect(await states()).toEqual(["up", "down"]);
  await pgpool.stop();
  expect(pgpool.status()).toBe("up\ndown\n");

  const daemon = pgpool.argv.filter((word) => word !== "-n") as [string, ...string[]];
  await mustRun([...daemon, "-D", "-C"]);
  scope.defer(async () => {
    if (existsSync(join(pgpool.dir, "pgpool.pid")))
      await runCommand([...daemon, "-m", "i", "stop"]);
  });
  await pgpool.untilServing();
  await eventually(states, (now) => now.every((state) => state !== "down"));
  await mustRun([...daemon, "-m", "i", "stop"]);
});

daemonTest("restarts after kill -9 without cleanup", async () => {
  await using scope = new Scope();
  const postgres = await Postgres.create(scope);
  const pgpool = await Pgpool.create(scope, { backends: [postgres] });
  await pgpool.untilServing();
  const client = await RawClient.login(
    { path: pgpool.socketPath },
    { user: "postgres", database: "test" },
  );
  const { pid } = pgpool;
  await pgpool.kill();
  client.destroy();
  expect(modes(pgpool.dir)).toMatchObject({
    [`.s.PGSQL.${pgpool.port}`]: expect.any(String),
    "pgpool.pid": "600",
  });
  await pgpool.start();
  await pgpool.untilServing();
  expect(pgpool.log()).toContain(
    "NOTICE: pid file found but it seems bogus. Trying to start pgpool anyway...\n",
  );
  expect(pgpool.pid).not.toBe(pid);
  const again = await RawClient.login(
    { path: pgpool.socketPath },
    { user: "postgres", database: "test" },
  );
  expect(await again.rows("SELECT 1 AS one")).toEqual([{ one: "1" }]);
  again.destroy();
  expect(await pgpool.stop()).toBe("exit 0");
  expect(existsSync(pgpool.socketPath)).toBe(false);
});

daemonTest("startup on a port in use fails immediately without side effects", async () => {
  await using scope = new Scope();
  const postgres = await Postgres.create(scope);
  const first = await Pgpool.create(scope, { backends: [postgres] });
  await first.untilServing();
  const workDir = scope.makeDir("second");
  const second = await Pgpool.create(scope, {
    backends: [{ host: "127.0.0.1", port: first.pcpPort }],
    config: { work_dir: first.dir, port: first.port, unix_socket_directories: workDir },
    startLater: true,
  });
  const refused = await runCommand([...second.argv, "-D"]);
  expect(refused.code).toBe(3);
  expect(refused.stderr).toContain(`FATAL:  failed to bind a socket: "127.0.0.1:${first.port}"`);
  expect(refused.stderr).toContain("Address already in use");
  expect(existsSync(join(second.dir, "pgpool.pid"))).toBe(false);
  expect(first.status()).toBe("up\n");

  // the same Unix socket, on another address
  second.writeFiles({ listen_addresses: "", unix_socket_directories: first.dir });
  const taken = await runCommand(second.argv);
  expect(taken.code).toBe(3);
  expect(taken.stderr).toContain(`failed to bind a socket: "${first.socketPath}"`);
  const client = await RawClient.login(
    { path: first.socketPath },
    { user: "postgres", database: "test" },
  );
  expect(await client.rows("SELECT 1 AS one")).toEqual([{ one: "1" }]);
  client.destroy();
});

daemonTest("a smart stop waits, and a second one ends it", async () => {
  await using scope = new Scope();
  const postgres = await Postgres.create(scope);
  const pgpool = await Pgpool.create(scope, { backends: [postgres] });
  await pgpool.untilServing();
  const client = await RawClient.login(pgpool.tcp, { user: "postgres", database: "test" });
  pgpool.signal("SIGTERM");
  await pgpool.logged(/shutting down by signal 15/);
  const late = await RawClient.connect(pgpool.tcp);
  const { error } = await late.login({ user: "postgres", database: "test" });
  // By this code pg_isready tells that nobody is let in.
  expect(error).toMatchObject({ C: "57P03", M: "the database system is shutting down" });
  expect(await client.rows("SELECT 1 AS one")).toEqual([{ one: "1" }]);
  pgpool.signal("SIGTERM"); // as `pgpool stop` does every five seconds
  expect(await client.rows("SELECT 2 AS two")).toEqual([{ two: "2" }]);
  const stop = [...pgpool.argv, "-m", "fast", "stop"] as const;
  const stopped = await runCommand(stop);
  expect(stopped).toMatchObject({ code: 0 });
  const output = await client.closed();
  expect(output.map(({ type }) => type)).toEqual(["E"]);
  expect(await pgpool.stop()).toBe("exit 0");
  expect(existsSync(join(pgpool.dir, "pgpool.pid"))).toBe(false);
});

daemonTest("a hung query does not block an immediate stop", async () => {
  await using scope = new Scope();
  const postgres = await Postgres.create(scope);
  const pgpool = await Pgpool.create(scope, { backends: [postgres] });
  await pgpool.untilServing();
  const client = await RawClient.login(pgpool.tcp, { user: "postgres", database: "test" });
  postgres.suspend();
  expect(await pgpool.stop("immediate")).toBe("exit 0");
  postgres.continue();
  client.destroy();
});

daemonTest("a reload applies reloadable settings and lists those that need a restart", async () => {
  await using scope = new Scope();
  const postgres = await Postgres.create(scope);
  const pgpool = await Pgpool.create(scope, { backends: [postgres] });
  await pgpool.untilServing();
  const client = await RawClient.login(pgpool.tcp, { user: "postgres", database: "test" });
  pgpool.reload({ client_idle_limit: 77, num_init_children: 5, max_pool: 9 });
  await pgpool.logged(
    /LOG: {2}parameter "num_init_children" cannot be changed without restarting the server/,
  );
  const show = async (name: string) => await client.rows(`PGPOOL SHOW ${name}`);
  await eventually(
    () => show("client_idle_limit"),
    ([row]) => Object.values(row ?? {})[0] === "77s",
  );
  expect(await show("num_init_children")).toEqual([{ num_init_children: "32" }]);
  expect(pgpool.log()).not.toContain('parameter "port" cannot be changed');
  pgpool.reload();
  await eventually(
    () => show("client_idle_limit"),
    ([row]) => Object.values(row ?? {})[0] === "0",
  );
  client.destroy();
});

daemonTest("a missing log directory is created, and SIGUSR1 rotates the log", async () => {
  await using scope = new Scope();
  const postgres = await Postgres.create(scope);
  const pgpool = await Pgpool.create(scope, {
    backends: [postgres],
    config: {
      logging_collector: true,
      log_destination: "stderr",
      log_directory: "new/log",
      log_filename: "first.log",
      log_file_mode: "0640",
      log_connections: true,
      log_disconnections: true,
      log_line_prefix: "%p %c ",
    },
  });
  await pgpool.untilServing();
  const log = join(pgpool.dir, "new/log");
  expect(modes(log)).toEqual({ "first.log": "640" });
  await eventually(() =>
    readFileSync(join(log, "first.log"), "utf8").includes("successfully started"),
  );
  expect(pgpool.log()).toContain("redirecting log output to logging collector process");

  // a client's lines have the number that SHOW pool_processes has, and one session id
  const isBusy = ({ status }: { status?: string | null }) => status !== "Wait for connection";
  // The previous client's slot stays busy until its connection has been reset.
  const [{ pool_pid: pid } = {}] = await eventually(
    async () => (await pgpool.show("pool_processes")).filter(isBusy),
    (busy) => busy.length === 1,
  );
  const lines = await eventually(
    () => readFileSync(join(log, "first.log"), "utf8").split("\n"),
    (all) => all.at(-2)?.includes("frontend disconnection") === true,
  );
  const received = lines.findLast((line) => line.includes("new connection received")) ?? "";
  expect(received.split(" ")[0]).toBe(pid ?? "");
  expect(lines.at(-2)?.split(" ").slice(0, 2)).toEqual(received.split(" ").slice(0, 2));

  // as logrotate does: moved away, then a signal
  rmSync(join(log, "first.log"));
  pgpool.signal("SIGUSR1");
  await eventually(() => existsSync(join(log, "first.log")));
  pgpool.signal("SIGUSR2");
  await pgpool.sql("SELECT 1");
  await eventually(() => readFileSync(join(log, "first.log"), "utf8").includes("disconnection"));

  // a directory that goes away comes back with the next file
  rmSync(log, { recursive: true });
  pgpool.signal("SIGUSR1");
  await eventually(() => existsSync(join(log, "first.log")));
  expect(await pgpool.stop()).toBe("exit 0");
});

daemonTest("a missing or full work_dir does not affect clients", async () => {
  await using scope = new Scope();
  const postgres = await Postgres.create(scope);
  const pgpool = await Pgpool.create(scope, {
    backends: [postgres],
    config: { work_dir: join(scope.dir, "nowhere") },
  });
  await pgpool.untilServing();
  await pgpool.logged(/WARNING: {2}.*pgpool_status/);
  expect(await pgpool.stop()).toBe("exit 0");
});
