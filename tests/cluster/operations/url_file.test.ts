/** A `--url-file` that changes while pgpool runs, as a mounted Kubernetes Secret does. */
import { expect } from "bun:test";
import { renameSync, symlinkSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import {
  eventually,
  ourBinary,
  Postgres,
  RawClient,
  Scope,
  testNeeding,
} from "../harness/harness.ts";
import { serveUrls } from "../harness/url_start.ts";

const test = await testNeeding("dist/pgpool", "postgres");

async function createServer(scope: Scope, password: string): Promise<Postgres> {
  const server = await Postgres.create(scope, {
    hba: ["host test app,clone 127.0.0.1/32 scram-sha-256"],
  });
  await server.createRole("app", password);
  return server;
}

/** Like the kubelet, `write` swaps the link to the directory and sends no signal. */
function mountSecret(scope: Scope) {
  const mount = scope.makeDir("secret");
  symlinkSync("..data/url", join(mount, "url"));
  let versions = 0;
  const write = (text: string) => {
    const directory = scope.makeDir(`secret/..${++versions}`);
    writeFileSync(join(directory, "url"), text);
    symlinkSync(directory, join(mount, "..data_tmp"));
    renameSync(join(mount, "..data_tmp"), join(mount, "..data"));
  };
  return { path: join(mount, "url"), write };
}

for (const workers of [1, 2]) {
  test(`a new password or address applies without a signal, with workers = ${workers}`, async () => {
    await using scope = new Scope();
    const [blue, green] = [
      await createServer(scope, "s3cret1"),
      await createServer(scope, "s3cret3"),
    ];
    const secret = mountSecret(scope);
    const urlOf = ({ port }: Postgres, password: string) =>
      `postgres://app:${password}@127.0.0.1:${port}/test`;
    secret.write(urlOf(blue, "s3cret1"));
    const { port, server } = await serveUrls(scope, {
      program: ourBinary()?.path ?? "",
      urls: [`--url-file=${secret.path}`],
      settings: [`workers=${workers}`],
    });
    const login = (password: string) =>
      RawClient.login({ host: "127.0.0.1", port }, { user: "app", database: "test", password });
    const portSql = "SELECT inet_server_port() AS port";
    const query = async (password: string) =>
      (await login(password)).during((client) => client.rows(portSql));
    const from = ({ port }: Postgres) => [{ port: String(port) }];
    const logged = (text: string) => eventually(() => server.log().includes(text));
    const connected = await login("s3cret1");
    scope.defer(() => connected.destroy());

    secret.write(urlOf(blue, "s3cret2"));
    await logged("previous values remain in use");
    expect(server.log()).toContain("password authentication failed");
    expect(await query("s3cret1")).toEqual(from(blue));

    await blue.sql("ALTER ROLE app PASSWORD 's3cret2'");
    await eventually(() => query("s3cret2"));
    const sessions = "FROM pg_stat_activity WHERE usename = 'app'";
    await blue.sql(`SELECT pg_terminate_backend(pid, 5000) ${sessions}`);
    expect(await connected.rows(portSql)).toEqual(from(blue));
    // One client is connected, so these reach every worker.
    const results = await Promise.all([1, 2, 3, 4].map(() => query("s3cret2")));
    expect(results).toEqual(results.map(() => from(blue)));
    await expect(query("s3cret1")).rejects.toThrow("password authentication failed");

    secret.write(urlOf(green, "s3cret3"));
    expect(await eventually(() => query("s3cret3"))).toEqual(from(green));
    expect(server.log()).not.toContain("s3cret");
  }, 60_000);
}

test("two users alternate, and a password that the server lacks is rarely tried", async () => {
  await using scope = new Scope();
  const primary = await createServer(scope, "one");
  await primary.setHba([
    "host test app,clone 127.0.0.1/32 scram-sha-256",
    "host replication all 127.0.0.1/32 trust",
  ]);
  await primary.createRole("clone", "unused");
  const servers = [primary, await primary.createStandby()];
  const secret = mountSecret(scope);
  const write = (login: string) =>
    secret.write(
      servers.map(({ port }) => `postgres://${login}@127.0.0.1:${port}/test`).join("\n"),
    );
  write("app:one");
  const { port, server } = await serveUrls(scope, {
    program: ourBinary()?.path ?? "",
    urls: [`--url-file=${secret.path}`],
    settings: ["workers=2", "health_check_period=1", "sr_check_period=1", "admin_users=app"],
  });
  const works = (user: string, password: string, database = "test") =>
    RawClient.session(
      { host: "127.0.0.1", port },
      { user, database, password },
      async () => true,
    ).catch(() => false);
  const failedLogins = () =>
    servers.flatMap((each) => each.log().match(/password authentication failed/g) ?? []).length;
  const count = (text: string) => server.log().split(text).length - 1;
  const checkCount = async () =>
    Number(
      (await primary.sql("SELECT sessions FROM pg_stat_database WHERE datname = 'test'"))[0]?.[
        "sessions"
      ],
    );

  const patient = { deadlineMs: 30_000 };

  write("clone:two");
  await eventually(() => count("previous values remain in use") === 1);
  process.kill(server.pid, "SIGHUP");
  await eventually(() => count("reload config files") === 1);
  const before = await checkCount();
  await eventually(async () => (await checkCount()) >= before + 12, Boolean, patient);
  expect(await works("app", "one")).toBe(true);
  expect(failedLogins()).toBeLessThanOrEqual(4);

  await primary.sql("ALTER ROLE clone PASSWORD 'two'");
  await eventually(() => count("has changed") === 1, Boolean, patient);
  await eventually(() => works("clone", "two"));
  expect(await Promise.all([1, 2, 3, 4].map(() => works("app", "one")))).not.toContain(false);
  expect(await works("app", "one", "pgpool")).toBe(true);

  await primary.sql("ALTER ROLE app PASSWORD 'three'");
  await eventually(async () => !(await works("app", "one")));
  await eventually(async () => !(await works("app", "one", "pgpool")), Boolean, patient);
  write("app:three");
  await eventually(() => count("has changed") === 2);
  await eventually(() => works("app", "three"));
  expect(await works("clone", "two")).toBe(true);
  expect(failedLogins()).toBeLessThanOrEqual(10);
}, 120_000);
