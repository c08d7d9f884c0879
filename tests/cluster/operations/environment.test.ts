/** Slow, full or missing dependencies: files, helper programs, DNS and admin clients. */
import { afterAll, beforeAll, expect } from "bun:test";
import { X509Certificate } from "node:crypto";
import {
  appendFileSync,
  chmodSync,
  closeSync,
  constants,
  existsSync,
  openSync,
  readFileSync,
  rmSync,
  writeFileSync,
} from "node:fs";
import { join } from "node:path";
import { connect } from "node:tls";
import {
  cString,
  eventually,
  frame,
  freePort,
  mustRun,
  Pgpool,
  type PgpoolOptions,
  Postgres,
  pcpAdmin,
  RawClient,
  runCommand,
  Scope,
  serverCertificate,
  superuser,
  testNeeding,
} from "../harness/harness.ts";

const test = await testNeeding("dist/pgpool", "postgres");
const tlsTest = await testNeeding("dist/pgpool", "postgres", "openssl");
const limitTest = await testNeeding("dist/pgpool", "postgres", "prlimit");
const rootTest = await testNeeding("dist/pgpool", "postgres", "psql", "root");

let scope: Scope;
let server: Postgres;

beforeAll(async () => {
  scope = new Scope();
  server = await Postgres.create(scope);
}, 300_000);
afterAll(() => scope.close());

const create = (own: Scope, options: Partial<PgpoolOptions>) =>
  Pgpool.create(own, { backends: [server], pcpUsers: [pcpAdmin], ...options });

const trust = "host all all 127.0.0.1/32 trust";
const authorization = `Basic ${btoa("admin:secret")}`;
const operator = { user: superuser, database: "pgpool" };

test("while startup waits for servers, HTTP responds and signals are deferred", async () => {
  await using own = new Scope();
  const [port, patroniPort] = [await freePort(), await freePort()];
  const config = {
    http_port: port,
    cluster_source: "patroni",
    patroni_endpoints: `http://127.0.0.1:${patroniPort}`,
  };
  const pgpool = await create(own, { backends: [], config });
  await pgpool.logged(/could not query cluster_source/);
  pgpool.signal("SIGUSR1");
  pgpool.signal("SIGHUP");
  await pgpool.logged(/reload config files/);
  const ask = async (word: string) =>
    (await fetch(`http://127.0.0.1:${port}/health/${word}`)).status;
  expect([await ask("live"), await ask("ready")]).toEqual([200, 503]);
  expect(await pgpool.stop()).toBe("exit 0");
});

tlsTest("a reload during startup runs afterwards", async () => {
  await using own = new Scope();
  const { key, cert } = await serverCertificate(scope);
  const command = "kill -HUP $PPID; echo unused";
  const config = { ssl: true, ssl_key: key, ssl_cert: cert, ssl_passphrase_command: command };
  const pgpool = await create(own, { config });
  await pgpool.logged(/reload config files/);
  await pgpool.untilServing();
});

tlsTest("HTTP gets a new certificate without its token file, and answers the reload", async () => {
  await using own = new Scope();
  const port = await freePort();
  const [first, second] = [await serverCertificate(scope), await serverCertificate(own)];
  const http = { http_port: port, http_listen_addresses: "*", http_token_file: "tokens" };
  const config = { ...http, ssl: true, ssl_key: first.key, ssl_cert: first.cert };
  const pgpool = await create(own, { config, files: { tokens: "" } });
  await pgpool.untilServing();
  const shown = () =>
    new Promise<string>((resolve) => {
      const socket = connect({ host: "127.0.0.1", port, rejectUnauthorized: false }, () => {
        resolve(socket.getPeerCertificate().fingerprint256);
        socket.destroy();
      });
      socket.on("error", ({ message }) => resolve(message));
    });
  const printOf = (path: string) => new X509Certificate(readFileSync(path)).fingerprint256;

  pgpool.writeFiles({ ssl_key: second.key, ssl_cert: second.cert });
  const response = await fetch(`https://127.0.0.1:${port}/api/reload_config`, {
    method: "POST",
    headers: { authorization, "content-type": "application/json" },
    body: "{}",
    tls: { rejectUnauthorized: false },
  });
  expect(response.status).toBe(200);
  expect(await shown()).toBe(printOf(second.cert));

  pgpool.writeFiles();
  rmSync(join(pgpool.dir, "tokens"));
  pgpool.signal("SIGHUP");
  await eventually(shown, (print) => print === printOf(first.cert));
  expect(await pgpool.stop()).toBe("exit 0");
});

