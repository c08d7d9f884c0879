/** `pgpool install-functions` connects exactly when psql does, given the same environment. */
import { afterAll, beforeAll, expect } from "bun:test";
import { chmodSync, copyFileSync, writeFileSync } from "node:fs";
import { dirname, join } from "node:path";
import { findAccountSync } from "../../../cmd/cli/account.ts";
import { SqlClient } from "../../../cmd/cli/sql_client.ts";
import { CertificateAuthority } from "../harness/certificate_authority.ts";
import {
  mustRun,
  ourBinary,
  Postgres,
  runCommand,
  Scope,
  testNeeding,
} from "../harness/harness.ts";

const tlsTest = await testNeeding("dist/pgpool", "postgres", "psql", "openssl");

let scope: Scope;
let authority: CertificateAuthority;
let server: Postgres;

beforeAll(async () => {
  scope = new Scope();
  authority = await CertificateAuthority.create(scope, "ca");
  const { cert, key } = await authority.issue("localhost");
  server = await Postgres.create(scope, {
    settings: {
      listen_addresses: "127.0.0.1,127.0.0.2",
      ssl: "on",
      ssl_cert_file: cert,
      ssl_key_file: key,
      ssl_ca_file: authority.cert,
    },
    hba: [
      "hostssl all postgres all trust",
      "hostssl all by_cert all cert",
      "hostssl all by_scram all scram-sha-256",
      "hostnossl all plaintext all trust",
    ],
  });
  for (const role of ["by_cert", "by_scram", "plaintext"]) {
    await server.sql(`CREATE ROLE ${role} SUPERUSER LOGIN PASSWORD 'm²'`);
  }
}, 120_000);

afterAll(() => scope.close());

type Environment = Readonly<Record<string, string>>;

const optionsOf = (env: Environment) => ({ env: { ...server.env, HOME: scope.dir, ...env } });
const install = (env: Environment) =>
  runCommand([ourBinary()?.path ?? "", "install-functions", "test"], optionsOf(env));

/** Both programs succeed, or both fail and ours reports `error`. */
async function expectAsPsql(env: Environment, error?: string): Promise<void> {
  const ours = await install(env);
  const psql = await runCommand(["psql", "-Xwc", "SELECT 1", "test"], optionsOf(env));
  expect({ env, stderr: ours.stderr, codes: [ours.code, psql.code] }).toEqual({
    env,
    stderr: error === undefined ? "" : expect.stringContaining(error),
    codes: error === undefined ? [0, 0] : [1, 2],
  });
}

tlsTest("PGSSLMODE selects TLS and the fallback", async () => {
  await expectAsPsql({});
  await expectAsPsql({ PGSSLMODE: "allow" });
  await expectAsPsql({ PGSSLMODE: "require" });
  await expectAsPsql({ PGSSLMODE: "disable" }, "no pg_hba.conf entry");
  await expectAsPsql({ PGSSLMODE: "on" }, 'invalid PGSSLMODE value: "on"');
  await expectAsPsql({ PGUSER: "plaintext" });
  await expectAsPsql({ PGUSER: "plaintext", PGSSLMODE: "require" }, "no pg_hba.conf entry");
  await expectAsPsql({ PGHOST: server.socketDir, PGSSLMODE: "verify-full" });
});

tlsTest("PGSSLROOTCERT verifies the server", async () => {
  const full = { PGSSLMODE: "verify-full", PGSSLROOTCERT: authority.cert };
  await expectAsPsql(full);
  await expectAsPsql({ ...full, PGHOST: "localhost" });
  await expectAsPsql({ ...full, PGHOST: "127.0.0.2" }, "does not match");
  await expectAsPsql({ ...full, PGHOST: "127.0.0.2", PGSSLMODE: "verify-ca" });
  await expectAsPsql({ ...full, PGSSLROOTCERT: "system" }, "TLS handshake");
  await expectAsPsql({ ...full, PGSSLROOTCERT: "/dev/null" }, "contains no certificate");
  await expectAsPsql({ PGSSLMODE: "verify-ca" }, 'root.crt" does not exist');
  const other = await CertificateAuthority.create(scope, "other");
  await expectAsPsql({ PGSSLMODE: "require", PGSSLROOTCERT: other.cert }, "TLS handshake");
  await expectAsPsql({ PGUSER: "plaintext", PGSSLROOTCERT: other.cert });
  // libpq knows "system" only since version 16.
  const system = await install({ PGSSLROOTCERT: "system", SSL_CERT_FILE: authority.cert });
  expect(system).toMatchObject({ code: 0, stderr: "" });
});

tlsTest("PGSSLCERT and PGSSLKEY authenticate the client", async () => {
  const { cert, key } = await authority.issue("by_cert");
  const env = { PGUSER: "by_cert", PGSSLCERT: cert, PGSSLKEY: join(scope.dir, "client.key") };
  await expectAsPsql({ PGUSER: "by_cert" }, "requires a valid client certificate");
  await expectAsPsql(env, 'client.key" does not exist');
  copyFileSync(key, env.PGSSLKEY);
  await expectAsPsql(env);
  chmodSync(env.PGSSLKEY, 0o644);
  await expectAsPsql(env, "has group or world access");
});

tlsTest("a password that needs SASLprep and PGTARGETSESSIONATTRS=any work", async () => {
  await expectAsPsql({ PGUSER: "by_scram", PGPASSWORD: "m²", PGTARGETSESSIONATTRS: "any" });
});

tlsTest("the default user is the operating system user, not $USER", async () => {
  // pg_hba.conf has no entry for this connection, so the error names the user.
  const env = { PGUSER: "", USER: "other", PGSSLMODE: "disable" };
  await expectAsPsql(env, `user "${findAccountSync()?.name}"`);
});

tlsTest("PGSSLCRL rejects a revoked certificate", async () => {
  const cwd = dirname(authority.cert);
  writeFileSync(join(cwd, "index"), "");
  writeFileSync(join(cwd, "ca.cnf"), "[test]\ndatabase = index\ndefault_md = sha256\n");
  const files = ["-config", "ca.cnf", "-name", "test", "-cert", "ca.crt", "-keyfile", "ca.key"];
  const ca = (...args: string[]) => mustRun(["openssl", "ca", ...files, ...args], { cwd });
  const env = { PGSSLMODE: "verify-ca", PGSSLROOTCERT: authority.cert, PGSSLCRL: join(cwd, "crl") };
  await ca("-gencrl", "-crldays", "1", "-out", "crl");
  await expectAsPsql(env);
  await ca("-revoke", (await server.value("SHOW ssl_cert_file")) ?? "");
  await ca("-gencrl", "-crldays", "1", "-out", "crl");
  await expectAsPsql(env, "revoked");
});

tlsTest("a query that fails between rows does not affect the next result", async () => {
  const client = await SqlClient.connect(server, { user: "plaintext", database: "test" });
  scope.defer(async () => client.close());
  const failed = client.query("SELECT 1 / (2 - n) FROM generate_series(1, 2) n");
  await expect(failed).rejects.toMatchObject({ sqlstate: "22012" });
  expect((await client.query("SELECT true, NULL")).rows).toEqual([["t", null]]);
});
