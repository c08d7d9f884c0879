/**
 * Deferred BEGIN: a transaction acquires only the connections it needs, so writers work while the
 * standby's pool is full, and readers while the primary's is.
 */
import { afterAll, beforeAll, expect, test } from "bun:test";
import {
  eventually,
  Pgpool,
  type PgpoolOptions,
  Postgres,
  RawClient,
  Scope,
} from "../harness/harness.ts";
import { bind, describePortal, execute, parse, sync } from "../harness/messages.ts";

let scope: Scope;
let primary: Postgres;
let standby: Postgres;
const login = { user: "postgres", database: "test" };
const size = 3;

beforeAll(async () => {
  scope = new Scope();
  primary = await Postgres.create(scope);
  await primary.sql("CREATE TABLE t (n int, at timestamptz DEFAULT now())");
  standby = await primary.createSynchronousStandby();
}, 300_000);
afterAll(() => scope.close());

async function startPgpool(own: Scope, more: PgpoolOptions["config"] = {}): Promise<Pgpool> {
  const backends = [primary, standby].map(({ host, port }, weight) => ({ host, port, weight }));
  const config = {
    pool_mode: "transaction",
    default_pool_size: size,
    query_wait_timeout: 30,
    ...more,
  };
  const pgpool = await Pgpool.create(own, { backends, config });
  await pgpool.untilServing();
  return pgpool;
}

const newClient = (pgpool: Pgpool) => RawClient.login(pgpool.tcp, login, 60_000);

/** How many connections of each node are in use. */
async function inUse(pgpool: Pgpool): Promise<string> {
  const pools = await pgpool.show("pool_server_pools");
  return pools
    .filter(({ database }) => database === "test")
    .map(({ node_id, in_use }) => `${node_id}: ${in_use}`)
    .join();
}

type Work = (client: RawClient) => Promise<unknown>;

async function output(client: RawClient, ...messages: readonly Uint8Array[]): Promise<string> {
  client.send(...messages);
  return (await client.until("Z")).map(({ type }) => type).join("");
}

const insert = "INSERT INTO t VALUES (1)";
const count = "SELECT count(*) FROM t";
const whole = (sql: string) => [parse("", sql), bind(""), execute()];

const writes: Work = async (client) => {
  await client.rows("BEGIN");
  await client.rows("SET LOCAL statement_timeout = '1min'");
  await client.rows(insert);
  await client.rows("SAVEPOINT a");
  await client.rows(count);
  await client.rows("COMMIT");
  expect(await output(client, ...whole("BEGIN"), ...whole(insert), sync)).toBe("12C12CZ");
  expect(await output(client, ...whole("COMMIT"), sync)).toBe("12CZ");
};

const reads: Work = async (client) => {
  for (const begin of [
    "BEGIN",
    "BEGIN READ ONLY",
    "BEGIN ISOLATION LEVEL READ COMMITTED, READ ONLY",
  ]) {
    await client.rows(begin);
    await client.rows(count);
    await client.rows("COMMIT");
    expect(await output(client, ...whole(begin), ...whole(count), sync)).toBe("12C12DCZ");
    expect(await output(client, ...whole("ROLLBACK"), sync)).toBe("12CZ");
  }
};

test.each([
  ["write", insert, writes, ["BEGIN READ ONLY", count], `0: 0,1: ${size}`],
  ["read", count, reads, ["BEGIN", insert], `0: ${size},1: 0`],
] as const)(
  "twenty clients %s while the other server has no free connection",
  async (_, first, work, taking, taken) => {
    await using own = new Scope();
    const pgpool = await startPgpool(own);
    const clients = await Promise.all(Array.from({ length: 20 }, () => newClient(pgpool)));
    const holders = await Promise.all(Array.from({ length: size }, () => newClient(pgpool)));
    // What pgpool asks the servers' catalogs once, it knows from now on.
    await clients[0]?.rows(first);
    for (const holder of holders) for (const sql of taking) await holder.rows(sql);
    await eventually(
      () => inUse(pgpool),
      (now) => now === taken,
      { what: taken },
    );
    await Promise.all(clients.map(work));
    expect(await inUse(pgpool)).toBe(taken);
    await Promise.all([...clients, ...holders].map((client) => client.terminate()));
    await eventually(
      () => inUse(pgpool),
      (now) => now === "0: 0,1: 0",
    );
  },
  120_000,
);

test("now() is the time of the BEGIN, even when the client has waited since", async () => {
  await using own = new Scope();
  const pgpool = await startPgpool(own);
  const client = await newClient(pgpool);
  await client.rows("BEGIN");
  await eventually(
    () => inUse(pgpool),
    (now) => now === "0: 1,1: 0",
  );
  const later = await primary.value("SELECT clock_timestamp()");
  const row = await client.rows(`INSERT INTO t VALUES (2) RETURNING at < '${later}' AS earlier`);
  expect(row).toEqual([{ earlier: "t" }]);
  await client.rows("COMMIT");
  await client.terminate();
});

test("only statements actually sent are reported for a server", async () => {
  await using own = new Scope();
  const pgpool = await startPgpool(own, { log_per_node_statement: true });
  const client = await newClient(pgpool);
  for (const sql of ["BEGIN", insert]) {
    client.send(parse("", sql), bind(""), describePortal(), execute(), sync);
    await client.until("Z");
  }
  for (const sql of ["ROLLBACK", "BEGIN", insert, "COMMIT"]) await client.rows(sql);
  await client.terminate();
  await pgpool.logged(/DB node id: 0 backend pid: [1-9]\d* statement: COMMIT/);
  expect(pgpool.log()).not.toContain("backend pid: 0");
  const lines =
    pgpool.log().match(/DB node id: \d backend pid: .* statement: (BEGIN|COMMIT)/g) ?? [];
  expect(lines.map((line) => line.replace(/pid: [1-9]\d*/, "pid: n"))).toEqual([
    "DB node id: 0 backend pid: n statement: BEGIN",
    "DB node id: 0 backend pid: n statement: BEGIN",
    "DB node id: 0 backend pid: n statement: COMMIT",
  ]);
});

test("a transaction that begins while the primary is shutting down waits for it", async () => {
  await using own = new Scope();
  const pgpool = await startPgpool(own);
  const client = await newClient(pgpool);
  const others = `SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity
    WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()`;
  await eventually(
    () => primary.value(others),
    (count) => count === "0",
  );
  const direct = await RawClient.login(primary, login, 60_000);
  const stopped = primary.stop("smart");
  const refusal = () => RawClient.login(primary, login).then((each) => each.terminate(), String);
  await eventually(refusal, (words) => /shutting down/.test(`${words}`));
  const inserted = client.rows(insert);
  inserted.catch(() => {}); // it is awaited below
  await pgpool.logged(/DB node id: 0 is not used by this session/);
  await direct.terminate();
  await stopped;
  await primary.start();
  await inserted;
  await client.terminate();
}, 120_000);

test("a transaction that begins while the primary is down waits for it", async () => {
  await using own = new Scope();
  const pgpool = await startPgpool(own);
  const client = await newClient(pgpool);
  await client.rows(insert);
  await primary.stop("fast");
  const begun = client.rows("BEGIN").then(() => client.rows(insert));
  begun.catch(() => {}); // it is awaited below
  await primary.start();
  await begun;
  await client.rows("COMMIT");
  await client.terminate();
}, 120_000);
