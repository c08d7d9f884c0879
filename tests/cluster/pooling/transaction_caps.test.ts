/** Pools share max_db_connections and max_user_connections fairly and never exceed them. */
import { afterAll, beforeAll, expect, test } from "bun:test";
import { eventually, Pgpool, Postgres, RawClient, Scope, serverPid } from "../harness/harness.ts";
import { bind, execute, flush, parse, sync } from "../harness/messages.ts";
import { gatherResult } from "../harness/raw_client.ts";

let scope: Scope;
let primary: Postgres;

beforeAll(async () => {
  scope = new Scope();
  primary = await Postgres.create(scope, { databases: ["app", "shop"] });
  await primary.sql("CREATE ROLE ann LOGIN; CREATE ROLE bob LOGIN", "app");
}, 300_000);
afterAll(() => scope.close());

const ann = { user: "ann", database: "app" };

test.each([
  ["max_db_connections", { user: "bob", database: "app" }],
  ["max_user_connections", { user: "ann", database: "shop" }],
])("with %s = 1 a busy pool yields the connection to another", async (cap, login) => {
  await using own = new Scope();
  const pgpool = await Pgpool.create(own, {
    backends: [primary],
    config: { pool_mode: "transaction", [cap]: 1, query_wait_timeout: 30 },
  });
  await pgpool.untilServing("postgres");
  const other = await RawClient.login(pgpool.tcp, login);
  const busy: RawClient[] = [];
  for (let i = 0; i < 4; i++) busy.push(await RawClient.login(pgpool.tcp, ann));

  const pids: string[] = [];
  const ask = async (client: RawClient) => {
    const [row] = await client.rows(`SELECT ${serverPid} AS pid, pg_sleep(0.002)`);
    pids.push(row?.["pid"] ?? "");
  };
  let isOver = false;
  const load = busy.map(async (client) => {
    while (!isOver) await ask(client);
  });
  await eventually(
    async () => pids.length,
    (count) => count > 20,
  );
  try {
    for (let i = 0; i < 100; i++) await ask(other);
  } finally {
    isOver = true;
    await Promise.all(load);
  }

  // No connection is used again once another has been, so there was one at a time.
  const turns = pids.filter((pid, at) => pid !== pids[at - 1]);
  expect(turns).toEqual([...new Set(pids)]);
  expect(turns.length).toBeLessThan(pids.length / 3);
  const pools = await other.rows("SHOW pool_server_pools");
  const capped = pools.filter(({ username }) => username !== "postgres");
  expect(capped.reduce((sum, { idle, in_use }) => sum + Number(idle) + Number(in_use), 0)).toBe(1);
  await Promise.all([other, ...busy].map((client) => client.terminate()));
});

test("two blocks that each need the other's server do not deadlock at a limit", async () => {
  await using own = new Scope();
  await primary.sql("CREATE TABLE t (n int); GRANT ALL ON t TO ann, bob", "app");
  const pgpool = await Pgpool.create(own, {
    backends: [primary, await primary.createStandby()],
    config: {
      ...{ pool_mode: "transaction", max_db_connections: 1, backend_weight0: 0 },
      disable_load_balance_on_write: "off",
    },
  });
  await pgpool.untilServing("postgres");
  const reader = await RawClient.login(pgpool.tcp, ann);
  const writer = await RawClient.login(pgpool.tcp, { ...ann, user: "bob" });
  await writer.rows("BEGIN");
  await writer.rows("INSERT INTO t VALUES (1)");
  // The reader needs no connection to the primary so far, though the writer has taken the last one of its pool.
  await reader.rows("BEGIN");
  await reader.rows("SELECT 1");
  const finish = async (client: RawClient, sql: string) => {
    const { errors } = await client.query(sql);
    await client.rows("ROLLBACK");
    return errors[0]?.M ?? "done";
  };
  const ends = await Promise.all([
    finish(reader, "INSERT INTO t VALUES (2)"),
    finish(writer, "SELECT 1"),
  ]);
  expect(ends).toEqual(["done", "done"]);
  await Promise.all([reader.terminate(), writer.terminate()]);
});

test("a session whose locks hold up all connections to a standby continues without it", async () => {
  await using own = new Scope();
  await primary.sql("CREATE TABLE hot AS SELECT 1 AS n; GRANT ALL ON hot TO ann", "app");
  const pgpool = await Pgpool.create(own, {
    backends: [primary, await primary.createStandby()],
    config: { pool_mode: "transaction", default_pool_size: 2, backend_weight0: 0 },
  });
  await pgpool.untilServing("postgres");
  const place = `SELECT inet_server_port() <> ${primary.port} AS standby`;
  const runs = (...all: string[]) => all.flatMap((sql) => [parse("", sql), bind(""), execute()]);
  const [update, set] = ["UPDATE hot SET n = 2", "SET work_mem = '8MB'"];
  const cases = [
    [
      [...runs("SELECT pg_advisory_lock(1)"), sync],
      "SELECT pg_advisory_xact_lock(1)",
      runs(place, "SELECT pg_advisory_unlock(1)"),
    ],
    [[...runs("BEGIN", update), sync], update, runs(set, "COMMIT")],
    [[...runs(update), flush], update, runs(set)],
  ] as const;
  const runScenario = async ([locking, waiting, next]: (typeof cases)[number]) => {
    const holder = await RawClient.login(pgpool.tcp, ann);
    const waiters = await Promise.all([1, 2].map(() => RawClient.login(pgpool.tcp, ann)));
    holder.send(...locking);
    await holder.until(locking.at(-1) === sync ? "Z" : "C");
    for (const waiter of waiters) {
      await waiter.rows("BEGIN");
      expect(await waiter.rows(place)).toEqual([{ standby: "t" }]);
    }
    const waited = waiters.map(async (waiter) => {
      for (const sql of [waiting, "COMMIT"]) await waiter.rows(sql);
    });
    await eventually(
      () => primary.value("SELECT count(*) FROM pg_locks WHERE NOT granted", "app"),
      (count) => count === "1",
    );
    holder.send(...next, sync);
    expect(gatherResult(await holder.until("Z")).errors).toEqual([]);
    await Promise.all(waited);
    await eventually(
      () => holder.rows(place),
      ([row]) => row?.["standby"] === "t",
    );
    await Promise.all([holder, ...waiters].map((client) => client.terminate()));
  };
  for (const each of cases) await runScenario(each);
}, 60_000);
