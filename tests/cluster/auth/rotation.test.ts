/** Rotation of the server password and the certificates under load, without a reload. */
import { expect } from "bun:test";
import type { ChildProcess } from "node:child_process";
import { X509Certificate } from "node:crypto";
import { readFileSync, renameSync, symlinkSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { CertificateAuthority } from "../harness/certificate_authority.ts";
import {
  eventually,
  freePort,
  Pgpool,
  Postgres,
  runCommand,
  Scope,
  serverPid,
  testNeeding,
} from "../harness/harness.ts";

const test = await testNeeding("dist/pgpool", "postgres", "openssl", "psql", "pgbench");
const read = (path: string) => readFileSync(path, "utf8");

/** Updates files as Kubernetes does: in a new directory, then by swapping a symbolic link. */
function mountSecret<Name extends string>(scope: Scope, files: Record<Name, string>) {
  const mount = scope.makeDir("secret");
  let version = 0;
  const update = (changes: Partial<typeof files>) => {
    const dir = scope.makeDir(`secret${++version}`);
    for (const [name, text] of Object.entries<string>(Object.assign(files, changes))) {
      writeFileSync(join(dir, name), text, { mode: 0o600 });
      scope.chownToOwner(join(dir, name));
    }
    symlinkSync(dir, join(mount, "..next"));
    renameSync(join(mount, "..next"), join(mount, "..data"));
  };
  update({});
  for (const name of Object.keys(files)) symlinkSync(`..data/${name}`, join(mount, name));
  return { update, path: (name: Name) => join(mount, name) };
}

async function createIdentity(scope: Scope, name: string) {
  const ca = await CertificateAuthority.create(scope, name);
  return { ca: ca.cert, ...(await ca.issue("localhost")) };
}

async function setUp(scope: Scope, config: Record<string, string | number | boolean>) {
  scope.chownToOwner(scope.dir);
  const [old, next] = await Promise.all([
    createIdentity(scope, "old"),
    createIdentity(scope, "next"),
  ]);
  const settings = { ssl: "on", ssl_cert_file: old.cert, ssl_key_file: old.key };
  const server = await Postgres.create(scope, { settings });
  await server.createRole("app", "first");
  await server.setHba([
    "local all all trust",
    "hostssl all postgres all trust",
    "hostssl all app all scram-sha-256",
  ]);
  const secret = mountSecret(scope, {
    cert: read(old.cert),
    key: read(old.key),
    ca: read(old.ca),
    pgpass: "*:*:*:app:first\n",
  });
  const pgpool = await Pgpool.create(scope, {
    backends: [server],
    passwd: ["app:TEXTclient"],
    hba: [
      "local all all trust",
      "host all postgres all trust",
      "hostssl all app all scram-sha-256",
    ],
    config: {
      ssl: true,
      ssl_cert: secret.path("cert"),
      ssl_key: secret.path("key"),
      backend_sslmode: "verify-full",
      backend_sslrootcert: secret.path("ca"),
      backend_password_file: secret.path("pgpass"),
      ...config,
    },
  });
  const url = `postgres://app:client@${pgpool.host}:${pgpool.port}/test?channel_binding=require`;
  /** Fails unless `ca` has signed pgpool's certificate. */
  const backendPid = async (ca: string) => {
    const env = { PGSSLMODE: "verify-full", PGSSLROOTCERT: ca };
    const { stdout, stderr } = await runCommand(["psql", "-XAtwc", `SELECT ${serverPid}`, url], {
      env,
    });
    expect(stderr).toBe("");
    return Number(stdout);
  };
  const renew = async () => {
    secret.update({ cert: read(next.cert), key: read(next.key), ca: read(old.ca) + read(next.ca) });
    await pgpool.logged(/reloaded TLS files/);
  };
  return { old, next, server, secret, pgpool, url, backendPid, renew };
}

test("pgbench sees no error while the server password and both certificates are replaced", async () => {
  await using scope = new Scope();
  // Without the cache, every transaction needs a handshake and a login on both sides.
  const config = { workers: 2, num_init_children: 16, connection_cache: false };
  const { next, server, secret, pgpool, url, backendPid, renew } = await setUp(scope, config);
  await server.sql("CREATE SEQUENCE progress; GRANT ALL ON progress TO app");
  const script = join(scope.dir, "script.sql");
  writeFileSync(script, "SELECT nextval('progress')");
  let pgbench: ChildProcess | undefined;
  const result = runCommand(["pgbench", "-n", "-C", "-c2", "-j2", "-T100", "-f", script, url], {
    onStart: (child) => {
      pgbench = child;
    },
  });
  const waitForTransactions = async () => {
    const count = async () => Number(await server.value("SELECT last_value FROM progress"));
    const target = (await count()) + 10;
    await eventually(count, (now) => now >= target || pgbench?.exitCode !== null, {
      deadlineMs: 30_000,
    });
  };
  try {
    await waitForTransactions();
    await renew();
    await waitForTransactions();
    server.configure({ ssl_cert_file: next.cert, ssl_key_file: next.key });
    await server.reload();
    secret.update({ pgpass: "*:*:*:app:second\n" });
    await waitForTransactions();
    await server.sql("ALTER ROLE app PASSWORD 'second'");
    await waitForTransactions();
  } finally {
    pgbench?.kill("SIGALRM"); // ends the run as -T does
  }
  expect(await result).toMatchObject({ code: 0, stderr: "" });
  expect(await backendPid(next.ca)).toBeGreaterThan(0);
  expect(pgpool.log()).not.toContain("reload config files");
});

test("a pooled connection survives a wrong key and a renewal, but not the next reload", async () => {
  await using scope = new Scope();
  const http_port = await freePort();
  const { old, next, secret, pgpool, backendPid, renew } = await setUp(scope, {
    num_init_children: 1,
    workers: 1,
    http_port,
  });
  const pid = await backendPid(old.ca);
  secret.update({ key: read(next.key) });
  await pgpool.logged(/ssl_key .* does not match/);
  expect(await backendPid(old.ca)).toBe(pid);
  await renew();
  expect(await backendPid(next.ca)).toBe(pid);
  expect(pgpool.log().match(/could not reload TLS files/g)).toHaveLength(1);

  const metrics = await (await fetch(`http://127.0.0.1:${http_port}/metrics`)).text();
  const expiry = Date.parse(new X509Certificate(read(next.cert)).validTo) / 1000;
  expect(metrics).toContain(`pgpool_tls_certificate_expiry_timestamp_seconds ${expiry}`);
  expect(metrics).toContain(
    `pgpool_certificate_expiry_timestamp_seconds{file="${secret.path("cert")}"} ${expiry}`,
  );

  pgpool.reload();
  await eventually(
    () => backendPid(next.ca),
    (now) => now !== pid,
  );
});
