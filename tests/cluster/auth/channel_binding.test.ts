/**
 * Channel binding (SCRAM-SHA-256-PLUS) defeats a man in the middle on either side of pgpool. Also
 * tests direct TLS to servers.
 */
import { afterAll, beforeAll, expect } from "bun:test";
import { readFileSync } from "node:fs";
import { createServer, connect as dial, type Socket } from "node:net";
import { createServer as createTlsServer, connect as dialTls } from "node:tls";
import { CertificateAuthority } from "../harness/certificate_authority.ts";
import {
  findPostgres,
  freePort,
  Pgpool,
  type PgpoolOptions,
  Postgres,
  RawClient,
  runCommand,
  Scope,
  type ServerCertificate,
  serverCertificate,
  testNeeding,
} from "../harness/harness.ts";

const psqlTest = await testNeeding("dist/pgpool", "postgres (system)", "psql", "openssl");
const directTest = await testNeeding("dist/pgpool", "postgres (conda-forge)", "openssl");

const hba = ["host all postgres all trust", "hostssl all all all scram-sha-256"];
let scope: Scope;
let own: ServerCertificate;
let other: ServerCertificate;
let server: Postgres;

/** A server that speaks TLS. */
async function secureServer(options: Parameters<typeof Postgres.create>[1]): Promise<Postgres> {
  const { cert, key } = await serverCertificate(scope);
  const settings = { ssl: "on", ssl_cert_file: cert, ssl_key_file: key };
  const created = await Postgres.create(scope, { ...options, settings });
  await created.createRole("alice", "secret");
  await created.setHba(hba);
  return created;
}

beforeAll(async () => {
  scope = new Scope();
  scope.chownToOwner(scope.dir);
  const ca = await CertificateAuthority.create(scope, "authority");
  [own, other] = [await ca.issue("localhost"), await ca.issue("localhost")];
  server = await secureServer({});
}, 300_000);

afterAll(() => scope.close());

const start = (mine: Scope, options: Partial<PgpoolOptions> = {}) =>
  Pgpool.create(mine, {
    backends: [server],
    passwd: ["alice:TEXTsecret"],
    ...options,
    config: { ssl: true, ssl_cert: own.cert, ssl_key: own.key, ...options.config },
  });

/** What PostgreSQL's client says, "alice" when she is in. */
async function ask(at: { host: string; port: number }, env: Record<string, string> = {}) {
  const { stdout, stderr } = await runCommand(["psql", "-XAtwc", "SELECT current_user"], {
    env: {
      ...{ PGHOST: at.host, PGPORT: String(at.port), PGDATABASE: "test", PGUSER: "alice" },
      ...{ PGPASSWORD: "secret", PGSSLMODE: "require", PGCHANNELBINDING: "require", ...env },
    },
  });
  return (stdout || stderr).trim();
}

/** Decrypts what passes, and encrypts it again: with a certificate of its own towards who connects. */
async function between(mine: Scope, target: { host: string; port: number }): Promise<number> {
  const port = await freePort();
  const sslRequest = Buffer.from([0, 0, 0, 8, 4, 0xd2, 0x16, 0x2f]);
  const tls = createTlsServer(
    { key: readFileSync(other.key), cert: readFileSync(other.cert) },
    (near) => {
      const plain = dial(target.port, target.host, () => plain.write(sslRequest));
      plain.once("data", () => {
        const far = dialTls({ socket: plain, rejectUnauthorized: false });
        near.pipe(far).pipe(near);
        for (const end of [near, far]) end.on("error", () => plain.destroy());
      });
      plain.on("error", () => near.destroy());
    },
  );
  const sockets = new Set<Socket>();
  const listener = createServer((socket) => {
    sockets.add(socket);
    socket.on("error", () => socket.destroy());
    socket.once("data", (first) => {
      // A probe comes without encryption.
      if (!sslRequest.equals(Buffer.from(first))) socket.destroy();
      else {
        socket.write("S");
        tls.emit("connection", socket);
      }
    });
  });
  await new Promise<void>((resolve) => listener.listen(port, "127.0.0.1", resolve));
  mine.defer(() => {
    for (const socket of sockets) socket.destroy();
    listener.close();
  });
  return port;
}

psqlTest(
  "clients that require channel binding connect, but not through a man in the middle",
  async () => {
    await using mine = new Scope();
    const pgpool = await start(mine);
    expect(await ask(pgpool)).toBe("alice");
    expect(await ask(pgpool, { PGPASSWORD: "wrong" })).toContain("authentication failed");
    expect(await ask(pgpool, { PGCHANNELBINDING: "disable" })).toBe("alice");
    const middle = { host: pgpool.host, port: await between(mine, pgpool) };
    expect(await ask(middle)).toContain("malformed SCRAM message");
    expect(await ask(middle, { PGCHANNELBINDING: "disable" })).toBe("alice");
  },
);

psqlTest("server logins use channel binding and fail through a man in the middle", async () => {
  await using mine = new Scope();
  const port = await between(mine, server);
  const backends = [{ host: "127.0.0.1", port }];
  const pgpool = await start(mine, { backends, config: { sr_check_period: 0 } });
  expect(await ask(pgpool)).toContain("SCRAM channel binding check failed");
});

psqlTest("with a shared certificate, a client can use channel binding to the server", async () => {
  await using mine = new Scope();
  const { cert, key } = await serverCertificate(scope);
  const config = { ssl_cert: cert, ssl_key: key };
  const pgpool = await start(mine, { passwd: [], config });
  expect(await ask(pgpool)).toBe("alice");
  const another = await start(mine, { passwd: [] });
  expect(await ask(another, { PGCHANNELBINDING: "prefer" })).toContain("different certificates");
});

directTest(
  "direct TLS to PostgreSQL 17 and later",
  async () => {
    await using mine = new Scope();
    const install = await findPostgres("conda-forge");
    const newer = await secureServer({ install });
    const config = { backend_sslnegotiation: "direct" };
    const pgpool = await start(mine, { backends: [newer], config });
    const target = pgpool.tcp;
    const login = { user: "alice", database: "test", password: "secret" };
    const rows = await RawClient.session(target, login, (client) =>
      client.rows("SELECT ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()"),
    );
    expect(rows).toEqual([{ ssl: "t" }]);
    await newer.stop();
  },
  300_000,
);
