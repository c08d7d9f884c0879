/** idle_in_transaction_session_timeout counts the time in which the client is idle, and not that of one of its servers. */
import { afterAll, beforeAll, expect, test } from "bun:test";
import { closeStatement, Pgpool, Postgres, Scope, sync } from "../harness/harness.ts";
import { errorFields } from "../harness/raw_peer.ts";
import { query } from "../protocol/pipelines_generator.ts";

const login = { user: "postgres", database: "test" };
const parameters = { idle_in_transaction_session_timeout: "4s" };
let scope: Scope;
let primary: Postgres;
let standby: Postgres;
let replica: Postgres;

beforeAll(async () => {
  scope = new Scope();
  [primary, replica] = await Promise.all([Postgres.create(scope), Postgres.create(scope)]);
  for (const server of [primary, replica]) await server.sql("CREATE TABLE t (n int)");
  standby = await primary.createStandby();
}, 300_000);
afterAll(() => scope.close());

async function runScenario(config: Record<string, string>) {
  const second = "backend_clustering_mode" in config ? replica : standby;
  const pgpool = await Pgpool.create(scope, {
    backends: [primary, second],
    config: { ...config, backend_weight0: 0, read_only_function_list: "pg_sleep,inet_server_port" },
  });
  await pgpool.untilServing();
  const withReads = async (reads: readonly string[]) => {
    const client = await pgpool.loginAllNodes({ ...login, parameters });
    await client.rows("BEGIN");
    await client.rows("SHOW transaction_read_only"); // on the primary
    for (const read of reads) {
      const rows = await client.rows(`SELECT inet_server_port() AS port FROM ${read}`);
      expect(rows).toEqual([{ port: String(second.port) }]);
    }
    await client.rows("SHOW transaction_read_only");
    await client.rows("SELECT pg_sleep(1.5)");
    // Now the client is idle, and the primary's timer was stopped.
    const last = await client.closed();
    expect(last.map(({ body }) => errorFields(body).C)).toEqual(["25P03"]);
  };
  await Promise.all([withReads(["pg_sleep(6)"]), withReads(Array(30).fill("pg_sleep(0.2)"))]);
}

async function sharingPgpool(): Promise<Pgpool> {
  const pgpool = await Pgpool.create(scope, {
    backends: [primary, standby],
    config: { backend_weight0: 0, pool_mode: "transaction" },
  });
  await pgpool.untilServing();
  return pgpool;
}

async function beginOnStandby(pgpool: Pgpool, begin: string, first: string) {
  const client = await pgpool.loginAllNodes({ ...login, parameters });
  await client.rows("SELECT 1");
  // A BEGIN that stays alone for a moment may go to the primary.
  client.send(query(begin), query(first));
  await client.until("Z");
  await client.until("Z");
  return client;
}

test.concurrent("the timer of a standby ends a transaction that has begun nowhere else", async () => {
  const pgpool = await sharingPgpool();
  const idleAfter = async (begin: string) => {
    const client = await beginOnStandby(pgpool, begin, "SELECT 1");
    expect((await client.closed()).map(({ body }) => errorFields(body).C)).toEqual(["25P03"]);
  };
  const begins = ["BEGIN", "BEGIN READ ONLY"];
  await Promise.all(begins.map(idleAfter));
  expect(pgpool.log()).not.toContain("is not used by this session any more");
}, 120_000);

test.concurrent("a client is not idle while it sends requests that do not reach that standby", async () => {
  const pgpool = await sharingPgpool();
  const busyWith = async (first: string, request: Uint8Array) => {
    const client = await beginOnStandby(pgpool, "BEGIN READ ONLY", first);
    // The server's clock paces the requests, for longer than the timeout.
    for (let i = 0; i < 10; i++) {
      await primary.sql("SELECT pg_sleep(0.5)");
      client.send(request);
      expect((await client.until("Z")).at(-1)?.type).toBe("Z");
    }
    expect((await client.closed()).map(({ body }) => errorFields(body).C)).toEqual(["25P03"]);
  };
  await Promise.all([
    busyWith("SELECT 1", Buffer.concat([closeStatement("s"), sync])),
    busyWith("SELECT 1 / 0", query("SELECT 1")),
  ]);
}, 120_000);

test.concurrent.each<Record<string, string>>([
  { pool_mode: "session" },
  { pool_mode: "transaction" },
  { backend_clustering_mode: "native_replication" },
])(
  "a transaction that reads on one node ends only when its client is idle, with %j",
  runScenario,
  120_000,
);
