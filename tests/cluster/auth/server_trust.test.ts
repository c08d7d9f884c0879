/** Without a credential, pgpool admits only the clients that the server would admit directly. */
import { expect } from "bun:test";
import { chmodSync, existsSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { CertificateAuthority } from "../harness/certificate_authority.ts";
import {
  eventually,
  freePort,
  mustRun,
  ourBinary,
  Pgpool,
  type PgpoolOptions,
  Postgres,
  RawClient,
  runCommand,
  Scope,
  testNeeding,
} from "../harness/harness.ts";
import { findCondaPostgres } from "../harness/postgres.ts";
import { serveUrls } from "../harness/url_start.ts";

const test = await testNeeding("dist/pgpool", "postgres", "openssl", "psql");
const newestTest = await testNeeding("postgres (conda-forge)", "dist/pgpool", "psql");
const program = ourBinary()?.path ?? "";

function commands(scope: Scope) {
  const serve = async (urls: string[], ...settings: string[]) => {
    const { port } = await serveUrls(scope, { program, urls, settings });
    return async (login: string, sql = "SELECT current_user") => {
      const argv = ["psql", "-XAtwc", sql, `host=127.0.0.1 port=${port} ${login}`] as const;
      const { stdout, stderr } = await runCommand(argv);
      return (stdout + stderr).trim();
    };
  };
  const expectRefusal = async (url: string, cause: string) => {
    const directory = join(scope.dir, "refused");
    for (const command of [["serve"], ["init", "-d", directory]]) {
      const argv = [program, ...command, `-cport=${await freePort()}`, url] as const;
      const { code, stderr } = await runCommand(argv, { owner: scope.owner, deadlineMs: 20_000 });
      expect(stderr).toMatch(new RegExp(`clients need a password.*${cause}.*PGPASSWORD`, "s"));
      expect(code).not.toBe(0);
    }
    expect(existsSync(directory)).toBe(false);
  };
  return { serve, expectRefusal };
}

/** The PROXY protocol gives clients their addresses. */
async function startWithoutHba(
  scope: Scope,
  host: string,
  { port }: Postgres,
  options: Omit<PgpoolOptions, "backends">,
) {
  const config = { proxy_protocol_addresses: "127.0.0.1/32", ...options.config };
  const pgpool = await Pgpool.create(scope, { ...options, backends: [{ host, port }], config });
  const login = async (address: string, user: string, password = "wrong") => {
    const client = await RawClient.connect(pgpool.tcp);
    client.send(Buffer.from(`PROXY TCP4 ${address} 127.0.0.1 40000 ${pgpool.port}\r\n`));
    const { error } = await client.login({ user, database: "test", password });
    if (error === undefined) return await client.during(async () => "admitted");
    client.destroy();
    return `${error.C}: ${error.M}`;
  };
  return { pgpool, login };
}

for (const pool_mode of ["session", "transaction"]) {
  test(`without pool_hba.conf, the server must trust the client's address (${pool_mode})`, async () => {
    await using scope = new Scope();
    const own = "host all all 127.0.0.1/32 trust";
    const server = await Postgres.create(scope, {
      hba: [
        own,
        "host all all 192.0.2.9/32 reject",
        "host test +staff 192.0.2.0/24 trust",
        "host other all 198.51.100.0/24 trust",
        "host all all all scram-sha-256",
      ],
    });
    await server.sql(`CREATE ROLE staff; CREATE ROLE app LOGIN IN ROLE staff;
      CREATE ROLE guest LOGIN; CREATE ROLE monitor LOGIN`);
    const { login } = await startWithoutHba(scope, server.host, server, {
      config: { pool_mode, sr_check_user: "monitor", sr_check_database: "test" },
      passwd: ["guest:TEXTstored"],
    });
    const untrusted = expect.stringMatching(/^28000.*pg_hba.conf does not trust host/);
    // The following clients find this one's connection in the pool.
    expect(await login("127.0.0.1", "app")).toBe("admitted");
    expect(await login("192.0.2.1", "app")).toContain("may not read pg_hba_file_rules");
    expect(await login("192.0.2.1", "postgres")).toEqual(untrusted);

    await server.sql(`GRANT SELECT ON pg_hba_file_rules TO monitor;
      GRANT EXECUTE ON FUNCTION pg_hba_file_rules() TO monitor`);
    await eventually(async () => (await login("192.0.2.1", "app")) === "admitted");
    for (const address of ["192.0.2.9", "198.51.100.1", "127.0.0.2"])
      expect(await login(address, "app")).toEqual(untrusted);
    expect(await login("192.0.2.1", "guest")).toStartWith("28P01");
    expect(await login("192.0.2.1", "guest", "stored")).toBe("admitted");

    await server.setHba([own]);
    await eventually(async () => (await login("192.0.2.1", "app")) !== "admitted");
    expect(await login("127.0.0.1", "app")).toBe("admitted");
  }, 120_000);
}

test("pgpool's certificate and stored passwords admit no client", async () => {
  await using scope = new Scope();
  const { serve, expectRefusal } = commands(scope);
  const ca = await CertificateAuthority.create(scope, "ca");
  const [own, client] = [await ca.issue("localhost"), await ca.issue("app")];
  const primary = await Postgres.create(scope, {
    settings: { ssl: "on", ssl_cert_file: own.cert, ssl_key_file: own.key, ssl_ca_file: ca.cert },
    hba: ["hostssl all app 127.0.0.1/32 cert"],
  });
  await primary.createRole("app", "stored");
  const standby = await primary.createStandby();
  const urlOf = ({ port }: Postgres, user = "app") =>
    `postgres://${user}@127.0.0.1:${port}/test?sslmode=require&sslcert=${client.cert}&sslkey=${client.key}`;
  const app = "user=app dbname=test";
  await expectRefusal(urlOf(primary), "client certificate");
  const withPassword = await serve([urlOf(primary, "app:chosen")]);
  expect(await withPassword(`${app} password=chosen`)).toBe("app");
  expect(await withPassword(app)).toContain("no password supplied");

  const trust = "hostssl test app 127.0.0.1/32 trust";
  await primary.setHba([trust, "hostssl all app 127.0.0.1/32 cert"]);
  await standby.setHba([trust]);
  const urls = [urlOf(primary), urlOf(standby)];
  const psql = await serve(urls, "backend_weight0=0", "admin_users=app");
  const inSession = await serve([urlOf(primary)], "pool_mode=session", "workers=2");
  const servedBy = ({ port }: Postgres) =>
    eventually(async () => (await psql(app, "SELECT inet_server_port()")) === `${port}`);
  await servedBy(standby);
  expect(await inSession(app)).toBe("app");
  expect(await psql("user=app dbname=postgres")).toContain("client certificate");
  expect(await psql("user=app dbname=pgpool", "SHOW POOLS")).toContain("no password supplied");

  await primary.setHba([`${trust} clientcert=verify-full`]);
  for (const pooler of [psql, inSession])
    await eventually(async () => (await pooler(app)).includes("client certificate"));

  const backend = { backend_sslmode: "require", backend_sslcert: client.cert };
  const handWritten = await startWithoutHba(scope, primary.host, primary, {
    config: { ...backend, backend_sslkey: client.key },
  });
  expect(await handWritten.login("127.0.0.1", "app")).toContain("client certificate");
  await primary.setHba(["hostssl all app 127.0.0.1/32 scram-sha-256 clientcert=verify-full"]);
  expect(await handWritten.login("127.0.0.1", "app", "stored")).toBe("admitted");

  await primary.setHba(["host all app 127.0.0.1/32 scram-sha-256"]);
  const passwords = join(scope.dir, "pool_passwd");
  writeFileSync(passwords, "app:TEXTstored\n");
  const url = `postgres://app@127.0.0.1:${primary.port}/test`;
  const stored = await serve([url], `pool_passwd=${passwords}`, "admin_users=app");
  expect(await stored(`${app} password=stored`)).toBe("app");
  for (const login of [app, "user=app dbname=pgpool"])
    expect(await stored(login)).toContain("no password supplied");

  await primary.setHba([trust]);
  const trusted = await serve([url], "admin_users=app");
  expect(await trusted(app)).toBe("app");
  expect(await trusted("user=app dbname=pgpool", "SHOW POOLS")).toContain("test|");
}, 300_000);

async function checkPeer(scope: Scope, server: Postgres) {
  const { serve, expectRefusal } = commands(scope);
  await server.sql("CREATE ROLE app LOGIN; CREATE ROLE admin LOGIN SUPERUSER");
  const osUser = (await mustRun(["id", "-un"], { owner: scope.owner })).trim();
  const testUser = (await mustRun(["id", "-un"])).trim();
  const maps = `m ${osUser} app\nm ${osUser} admin\nm ${testUser} app\n`;
  writeFileSync(join(server.dataDir, "pg_ident.conf"), maps);
  const urlOf = (user: string) =>
    `postgres://${user}@/test?host=${server.socketDir}&port=${server.port}`;
  chmodSync(server.socketDir, 0o755);
  for (const user of ["app", "admin"]) {
    await server.setHba(["local all all peer map=m"]);
    await expectRefusal(urlOf(user), "peer authentication");
    await server.setHba(["local test all trust", "local all all peer map=m"]);
    const psql = await serve([urlOf(user)]);
    expect(await psql(`user=${user} dbname=test`)).toBe(user);
    expect(await psql(`user=${user} dbname=postgres`)).toContain("peer authentication");
    await server.setHba(["local all all peer map=m"]);
    await eventually(async () => (await psql(`user=${user} dbname=test`)).includes("peer auth"));
  }
  await server.setHba(["local all admin peer map=m", "local all all trust"]);
  await expectRefusal(urlOf("admin"), "peer authentication");

  await server.setHba(["local all app peer map=m", "local all all trust"]);
  const { pgpool, login } = await startWithoutHba(scope, server.socketDir, server, {
    hba: ["host all all all trust"],
  });
  expect(await login("127.0.0.1", "app")).toBe("admitted");
  pgpool.writeFiles({ enable_pool_hba: false });
  process.kill(pgpool.pid, "SIGHUP");
  await eventually(async () => (await login("127.0.0.1", "app")).includes("uses peer auth"));
  await server.setHba(["local all all peer map=m", "host all app 127.0.0.1/32 trust"]);
  await eventually(async () => (await login("127.0.0.1", "app")) === "admitted");

  await server.setHba(["local all all trust"]);
  chmodSync(server.socketDir, 0o700);
  await expectRefusal(urlOf("app"), "not accessible");
}

test("on a Unix socket, trust admits clients and peer does not", async () => {
  await using scope = new Scope();
  await checkPeer(scope, await Postgres.create(scope));
}, 300_000);

newestTest(
  "a server with SYSTEM_USER tells trust from peer",
  async () => {
    await using scope = new Scope();
    await checkPeer(scope, await Postgres.create(scope, { install: await findCondaPostgres() }));
  },
  300_000,
);