test("admins can log in, list clients and stop pgpool while DNS is unavailable", async () => {
  await using own = new Scope();
  // The resolver of glibc opens this file for a name without a dot, and waits there for ever.
  const aliases = join(own.dir, "aliases");
  await mustRun(["mkfifo", "-m", "666", aliases]);
  const port = await freePort();
  const named = ["one", "two", "three"].map((host) => ({ host, port: server.port }));
  const pgpool = await create(own, {
    backends: [server, ...named],
    hba: [trust],
    config: { admin_users: superuser, http_port: port, connect_timeout: 200 },
    env: { HOSTALIASES: aliases, UV_THREADPOOL_SIZE: "2" },
  });
  own.defer(() => pgpool.kill());
  await RawClient.session(pgpool.tcp, operator, (client) => client.rows("SHOW CLIENTS"));
  const signal = AbortSignal.timeout(10_000);
  const url = `http://127.0.0.1:${port}/api/node_count`;
  expect((await fetch(url, { headers: { authorization }, signal })).status).toBe(200);
  expect((await pgpool.pcp(["node-count"])).stdout).toBe("4\n");
  expect(await pgpool.stop("fast")).toBe("exit 0");
});

test("a fast stop does not wait for a login that waits for the DNS server", async () => {
  await using own = new Scope();
  const aliases = join(own.dir, "aliases");
  await mustRun(["mkfifo", "-m", "666", aliases]);
  // Each of these servers costs the login five seconds.
  const servers = Array.from({ length: 20 }, (_, n) => `silent${n}`).join(" ");
  const pgpool = await create(own, {
    hba: [`host all all 127.0.0.1/32 ldap ldapserver="${servers}" ldapprefix=cn=`],
    env: { HOSTALIASES: aliases },
  });
  own.defer(() => pgpool.kill());
  const login = RawClient.login(pgpool.tcp, { user: superuser, database: "test", password: "x" });
  const refused = login.catch(() => "refused");
  // The FIFO can be opened without waiting once the resolver reads it.
  const flags = constants.O_WRONLY | constants.O_NONBLOCK;
  const writer = await eventually(() => openSync(aliases, flags));
  own.defer(() => pgpool.kill().finally(() => closeSync(writer)));
  expect(await pgpool.stop("fast")).toBe("exit 0");
  expect(await refused).toBe("refused");
});

test("the console applies backpressure to a client that does not read", async () => {
  await using own = new Scope();
  const pgpool = await create(own, {
    hba: ["local all all trust", trust],
    config: { admin_users: superuser },
  });
  const client = await RawClient.login({ path: pgpool.socketPath }, operator);
  own.defer(() => client.destroy());
  const commands = ["DISABLE first", ...Array<string>(300).fill("SHOW CONFIG"), "DISABLE last"];
  client.pause();
  client.send(...commands.map((text) => frame("Q", cString(text))));
  await pgpool.logged(/DISABLE of database "first"/);
  await pgpool.untilServing();
  expect(pgpool.log()).not.toContain('DISABLE of database "last"');
  client.resume();
  for (const _ of commands) await client.until("Z");
  await pgpool.logged(/DISABLE of database "last"/);
});

