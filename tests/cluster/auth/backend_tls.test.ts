/** backend_ssl* against PostgreSQL. */

import { afterAll, beforeAll, expect, test } from "bun:test";
import { writeFileSync } from "node:fs";
import { CertificateAuthority } from "../harness/certificate_authority.ts";
import {
  cancelRequest,
  eventually,
  Pgpool,
  type PgpoolOptions,
  Postgres,
  RawClient,
  runCommand,
  Scope,
  type ServerCertificate,
} from "../harness/harness.ts";

let scope: Scope;
let ca: CertificateAuthority;
let otherCa: CertificateAuthority;
let trusted: ServerCertificate;
let untrusted: ServerCertificate;
let server: Postgres;
let plainStandby: Postgres;

beforeAll(async () => {
  scope = new Scope();
  scope.chownToOwner(scope.dir);
  [ca, otherCa] = [
    await CertificateAuthority.create(scope, "ca"),
    await CertificateAuthority.create(scope, "other"),
  ];
  [trusted, untrusted] = [await ca.issue("by_cert"), await otherCa.issue("by_cert")];
  const { cert, key } = await ca.issue("localhost");
  const settings = { ssl: "on", ssl_cert_file: cert, ssl_key_file: key, ssl_ca_file: ca.cert };
  server = await Postgres.create(scope, { settings });
  for (const role of ["either", "tls_only", "plain_only", "by_cert"])
    await server.createRole(role, "secret");
  plainStandby = await server.createStandby({ ssl: "off" });
  await server.setHba([
    "local all all trust",
    "host all,replication postgres all trust",
    "host all either all scram-sha-256",
    "hostssl all tls_only all scram-sha-256",
    "hostnossl all plain_only all scram-sha-256",
    "hostssl all by_cert all cert",
  ]);
}, 300_000);

afterAll(() => scope.close());

const start = (
  mine: Scope,
  config: NonNullable<PgpoolOptions["config"]>,
  options: Partial<PgpoolOptions> = {},
) => Pgpool.create(mine, { backends: [server], config, ...options });

/** "t" or "f" for the server connection, or psql's error. */
async function encryption(
  { host, port }: Pgpool,
  user = "either",
  env = {},
  database = "test",
): Promise<string> {
  const sql = "SELECT ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()";
  const url = `postgres://${user}:secret@${host}:${port}/${database}`;
  const { stdout, stderr } = await runCommand(["psql", "-XAtwc", sql, url], { env });
  return (stdout || stderr).trim();
}

const rejected = expect.stringContaining("no pg_hba.conf entry");
const verifyFull = () => ({ backend_sslmode: "verify-full", backend_sslrootcert: ca.cert });
const presenting = ({ cert, key }: ServerCertificate) => ({
  backend_sslcert: cert,
  backend_sslkey: key,
});

test.each([
  ["disable", ["f", rejected, "f"]],
  ["allow", ["f", "t", "f"]],
  ["prefer", ["t", "t", "f"]],
  ["require", ["t", "t", rejected]],
])("%s negotiates as libpq does", async (backend_sslmode, expected) => {
  await using mine = new Scope();
  const pgpool = await start(mine, { backend_sslmode });
  const users = ["either", "tls_only", "plain_only"];
  expect(await Promise.all(users.map((user) => encryption(pgpool, user)))).toEqual(expected);
});

test.each([1, 2])(
  "nodes and entries override the TLS defaults with %d workers",
  async (workers) => {
    await using mine = new Scope();
    const pools_file = `${mine.dir}/pools.ini`;
    const target = `host=localhost port=${server.port} dbname=test`;
    const entries = [
      "test =",
      `plain = ${target} sslmode=disable`,
      `verified = ${target} sslmode=verify-full sslrootcert=${ca.cert}`,
      `wrong = ${target} sslmode=verify-full sslrootcert=${otherCa.cert}`,
    ];
    writeFileSync(pools_file, `[databases]\n${entries.join("\n")}\n`);
    const config = {
      workers,
      load_balance_mode: false,
      pools_file,
      backend_sslmode: "disable",
      backend_sslmode0: "require",
    };
    const pgpool = await start(mine, config, { backends: [server, plainStandby] });
    const via = (database: string) => encryption(pgpool, "postgres", {}, database);
    const failed = expect.stringContaining("certificate verification failed");
    expect(await Promise.all(["test", "plain", "verified", "wrong"].map(via))).toEqual([
      "t",
      "f",
      "t",
      failed,
    ]);
  },
);

test("a reload that changes a node's sslmode replaces pooled connections", async () => {
  await using mine = new Scope();
  const pgpool = await start(mine, { pool_mode: "transaction", backend_sslmode0: "disable" });
  expect(await encryption(pgpool, "postgres")).toBe("f");
  pgpool.reload({ backend_sslmode0: "require" });
  await eventually(async () => (await encryption(pgpool, "postgres")) === "t");
});

