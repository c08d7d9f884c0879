/** Workers lend each other their shares of the connection limits. */
import { afterAll, beforeAll, expect, test } from "bun:test";
import { workerOfPid } from "../../../proxy/server/virtual_pids.ts";
import { eventually, Pgpool, Postgres, RawClient, Scope, serverPid } from "../harness/harness.ts";
import { workersOf } from "../harness/worker_processes.ts";

const WORKERS = 3;
const LIMIT = 6;
const scope = new Scope();
let server: Postgres;
let pgpool: Pgpool;

beforeAll(async () => {
  server = await Postgres.create(scope);
  await server.sql("CREATE ROLE app LOGIN; CREATE ROLE capped LOGIN; CREATE TABLE orders (id int)");
  await server.sql("GRANT ALL ON orders TO app");
  const pools = `[databases]
sized = dbname=test pool_size=${LIMIT}
capped = dbname=test max_db_connections=${LIMIT}
test =
[users]
capped = max_user_connections=${LIMIT}`;
  pgpool = await Pgpool.create(scope, {
    backends: [server],
    config: {
      ...{ workers: WORKERS, pool_mode: "transaction", pools_file: "pools.ini" },
      // With a reserve, statements that a busy machine delays would get extra connections.
      ...{ stall_reserve_size: 0, query_wait_timeout: 20 },
    },
    files: { "pools.ini": pools },
  });
  await pgpool.untilServing();
}, 300_000);
afterAll(() => scope.close());

/** Returns the clients by worker. Each new client goes to the worker with the fewest. */
async function connect(own: Scope, database: string, user = "app"): Promise<RawClient[][]> {
  const groups = Array.from({ length: WORKERS }, (): RawClient[] => []);
  for (let i = 0; i < WORKERS * (LIMIT + 1); i++) {
    const client = await RawClient.connect(pgpool.tcp);
    own.defer(() => client.terminate().catch(() => {}));
    const { key } = await client.login({ user, database });
    groups[workerOfPid(key?.pid ?? 0, WORKERS)]?.push(client);
  }
  return groups;
}

const begin = async (client: RawClient) => {
  await client.rows("BEGIN");
  await client.rows("SELECT 1 FROM pg_class LIMIT 1");
};
const beginAll = (clients: readonly RawClient[]) => Promise.all(clients.map(begin));
const commitAll = (clients: readonly RawClient[]) =>
  Promise.all(clients.map((each) => each.rows("COMMIT")));

async function untilWaiting(database: string, count: number): Promise<void> {
  await using own = new Scope();
  const client = await RawClient.login(pgpool.tcp, { user: "app", database: "test" });
  own.defer(() => client.terminate());
  await eventually(
    () => client.rows("SHOW pool_server_pools"),
    (rows) => rows.some((row) => row["database"] === database && Number(row["waiting"]) === count),
  );
}

async function setReserveSize(size: number): Promise<void> {
  pgpool.reload({ stall_reserve_size: size });
  await eventually(
    () => pgpool.sql("PGPOOL SHOW stall_reserve_size"),
    ([row]) => row?.["stall_reserve_size"] === String(size),
  );
}

test.each([
  ["pool_size", "sized", "app"],
  ["max_db_connections", "capped", "app"],
  ["max_user_connections", "test", "capped"],
])("each worker can use all of %s, and no more", async (_, database, user) => {
  await using own = new Scope();
  const groups = await connect(own, database, user);
  for (const [at, group] of groups.entries()) {
    const holders = group.slice(0, LIMIT);
    await beginAll(holders);
    const other = groups[(at + 1) % WORKERS]?.[0] as RawClient;
    const waiting = begin(other);
    await untilWaiting(database, 1);
    const sql = "SELECT 1 FROM pg_stat_activity WHERE state = 'idle in transaction'";
    expect(await server.sql(sql)).toHaveLength(LIMIT);
    await commitAll(holders);
    await waiting;
    await other.rows("COMMIT");
  }
});

test("steady load reopens no connections, and every worker is served", async () => {
  await using own = new Scope();
  const [first = [], ...others] = await connect(own, "sized");
  await beginAll(first.slice(0, LIMIT));
  await commitAll(first.slice(0, LIMIT));
  const ROUNDS = 60;
  const pids = new Set<unknown>();
  const clients = [first, ...others].flat();
  // The first worker's clients alone can finish their warm-up before any connection has moved.
  const warmingUp = new Set(clients);
  let steadyCount = 0;
  const work = async (client: RawClient) => {
    for (let i = 0; steadyCount < clients.length * ROUNDS; i++) {
      const [row] = await client.rows(`SELECT pg_sleep(0.01), ${serverPid} AS pid`);
      if (i === ROUNDS / 2) warmingUp.delete(client);
      if (warmingUp.size > 0) continue;
      pids.add(row?.["pid"]);
      steadyCount++;
    }
  };
  await Promise.all(clients.map(work));
  expect(pids.size).toBe(LIMIT);
});

test("the stall reserve serves a worker that has lent all its connections", async () => {
  await using own = new Scope();
  await setReserveSize(3);
  own.defer(() => setReserveSize(0));
  const [first = [], [quick] = []] = await connect(own, "sized");
  const locker = await RawClient.login(
    { host: "127.0.0.1", port: server.port },
    { user: "app", database: "test" },
  );
  own.defer(() => locker.terminate());
  await locker.rows("BEGIN; LOCK orders");
  const stalled = first.slice(0, LIMIT).map((each) => each.rows("SELECT * FROM orders"));
  await eventually(
    () => server.sql("SELECT 1 FROM pg_locks WHERE NOT granted"),
    (rows) => rows.length === LIMIT,
  );
  expect(await quick?.rows("SELECT 1 AS one")).toEqual([{ one: "1" }]);
  await locker.rows("COMMIT");
  await Promise.all(stalled);
});

test("a worker that dies leaves its loans to the others", async () => {
  await using own = new Scope();
  const groups = await connect(own, "sized");
  const [victim = 0] = workersOf(pgpool);
  await beginAll(groups[0]?.slice(0, LIMIT) ?? []);
  process.kill(victim, "SIGKILL");
  await beginAll(groups[1]?.slice(0, LIMIT) ?? []);
  await pgpool.logged(/worker 0 is process \d+ now/);
  const late = await RawClient.login(pgpool.tcp, { user: "app", database: "sized" });
  own.defer(() => late.terminate());
  const waiting = begin(late);
  await untilWaiting("sized", 1);
  await commitAll(groups[1]?.slice(0, 1) ?? []);
  await waiting;
});
