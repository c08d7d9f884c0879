/** A transaction queues once, and time that it waits in pgpool is not idle time. */
import { afterAll, beforeAll, expect, test } from "bun:test";
import {
  defaultChecks,
  eventually,
  Pgpool,
  Postgres,
  RawClient,
  Scope,
} from "../harness/harness.ts";
import { query } from "../protocol/pipelines_generator.ts";

const scope = new Scope();
const login = { user: "postgres", database: "test" };
const TIMEOUT_S = 3;
let primary: Postgres;

beforeAll(async () => {
  primary = await Postgres.create(scope);
  await primary.sql("CREATE TABLE t (n int); CREATE TABLE arrivals (id serial, name text)");
}, 300_000);
afterAll(() => scope.close());

async function start(own: Scope, config: object, backends = [primary]) {
  const pgpool = await Pgpool.create(own, {
    backends,
    config: { ...defaultChecks, pool_mode: "transaction", admin_users: "postgres", ...config },
    hba: ["host all all 127.0.0.1/32 trust"],
  });
  await pgpool.untilServing();
  async function connect(options: object = {}) {
    const client = await RawClient.login(pgpool.tcp, { ...login, ...options }, 60_000);
    own.defer(() => client.destroy());
    return client;
  }
  const operator = await connect({ database: "pgbouncer" });
  const count = async (column: string) =>
    (await operator.rows("SHOW POOLS"))
      .filter(({ database }) => database === "test")
      .reduce((sum, row) => sum + Number(row[column]), 0);
  const untilWaiting = (clients: number) =>
    eventually(async () => (await count("cl_waiting")) === clients);
  /** Begins a block that has read, and has no connection. That requires a model of the catalogs. */
  const beginLazily = (client: RawClient) =>
    eventually(async () => {
      for (const sql of ["ROLLBACK", "BEGIN", "TABLE t"]) await client.rows(sql);
      return (await count("sv_active")) === 0;
    });
  return { connect, operator, untilWaiting, beginLazily };
}

const outlastTimeouts = () => primary.sql(`SELECT pg_sleep(${TIMEOUT_S + 1.5})`);
const timeout = (name: string) => ({ parameters: { [name]: `${TIMEOUT_S}s` } });
const lazy = { lazy_transactions: "on", default_pool_size: 1 };

test("a lazy block returns to its position in the queue, and the next one does not", async () => {
  await using own = new Scope();
  const { connect, untilWaiting, beginLazily } = await start(own, lazy);
  const [block, holder, other] = [await connect(), await connect(), await connect()];
  const arrive = (client: RawClient, name: string) =>
    client.rows(`INSERT INTO arrivals (name) VALUES ('${name}')`);
  await beginLazily(block);
  for (const name of ["resumed", "new"]) {
    for (const sql of ["BEGIN", "DELETE FROM t"]) await holder.rows(sql);
    const ofOther = arrive(other, "other");
    await untilWaiting(1);
    if (name === "new") await block.rows("BEGIN");
    const ofBlock = arrive(block, name).then(() => block.rows("COMMIT"));
    await untilWaiting(2);
    await Promise.all([holder.rows("COMMIT"), ofOther, ofBlock]);
  }
  expect(await primary.value("SELECT string_agg(name, ' ' ORDER BY id) FROM arrivals")).toBe(
    "resumed other other new",
  );
});

test.concurrent("a lazy block is not idle during PAUSE, but is afterwards", async () => {
  await using own = new Scope();
  const { connect, operator, beginLazily } = await start(own, lazy);
  const client = await connect(timeout("idle_in_transaction_session_timeout"));
  await beginLazily(client);
  await operator.rows("PAUSE");
  const read = client.query("TABLE t");
  await outlastTimeouts();
  await operator.rows("RESUME");
  expect(await read).toMatchObject({ errors: [], status: "T" });
  expect((await client.closed()).at(-1)?.body.toString()).toContain("25P03");
});

test.concurrent("a statement that is pipelined after BEGIN is not idle in the queue", async () => {
  await using own = new Scope();
  const { connect, beginLazily } = await start(own, lazy);
  const client = await connect(timeout("idle_in_transaction_session_timeout"));
  const holder = await connect();
  await beginLazily(client);
  await client.rows("COMMIT");
  // The BEGIN then waits for a refresh of the server's timeouts.
  await holder.rows("SELECT pg_advisory_lock(1), pg_sleep(5.1)");
  client.send(query("BEGIN"), query("TABLE t"));
  await client.until("Z");
  await outlastTimeouts();
  await holder.terminate();
  expect((await client.until("Z")).map(({ type }) => type)).toEqual(["T", "C", "Z"]);
});

test.concurrent.each(["session", "transaction"])(
  "a server does not see PAUSE as idle time in %s mode",
  async (pool_mode) => {
    if (Number(await primary.value("SHOW server_version_num")) < 140_000) return;
    await using own = new Scope();
    const { connect, operator } = await start(own, { pool_mode });
    const client = await connect();
    await client.rows("CREATE TEMP TABLE mine (n int)");
    await client.rows(`SET idle_session_timeout = '${TIMEOUT_S}s'`);
    await operator.rows("PAUSE");
    const read = client.query("TABLE mine");
    await outlastTimeouts();
    await operator.rows("RESUME");
    expect((await read).errors).toEqual([]);
  },
);

test.concurrent.each(["client_idle_limit", "client_idle_timeout", "idle_transaction_timeout"])(
  "%s does not count a wait for a connection or RESUME",
  async (name) => {
    await using own = new Scope();
    const { connect, operator } = await start(own, { ...lazy, [name]: TIMEOUT_S });
    const [client, holder] = [await connect(), await connect()];
    await client.rows("BEGIN");
    const busy = holder.rows(`SELECT pg_sleep(${TIMEOUT_S + 1.5})`);
    await Promise.all([client.rows("TABLE t"), busy]);
    await client.rows("COMMIT");
    await operator.rows("PAUSE");
    const read = client.query("TABLE t");
    await outlastTimeouts();
    await operator.rows("RESUME");
    expect((await read).errors).toEqual([]);
  },
);

test.concurrent("the primary does not see a wait for a standby as idle time", async () => {
  await using own = new Scope();
  const lagging = await primary.createStandby();
  const config = {
    ...{ backend_weight0: 0, read_consistency: "strict", wal_fence_timeout: `${TIMEOUT_S + 2}s` },
    ...{ load_balance_transactions: "all", disable_load_balance_on_write: "off" },
  };
  const { connect } = await start(own, config, [primary, lagging]);
  const client = await connect(timeout("idle_in_transaction_session_timeout"));
  const port = "SELECT inet_server_port() AS port, count(*) FROM t";
  await eventually(async () => (await client.rows(port))[0]?.["port"] === String(lagging.port));
  await lagging.sql("SELECT pg_wal_replay_pause()");
  await primary.sql("CREATE TABLE unreplayed (n int)");
  for (const sql of ["BEGIN", "SHOW transaction_read_only"]) await client.rows(sql);
  const startedAt = performance.now();
  expect(await client.query(port)).toMatchObject({ errors: [], status: "T" });
  expect(performance.now() - startedAt).toBeGreaterThan(TIMEOUT_S * 1000);
  await client.rows("COMMIT");
});
