/** What track_statements and log_min_duration_statement record, compared with the servers. */
import { afterAll, beforeAll, expect, test } from "bun:test";
import type { Statements } from "../../../core/reports/view/statement_report.ts";
import {
  eventually,
  freePort,
  Pgpool,
  type PgpoolOptions,
  Postgres,
  type RawClient,
  Scope,
} from "../harness/harness.ts";
import { bind, describeStatement, execute, flush, parse, sync } from "../harness/messages.ts";
import { pcpAdmin } from "../harness/pgpool.ts";
import { cString, frame } from "../harness/raw_peer.ts";
import { connect, run } from "../harness/replicated_fixture.ts";

const scope = new Scope();
let primary: Postgres;
let standby: Postgres;
let replica: Postgres;
/** Enough for both fast paths to learn the requests. */
const ROUNDS = 25;

beforeAll(async () => {
  const settings = { shared_preload_libraries: "pg_stat_statements" };
  primary = await Postgres.create(scope, { settings });
  replica = await Postgres.create(scope, { settings });
  for (const server of [primary, replica])
    await server.sql(`CREATE EXTENSION pg_stat_statements;
      CREATE TABLE items AS SELECT generate_series(1, 3) AS n;
      CREATE TABLE writes (n int);
      CREATE TABLE deferred (n int UNIQUE DEFERRABLE INITIALLY DEFERRED)`);
  standby = await primary.createStandby(settings);
}, 300_000);
afterAll(() => scope.close());

async function start(own: Scope, servers: readonly Postgres[], config: PgpoolOptions["config"]) {
  const port = await freePort();
  const pgpool = await Pgpool.create(own, {
    backends: servers.map(({ host, port }, weight) => ({ host, port, weight })),
    pcpUsers: [pcpAdmin],
    config: { track_statements: true, http_port: port, ...config },
  });
  await pgpool.untilServing();
  const report = async () => {
    const headers = { authorization: `Basic ${btoa("admin:secret")}` };
    const response = await fetch(`http://localhost:${port}/api/statements`, { headers });
    return (await response.json()) as Statements;
  };
  const rowsOf = async (part: string) =>
    (await report()).statements.filter(({ query }) => query.includes(part));
  return { pgpool, report, rowsOf };
}

const query = (sql: string) => frame("Q", cString(sql));
const statement = (sql: string) => Buffer.concat([parse("", sql), bind(""), execute()]);

async function request(client: RawClient, ...messages: Uint8Array[]): Promise<void> {
  client.send(...messages);
  await client.until("Z");
}

async function runMixedWorkload(client: RawClient): Promise<void> {
  await request(client, parse("s", "SELECT n FROM items x_named WHERE n > $1"), sync);
  const steps: ((n: number) => Promise<unknown>)[] = [
    (n) => run(client, `SELECT n FROM items x_simple WHERE n = ${n % 2} /*id='${n % 2}'*/`),
    (n) => run(client, `SELECT n FROM items x_list WHERE n IN (${Array(n + 2).fill(n)})`),
    (n) => client.extended("SELECT n FROM items x_unnamed WHERE n < $1", [n % 2]),
    (n) => request(client, bind("s", [n % 2]), execute(), sync),
    (n) => run(client, "BEGIN", `INSERT INTO writes AS x_write VALUES (${n})`, "COMMIT"),
    async () => {
      await request(client, statement("BEGIN"), statement("DELETE FROM writes x_begun"), sync);
      await request(client, statement("COMMIT"), sync);
    },
    async () => {
      const sql = "SELECT -n FROM items x_pipelined";
      await request(client, statement(sql), statement(sql), sync, query(sql));
      await client.until("Z");
    },
  ];
  for (const step of steps) for (let n = 0; n < ROUNDS; n++) await step(n);
}

async function runEdgeCases(client: RawClient): Promise<void> {
  const batch = ["1 AS x_before", "1 / 0 AS x_failed", "1 AS x_skipped"];
  await request(client, ...batch.map((list) => statement(`SELECT ${list}`)), sync);
  await client.extended("TABLE x_missing");
  await client.query("TABLE x_missing");
  await client.extended("INSERT INTO deferred VALUES (1), (1)");
  client.send(parse("", "SELECT n + n FROM items x_fetched"), bind(""), execute("", 1), flush);
  await client.until("s");
  await request(client, execute(), sync);
  client.send(statement("COPY writes FROM STDIN"), sync);
  await client.until("G");
  await request(client, frame("d", Buffer.from("1\n")), frame("c"), sync);
  await run(client, "SELECT 1 AS x_last");
}

