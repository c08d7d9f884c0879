/** `pgpool serve URL`, `pgpool init URL` and overrides, with an unprivileged role on TLS-only servers. */
import { expect } from "bun:test";
import {
  copyFileSync,
  cpSync,
  existsSync,
  readdirSync,
  readFileSync,
  rmSync,
  statSync,
  writeFileSync,
} from "node:fs";
import { join } from "node:path";
import { parsePid } from "../../../cmd/cli/pid_file.ts";
import { CertificateAuthority } from "../harness/certificate_authority.ts";
import {
  eventually,
  freePort,
  mustRun,
  ourBinary,
  Postgres,
  processTree,
  runCommand,
  Scope,
  testNeeding,
} from "../harness/harness.ts";

const test = await testNeeding("dist/pgpool", "postgres", "openssl", "psql", "pgbench");
const binary = ourBinary()?.path ?? "";
const password = "s3cret:@/é";

async function prepare(scope: Scope) {
  const { owner } = scope;
  const ca = await CertificateAuthority.create(scope, "ca");
  const { cert, key } = await ca.issue("localhost");
  const primary = await Postgres.create(scope, {
    settings: { ssl: "on", ssl_cert_file: cert, ssl_key_file: key },
    hba: ["hostssl shop app 127.0.0.1/32 scram-sha-256"],
  });
  await primary.sql(`CREATE ROLE app LOGIN PASSWORD '${password}'`);
  await primary.sql("CREATE DATABASE shop OWNER app");
  const urlOf = ({ port }: { port: number }, secret = password, root = ca.cert) =>
    `postgres://app:${encodeURIComponent(secret)}@localhost:${port}/shop?sslmode=verify-full&sslrootcert=${root}`;
  const run = (args: readonly string[], env = {}) => runCommand([binary, ...args], { owner, env });
  const client = (program: string, args: readonly string[], PGPASSWORD = password) =>
    mustRun([primary.program(program), ...args], { env: { PGPASSWORD } });
  const sql = async (url: string, text: string, secret = password) =>
    (await client("psql", ["-XAtc", text, url], secret)).trim();
  const state = { XDG_STATE_HOME: scope.makeDir("state") };
  /** Runs in an unwritable directory, without HOME. */
  const serve = async (args: readonly string[], env = {}) => {
    const port = await freePort();
    const argv = ["env", "-C/", "-uHOME", binary, "serve", ...args, `--port=${port}`] as const;
    const logPath = join(scope.dir, `pgpool-${port}.log`);
    const server = scope.start({ name: "pgpool", argv, env: { ...state, ...env }, owner, logPath });
    const url = `postgres://app@localhost:${port}/shop`;
    await server.untilReady(async () => server.log().includes(`ready at ${url}\n`));
    return { server, url };
  };
  return { primary, ca, urlOf, run, client, sql, serve };
}

const titleOf = (pid = 0) => readFileSync(`/proc/${pid}/cmdline`, "utf8");

test("a pools file gives reports a standby", async () => {
  await using scope = new Scope();
  const { primary, urlOf, sql, serve } = await prepare(scope);
  const standby = await primary.createStandby();
  const pools = join(scope.dir, "pools.ini");
  writeFileSync(pools, "[databases]\nreports = dbname=shop target=standby\n* =\n");
  const { url } = await serve(["-c", `pools_file=${pools}`, urlOf(primary), urlOf(standby)]);
  const report = "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY; SELECT inet_server_port()";
  expect(await sql(url.replace(/shop$/, "reports"), report)).toBe(`BEGIN\n${standby.port}`);
  expect(await sql(url, report)).toBe(`BEGIN\n${primary.port}`);
}, 120_000);

