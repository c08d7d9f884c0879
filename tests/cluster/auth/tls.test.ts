/**
 * Client and server TLS: negotiation, client certificates, rejection of early plaintext, and server
 * certificate verification.
 */
import { afterAll, beforeAll, describe, expect, test } from "bun:test";
import { copyFileSync, readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { type ConnectionOptions, type TLSSocket, connect as tlsConnect } from "node:tls";
import { CertificateAuthority } from "../harness/certificate_authority.ts";
import {
  type ConfigValue,
  cString,
  eventually,
  findProgram,
  frame,
  gatherResult,
  int32s,
  Pgpool,
  type PgpoolOptions,
  Postgres,
  RawClient,
  runCommand,
  Scope,
  type ServerCertificate,
  sslRequest,
  startupPacket,
  testNeeding,
} from "../harness/harness.ts";

const psqlTest = await testNeeding("psql", "openssl");
const gssRequest = int32s(8, 80877104);

let scope: Scope;
let ca: CertificateAuthority;
let stranger: CertificateAuthority;
let own: ServerCertificate;
let server: Postgres;

beforeAll(async () => {
  scope = new Scope();
  scope.chownToOwner(scope.dir);
  ca = await CertificateAuthority.create(scope, "authority");
  stranger = await CertificateAuthority.create(scope, "stranger");
  own = await ca.issue("localhost");
  server = await Postgres.create(scope);
  for (const user of ["alice", "bob"]) await server.createRole(user, "secret");
}, 300_000);

afterAll(() => scope.close());

const tlsConfig = (files: ServerCertificate = own): Record<string, ConfigValue> => ({
  ssl: true,
  ssl_key: files.key,
  ssl_cert: files.cert,
});

async function withPgpool(
  options: Partial<PgpoolOptions>,
  body: (pgpool: Pgpool) => Promise<void>,
): Promise<void> {
  await using mine = new Scope();
  const pgpool = await Pgpool.create(mine, { backends: [server], ...options });
  await body(pgpool);
  expect(await pgpool.stop("fast")).toBe("exit 0");
}

test("a burst of handshakes completes without other traffic", () =>
  withPgpool({ config: tlsConfig() }, async (pgpool) => {
    const connect = () => RawClient.connect(pgpool.tcp, 60_000);
    const clients = await Promise.all(Array.from({ length: 400 }, connect));
    try {
      const responses = await Promise.all(clients.map((client) => client.requestTls()));
      expect(new Set(responses)).toEqual(new Set(["S"]));
    } finally {
      for (const client of clients) client.destroy();
    }
  }));

type Env = Record<string, string>;

async function psql(pgpool: Pgpool, env: Env): Promise<string> {
  const { stdout, stderr } = await runCommand(
    [findProgram("psql") ?? "psql", "-XAtc", "SELECT current_user"],
    { env: { ...pgpool.env, PGHOST: "localhost", PGHOSTADDR: pgpool.host, ...env } },
  );
  return (stdout || stderr).trim();
}

/** Logs in over TLS from the first byte, as PostgreSQL 17's `sslnegotiation=direct` does. */
function dial(pgpool: Pgpool, options: ConnectionOptions): Promise<TLSSocket> {
  const socket = tlsConnect({ ...pgpool.tcp, rejectUnauthorized: false, ...options });
  return new Promise((resolve, reject) => {
    socket.once("secureConnect", () => resolve(socket));
    socket.once("error", reject);
    socket.once("close", () => reject(new Error("closed during the handshake")));
  });
}

async function fingerprint(pgpool: Pgpool): Promise<string> {
  const socket = await dial(pgpool, { ALPNProtocols: ["postgresql"] });
  const { fingerprint256 } = socket.getPeerCertificate();
  socket.destroy();
  return fingerprint256;
}

describe("psql", () => {
  psqlTest("is accepted or rejected according to sslmode, hostssl and hostnossl", async () => {
    const hba = [
      "host all postgres all trust",
      "hostssl all alice all trust",
      "hostnossl all bob all trust",
    ];
    const refused = (ssl: string) => expect.stringContaining(`database "test", SSL ${ssl}`);
    const alien = expect.stringContaining("certificate verify failed");
    const root = (PGSSLROOTCERT: string) => ({ PGSSLROOTCERT });
    const rows: [user: string, mode: string, env: Env, answer: unknown][] = [
      ["alice", "disable", {}, refused("off")],
      ["alice", "prefer", {}, "alice"],
      ["alice", "require", {}, "alice"],
      ["alice", "verify-ca", root(ca.cert), "alice"],
      ["alice", "verify-full", root(ca.cert), "alice"],
      ["alice", "verify-full", root(stranger.cert), alien],
      ["bob", "disable", {}, "bob"],
      ["bob", "allow", {}, "bob"],
      ["bob", "require", {}, refused("on")],
      ["alice", "require", { PGGSSENCMODE: "prefer" }, "alice"],
    ];
    await withPgpool({ hba, config: tlsConfig() }, async (pgpool) => {
      for (const [PGUSER, PGSSLMODE, env, response] of rows) {
        const output = await psql(pgpool, { PGUSER, PGSSLMODE, ...env });
        expect({ PGUSER, PGSSLMODE, output }).toEqual({
          PGUSER,
          PGSSLMODE,
          output: response as string,
        });
      }
    });
  });

  psqlTest("uses plaintext with ssl off, unless it requires TLS", async () => {
    await withPgpool({ config: { ssl: false } }, async (pgpool) => {
      expect(await psql(pgpool, { PGSSLMODE: "prefer" })).toBe("postgres");
      expect(await psql(pgpool, { PGSSLMODE: "require" })).toContain("does not support SSL");
    });
  });

  psqlTest("can log in only as its certificate's user under a cert rule", async () => {
    const [alice, shouting, nul, forged] = await Promise.all([
      ca.issue("alice"),
      ca.issue("ALICE"),
      ca.issueWithNul("alice_evil"),
      stranger.issue("alice"),
    ]);
    const hba = ["host all postgres all trust", "hostssl all all all cert"];
    const config = { ...tlsConfig(), ssl_ca_cert: ca.cert };
    const failed = expect.stringContaining("CERT authentication failed");
    const rows: [user: string, files: ServerCertificate | undefined, answer: unknown][] = [
      ["alice", alice, "alice"],
      ["alice", shouting, "alice"],
      ["bob", alice, failed],
      ["alice", undefined, failed],
      ["alice", nul, failed],
      ["alice", forged, expect.stringMatching(/FATAL: .*TLS handshake failed: unable to verify/)],
    ];
    await withPgpool({ hba, config }, async (pgpool) => {
      for (const [PGUSER, files, response] of rows) {
        const env = { PGUSER, PGSSLMODE: "require", PGSSLCERT: files?.cert ?? "/nowhere" };
        const output = await psql(pgpool, { ...env, PGSSLKEY: files?.key ?? "/nowhere" });
        expect({ PGUSER, files, output }).toEqual({ PGUSER, files, output: response as string });
      }
      expect(await psql(pgpool, { PGUSER: "alice", PGSSLMODE: "disable" })).toContain("SSL off");
      await pgpool.logged(/could not accept SSL connection/);
    });
  });
});

describe("a client", () => {
  const login = startupPacket({ user: "postgres", database: "test" });

  test("can use direct TLS with ALPN", async () => {
    await withPgpool({ config: tlsConfig() }, async (pgpool) => {
      const socket = await dial(pgpool, { ALPNProtocols: ["postgresql"] });
      expect(socket.alpnProtocol).toBe("postgresql");
      const client = new RawClient(socket, 10_000);
      expect((await client.login({ user: "postgres", database: "test" })).error).toBeUndefined();
      expect(await client.rows("SELECT 1 AS one")).toEqual([{ one: "1" }]);
      await client.terminate();
    });
  });

  test("cannot resume a TLS session, which would skip the certificate", async () => {
    for (const transport of ["kernel", "node"]) {
      await withPgpool({ config: { ...tlsConfig(), transport } }, async (pgpool) => {
        for (const maxVersion of ["TLSv1.2", "TLSv1.3"] as const) {
          let session: Buffer | undefined;
          for (const _ of ["first", "second"]) {
            const socket = await dial(pgpool, {
              ALPNProtocols: ["postgresql"],
              maxVersion,
              session,
            });
            const client = new RawClient(socket, 10_000);
            await client.login({ user: "postgres", database: "test" });
            expect([transport, maxVersion, socket.isSessionReused()]).toEqual([
              transport,
              maxVersion,
              false,
            ]);
            session = socket.getSession();
            await client.terminate();
          }
        }
      });
    }
  });

  test.each([[[]], [["http/1.1"]]])(
    "that uses direct TLS and offers %p is rejected",
    async (ALPNProtocols) => {
      await withPgpool({ config: tlsConfig() }, async (pgpool) => {
        const response = dial(pgpool, { ALPNProtocols }).then(async (socket) => {
          const client = new RawClient(socket, 10_000);
          client.send(login);
          return (await client.closed()).map(({ type }) => type).join("");
        });
        expect(await response.catch(() => "")).not.toContain("Z");
        expect(await pgpool.sql("SELECT 1 AS one")).toEqual([{ one: "1" }]);
      });
    },
  );

  const stuffed: readonly (readonly [string, Uint8Array])[] = [
    ["SSLRequest", Buffer.concat([sslRequest, login])],
    ["GSSENCRequest and SSLRequest", Buffer.concat([gssRequest, sslRequest, login])],
    ["SSLRequest, a query", Buffer.concat([sslRequest, frame("Q", Buffer.from("SELECT 1\0"))])],
    ["two SSLRequests", Buffer.concat([sslRequest, sslRequest])],
  ];
  test.each(stuffed)("that sends plaintext after %s is rejected", async (_, bytes) => {
    await withPgpool({ config: tlsConfig() }, async (pgpool) => {
      const client = await RawClient.connect(pgpool.tcp);
      client.send(bytes);
      const response = (await client.bytes(10_000)).toString("latin1");
      expect(response).toMatch(/^N?S?(E|$)/);
      expect(response).not.toMatch(/^N?SR/);
      expect(await pgpool.sql("SELECT 1 AS one")).toEqual([{ one: "1" }]);
    });
  });

  test("can fall back to plaintext after one GSSAPI request, but a second is rejected", async () => {
    await withPgpool({ config: tlsConfig() }, async (pgpool) => {
      const twice = await RawClient.connect(pgpool.tcp);
      twice.send(gssRequest, gssRequest);
      expect((await twice.bytes(1)).toString()).toBe("N");
      expect((await twice.closed()).map(({ type }) => type)).not.toContain("Z");
      const once = await RawClient.connect(pgpool.tcp);
      once.send(gssRequest);
      expect((await once.bytes(1)).toString()).toBe("N");
      once.send(login);
      expect(gatherResult(await once.until("Z")).status).toBe("I");
      await once.terminate();
    });
  });
});

test("a statement does not run if its client disconnects while waiting for a shared connection", async () => {
  await server.sql("CREATE TABLE left_behind (n int)");
  const config = { ...tlsConfig(), pool_mode: "transaction", default_pool_size: 1 };
  await withPgpool({ config }, async (pgpool) => {
    const login = { user: "postgres", database: "test" };
    const holder = await RawClient.login(pgpool.tcp, login);
    const untilWaiting = (count: string) =>
      eventually(
        async () => (await holder.rows("SHOW pool_server_pools"))[0]?.["waiting"],
        (waiting) => waiting === count,
      );
    for (const shutdownError of [[], [frame("X")]]) {
      const client = await RawClient.connect(pgpool.tcp);
      await client.requestTls();
      await client.login(login);
      await holder.rows("BEGIN; SELECT 1");
      client.send(frame("Q", cString("INSERT INTO left_behind VALUES (1)")));
      await untilWaiting("1");
      client.send(...shutdownError);
      client.end();
      await untilWaiting("0");
      await holder.rows("COMMIT");
    }
    expect(await holder.rows("TABLE left_behind")).toEqual([]);
    await holder.terminate();
  });
});

test("an unusable TLS file fails startup and is named in the error", async () => {
  await using mine = new Scope();
  const config = { ...tlsConfig(), ssl_key: (await ca.issue("another")).key };
  const pgpool = await Pgpool.create(mine, { backends: [server], config, startLater: true });
  const { code, stderr } = await runCommand(pgpool.argv, { deadlineMs: 20_000, cwd: mine.dir });
  expect(code).toBe(3);
  expect(stderr).toContain("could not initialise TLS");
  expect(stderr).toContain(`ssl_key "${config.ssl_key}": it does not match the certificate`);
});

describe("a reload", () => {
  test("presents the new certificate to new clients, and keeps it if the next one is invalid", async () => {
    const files = { key: join(scope.dir, "live.key"), cert: join(scope.dir, "live.crt") };
    const install = ({ key, cert }: ServerCertificate) => {
      copyFileSync(key, files.key);
      copyFileSync(cert, files.cert);
    };
    install(own);
    await withPgpool({ config: tlsConfig(files) }, async (pgpool) => {
      const before = await fingerprint(pgpool);
      const client = await RawClient.connect(pgpool.tcp);
      expect(await client.requestTls()).toBe("S");
      await client.login({ user: "postgres", database: "test" });
      install(await ca.issue("localhost"));
      pgpool.reload();
      const after = await eventually(
        () => fingerprint(pgpool),
        (now) => now !== before,
        { what: "the new certificate" },
      );
      writeFileSync(files.cert, readFileSync(files.cert).subarray(0, 100));
      pgpool.reload();
      await pgpool.logged(/could not initialise TLS/);
      expect(await fingerprint(pgpool)).toBe(after);
      expect(await client.rows("SELECT 1 AS one")).toEqual([{ one: "1" }]);
      await client.terminate();
    });
  });
});

describe("PostgreSQL", () => {
  let secured: Postgres;

  beforeAll(async () => {
    secured = await Postgres.create(scope, { hba: ["hostssl all all all trust"] });
    for (const [name, path] of Object.entries(await ca.issue("some server"))) {
      secured.addFile(path, `server.${name === "key" ? "key" : "crt"}`);
    }
    secured.configure({ ssl: "on" });
    await secured.stop();
    await secured.start();
  }, 300_000);

  const encrypted = "SELECT ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()";

  test.each([
    ["verified against ssl_ca_cert", () => ({ ssl_ca_cert: ca.cert })],
    ["taken as it is without one", () => ({})],
  ])("that requires TLS is %s", async (_, extra) => {
    const config = { ...tlsConfig(), ...extra() };
    await withPgpool({ backends: [secured], config }, async (pgpool) => {
      await pgpool.untilServing();
      expect(await pgpool.sql(encrypted)).toEqual([{ ssl: "t" }]);
      expect(await pgpool.sql(encrypted)).toEqual([{ ssl: "t" }]);
    });
  });

  test("with a certificate from another CA is rejected", async () => {
    const config = { ...tlsConfig(), ssl_ca_cert: stranger.cert };
    await withPgpool({ backends: [secured], config }, async (pgpool) => {
      const client = await RawClient.connect(pgpool.tcp);
      const { error, sequence } = await client.login({ user: "postgres", database: "test" });
      expect(error?.C).toBeDefined();
      expect(sequence).not.toContain("R");
      await client.closed();
      await pgpool.logged(/TLS handshake failed: unable.to.verify/i);
    });
  });

  test("without TLS gets a plaintext connection", async () => {
    await withPgpool({ config: tlsConfig() }, async (pgpool) => {
      await pgpool.untilServing();
      expect(await pgpool.sql(encrypted)).toEqual([{ ssl: "f" }]);
    });
  });
});