const transaction = { pool_mode: "transaction" };
test.each([
  ["session pooling", {}],
  ["transaction pooling", transaction],
  ["auto_prepare", { ...transaction, auto_prepare: true }],
  ["the query cache", { memory_cache_enabled: true }],
  ["native replication", { backend_clustering_mode: "native_replication" }],
])("call counts agree with pg_stat_statements with %s", async (mode, config) => {
  await using own = new Scope();
  const isNative = mode === "native replication";
  const other = isNative ? replica : standby;
  await primary.sql("TRUNCATE writes");
  await standby.catchUpWith(primary);
  for (const server of [primary, other]) await server.sql("SELECT pg_stat_statements_reset()");
  const { pgpool, rowsOf } = await start(own, [primary, other], config);
  const client = await connect(pgpool.tcp);
  await runMixedWorkload(client);
  await runEdgeCases(client);
  await client.terminate();

  const writes = ["x_write", "x_begun"];
  for (const name of ["x_simple", "x_list", "x_unnamed", "x_named", "x_pipelined", ...writes]) {
    const sql = `SELECT sum(calls) FROM pg_stat_statements WHERE query LIKE '%${name}%'`;
    const onPrimary = Number(await primary.value(sql));
    const onStandby = writes.includes(name) ? 0 : Number(await other.value(sql));
    const calls = name === "x_pipelined" ? 3 * ROUNDS : ROUNDS;
    const cached = mode === "the query cache" ? calls - onPrimary - onStandby : 0;
    const found = (await rowsOf(name)).map((row) => ({
      calls: row.calls,
      errors: row.errors,
      onStandby: Math.round(row.standby_share * calls),
      cached: Math.round(row.cache_share * calls),
      hasReason: row.primary_reason !== null,
    }));
    expect([name, onPrimary + onStandby + cached]).toEqual([name, calls]);
    const hasReason = onPrimary > 0;
    expect([name, found]).toEqual([name, [{ calls, errors: 0, onStandby, cached, hasReason }]]);
  }
  for (const [part, calls, errors] of [
    ["BEGIN", 2 * ROUNDS, 0],
    ["COMMIT", 2 * ROUNDS, 0],
    ["x_before", 1, 0],
    ["x_failed", 1, 1],
    ["x_missing", 2, 2],
    ["deferred", 1, 1],
    ["x_fetched", 1, 0],
    ["COPY", 1, 0],
    ["x_last", 1, 0],
  ] as const)
    expect([part, await rowsOf(part)]).toMatchObject([part, [{ calls, errors }]]);
  const isOn = mode === "auto_prepare";
  const [named] = await rowsOf("x_named");
  expect(named?.prepare_reason).toBe("prepared_by_client");
  expect(named?.prepared_calls).toBe(ROUNDS - Math.round((named?.cache_share ?? 0) * ROUNDS));
  for (const [part, reason] of [
    ["COMMIT", "unsupported"],
    ["x_fetched", "pipelined"],
  ] as const)
    expect([part, await rowsOf(part)]).toMatchObject([
      part,
      [{ prepared_calls: 0, prepare_reason: isOn ? reason : "disabled" }],
    ]);
  expect(await rowsOf("x_skipped")).toEqual([]);
  expect(await rowsOf("pg_catalog")).toEqual([]);
});

test("a reload starts tracking in open sessions, with their prepared statements", async () => {
  await using own = new Scope();
  const config = { pool_mode: "statement", track_statements: false };
  const { pgpool, report, rowsOf } = await start(own, [primary], config);
  const client = await connect(pgpool.tcp);
  await request(client, parse("s", "TABLE items"), sync);
  for (const isOn of [false, true, false]) {
    pgpool.reload({ track_statements: isOn });
    await eventually(report, ({ enabled }) => enabled === isOn);
    for (let n = 0; n < ROUNDS; n++) await request(client, bind("s"), execute(), sync);
  }
  expect(await rowsOf("")).toMatchObject([{ query: "TABLE items", calls: ROUNDS }]);
  await client.terminate();
});