test("one URL serves pgbench, and survives a server restart, a reload and an upgrade", async () => {
  await using scope = new Scope();
  const { primary, urlOf, run, client, sql, serve } = await prepare(scope);
  const passfile = join(scope.dir, "pgpass");
  writeFileSync(passfile, `localhost:*:shop:app:${password.replace(":", "\\:")}`, { mode: 0o600 });
  scope.chownToOwner(passfile);
  const plain = await serve([urlOf(primary, "")], { PGPASSFILE: passfile });
  await client("pgbench", ["-i", plain.url]);
  expect(await client("pgbench", ["-c4", "-t10", "-Mprepared", plain.url])).toContain("40/40");
  expect(plain.server.log()).not.toContain("WARNING");
  await expect(sql(plain.url, "SELECT 1", "wrong")).rejects.toThrow(
    /FATAL.*password authentication failed for user "/,
  );
  await primary.stop();
  await expect(sql(plain.url, "SELECT 1")).rejects.toThrow(`port ${primary.port}`);
  await primary.start();
  await eventually(() => sql(plain.url, "SELECT 1"));

  const pidFile = `-cpid_file_name=${scope.dir}/pid`;
  scope.defer(async () => void (await run([pidFile, "-mi", "stop"])));
  const args = [urlOf(primary), pidFile, "-cworkers=2", "-crecovery_password=s3cret"];
  const { server, url } = await serve(args, { PGPOOL_PARAMS_DEFAULT_POOL_SIZE: "8" });
  expect(processTree(server.pid).map(titleOf).join()).not.toContain("s3cret");
  for (const command of ["reload", "upgrade"]) {
    expect(await run([command, pidFile])).toMatchObject({ code: 0 });
    expect(await sql(url, "PGPOOL SHOW default_pool_size")).toBe("8");
  }
  expect((await sql(url, "SHOW pool_status")) + server.log()).not.toContain("s3cret");
});