rootTest("peer: a slow account lookup does not block other clients", async () => {
  await using own = new Scope();
  const bin = own.makeDir("bin", 0o777);
  chmodSync(bin, 0o777);
  const script = `touch ${bin}/asked; read name < ${bin}/answer; echo "$name:x:$2:0::/:"`;
  writeFileSync(join(bin, "getent"), `#!/bin/sh\n${script}\n`, { mode: 0o755 });
  await mustRun(["mkfifo", "-m", "666", join(bin, "answer")]);
  const env = { PATH: `${bin}:/usr/bin:/bin` };
  const pgpool = await create(own, { hba: ["local all all peer", trust], env });
  const to = `host=${pgpool.dir} port=${pgpool.port} user=${superuser} dbname=test`;
  const owner = { name: "stranger", uid: 47_110, gid: 47_110 };
  const stranger = runCommand(["psql", "-XAt", "-c", "SELECT 7", to], { owner });
  await eventually(() => existsSync(join(bin, "asked")));
  try {
    await pgpool.sql("SELECT 1");
  } finally {
    writeFileSync(join(bin, "answer"), `${superuser}\n`);
  }
  expect((await stranger).stdout).toBe("7\n");
});

limitTest("pool_passwd and log files are opened once file descriptors are available", async () => {
  await using own = new Scope();
  const pgpool = await create(own, {
    hba: ["host all all 127.0.0.1/32 md5"],
    passwd: [`${superuser}:TEXTsecret`],
    config: {
      workers: 1,
      logging_collector: true,
      log_directory: "logs",
      log_filename: "log",
      log_rotation_size: 1,
      log_statement: true,
    },
  });
  const login = { user: superuser, database: "test", password: "secret" };
  const early = await RawClient.connect(pgpool.tcp);
  own.defer(() => early.destroy());
  await RawClient.session(pgpool.tcp, login, async (client) => {
    const limit = (files: number) =>
      mustRun(["prlimit", `--pid=${pgpool.pid}`, `--nofile=${files}:`]);
    const logMuch = () => client.rows(`SELECT 1 /* ${"x".repeat(2000)} */`);
    await limit(3);
    appendFileSync(join(pgpool.dir, "pool_passwd"), "ann:TEXTsecret\n");
    expect((await early.login(login)).error).toBeDefined();
    for (const _ of [1, 2]) await logMuch();
    await limit(1024);
    rmSync(join(pgpool.dir, "logs", "log"));
    for (const _ of [1, 2]) await logMuch();
  });
  expect(existsSync(join(pgpool.dir, "logs", "log"))).toBe(true);
  await RawClient.session(pgpool.tcp, login, (client) => client.rows("SELECT 1"));
});

/** Runs a program whose files cannot grow beyond so many blocks, as on a full disk. */
const runWithRoom = (blocks: number, argv: readonly string[]) =>
  runCommand(["sh", "-c", `trap "" XFSZ; ulimit -f ${blocks}; exec "$@"`, "sh", ...argv]);

test("a start on a full disk leaves no empty pid file, which would prevent the next", async () => {
  await using own = new Scope();
  const pgpool = await create(own, { startLater: true });
  const { code, stderr } = await runWithRoom(0, pgpool.argv);
  expect([code, stderr]).toEqual([3, expect.stringContaining("could not open pid file")]);
  expect(existsSync(join(pgpool.dir, "pgpool.pid"))).toBe(false);
});

test("pg_enc on a full disk leaves pool_passwd as it was", async () => {
  await using own = new Scope();
  const passwd = ["ann:TEXTshort", "bob:TEXTsecret"];
  const pgpool = await create(own, { passwd, key: "the key", startLater: true });
  const files = ["-f", pgpool.configPath, "-k", join(pgpool.dir, ".pgpoolkey")];
  const words = ["enc", "-m", ...files, "-u", "ann", "long".repeat(500)];
  expect((await runWithRoom(1, [pgpool.program.path, ...words])).code).toBe(1);
  expect(readFileSync(join(pgpool.dir, "pool_passwd"), "utf8")).toBe(`${passwd.join("\n")}\n`);
});
