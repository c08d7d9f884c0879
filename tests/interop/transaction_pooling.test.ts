/**
 * Twenty clients of each driver share five connections per server (`pool_mode = transaction`). With
 * prepared statements enabled, they get the same results as on direct connections.
 */

import { afterAll, beforeAll, expect, test } from "bun:test";
import { join } from "node:path";
import {
  findPython,
  mustRun,
  Scope,
  scaledTimeout,
  testNeeding,
} from "../cluster/harness/harness.ts";
import { compileJava } from "./java.ts";
import { type Route, routeEnv, startRoute, startServers, type Topology } from "./topology.ts";
import { nodePostgresListeners, postgresJsListeners } from "./transaction_pooling/listeners.ts";
import { nodePostgres } from "./transaction_pooling/node_postgres.ts";
import { postgresJs } from "./transaction_pooling/postgres_js.ts";

const clients = 20;
const connections = 5;

let scope: Scope;
let servers: Pick<Topology, "primary" | "standby">;

beforeAll(async () => {
  scope = new Scope();
  servers = await startServers(scope);
}, 300_000);
afterAll(() => scope.close());

type Driver = (port: number) => Promise<readonly string[]>;

const inPython =
  (module: string, script: string): Driver =>
  async (port) => {
    const python = await findPython(module);
    return await lines([python ?? "python3", path(script), String(clients)], port);
  };

function inJava(source: string): Driver {
  let command: ReturnType<typeof compileJava> | undefined;
  return async (port) => {
    const url = `jdbc:postgresql://127.0.0.1:${port}/test?user=postgres&sslmode=disable`;
    command ??= compileJava(scope, path(source));
    return await lines([...(await command), url, `${clients}`], port);
  };
}

const path = (name: string) => join(import.meta.dirname, "transaction_pooling", name);

async function lines(
  command: readonly [string, ...string[]],
  port: number,
): Promise<readonly string[]> {
  const env = { ...routeEnv({ name: "", port }), PYTHONDONTWRITEBYTECODE: "1" };
  const output = await mustRun(command, { env, deadlineMs: scaledTimeout(120_000) });
  return output.trim().split("\n");
}

const always = (title: string, body: () => Promise<void>, timeoutMs: number) =>
  test(title, body, scaledTimeout(timeoutMs));

const drivers = [
  ["node-postgres", (port) => nodePostgres(port, clients), always],
  ["postgres.js", (port) => postgresJs(port, clients), always],
  ["psycopg 3", inPython("psycopg", "psycopg3.py"), await testNeeding("psycopg")],
  ["asyncpg", inPython("asyncpg", "asyncpg_clients.py"), await testNeeding("asyncpg")],
  [
    "SQLAlchemy",
    inPython("asyncpg, sqlalchemy", "sqlalchemy_clients.py"),
    await testNeeding("asyncpg", "sqlalchemy"),
  ],
  ["pgjdbc", inJava("JdbcClients.java"), await testNeeding("pgjdbc")],
] as const satisfies readonly (readonly [string, Driver, typeof always])[];

for (const [name, driver, driverTest] of drivers) {
  driverTest(
    `${clients} clients of ${name} share ${connections} connections`,
    async () => {
      await using own = new Scope();
      const { primary, standby } = servers;
      const shared = await startRoute(own, "shared", [primary, standby], [0, 1], {
        pool_mode: "transaction",
        default_pool_size: connections,
      });
      const visits = "client int, n int, note text, PRIMARY KEY (client, n)";
      const receivedFrom = async ({ port }: Pick<Route, "port">) => {
        await primary.sql(`DROP TABLE IF EXISTS visits; CREATE TABLE visits (${visits})`);
        return await driver(port);
      };
      const expected = await receivedFrom(primary);
      expect(expected.length).toBeGreaterThan(clients * 10);
      expect(await receivedFrom(shared)).toEqual(expected as string[]);

      const pools = await shared.pgpool.show("pool_server_pools");
      const used = pools.filter(({ database }) => database === "test");
      expect(used).toHaveLength(2);
      for (const { in_use, idle, waiting } of used) {
        expect(Number(in_use) + Number(idle)).toBeLessThanOrEqual(connections);
        expect(waiting).toBe("0");
      }
      expect(shared.pgpool.log()).not.toContain("session is pinned");
    },
    300_000,
  );
}

const listeners = [
  ["node-postgres", (port) => nodePostgresListeners(port, clients), always],
  ["postgres.js", (port) => postgresJsListeners(port, clients), always],
  ["psycopg 3", inPython("psycopg", "psycopg3_listeners.py"), await testNeeding("psycopg")],
  ["pgjdbc", inJava("JdbcListeners.java"), await testNeeding("pgjdbc")],
] as const satisfies readonly (readonly [string, Driver, typeof always])[];

for (const [name, driver, driverTest] of listeners) {
  driverTest(
    `${clients} listeners of ${name} share ${connections} connections`,
    async () => {
      await using own = new Scope();
      const { port } = await startRoute(own, "shared", [servers.primary, servers.standby], [0, 1], {
        pool_mode: "transaction",
        default_pool_size: connections,
      });
      expect(await driver(port)).toEqual(Array(clients).fill("job"));
    },
    120_000,
  );
}
