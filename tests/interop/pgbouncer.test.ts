/** Serves the same files through PgBouncer and pgpool, and expects the same results from both. */
import { afterAll, beforeAll, describe, expect, test } from "bun:test";
import { existsSync, readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import pg from "pg";
import { CertificateAuthority } from "../cluster/harness/certificate_authority.ts";
import {
  eventually,
  freePort,
  mustRun,
  Postgres,
  pgbouncerProgram,
  RawClient,
  repositoryRoot,
  runCommand,
  Scope,
} from "../cluster/harness/harness.ts";
import { type Login, passwordOf, SHAPES, type Shape, type Site } from "./pgbouncer/shapes.ts";

const pgpool = join(repositoryRoot, "dist/pgpool");
const pgbouncer = pgbouncerProgram() ?? "pgbouncer";
const { stdout: version } = await runCommand([pgbouncer, "--version"]);
const isRecentPgbouncer = Bun.semver.satisfies(/[\d.]+/.exec(version)?.[0] ?? "", ">=1.24");

const POOLERS = ["PgBouncer", "pgpool import", "pgpool serve"] as const;
type Pooler = (typeof POOLERS)[number];
type Endpoint = { readonly dir: string; readonly port: number };

const LOOKUP_FUNCTION = `
  CREATE SCHEMA lookup;
  GRANT USAGE ON SCHEMA lookup TO PUBLIC;
  CREATE FUNCTION lookup.password_of(text) RETURNS TABLE (name text, password text)
    LANGUAGE sql SECURITY DEFINER
    AS 'SELECT rolname::text, rolpassword FROM pg_catalog.pg_authid WHERE rolname = $1'`;

const IDENTITY = `
  SELECT format('%s@%s/%s %s', session_user, current_setting('cluster_name'), current_database(),
                CASE WHEN ssl THEN 'tls' ELSE 'plain' END) AS identity
    FROM pg_stat_ssl WHERE pid = pg_backend_pid()`;

let scope: Scope;
let first: Postgres;
let site: Omit<Site, "dir" | "recent">;

beforeAll(async () => {
  scope = new Scope();
  const ca = await CertificateAuthority.create(scope, "ca");
  const certificates = {
    localhost: await ca.issue("localhost"),
    cert_pooler: await ca.issue("cert_pooler"),
    app: await ca.issue("app"),
  };
  const { cert, key } = certificates.localhost;
  const tls = { ssl: "on", ssl_cert_file: cert, ssl_key_file: key, ssl_ca_file: ca.cert };
  first = await createServer({ cluster_name: "first", ...tls }, "hostssl all cert_pooler all cert");
  const second = await createServer({ cluster_name: "second" });
  const verifier = "SELECT rolpassword FROM pg_authid WHERE rolname = 'app'";
  site = {
    first: `host=${first.host} port=${first.port}`,
    second: `host=${second.host} port=${second.port}`,
    socket: `host=${first.socketDir} port=${first.port}`,
    ca: ca.cert,
    certificates,
    verifier: String(await first.value(verifier, "shop")),
  };
}, 300_000);

afterAll(() => scope.close());

async function createServer(settings: Record<string, string>, ...rules: string[]) {
  const hba = [
    ...rules,
    "host all passwordless,hidden all trust",
    "host all all all scram-sha-256",
    "local all all scram-sha-256",
  ];
  const server = await Postgres.create(scope, { settings, hba, databases: ["shop"] });
  const roles = [
    ...["app", "web", "monitor", "pooler"].map((user) => `${user} PASSWORD '${passwordOf(user)}'`),
    ...["cert_pooler", "passwordless", "hidden"],
  ];
  await server.sql(roles.map((role) => `CREATE USER ${role};`).join(""), "shop");
  await server.sql("ALTER ROLE pooler SET search_path = lookup", "shop");
  await server.sql("CREATE TABLE barrier (); GRANT SELECT ON barrier TO PUBLIC", "shop");
  for (const database of ["shop", "postgres"]) await server.sql(LOOKUP_FUNCTION, database);
  return server;
}

async function start(own: Scope, shape: Shape, pooler: Pooler): Promise<Endpoint> {
  const [dir, port] = [own.makeDir("etc"), await freePort()];
  const recent = (line: string) => (pooler !== "PgBouncer" || isRecentPgbouncer ? line : "");
  for (const [name, text] of Object.entries(shape.files({ ...site, dir, recent })))
    writeFileSync(join(dir, name), `${text.replace(/^ +/gm, "")}\n`);
  const ini = join(dir, "pgbouncer.ini");
  const listen = `listen_addr = 127.0.0.1\nlisten_port = ${port}\n`;
  writeFileSync(ini, readFileSync(ini, "utf8").replace(/.*\[pgbouncer\]\n/s, `$&${listen}`));
  if (pooler === "pgpool import") await mustRun([pgpool, "import", "-d", join(dir, "new"), ini]);
  const isolation = ["-cpcp_listen_addresses=", "-cpcp_socket_dir=", `-cwork_dir=${dir}`];
  const commands = {
    PgBouncer: { argv: [pgbouncer, ini], owner: own.owner },
    "pgpool import": { argv: [pgpool, "serve", "-f", "new/pgpool.conf", ...isolation] },
    "pgpool serve": { argv: [pgpool, "serve", "-f", ini] },
  } as const;
  const started = own.start({ name: pooler, cwd: dir, logPath: `${dir}/log`, ...commands[pooler] });
  await started.untilReady(async () => {
    (await RawClient.connect({ host: "127.0.0.1", port })).destroy();
    return true;
  });
  return { dir, port };
}

function clientOf({ dir, port }: Endpoint, login: Login): pg.Client {
  const { user, database, password = passwordOf(user), via, certificate } = login;
  const pair = certificate && site.certificates[certificate];
  const ssl = {
    ca: readFileSync(site.ca),
    maxVersion: via === "tls1.2" ? "TLSv1.2" : "TLSv1.3",
    ...(pair && { cert: readFileSync(pair.cert), key: readFileSync(pair.key) }),
  } as const;
  const host = via === "socket" ? dir : "127.0.0.1";
  const usesTls = via === "tls" || via === "tls1.2";
  const client = new pg.Client({ host, port, user, database, password, ssl: usesTls && ssl });
  return client.on("error", () => {}); // the pending call rejects too
}

async function resultOf(endpoint: Endpoint, login: Login): Promise<string> {
  const client = clientOf(endpoint, login);
  try {
    const error = await client.connect().then(() => undefined, String);
    if (error !== undefined) return `refused: ${error}`;
    if (login.database !== "pgbouncer") return (await client.query(IDENTITY)).rows[0].identity;
    await client.query("SHOW POOLS");
    return "console";
  } finally {
    await client.end();
  }
}

/** Blocks more clients than `limit` on a lock, and counts the server connections that serve them. */
async function connectionsUsed(endpoint: Endpoint, login: Login, limit: number): Promise<number> {
  const clients = Array.from({ length: limit + 3 }, () => clientOf(endpoint, login));
  for (const client of clients) await client.connect();
  const admin = { user: "postgres", database: "shop" };
  const pids = await RawClient.session({ path: first.socketPath }, admin, async (locker) => {
    await locker.rows("BEGIN; LOCK barrier");
    const pending = clients.map(async (client) => {
      const { rows } = await client.query("SELECT pg_backend_pid() AS pid, count(*) FROM barrier");
      await client.end();
      return rows[0].pid;
    });
    const blocked = () => locker.rows("SELECT pid FROM pg_locks WHERE NOT granted");
    await eventually(blocked, (rows) => rows.length >= limit);
    return pending;
  });
  return new Set(await Promise.all(pids)).size;
}

describe.each(Object.entries(SHAPES))("%s", (_, shape) => {
  const canRun = (pooler: Pooler) => pooler !== "PgBouncer" || isRecentPgbouncer || !shape.isRecent;

  test.each(POOLERS.filter(canRun))("through %s", async (pooler) => {
    await using own = new Scope();
    const endpoint = await start(own, shape, pooler);
    for (const [login, expected] of shape.logins)
      expect(await resultOf(endpoint, login), JSON.stringify(login)).toStartWith(expected);
    for (const [login, limit] of shape.limits ?? [])
      expect(await connectionsUsed(endpoint, login, limit), JSON.stringify(login)).toBe(limit);
  });
});

test("an import that would lose a restriction writes nothing", async () => {
  const [ini, output] = [join(scope.dir, "strict.ini"), join(scope.dir, "output")];
  writeFileSync(ini, `[databases]\n* = ${site.first}\n[pgbouncer]\ndisable_pqexec = 1\n`);
  const { code, stderr } = await runCommand([pgpool, "import", "-d", output, ini]);
  expect(stderr).toContain(`line 4 of configuration file "${ini}"`);
  expect([code, existsSync(output)]).toEqual([1, false]);
});
