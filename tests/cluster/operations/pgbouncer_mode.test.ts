/** `pgpool serve -f pgbouncer.ini`. */
import { afterAll, beforeAll, describe, expect, test } from "bun:test";
import { readdirSync, readFileSync, renameSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import {
  eventually,
  freePort,
  Postgres,
  RawClient,
  repositoryRoot,
  runCommand,
  Scope,
  serverPid,
} from "../harness/harness.ts";

const program = join(repositoryRoot, "dist/pgpool");
let scope: Scope;
let server: Postgres;

beforeAll(async () => {
  scope = new Scope();
  server = await Postgres.create(scope);
  for (const user of ["ann", "bob"]) await server.createRole(user, "secret");
}, 300_000);
afterAll(() => scope.close());

async function serve(workers: number, general = "") {
  const port = await freePort();
  const dir = scope.makeDir(`ini-${port}`);
  const write = (name: string, text: string) => writeFileSync(join(dir, name), text);
  const address = `host=${server.host} port=${server.port}`;
  const configure = (entry = "") =>
    write(
      "pgbouncer.ini",
      `[databases]
      ${entry}
      app = ${address} dbname=test
      [pgbouncer]
      listen_addr = 127.0.0.1
      listen_port = ${port}
      unix_socket_dir = ${dir}
      pidfile = pgbouncer.pid
      pool_mode = transaction
      auth_type = hba
      auth_hba_file = hba.conf
      auth_file = users.txt
      ${general}`,
    );
  configure();
  write("users.txt", '\ufeff"ann" "secret"\r\n');
  write("hba.conf", "host all all 127.0.0.1/32 scram-sha-256\n");
  const argv = [program, "serve", "-f", "pgbouncer.ini", "-c", `workers=${workers}`] as const;
  const child = scope.start({ name: "pgpool", argv, cwd: dir, logPath: join(dir, "out.log") });
  const tcp = { host: "127.0.0.1", port };
  const admin = (sql: string) =>
    RawClient.session(
      { path: join(dir, `.s.PGSQL.${port}`) },
      { user: "pgbouncer", database: "pgbouncer" },
      (client) => client.rows(sql),
    );
  const login = (database = "app", user = "ann") =>
    RawClient.login(tcp, { user, database, password: "secret" });
  await child.untilReady(async () => (await admin("SHOW VERSION")).length === 1);
  return {
    dir,
    address,
    child,
    write,
    configure,
    admin,
    login,
    identity: async (database?: string, user?: string) => {
      const client = await login(database, user);
      const rows = await client.during(() => client.rows("SELECT user, current_database()"));
      return rows.flatMap(Object.values).join("@");
    },
    command: (...args: string[]) =>
      runCommand([program, ...args, "-f", join(dir, "pgbouncer.ini")]),
    untilPortClosed: () =>
      eventually(
        () => RawClient.connect(tcp).then((client) => client.destroy(), String),
        (error) => typeof error === "string",
      ),
  };
}

test("startup causes no failed login on the server", async () => {
  const logStart = server.log().length;
  const pooler = await serve(1);
  await pooler.identity();
  expect(server.log().slice(logStart)).not.toContain("FATAL");
  await pooler.child.stop("SIGTERM");
});

describe.each([1, 2])("workers = %d", (workers) => {
  let pooler: Awaited<ReturnType<typeof serve>>;
  beforeAll(async () => {
    pooler = await serve(workers);
  }, 120_000);

  test("serves the entries and writes no converted file", async () => {
    expect(await pooler.identity()).toBe("ann@test");
    await expect(pooler.login("test")).rejects.toThrow("database");
    const files = readdirSync(pooler.dir).filter((name) => !/^\.|\.pid/.test(name));
    expect(files.sort()).toEqual(["hba.conf", "out.log", "pgbouncer.ini", "users.txt"]);
    expect(await pooler.command("check", "--connect")).toMatchObject({ code: 0 });
  });

  test("check --connect runs an entry's auth_query", async () => {
    pooler.configure(
      `alias = ${pooler.address} dbname=test auth_user=ann auth_query='TABLE absent'`,
    );
    expect(await pooler.command("check", "--connect")).toMatchObject({
      code: 1,
      stdout: expect.stringContaining("absent"),
    });
  });

  test("the console refuses other users, and pgbouncer over TCP", async () => {
    await expect(pooler.login("pgbouncer")).rejects.toThrow("not allowed");
    await expect(pooler.login("pgbouncer", "pgbouncer")).rejects.toThrow("authentication");
  });

  test("auth_file is reread when it changes", async () => {
    await expect(pooler.login("app", "bob")).rejects.toThrow("authentication");
    pooler.write("users.txt", '"ann" "secret"\n"bob" "secret"\n');
    expect(await pooler.identity("app", "bob")).toBe("bob@test");
  });

  test("a reload applies all files or none", async () => {
    pooler.write("hba.conf", "host all ann 127.0.0.1/32 scram-sha-256\n");
    pooler.configure("new = pool_size=many");
    expect(await pooler.command("reload")).toMatchObject({
      code: 1,
      stderr: expect.stringContaining("line 2 of"),
    });
    await expect(pooler.admin("RELOAD")).rejects.toThrow("reload failed");
    expect(await pooler.identity("app", "bob")).toBe("bob@test");
    pooler.configure(`new = ${pooler.address} dbname=postgres user=bob`);
    expect(await pooler.command("reload")).toMatchObject({ code: 0 });
    expect(await pooler.identity("new")).toBe("bob@postgres");
    await expect(pooler.login("app", "bob")).rejects.toThrow("authentication");
  });

  test("SET lasts until the next reload, and ignores pending edits", async () => {
    const mode = async () =>
      (await pooler.admin("SHOW CONFIG")).filter(({ key }) => key === "pool_mode");
    pooler.configure("half written");
    await pooler.admin("SET pool_mode = 'statement'");
    await pooler.admin("SET client_login_timeout = 90");
    for (const invalid of ["pool_mode = fast", "listen_port = 7000", "unknown = 1"])
      await expect(pooler.admin(`SET ${invalid}`)).rejects.toThrow("SET failed");
    expect(await mode()).toMatchObject([{ value: "statement" }]);
    const client = await pooler.login();
    await expect(client.rows("BEGIN")).rejects.toThrow("statement");
    client.destroy();
    pooler.configure();
    pooler.child.signal("SIGHUP");
    await eventually(mode, (rows) => rows.some(({ value }) => value === "transaction"));
  });

  test("a new first entry does not redirect the others", async () => {
    const client = await pooler.login();
    await client.rows("BEGIN");
    await client.rows("SELECT 1");
    pooler.configure(`down = host=127.0.0.1 port=${await freePort()}`);
    await pooler.admin("RELOAD");
    await client.rows("COMMIT");
    expect(await client.rows("SELECT 1 AS one")).toEqual([{ one: "1" }]);
    expect(await pooler.identity()).toBe("ann@test");
    pooler.configure();
    await pooler.admin("RELOAD");
    expect(await client.during(() => client.rows("SELECT 1 AS one"))).toEqual([{ one: "1" }]);
  });

  test("SIGUSR1 pauses and SIGUSR2 resumes", async () => {
    pooler.child.signal("SIGUSR1");
    await eventually(
      () => pooler.admin("SHOW DATABASES"),
      (rows) => rows.some(({ paused }) => paused === "1"),
    );
    const pending = pooler.identity();
    await eventually(
      () => pooler.admin("SHOW CLIENTS"),
      (rows) => rows.some(({ state }) => state === "waiting"),
    );
    pooler.child.signal("SIGUSR2");
    expect(await pending).toBe("ann@test");
  });

  test("SIGINT waits for transactions, but not for idle clients", async () => {
    const [idle, busy] = [await pooler.login(), await pooler.login()];
    await busy.rows(`BEGIN; SELECT 1`);
    pooler.child.signal("SIGINT");
    await pooler.untilPortClosed();
    await eventually(
      () => pooler.admin("SHOW CLIENTS"),
      (rows) => rows.filter(({ database }) => database !== "pgbouncer").length === 1,
    );
    expect(await busy.rows("SELECT 1 AS one")).toEqual([{ one: "1" }]);
    await busy.rows("COMMIT");
    expect(await pooler.child.ended).toBe("exit 0");
    for (const client of [idle, busy]) client.destroy();
  });
});

test("SHUTDOWN WAIT_FOR_SERVERS waits for a client in session mode, until a fast stop", async () => {
  const pooler = await serve(1, "pool_mode = session");
  const client = await pooler.login();
  const before = await client.rows(`SELECT ${serverPid}`);
  await pooler.admin("SHUTDOWN WAIT_FOR_SERVERS");
  await pooler.untilPortClosed();
  expect(await client.rows(`SELECT ${serverPid}`)).toEqual(before);
  expect(await pooler.command("stop", "-m", "fast")).toMatchObject({ code: 0 });
  expect(await pooler.child.ended).toBe("exit 0");
  client.destroy();
});

test("a reload reopens logfile, and SIGTERM waits for clients until it is repeated", async () => {
  const pooler = await serve(1, "logfile = pgbouncer.log");
  const logfile = join(pooler.dir, "pgbouncer.log");
  renameSync(logfile, `${logfile}.1`);
  await pooler.admin("RELOAD");
  const client = await pooler.login();
  pooler.child.signal("SIGTERM");
  await pooler.untilPortClosed();
  expect(await client.rows("SELECT 1 AS one")).toEqual([{ one: "1" }]);
  expect(await pooler.child.stop("SIGTERM")).toBe("exit 0");
  expect(readFileSync(logfile, "utf8")).toContain("shutting down");
  client.destroy();
});
