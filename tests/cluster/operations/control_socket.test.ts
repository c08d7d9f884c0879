/** `doctor`, `pcp` and `console` beside a pgpool that was started from URLs. */
import { expect } from "bun:test";
import { appendFileSync, readdirSync, statSync, symlinkSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import {
  eventually,
  freePort,
  ourBinary,
  Postgres,
  RawClient,
  runCommand,
  Scope,
  testNeeding,
} from "../harness/harness.ts";

const test = await testNeeding("dist/pgpool", "postgres");
const namespaceTest = await testNeeding("dist/pgpool", "postgres", "root", "network namespaces");
const binary = ourBinary()?.path ?? "";
const login = { user: "app", database: "test", password: "s3cret" };

async function prepare(scope: Scope) {
  const { owner } = scope;
  const primary = await Postgres.create(scope, {
    hba: ["host test app 127.0.0.1/32 scram-sha-256"],
  });
  await primary.createRole("app", login.password);
  const env = { PGPOOL_RUN_DIR: scope.makeDir("run") };
  const url = `postgres://app:s3cret@127.0.0.1:${primary.port}/test`;
  const run = (args: readonly string[], more = {}, stdin = "", cwd = "/") =>
    runCommand([binary, ...args], { owner, env: { ...env, ...more }, cwd, stdin });
  const serve = async (args: readonly string[] = [], more = {}) => {
    const port = await freePort();
    const server = scope.start({
      name: "pgpool",
      argv: [binary, "serve", url, `-cport=${port}`, ...args],
      env: { ...env, ...more },
      owner,
      logPath: join(scope.dir, `pgpool-${port}.log`),
    });
    await server.untilReady(async () => server.log().includes("ready at"));
    return { server, port };
  };
  const directory = join(env.PGPOOL_RUN_DIR, `pgpool-${owner.uid}`);
  return { primary, url, run, serve, directory };
}

test("the commands need no options, also after an upgrade, and only sockets are created", async () => {
  await using scope = new Scope();
  const { primary, run, serve, directory } = await prepare(scope);
  const pidFile = `-cpid_file_name=${scope.makeDir("pid")}/pid`;
  scope.defer(async () => void (await run([pidFile, "-mi", "stop"])));
  const { server } = await serve([pidFile, "-cdefault_pool_size=500"]);
  expect(statSync(directory).mode & 0o777).toBe(0o700);
  const isSocket = (name: string) => statSync(join(directory, name)).isSocket();
  expect(readdirSync(directory).map(isSocket)).toEqual([true, true]);

  const expectReachable = async () => {
    // The advice shows that doctor knows the server's options.
    expect(await run(["doctor"])).toMatchObject({
      code: 0,
      stdout: expect.stringContaining("may open 510"),
    });
    expect(await run(["pcp", "node_count"])).toMatchObject({ code: 0, stdout: "1\n" });
    expect((await run(["console", "show", "config"])).stdout).toMatch(/default_pool_size +\| 500/);
  };
  await expectReachable();
  expect(await run(["upgrade", pidFile])).toMatchObject({ code: 0 });
  await eventually(() => server.end);
  await expectReachable();

  expect(
    await run(["console"], {}, "PAUSE;\n\n-- a comment\nRESUME\nbogus\nSHUTDOWN\n"),
  ).toMatchObject({
    code: 1,
    stdout: "PAUSE\nRESUME\n",
    stderr: expect.stringContaining("ERROR:  invalid command 'bogus'"),
  });
  await primary.stop();
  expect(await run(["doctor"])).toMatchObject({
    code: 1,
    stdout: expect.stringContaining(`could not connect to backend 0 (127.0.0.1:${primary.port})`),
  });
  await run(["pcp", "stop_pgpool", "-mf"]);
  await eventually(() => readdirSync(directory).length === 0);
});

test("several instances are selected by port, and a killed one is ignored", async () => {
  await using scope = new Scope();
  const { run, serve, directory } = await prepare(scope);
  const [first, second] = [await serve(), await serve()];
  for (const args of [["console", "SHUTDOWN"], ["pcp", "stop_pgpool"], ["doctor"]]) {
    const { code, stderr } = await run(args);
    expect(code).not.toBe(0);
    expect(stderr).toMatch(/several pgpool instances.*PGPOOL_PARAMS_PORT=/s);
  }
  const show = async (env = {}) => (await run(["console", "SHOW CONFIG"], env)).stdout;
  for (const { port } of [first, second])
    expect(await show({ PGPOOL_PARAMS_PORT: String(port) })).toContain(`| ${port} `);
  await first.server.stop("SIGKILL");
  expect(await show()).toContain(`| ${second.port} `);
  await second.server.stop("SIGKILL");
  expect((await run(["console", "SHOW POOLS"])).stderr).toContain("found no running pgpool");
  await serve();
  expect(readdirSync(directory)).toHaveLength(2);
});

test("check and reload work after a start from URLs", async () => {
  await using scope = new Scope();
  const { run, serve } = await prepare(scope);
  const pools = join(scope.dir, "pools.ini");
  writeFileSync(pools, "[databases]\ntest =\n");
  await serve([`-cpools_file=${pools}`]);
  writeFileSync(pools, "[databases]\ntest = pool_size=many\n");
  for (const command of ["check", "reload"]) {
    const { code, stdout, stderr } = await run([command]);
    expect([code, stdout + stderr]).toEqual([1, expect.stringContaining("pool_size must be")]);
  }
  writeFileSync(pools, "[databases]\ntest = pool_size=37 ; a comment\n");
  expect(await run(["check", "--connect"])).toMatchObject({
    code: 0,
    stdout: expect.stringContaining("configuration: no errors"),
  });
  expect(await run(["reload"])).toMatchObject({ code: 0, stdout: "", stderr: "" });
  expect((await run(["console", "SHOW DATABASES"])).stdout).toMatch(/\| +37 +\|/);
});

test("a block survives a restart from URLs", async () => {
  await using scope = new Scope();
  const { run, serve } = await prepare(scope);
  const env = { STATE_DIRECTORY: scope.makeDir("state") };
  const { server, port } = await serve([], env);
  await run(["console", "BLOCK_STATEMENT 0123456789abcdef FORCE"]);
  await server.stop("SIGKILL");
  await serve([`-cport=${port}`], env);
  expect((await run(["console", "SHOW BLOCKED_STATEMENTS"])).stdout).toContain("0123456789abcdef");
});

test("in init's directory, the commands need no options and ignore another instance", async () => {
  await using scope = new Scope();
  const { url, run, serve } = await prepare(scope);
  const [cwd, port] = [scope.makeDir("conf"), await freePort()];
  const here = (...args: string[]) => run(args, {}, "", cwd);
  expect(await here("init", "-d", cwd, `-cport=${port}`, url)).toMatchObject({ code: 0 });
  const other = await serve();
  scope.defer(async () => void (await here("-f", "pgpool.conf", "-mi", "stop")));
  expect(await here("-f", "pgpool.conf")).toMatchObject({ code: 0 });

  appendFileSync(join(cwd, "pgpool.conf"), 'default_pool_size = "37"\n');
  expect((await here("check")).stdout).toContain(`${cwd}/pgpool.conf: no errors`);
  expect(await here("reload")).toMatchObject({ code: 0 });
  expect(await here("doctor")).toMatchObject({
    code: 0,
    stdout: expect.not.stringContaining("not running"),
  });
  expect((await here("console", "SHOW CONFIG")).stdout).toMatch(/default_pool_size +\| 37/);
  expect(await run(["console"], {}, "PAUSE\nRESUME\nbogus\n", cwd)).toMatchObject({
    code: 1,
    stdout: "PAUSE\nRESUME\n",
    stderr: expect.stringContaining("ERROR:  invalid command 'bogus'"),
  });
  const selected = { PGPOOL_PARAMS_PORT: String(other.port) };
  const { stdout } = await run(["console", "SHOW CONFIG"], selected, "", cwd);
  expect(stdout).toContain(`| ${other.port} `);
  expect(await here("-mf", "stop")).toMatchObject({ code: 0 });
  expect(await here("console", "SHOW POOLS")).toMatchObject({
    code: 1,
    stderr: expect.stringContaining("connection to socket"),
  });
});

test("doctor logs in through an alias if the pools file lists only that", async () => {
  await using scope = new Scope();
  const { run, serve } = await prepare(scope);
  const pools = join(scope.dir, "pools.ini");
  writeFileSync(pools, "[databases]\nshop = dbname=test\n");
  await serve([`-cpools_file=${pools}`]);
  expect(await run(["doctor"])).toMatchObject({ code: 0 });
});

test("an unusable directory does not prevent the start", async () => {
  await using scope = new Scope();
  const { serve, directory } = await prepare(scope);
  const elsewhere = scope.makeDir("elsewhere");
  symlinkSync(elsewhere, directory);
  const { server } = await serve();
  expect(server.log()).toMatch(/could not create the control socket.*PGPOOL_RUN_DIR/s);
  expect(readdirSync(elsewhere)).toEqual([]);
});

test("doctor accepts URLs, with or without a running pgpool", async () => {
  await using scope = new Scope();
  const { url, run, serve } = await prepare(scope);
  const notRunning = "found no running pgpool";
  const urlFile = join(scope.dir, "url");
  writeFileSync(urlFile, url);
  const withoutPassword = url.replace(":s3cret", "");
  for (const result of [
    await run(["doctor", "--url-file", urlFile]),
    await run(["doctor", withoutPassword], { PGPASSWORD: "s3cret" }),
    await run(["doctor", url, withoutPassword]), // a reader endpoint without standbys
  ])
    expect(result).toMatchObject({ code: 0, stdout: expect.stringContaining(notRunning) });
  const wrong = await run(["doctor", url.replace("s3cret", "s3cret2")]);
  expect(wrong).toMatchObject({
    code: 1,
    stdout: expect.stringContaining("authentication failed"),
  });
  expect(wrong.stdout + wrong.stderr).not.toContain("s3cret");
  expect(await run(["doctor", "-f", urlFile, url])).toMatchObject({ code: 2 });

  await serve();
  expect(await run(["doctor", url])).toMatchObject({ code: 0, stdout: "No problems found.\n" });
  await run(["console", "DISABLE test"]);
  expect((await run(["doctor", url])).stdout).toContain("through pgpool");
});

namespaceTest("a standby whose name does not resolve joins when it does", async () => {
  await using scope = new Scope();
  const { primary, url } = await prepare(scope);
  await primary.sql("CREATE TABLE t AS SELECT 1; GRANT SELECT ON t TO app");
  const standby = await primary.createStandby();
  const hosts = join(scope.dir, "hosts");
  writeFileSync(hosts, "127.0.0.1 localhost\n");
  writeFileSync(join(scope.dir, "nsswitch.conf"), "hosts: files\n");
  writeFileSync(join(scope.dir, "resolv.conf"), "nameserver 127.0.0.1\n");
  const mount = `for f in hosts nsswitch.conf resolv.conf; do mount --bind "$0/$f" /etc/$f || exit; done; exec "$@"`;
  const pgpool = ["unshare", "--mount", "sh", "-c", mount, scope.dir, binary] as const;
  const env = { PGPOOL_RUN_DIR: scope.dir };
  const [port, unresolved] = [await freePort(), `postgres://db-1:${standby.port}`];
  const options = [`-cport=${port}`, "-cbackend_weight0=0", "-csr_check_period=1"];

  // It may be a misspelled primary, and init would save a misspelled standby.
  const standbyUrl = url.replace(`:${primary.port}/`, `:${standby.port}/`);
  for (const args of [
    ["serve", ...options, unresolved, standbyUrl],
    [
      "serve",
      "--endpoints",
      ...options,
      url.replace("127.0.0.1", "db-1"),
      `postgres://127.0.0.1:${primary.port}`,
    ],
    ["init", "-d", join(scope.dir, "conf"), url, unresolved],
  ]) {
    const { code, stderr } = await runCommand([...pgpool, ...args], { env });
    expect(code).not.toBe(0);
    expect(stderr).toContain("could not be resolved");
  }

  const server = scope.start({
    name: "pgpool",
    argv: [...pgpool, "serve", ...options, url, unresolved],
    env,
    logPath: join(scope.dir, "pgpool.log"),
  });
  await server.untilReady(async () => server.log().includes("ready at"));
  expect(server.log()).toMatch(/WARNING: .*"db-1".*could not be resolved\nDETAIL: .*\nHINT: /);
  const reader = () =>
    RawClient.session({ host: "127.0.0.1", port }, login, async (client) =>
      Number((await client.query("SELECT inet_server_port() FROM t")).rows[0]?.[0]),
    );
  expect(await reader()).toBe(primary.port);
  writeFileSync(hosts, "127.0.0.1 localhost db-1\n");
  await eventually(async () => (await reader()) === standby.port);
});
