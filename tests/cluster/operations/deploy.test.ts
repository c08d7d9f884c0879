/** Deploying a configuration change: check, reload, upgrade and doctor. */
import { expect } from "bun:test";
import { readdirSync, readFileSync } from "node:fs";
import { join } from "node:path";
import { pcp } from "../harness/failover_fixture.ts";
import {
  eventually,
  mustRun,
  ourBinary,
  Postgres,
  RawClient,
  runCommand,
  Scope,
  superuser,
  testNeeding,
} from "../harness/harness.ts";
import { start } from "../harness/upgrade_fixture.ts";

const test = await testNeeding("dist/pgpool", "postgres");
const login = { user: superuser, database: "test" };

test("check accepts, reload reports and upgrade applies new listen_addresses", async () => {
  await using scope = new Scope();
  const server = await Postgres.create(scope);
  const { pgpool, upgrade } = await start(scope, [server], {
    listen_addresses: "127.0.0.1",
    workers: 2,
  });
  const run = (...args: readonly string[]) => runCommand([...pgpool.argv, ...args]);
  // A staged copy has another pid file.
  expect(await run("check", "-c", "pid_file_name=staged.pid")).toMatchObject({
    code: 0,
    stdout: expect.stringContaining(`port ${pgpool.port} is in use by a running pgpool`),
  });
  const serves = (host: string) =>
    RawClient.session({ host, port: pgpool.port }, login, (client) => client.rows("SELECT 1")).then(
      () => true,
      () => false,
    );
  await RawClient.session(pgpool.tcp, login, async (client) => {
    for (const listen_addresses of ["*", "127.0.0.1"]) {
      pgpool.writeFiles({ listen_addresses });
      expect(await run("reload")).toMatchObject({
        code: 0,
        stderr: expect.stringMatching(/"listen_addresses" cannot be changed.*pgpool upgrade/s),
      });
      expect(await upgrade()).toMatchObject({ code: 0 });
      await eventually(
        () => serves("127.0.0.2"),
        (isServed) => isServed === (listen_addresses === "*"),
      );
      await eventually(() => serves("127.0.0.1"), Boolean);
      expect((await run("reload")).stderr).not.toContain("cannot be changed");
    }
    expect(await client.rows("SELECT 1")).toHaveLength(1);
  });
});

test("doctor accepts a node that an operator detached and stopped, also after a restart or upgrade", async () => {
  await using scope = new Scope();
  const [main, spare] = [await Postgres.create(scope), await Postgres.create(scope)];
  const config = {
    backend_clustering_mode: "raw",
    num_init_children: 4,
    backend_flag1: "ALLOW_TO_FAILOVER",
  };
  const { pgpool, upgrade, stop, launch } = await start(scope, [main, spare], config);
  const doctor = () => runCommand([pgpool.program.path, "doctor", "-f", pgpool.configPath]);
  expect(await pcp(pgpool, "detach_node", "1")).toMatchObject({ code: 0, stderr: "" });
  await eventually(doctor, ({ stdout }) => stdout.includes("detached"));
  await spare.stop("immediate");
  const accepted = { code: 0, stdout: expect.stringContaining("detached by an operator") };
  expect(await doctor()).toMatchObject(accepted);
  expect(await stop()).toMatchObject({ code: 0 });
  await launch();
  expect(await doctor()).toMatchObject(accepted);
  expect(await upgrade()).toMatchObject({ code: 0 });
  expect(await doctor()).toMatchObject(accepted);
});

test("init leaves an explicit PCP configuration unchanged", async () => {
  await using scope = new Scope();
  const init = async (option: string) => {
    const dir = scope.makeDir(option.replace(/=.*/, ""));
    const args = ["init", "--no-connect", "-d", dir, "-cport=6432", `-c${option}`];
    await mustRun([ourBinary()?.path ?? "", ...args, "postgres://app:secret@127.0.0.1/shop"]);
    return { files: readdirSync(dir), config: readFileSync(join(dir, "pgpool.conf"), "utf8") };
  };
  const { config } = await init("pcp_listen_addresses=localhost");
  expect(config).not.toMatch(/^pcp_(port|required)|'\/tmp'/m);
  expect((await init("pcp_file=users.conf")).files).not.toContain("pcppass");
});

test("init does not need the certificate for clients", async () => {
  await using scope = new Scope();
  const server = await Postgres.create(scope);
  const url = `postgres://${superuser}:secret@127.0.0.1:${server.port}/test`;
  const tls = ["-c", "ssl=on", "-c", "ssl_cert=server.crt", "-c", "ssl_key=server.key"];
  const path = ourBinary()?.path ?? "dist/pgpool";
  expect(await runCommand([path, "init", "-d", scope.makeDir("conf"), ...tls, url])).toMatchObject({
    code: 0,
  });
});
