/**
 * Drivers log in over TLS to each installed PostgreSQL without a password file. They use channel
 * binding where supported, as pgpool does to the server.
 */
import { afterAll, beforeAll, describe, expect } from "bun:test";
import { join } from "node:path";
import pg from "pg";
import {
  defaultChecks,
  everyPostgres,
  findPython,
  mustRun,
  Pgpool,
  Postgres,
  runCommand,
  Scope,
  serverCertificate,
  testNeeding,
} from "../cluster/harness/harness.ts";
import { compileJava } from "./java.ts";

const hba = ["host all postgres all trust", "hostssl all all all scram-sha-256"];

/** Says for each password who is in, or the SQLSTATE of the refusal. */
type Driver = (pgpool: Pgpool, passwords: readonly string[]) => Promise<readonly string[]>;

const oneByOne =
  (attempt: (pgpool: Pgpool, password: string) => Promise<string>): Driver =>
  async (pgpool, passwords) => {
    const output: string[] = [];
    for (const password of passwords) output.push(await attempt(pgpool, password));
    return output;
  };

const libpqEnv = (pgpool: Pgpool, password: string): Record<string, string> => ({
  ...{ ...pgpool.env, PGUSER: "alice", PGPASSWORD: password },
  ...{ PGSSLMODE: "require", PGCHANNELBINDING: "require" },
});

const psql = oneByOne(async (pgpool, password) => {
  const { stdout, stderr } = await runCommand(["psql", "-XAtwc", "SELECT current_user"], {
    env: libpqEnv(pgpool, password),
  });
  return stderr.includes("authentication failed") ? "28P01" : (stdout || stderr).trim();
});

const psycopg = oneByOne(async (pgpool, password) => {
  const python = (await findPython("psycopg")) ?? "python3";
  const script = `import psycopg
try: print(psycopg.connect("").execute("SELECT current_user").fetchone()[0])
except psycopg.OperationalError as error: print("28P01" if "authentication failed" in str(error) else error)`;
  return (await mustRun([python, "-c", script], { env: libpqEnv(pgpool, password) })).trim();
});

const nodePostgres = oneByOne(async ({ host, port }, password) => {
  const client = new pg.Client({
    ...{ host, port, user: "alice", database: "test", password },
    ssl: { rejectUnauthorized: false },
    enableChannelBinding: true,
  });
  const inside = client as unknown as {
    readonly connection: NodeJS.EventEmitter;
    readonly saslSession: { readonly mechanism: string };
  };
  let mechanism = "";
  inside.connection.on("authenticationSASLContinue", () => {
    mechanism = inside.saslSession.mechanism;
  });
  try {
    await client.connect();
    const { rows } = await client.query("SELECT current_user AS name");
    expect(mechanism).toBe("SCRAM-SHA-256-PLUS");
    return rows[0].name;
  } catch (error) {
    if (error instanceof pg.DatabaseError) return `${error.code}`;
    throw error;
  } finally {
    await client.end();
  }
});

let programs: Scope;
let javaLogin: ReturnType<typeof compileJava> | undefined;

beforeAll(() => {
  programs = new Scope();
});
afterAll(() => programs.close());

/** Debian's version of it cannot bind itself, and gets in without. */
const pgjdbc: Driver = async ({ host, port }, passwords) => {
  const url = `jdbc:postgresql://${host}:${port}/test?sslmode=require`;
  javaLogin ??= compileJava(programs, join(import.meta.dirname, "Login.java"));
  return (await mustRun([...(await javaLogin), url, ...passwords])).trim().split("\n");
};

const drivers = [
  ["psql", psql, await testNeeding("psql", "openssl")],
  ["psycopg", psycopg, await testNeeding("psycopg", "openssl")],
  ["node-postgres", nodePostgres, await testNeeding("openssl")],
  ["pgjdbc", pgjdbc, await testNeeding("pgjdbc", "openssl")],
] as const;

describe.each(await everyPostgres())("PostgreSQL $major", (install) => {
  let scope: Scope;
  const pgpools: Pgpool[] = [];

  beforeAll(async () => {
    scope = new Scope();
    scope.chownToOwner(scope.dir);
    const { cert, key } = await serverCertificate(scope);
    const server = await Postgres.create(scope, {
      install,
      settings: { ssl: "on", ssl_cert_file: cert, ssl_key_file: key },
    });
    for (const user of ["alice", "checker"]) await server.createRole(user, "secret");
    await server.sql("GRANT SELECT ON pg_authid TO checker", "postgres");
    await server.setHba(hba);
    for (const pool_mode of ["session", "transaction"]) {
      const tls = { ssl: true, ssl_cert: cert, ssl_key: key };
      const config = {
        ...defaultChecks,
        ...tls,
        pool_mode,
        auth_user: "checker",
        auth_password: "secret",
      };
      pgpools.push(await Pgpool.create(scope, { backends: [server], hba, config }));
    }
  }, 300_000);
  afterAll(() => scope.close());

  for (const [name, driver, driverTest] of drivers) {
    driverTest(`${name} logs in with the right password, and with no other`, async () => {
      for (const pgpool of pgpools) {
        expect(await driver(pgpool, ["secret", "wrong"])).toEqual(["alice", "28P01"]);
      }
    });
  }
});