test("keyword/value and JDBC endpoints of one server, with hostaddr and root.crt", async () => {
  await using scope = new Scope();
  const { primary, ca, run, sql, serve } = await prepare(scope);
  const writer = `host=localhost hostaddr=127.0.0.1 port=${primary.port} dbname=shop user=app password='${password}' sslmode=verify-full`;
  const reader = `jdbc:postgresql://localhost:${primary.port}/shop?password=${encodeURIComponent(password)}&ssl=true`;
  const init = (...urls: string[]) =>
    run(["init", "-d", `${scope.dir}/conf`, ...urls], { HOME: scope.dir });
  expect((await init(writer)).stderr).toContain("sslrootcert");
  cpSync(ca.cert, join(scope.dir, ".postgresql/root.crt"));
  scope.chownToOwner(join(scope.dir, ".postgresql/root.crt"));
  expect((await init(writer.replace("localhost", "other.invalid"))).stderr).toContain(
    "Set the URL's host to",
  );
  expect(await init(writer, reader)).toMatchObject({ code: 0 });
  expect(readFileSync(`${scope.dir}/conf/pgpool.conf`, "utf8")).toContain("ALWAYS_PRIMARY");
  expect(readFileSync(`${scope.dir}/conf/pgpool.conf`, "utf8")).toMatch(/^auto_prepare = '?on/m);

  const pidFile = `-cpid_file_name=${scope.dir}/pid`;
  scope.defer(async () => void (await run([pidFile, "-mi", "stop"])));
  const { server, url } = await serve([writer, reader, pidFile, "-cworkers=2"], {
    PGSSLROOTCERT: ca.cert,
  });
  expect(processTree(server.pid).map(titleOf).join()).not.toContain("s3cret");
  for (const command of ["upgrade", "reload"]) {
    expect(await run([command, pidFile])).toMatchObject({ code: 0 });
    expect(await sql(url, "PGPOOL SHOW backend_flag0")).toContain("ALWAYS_PRIMARY");
    await sql(url, `CREATE TABLE after_${command} AS SELECT 1`);
    expect(await sql(url, `SELECT * FROM after_${command}`)).toBe("1");
  }
  expect(server.log().match(/lead to one server/g)).toHaveLength(1);
  expect(server.log()).not.toContain("s3cret");
});

test("with several URLs, the primary is detected and restarted servers return", async () => {
  await using scope = new Scope();
  const { primary, urlOf, run, sql, serve } = await prepare(scope);
  const standby = await primary.createStandby({ hot_standby_feedback: "on" });
  const urls = [urlOf(standby), urlOf(primary)];
  const { url, server } = await serve([
    ...urls,
    "-cbackend_weight1=0",
    "-chealth_check_period=1",
    "-chealth_check_max_retries=0",
  ]);
  const readsFrom = ({ port }: Postgres) =>
    eventually(
      async () => (await sql(url, "SELECT inet_server_port() FROM t LIMIT 1")) === `${port}`,
    );
  await sql(url, "CREATE TABLE t AS SELECT 1 AS n");
  await readsFrom(standby);
  expect(await sql(url, "PGPOOL SHOW load_balance_transactions")).toBe("read_only");
  expect(await sql(url, "PGPOOL SHOW load_balance_policy")).toBe("adaptive");
  expect(server.log()).not.toContain("WARNING");
  expect(await sql(url, "PGPOOL SHOW read_consistency")).toBe("strict");

  const directory = join(scope.dir, "conf");
  await run(["init", "-d", directory, `-cport=${await freePort()}`, ...urls]);
  expect(await run(["doctor", "-f", join(directory, "pgpool.conf")])).toMatchObject({ code: 0 });

  for (const stopped of [standby, primary]) {
    await stopped.stop();
    // Not SHOW pool_nodes: logins wait while there is no primary.
    await eventually(() => server.log().includes(`done. shutdown host localhost(${stopped.port})`));
    await stopped.start();
    await eventually(() => sql(url, "INSERT INTO t VALUES (2)"));
    await readsFrom(standby);
  }
  expect(await standby.isInRecovery()).toBe(true);

  await standby.stop();
  const degraded = await serve([...urls, ...fastChecks, "-cbackend_weight1=0"]);
  expect(await sql(degraded.url, "INSERT INTO t VALUES (3)")).toBe("INSERT 0 1");
  await standby.start();
  await eventually(
    async () =>
      (await sql(degraded.url, "SELECT inet_server_port() FROM t LIMIT 1")) === `${standby.port}`,
  );
});

test("bad input changes nothing; init writes private files that a daemon runs", async () => {
  await using scope = new Scope();
  const { primary, urlOf, run, sql } = await prepare(scope);
  const [directory, port] = [join(scope.dir, "conf"), await freePort()];
  const init = ["init", "-d", directory, `-cport=${port}`];
  const otherCa = await CertificateAuthority.create(scope, "other");
  for (const [url, cause] of [
    [urlOf(primary, "s3cret2"), "password authentication failed"],
    [urlOf(primary, ""), "requires a password"],
    [urlOf(primary, password, otherCa.cert), "TLS handshake failed"],
    [urlOf({ port }), "refused"],
  ] as const) {
    for (const command of [["serve", `-cport=${port}`], init]) {
      const { code, stderr } = await run([...command, url]);
      expect(code).not.toBe(0);
      expect(stderr).toMatch(new RegExp(`^.*${cause}.*\n.*HINT.*\n$`));
      expect(stderr).not.toContain("s3cret");
    }
  }
  expect(existsSync(directory)).toBe(false);
  const { stderr } = await run([...init, urlOf(primary, password, otherCa.cert)]);
  expect(stderr.match(/Set .*?sslrootcert/g)).toEqual(["Set the URL's sslrootcert"]);
  expect((await run(["serve", urlOf(primary), `-cport=${primary.port}`])).stderr).toContain(
    "-c port=",
  );

  const urlFile = join(scope.dir, "urls");
  for (const [text, cause] of [
    [undefined, "could not read URL file"],
    ["\n", "is empty"],
    [`${urlOf(primary)}\r\ns3cret\n`, `line 2 of "${urlFile}" is not a connection URL`],
  ] as const) {
    if (text !== undefined) writeFileSync(urlFile, text);
    const { code, stderr } = await run(["serve", `-cport=${port}`, "--url-file", urlFile]);
    expect(code).toBe(3);
    expect(stderr).toContain(cause);
    expect(stderr).not.toContain("s3cret");
  }

  writeFileSync(join(scope.makeDir("conf"), "pool_passwd"), "");
  expect((await run([...init, urlOf(primary)])).stderr).toContain("already exists");
  expect(readdirSync(directory)).toEqual(["pool_passwd"]);
  rmSync(directory, { recursive: true });
  expect(await run([...init, urlOf(primary)])).toMatchObject({ code: 0 });
  const modes = readdirSync(directory).map((name) => statSync(join(directory, name)).mode & 0o777);
  expect(modes).toEqual([0o600, 0o600, 0o600, 0o600, 0o600]);

  const file = `-f${directory}/pgpool.conf`;
  expect((await run(["check", file])).stdout).toContain("no errors, no warnings");
  for (const tool of ["check", "doctor"]) {
    expect((await run([tool, file, "-cprot=1"])).stdout).toContain('parameter "prot"');
  }
  scope.defer(async () => void (await run([file, "-mi", "stop"])));
  expect(await run([file, "-cdefault_pool_size=7", "-crecovery_password=s3cret"])).toMatchObject({
    code: 0,
  });
  const url = `postgres://app@localhost:${port}/shop`;
  for (const name of ["status", "node_info", "reconnect", "statements", "blocked_statements"]) {
    expect(await run(["pcp", name, file])).toMatchObject({ code: 0, stderr: "" });
  }
  // A second instance with the same files finds the PCP socket in use.
  const second = [file, `-cport=${await freePort()}`, "-cpid_file_name=second.pid"];
  scope.defer(async () => void (await run([...second, "-mi", "stop"])));
  expect(await run(["check", ...second])).toMatchObject({ code: 0 });
  expect((await run([...second, "-cpcp_required=on"])).stderr).toContain("failed to bind");
  expect(await run(second)).toMatchObject({ code: 0 });
  for (const command of ["doctor", "reload", "upgrade"]) {
    expect(await run([command, file])).toMatchObject({ code: 0 });
    expect(await sql(url, "PGPOOL SHOW default_pool_size")).toBe("7");
  }
  await expect(sql(url, "SELECT 1", "wrong")).rejects.toThrow("authentication failed");
  expect(titleOf(parsePid(readFileSync(`${directory}/pgpool.pid`, "utf8")))).not.toContain(
    "s3cret",
  );
});

const fastChecks = [
  "-chealth_check_period=1",
  "-chealth_check_max_retries=0",
  "-csr_check_period=1",
];

test("a former primary is detached at startup and never takes writes", async () => {
  await using scope = new Scope();
  const { primary: former, urlOf, run, sql, serve } = await prepare(scope);
  const promoted = await former.createStandby();
  await promoted.promote();
  const urls = [urlOf(former), urlOf(promoted)];
  const pidFile = `-cpid_file_name=${scope.dir}/pid`;
  const { url, server } = await serve([...urls, ...fastChecks, pidFile]);
  await eventually(() => server.log().includes("detaching node 0: it is a former primary"));
  await run(["init", "-d", `${scope.dir}/conf`, `-cport=${new URL(url).port}`, pidFile, ...urls]);
  expect((await run(["doctor", `-f${scope.dir}/conf/pgpool.conf`])).stdout).toMatch(
    /reattached\s+automatically/,
  );
  await promoted.stop();
  await eventually(() => server.log().includes(`done. shutdown host localhost(${promoted.port})`));
  await promoted.start();
  await eventually(() => sql(url, "CREATE TABLE t ()"));
  expect(await sql(urlOf(promoted), "SELECT count(*) FROM t")).toBe("0");
});

test("after a failover and a restart, a former primary gets no writes until it is restored", async () => {
  await using scope = new Scope();
  const { primary: former, urlOf, sql, serve } = await prepare(scope);
  const [promoted, standby] = [await former.createStandby(), await former.createStandby()];
  await standby.stop();
  const urls = [urlOf(former), urlOf(promoted), urlOf(standby)];
  const first = await serve([...urls, ...fastChecks]);
  expect(first.server.log()).toContain("no record of this cluster's primary");
  await former.stop();
  await promoted.promote();
  await eventually(() => sql(first.url, "CREATE TABLE t ()"));
  await eventually(() => readdirSync(join(scope.dir, "state/pgpool")).length === 2);
  await first.server.stop("SIGKILL");
  await promoted.stop();
  await former.start();

  const second = await serve([...urls.toReversed(), ...fastChecks]);
  expect(second.server.log()).toMatch(/only a former primary is writable.*--discard-status/s);
  await eventually(() => second.server.log().includes("detaching node 2: it is a former primary"));
  await promoted.start();
  await eventually(() => sql(second.url, "INSERT INTO t DEFAULT VALUES"));
  expect(await promoted.value("SELECT count(*) FROM t", "shop")).toBe("1");
  await second.server.stop("SIGINT");

  // Without a record, a standby that has followed the promotion reveals it.
  standby.configure({
    primary_conninfo: `host=${promoted.socketDir} port=${promoted.port} user=postgres`,
  });
  await standby.start();
  await standby.catchUpWith(promoted);
  await standby.stop();
  await promoted.stop();
  await standby.start();
  const elsewhere = await serve([...urls, ...fastChecks], { XDG_STATE_HOME: scope.makeDir("new") });
  await eventually(() => elsewhere.server.log().includes("detaching node 0: it is a former"));
  await elsewhere.server.stop("SIGINT");
  await standby.stop();

  const restored = await serve([...urls, "--discard-status"]);
  expect(await sql(restored.url, "CREATE TABLE restored ()")).toBe("CREATE TABLE");
});

test("an unrelated cluster is refused at startup, and is no failover target later", async () => {
  await using scope = new Scope();
  const { primary, urlOf, run, sql, serve } = await prepare(scope);
  const other = await Postgres.create(scope);
  await other.sql("CREATE ROLE app LOGIN");
  await other.sql("CREATE DATABASE shop OWNER app");
  const [own = "", foreign = ""] = [primary, other].map((each) => urlOf(each).split("?")[0]);
  const init = async (...urls: string[]) => (await run(["init", "-d", scope.dir, ...urls])).stderr;
  expect(await init(own, foreign)).toContain("different system identifiers");
  expect(await init("--failover", own, own.replace("localhost", "127.0.0.1"))).toContain(
    "both primaries",
  );
  await other.stop();
  const { url, server } = await serve([own, foreign, ...fastChecks]);
  await other.start();
  await primary.stop();
  await eventually(() => server.log().includes(`done. shutdown host localhost(${primary.port})`));
  const write = eventually(() => sql(url, "CREATE TABLE t ()"));
  await primary.start();
  await write;
  expect(await sql(own, "SELECT count(*) FROM t")).toBe("0");
});

test("without WAL functions, the settings in the log hint load balance reads", async () => {
  await using scope = new Scope();
  const { primary, urlOf, sql, serve } = await prepare(scope);
  await primary.sql("REVOKE ALL ON FUNCTION pg_current_wal_lsn() FROM PUBLIC", "shop");
  const standby = await primary.createStandby();
  const settings = ["-cread_consistency=eventual", "-cdelay_threshold=0", "-cbackend_weight0=0"];
  const { url, server } = await serve([urlOf(primary), urlOf(standby), ...settings]);
  expect(server.log()).toContain("read_consistency = eventual and delay_threshold = 0");
  await eventually(async () => (await sql(url, "SELECT inet_server_port()")) === `${standby.port}`);
});

test("with a missing or empty default file, the error shows how to serve DATABASE_URL", async () => {
  await using scope = new Scope();
  const installed = join(scope.makeDir("bin"), "pgpool");
  const defaultFile = join(scope.makeDir("etc"), "pgpool.conf");
  copyFileSync(binary, installed);
  const env = { DATABASE_URL: "postgres://app:s3cret@localhost/shop" };
  for (const cause of ["No such file", "no PostgreSQL server is defined"]) {
    const { code, stderr } = await runCommand([installed, "serve"], { owner: scope.owner, env });
    expect(code).toBe(3);
    expect(stderr).toContain(cause);
    expect(stderr).toContain('run: pgpool serve "$DATABASE_URL"');
    expect(stderr).not.toContain("s3cret");
    writeFileSync(defaultFile, "");
  }
});

test("misplaced URLs and bad TLS options are explained", async () => {
  await using scope = new Scope();
  const stderrOf = async (...args: string[]) => (await runCommand([binary, ...args])).stderr;
  const url = `postgres://app:s3cret@localhost:${await freePort()}/shop`;
  for (const args of [
    ["serve", "-f"],
    ["doctor", "-f"],
    ["doctor", "-d"],
  ]) {
    const stderr = await stderrOf(...args, url);
    expect(stderr).toContain("pgpool init URL");
    expect(stderr).not.toContain("s3cret");
  }
  const init = ["init", "--no-connect", "-d", scope.dir];
  expect(await stderrOf(...init, `${url}?sslmode=verify`)).toContain("Available values: disable,");
  expect(await stderrOf(...init, `${url}?sslrootcert=${scope.dir}/ca`)).toContain(
    'ca" does not exist',
  );
});

test("import resolves TLS paths against the directory of pgbouncer.ini", async () => {
  await using scope = new Scope();
  const ini = join(scope.dir, "pgbouncer.ini");
  writeFileSync(
    ini,
    "[databases]\n* = host=localhost\n[pgbouncer]\nserver_tls_sslmode = verify-ca\nserver_tls_ca_file = ca.pem\n",
  );
  await mustRun([binary, "import", "-d", `${scope.dir}/out`, ini]);
  expect(readFileSync(`${scope.dir}/out/pgpool.conf`, "utf8")).toContain(`${scope.dir}/ca.pem`);
});

for (const signal of ["SIGINT", "SIGKILL"] as const)
  test(`the npm launcher hides passwords, and ${signal} causes a fast shutdown`, async () => {
    await using scope = new Scope();
    const { urlOf, primary } = await prepare(scope);
    const script = join(import.meta.dir, "../../../bin/pgpool.js");
    const argv = ["node", script, "serve", urlOf(primary), `-cport=${await freePort()}`] as const;
    const launcher = scope.start({
      name: "launcher",
      argv,
      logPath: join(scope.dir, "launcher.log"),
    });
    await launcher.untilReady(async () => launcher.log().includes("ready at"));
    const pids = processTree(launcher.pid);
    expect(pids.map(titleOf).join()).not.toContain("s3cret");
    // Like Ctrl-C, SIGINT goes to the whole process group at once.
    process.kill(signal === "SIGINT" ? -launcher.pid : launcher.pid, signal);
    await eventually(() => launcher.end && launcher.log().includes("shutting down by signal 2"));
    expect(launcher.log()).not.toContain("by signal 3");
  });