test("required channel binding accepts only SCRAM-SHA-256-PLUS", async () => {
  await using mine = new Scope();
  const pools_file = `${mine.dir}/pools.ini`;
  const entry = `bound = host=localhost port=${server.port} dbname=test channel_binding=require\n`;
  writeFileSync(pools_file, `[databases]\ntest =\n${entry}`);
  const pgpool = await start(mine, {
    pools_file,
    backend_sslmode: "prefer",
    allow_clear_text_frontend_auth: true,
  });
  const login = (user: string) => encryption(pgpool, user, {}, "bound");
  expect(await login("either")).toBe("t");
  expect(await login("postgres")).toMatch(/channel binding is required.*did not offer/s);
  expect(await login("plain_only")).toMatch(/channel binding is required.*no TLS/s);
});

test("require refuses a server without TLS", async () => {
  await using mine = new Scope();
  const pgpool = await start(mine, { backend_sslmode: "require" }, { backends: [plainStandby] });
  expect(await encryption(pgpool)).toContain("server does not support TLS");
});

test.each(["kernel", "bun", "node"])(
  "system CAs, client certificate and cancel on transport %s",
  async (transport) => {
    await using mine = new Scope();
    const config = {
      transport,
      backend_sslmode: "verify-full",
      ...presenting(trusted),
      pool_mode: "transaction",
    };
    const hba = ["host all by_cert 127.0.0.1/32 trust"];
    const pgpool = await start(mine, config, { hba, env: { SSL_CERT_FILE: ca.cert } });
    const client = await RawClient.connect(pgpool.tcp);
    const { key, error } = await client.login({ user: "by_cert", database: "test" });
    if (key === undefined) throw new Error(error?.M);
    const sleep = client.query("SELECT pg_sleep(60)");
    const sleepers = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'";
    await eventually(
      () => server.value(sleepers),
      (count) => count === "1",
      { what: "the query" },
    );
    const canceller = await RawClient.connect(pgpool.tcp);
    canceller.send(cancelRequest(key.pid, key.secret));
    await canceller.closed();
    expect((await sleep).errors[0]?.C).toBe("57014");
    expect(pgpool.log()).not.toMatch(/could not send cancel request/);
    await client.terminate();
  },
);

test.each([
  [
    "a wrong CA",
    () => ({ backend_sslrootcert: otherCa.cert }),
    /verification failed.*Set backend_sslrootcert/s,
  ],
  [
    "a wrong CA with auth_query",
    () => ({ backend_sslrootcert: "system", auth_user: "postgres", pool_mode: "transaction" }),
    /verification failed.*Set backend_sslrootcert/s,
  ],
  [
    "a wrong client certificate",
    () => presenting(untrusted),
    /rejected the TLS handshake.*backend_sslcert must/s,
  ],
])("%s is reported and causes no failover", async (_, error, message) => {
  await using mine = new Scope();
  const checks = {
    health_check_period: 1,
    health_check_user: "postgres",
    failover_on_backend_error: true,
  };
  const config = { ...verifyFull(), ...checks, ...error() };
  const pgpool = await start(mine, config, { backends: [server, plainStandby] });
  expect(await encryption(pgpool)).toMatch(message);
  await pgpool.logged(message);
  await pgpool.logged(/health check of node 0 could not log in, but the server is reachable/);
  expect(pgpool.status()).not.toContain("down");
  pgpool.reload({ ...verifyFull(), ...presenting(trusted) });
  await eventually(
    () => encryption(pgpool, "postgres"),
    (ssl) => ssl === "t",
    { what: "recovery" },
  );
});

test("check --connect and doctor verify the server", async () => {
  await using mine = new Scope();
  const pgpool = await start(mine, verifyFull(), { startLater: true });
  const run = (...args: string[]) => runCommand([pgpool.argv[0], ...args, "-f", pgpool.configPath]);
  expect(await run("check", "--connect")).toMatchObject({ code: 0 });
  pgpool.writeFiles({ backend_sslrootcert: otherCa.cert });
  for (const { code, stdout, stderr } of [await run("check", "--connect"), await run("doctor")]) {
    expect(stdout + stderr).toContain("backend_sslrootcert");
    expect(code).not.toBe(0);
  }
});

test("a reload replaces the pooled connections of workers", async () => {
  await using mine = new Scope();
  const pgpool = await start(mine, { workers: 2, pool_mode: "transaction" });
  const several = async () =>
    (await Promise.all([1, 2, 3, 4].map(() => encryption(pgpool, "postgres")))).join("");
  expect(await several()).toBe("ffff");
  pgpool.reload(verifyFull());
  await eventually(several, (ssl) => ssl === "tttt", { what: "encrypted connections" });
});

test("SCRAM with TLS to the server only", async () => {
  await using mine = new Scope();
  const pgpool = await start(
    mine,
    { ...verifyFull(), auth_user: "postgres" },
    { passwd: ["either:TEXTsecret"] },
  );
  expect([await encryption(pgpool), await encryption(pgpool, "tls_only")]).toEqual(["t", "t"]);
});

test("SCRAM with TLS to the client only", async () => {
  await using mine = new Scope();
  const config = {
    ssl: true,
    ssl_cert: trusted.cert,
    ssl_key: trusted.key,
    backend_sslmode: "disable",
    workers: 2,
  };
  const pgpool = await start(mine, config, { passwd: ["either:TEXTsecret"] });
  expect(await encryption(pgpool, "either", { PGCHANNELBINDING: "require" })).toBe("f");
  expect(await encryption(pgpool, "plain_only", { PGSSLMODE: "require" })).toBe("f");
});
