/** The HTTP port: health, metrics and access control. */
import { afterAll, beforeAll, describe, expect, test } from "bun:test";
import { writeFileSync } from "node:fs";
import { join } from "node:path";
import { actions } from "../../../pcp/http/schema.ts";
import {
  type ConfigValue,
  eventually,
  freePort,
  ourBinary,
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

const promtoolTest = await testNeeding("promtool");

let scope: Scope;
let server: Postgres;

beforeAll(async () => {
  scope = new Scope();
  server = await Postgres.create(scope);
}, 300_000);
afterAll(() => scope.close());

async function withHttp(
  config: Record<string, ConfigValue>,
  body: (pgpool: Pgpool, port: number) => Promise<void>,
  options: Partial<PgpoolOptions> = {},
): Promise<void> {
  await using mine = new Scope();
  const port = await freePort();
  const pgpool = await Pgpool.create(mine, {
    program: ourBinary(),
    backends: [server],
    pcpUsers: [pcpAdmin],
    config: { num_init_children: 4, http_port: port, ...config },
    ...options,
  });
  if (options.startLater !== true) await pgpool.untilServing();
  await body(pgpool, port);
}

const login = { user: superuser, database: "test" };

describe("health", () => {
  test("http_health_port serves only health checks", async () => {
    const port = await freePort();
    await withHttp({ http_health_port: port }, async () => {
      const status = async (path: string, method = "GET") =>
        (await fetch(`http://127.0.0.1:${port}${path}`, { method, keepalive: false })).status;
      await eventually(async () => (await status("/health/ready")) === 200);
      for (const path of ["/", "/metrics", "/api/node_info"]) expect(await status(path)).toBe(404);
      expect(await status("/health/ready", "POST")).toBe(405);
    });
  });

  test("fails when shutdown begins, while existing clients are still served", async () => {
    await withHttp({}, async (pgpool, port) => {
      const ask = async (word: string) => {
        const response = await fetch(`http://127.0.0.1:${port}/health/${word}`);
        return `${response.status} ${(await response.text()).trim()}`;
      };
      expect(await Promise.all(["live", "ready", "write", "read"].map(ask))).toEqual([
        "200 ok",
        "200 ok",
        "200 ok",
        "200 ok",
      ]);
      const client = await RawClient.login(pgpool.tcp, login);
      const ended = pgpool.stop("smart");
      await eventually(
        () => ask("ready"),
        (response) => response === "503 pgpool is stopping",
      );
      expect(await ask("live")).toBe("200 ok");
      expect(await client.rows("SELECT 1 AS one")).toEqual([{ one: "1" }]);
      await client.terminate();
      expect(await ended).toBe("exit 0");
    });
  });

  test("reports that no server is writable, but stays live", async () => {
    const lost = await freePort();
    await withHttp(
      { backend_port0: lost, backend_flag0: "ALLOW_TO_FAILOVER", health_check_period: 1 },
      async (pgpool, port) => {
        await pgpool.start();
        const ask = async () => {
          const response = await fetch(`http://localhost:${port}/health/write`);
          return `${response.status} ${(await response.text()).trim()}`;
        };
        await eventually(ask, (response) => response === "503 no server takes writes");
        const ready = await fetch(`http://localhost:${port}/health/ready`);
        expect(ready.status).toBe(200);
      },
      { startLater: true },
    );
  });
});

describe("metrics", () => {
  promtoolTest("are valid for Prometheus and include the pgpool2_exporter names", async () => {
    await withHttp({ memory_cache_enabled: true }, async (pgpool, port) => {
      const client = await RawClient.login(pgpool.tcp, login);
      await client.rows("SELECT 1");
      await RawClient.login(pgpool.tcp, { ...login, database: "no such" }).catch(() => undefined);
      const response = await fetch(`http://localhost:${port}/metrics`);
      const text = await response.text();
      expect(response.headers.get("content-type")).toStartWith("text/plain; version=0.0.4");
      const node = `hostname="127.0.0.1",port="${server.port}",role="primary"`;
      const lines = text.split("\n");
      for (const line of [
        `pgpool2_pool_nodes_status{${node}} 1`,
        `pgpool2_frontend_used{username="${superuser}",database="test"} 1`,
        "pgpool2_frontend_total 4",
        'pgpool_clients{state="idle"} 1',
        'pgpool_login_failures_total{cause="unknown_database",sqlstate="3D000"} 1',
        `pgpool_server_connections{database="test",user="${superuser}",node="0",state="in_use"} 1`,
      ]) {
        expect(lines).toContain(line);
      }
      const count = /^pgpool_request_seconds_count (\d+)$/m.exec(text)?.[1];
      expect(Number(count)).toBeGreaterThan(0);
      const { code, stdout, stderr } = await runCommand(["promtool", "check", "metrics"], {
        stdin: text,
      });
      expect({ code, stdout, stderr }).toEqual({ code: 0, stdout: "", stderr: "" });
      await client.terminate();
    });
  });
});

describe("remote clients", () => {
  test("require TLS, or pgpool does not start", async () => {
    await withHttp(
      { http_listen_addresses: "*" },
      async (pgpool) => {
        const [program, ...args] = pgpool.argv;
        const { code, stderr } = await runCommand([program, ...args]);
        expect(code).not.toBe(0);
        expect(stderr).toContain('opens the HTTP port at "*" without TLS');
      },
      { startLater: true },
    );
  });

  test("authenticate as a pcp.conf user or with a token", async () => {
    const { key, cert } = await serverCertificate(scope);
    const secure = { ssl: true, ssl_key: key, ssl_cert: cert };
    await withHttp(
      { ...secure, http_listen_addresses: "*", http_token_file: "tokens" },
      async (pgpool, port) => {
        const ask = async (path: string, authorization?: string) => {
          const headers = authorization === undefined ? {} : { authorization };
          const tls = { rejectUnauthorized: false };
          return (await fetch(`https://127.0.0.1:${port}${path}`, { headers, tls })).status;
        };
        expect(await ask("/health/ready")).toBe(200);
        expect(await ask("/metrics")).toBe(401);
        expect(await ask("/metrics", `Basic ${btoa("admin:wrong")}`)).toBe(401);
        expect(await ask("/metrics", `Basic ${btoa("admin:secret")}`)).toBe(200);
        expect(await ask("/metrics", "Bearer a-token-of-the-monitoring")).toBe(200);
        writeFileSync(join(pgpool.dir, "tokens"), "another-token-of-the-monitoring\n");
        expect(await ask("/metrics", "Bearer a-token-of-the-monitoring")).toBe(401);
      },
      { files: { tokens: "a-token-of-the-monitoring" } },
    );
  });
});

test("a read-only token can run no action and read no password", async () => {
  const token = "0123456789abcdef";
  const headers = { authorization: `Bearer ${token}`, "content-type": "application/json" };
  await withHttp(
    { http_read_only_token_file: "tokens", recovery_password: "hunter2" },
    async (_, port) => {
      const api = `http://127.0.0.1:${port}/api`;
      for (const name of Object.keys(actions)) {
        const response = await fetch(`${api}/${name}`, { method: "POST", headers });
        expect(response.status).toBe(403);
        expect(await response.json()).toMatchObject({
          error: { message: "the token is read-only" },
        });
      }
      const response = await fetch(`${api}/pool_status`, { headers });
      expect(response.status).toBe(200);
      expect(await response.text()).not.toContain("hunter2");
    },
    { files: { tokens: token } },
  );
});