test("records pool waits, streamed SQL and pipelined time, and logs slow statements", async () => {
  await using own = new Scope();
  const config = { ...transaction, default_pool_size: 1, log_min_duration_statement: 50 };
  const { pgpool, rowsOf } = await start(own, [primary], config);
  const [holder, waiter] = [await connect(pgpool.tcp), await connect(pgpool.tcp)];
  for (let n = 0; n < ROUNDS; n++) await run(waiter, `SELECT ${n} AS x_waiting`);
  await run(holder, "BEGIN", "DELETE FROM writes");
  const waiting = run(waiter, "SELECT 77 AS x_waiting");
  await eventually(
    () => holder.rows("SHOW pool_server_pools"),
    (pools) => pools.some(({ waiting }) => waiting === "1"),
  );
  await run(holder, "CREATE ROLE r PASSWORD 'hunter2'; SELECT pg_sleep(0.1)", "ROLLBACK");
  await waiting;
  expect((await rowsOf("x_waiting"))[0]?.wait_ms).toBeGreaterThan(90);
  await pgpool.logged(/duration: \S+ ms +node: 0 +pool wait: \d{2,}\S+ ms +statement: SELECT 77/);
  await pgpool.logged(/duration: .*PASSWORD '\*+'/);

  await request(holder, statement("BEGIN"), statement("SELECT pg_sleep(0.1) AS x_slow"), sync);
  expect((await rowsOf("x_slow"))[0]?.total_ms).toBeGreaterThan(90);
  expect(pgpool.log()).not.toContain("hunter2");

  await run(holder, `SELECT 1 AS x_long, length('${"secret ".repeat(700_000)}')`, "COMMIT");
  expect(await rowsOf("x_long")).toMatchObject([{ query: "SELECT $1 AS x_long, length(..." }]);
  await run(holder, "SET standard_conforming_strings = off");
  await run(holder, "SELECT 1 AS x_legacy, 'a\\' secret --'\n; RESET standard_conforming_strings");
  expect(await rowsOf("x_legacy")).toMatchObject([{ query: "SELECT $1 AS x_legacy, ..." }]);
  for (const client of [holder, waiter]) await client.terminate();
});

test("a lock wait in a separate Parse counts for the statement, and is logged", async () => {
  await using own = new Scope();
  const { pgpool, rowsOf } = await start(own, [primary], { log_min_duration_statement: 50 });
  const [holder, waiter] = [await connect(pgpool.tcp), await connect(pgpool.tcp)];
  await run(holder, "BEGIN", "LOCK writes");
  const parsing = request(
    waiter,
    parse("s", "DELETE FROM writes x_locked"),
    describeStatement("s"),
    sync,
  );
  await eventually(
    () => primary.value("SELECT count(*) FROM pg_locks WHERE NOT granted"),
    (count) => Number(count) > 0,
  );
  await run(holder, "SELECT pg_sleep(0.1)", "COMMIT");
  await parsing;
  await request(waiter, bind("s"), execute(), sync);
  const [row] = await rowsOf("x_locked");
  expect(row?.calls).toBe(1);
  expect(row?.total_ms).toBeGreaterThan(90);
  await pgpool.logged(/duration: .* node: 0 .* prepare: DELETE FROM writes x_locked/);
  for (const client of [holder, waiter]) await client.terminate();
});

test("only a statement that the client pipelined has the prepare reason pipelined", async () => {
  await using own = new Scope();
  const pool = { default_pool_size: 1, query_wait_timeout: 1 };
  const { pgpool, report } = await start(own, [primary], {
    ...transaction,
    ...pool,
    auto_prepare: true,
  });
  const [client, waiter] = [await connect(pgpool.tcp), await connect(pgpool.tcp)];
  const read = (alias: string) => `SELECT n FROM items ${alias}`;
  await request(client, statement(read("x_first")), statement(read("x_second")), sync);
  client.send(statement(read("x_flushed")), flush);
  await client.until("C");
  await request(client, statement(read("x_unsynced")), sync);
  await run(client, `${read("x_streamed")} WHERE n::text = '${"x".repeat(2_000_000)}'`);
  await run(client, "BEGIN", "DELETE FROM writes");
  await waiter.query(read("x_timed_out"));
  await client.query("SELECT 1 / 0");
  await client.query(read("x_aborted"));
  await client.extended(read("x_aborted_unnamed"));
  await run(client, "ROLLBACK");
  const reasons = (await report()).statements.map((row) => [
    /x_\w+/.exec(row.query)?.[0],
    row.prepare_reason,
  ]);
  expect(Object.fromEntries(reasons)).toMatchObject({
    ...{
      x_first: "pipelined",
      x_second: "pipelined",
      x_flushed: "pipelined",
      x_unsynced: "pipelined",
    },
    ...{ x_timed_out: "rejected", x_aborted: "rejected", x_aborted_unnamed: "rejected" },
    x_streamed: "too_long",
  });
  await client.terminate();
  await waiter.terminate();
});
