/** The sizes and limits of pools_file, and max_server_connections. */
import { afterAll, afterEach, beforeAll, expect, test } from "bun:test";
import { writeFileSync } from "node:fs";
import { join } from "node:path";
import { eventually, Pgpool, Postgres, RawClient, Scope, serverPid } from "../harness/harness.ts";
import type { Login } from "../harness/raw_client.ts";

const POOLS = `[databases]
test = pool_mode=transaction
queue = dbname=test pool_size=1
reset = dbname=test pool_size=1
brief = dbname=test pool_size=1
lazy = dbname=test pool_size=1
options = dbname=test pool_size=1
grow = dbname=test pool_size=1
reserve = dbname=test pool_size=1 reserve_pool_size=1
warm = dbname=test min_pool_size=3
short = dbname=test pool_mode=transaction pool_size=1 server_lifetime=1
capped = dbname=test max_db_connections=1
few = dbname=test max_db_client_connections=1
* = dbname=test
[users]
small = pool_size=1
single = max_user_connections=1
solo = max_user_client_connections=1
`;

let scope: Scope;
let primary: Postgres;
let pgpool: Pgpool;
const clients = new Set<RawClient>();

beforeAll(async () => {
  scope = new Scope();
  primary = await Postgres.create(scope);
  for (const user of ["ann", "bob", "small", "single", "solo"])
    await primary.sql(`CREATE USER ${user}`);
  pgpool = await Pgpool.create(scope, {
    backends: [primary],
    config: { pools_file: "pools.ini", num_init_children: 1, reserve_pool_timeout: 1 },
    files: { "pools.ini": POOLS },
  });
  await pgpool.untilServing();
}, 300_000);
afterEach(() => disconnect(...clients));
afterAll(() => scope.close());

async function connect(database: string, login: Partial<Login> = {}, to = pgpool) {
  const client = await RawClient.login(to.tcp, { user: "ann", database, ...login }, 60_000);
  clients.add(client);
  return client;
}

async function disconnect(...some: readonly RawClient[]): Promise<void> {
  for (const client of some) if (clients.delete(client)) await client.terminate();
}

const valueFrom = async (client: RawClient, expression: string) =>
  (await client.rows(`SELECT ${expression} AS value`))[0]?.["value"];
const pidOf = (client: RawClient) => valueFrom(client, serverPid);

async function total(database: string, column: string): Promise<number> {
  const rows = (await pgpool.show("pool_server_pools")).filter(
    (row) => row["database"] === database,
  );
  return rows.reduce((sum, row) => sum + Number(row[column]), 0);
}

const untilTotal = (database: string, column: string, count: number) =>
  eventually(
    () => total(database, column),
    (found) => found === count,
  );

test("session clients beyond pool_size log in, then wait in order for the connection", async () => {
  const holder = await connect("queue");
  const pid = await pidOf(holder);
  const served: unknown[] = [];
  const sessions: Promise<void>[] = [];
  for (const position of [1, 2, 3]) {
    const client = await connect("queue");
    const session = async () => {
      served.push([position, await pidOf(client)]);
      await disconnect(client);
    };
    sessions.push(session());
    await untilTotal("queue", "waiting", position);
  }
  expect(await pidOf(holder)).toBe(pid);
  expect(served).toEqual([]);
  await disconnect(holder);
  await Promise.all(sessions);
  expect(served).toEqual([1, 2, 3].map((position) => [position, pid]));
});

test("a connection is reset and reused if its client disconnects during an inspection", async () => {
  const pids = new Set<unknown>();
  for (let i = 0; i < 20; i++) {
    const client = await connect("brief");
    pids.add(await pidOf(client));
    await client.rows("CREATE TEMP TABLE scratch ()");
    await disconnect(client);
  }
  expect(pids.size).toBe(1);
});

test("clients that have sent no statement hold no connection", async () => {
  await Promise.all([1, 2, 3, 4].map(() => connect("lazy")));
  expect(await valueFrom(await connect("lazy"), "1")).toBe("1");
  expect([await total("lazy", "in_use"), await total("lazy", "idle")]).toEqual([1, 0]);
});

test("session state lasts until disconnect, and does not reach the next client", async () => {
  const state = `concat_ws(' ', current_setting('application_name'), current_setting('lock_timeout'),
    to_regclass('scratch'), (SELECT name FROM pg_prepared_statements WHERE name !~ '^pgpool_(probe|access)'),
    (SELECT pg_listening_channels()))`;
  const first = await connect("reset", { parameters: { application_name: "first" } });
  await first.rows("DO 'BEGIN EXECUTE ''PREPARE hidden AS SELECT 1''; END'");
  for (const sql of ["LISTEN jobs", "SET lock_timeout = '9s'", "CREATE TEMP TABLE scratch ()"])
    await first.rows(sql);
  expect(await valueFrom(first, state)).toBe("first 9s scratch hidden jobs");
  const pid = await pidOf(first);
  await disconnect(first);
  const second = await connect("reset", { parameters: { application_name: "second" } });
  expect([await valueFrom(second, state), await pidOf(second)]).toEqual(["second 0", pid]);
});

test.each([
  [
    "pool_size, across startup options",
    "options",
    {},
    "options",
    { parameters: { options: "-e" } },
  ],
  ["a user's pool_size", "a", { user: "small" }, "a", { user: "small" }],
  ["max_db_connections", "capped", {}, "capped", { user: "bob" }],
  ["max_user_connections", "b", { user: "single" }, "c", { user: "single" }],
])("a second session waits at %s", async (_, database, login, otherDatabase, otherLogin) => {
  const holder = await connect(database, login);
  await pidOf(holder);
  const result = valueFrom(await connect(otherDatabase, otherLogin), "1");
  await untilTotal(otherDatabase, "waiting", 1);
  expect(await total(database, "in_use")).toBe(1);
  await disconnect(holder);
  expect(await result).toBe("1");
});

test("an entry has its own reserve, minimum and lifetime", async () => {
  await connect("warm");
  const short = await connect("short");
  const pid = await pidOf(short);
  for (let i = 0; i < 2; i++) await pidOf(await connect("reserve"));
  expect(await total("reserve", "in_use")).toBe(2);
  await untilTotal("warm", "idle", 3);
  await eventually(
    () => pidOf(short),
    (found) => found !== pid,
  );
});

test("a reload raises and lowers pool_size", async () => {
  const reload = (text: string) => {
    writeFileSync(join(pgpool.dir, "pools.ini"), text);
    pgpool.signal("SIGHUP");
  };
  await pidOf(await connect("grow"));
  const result = valueFrom(await connect("grow"), "1");
  await untilTotal("grow", "waiting", 1);
  reload(POOLS.replace(/^grow.*/m, "grow = dbname=test pool_size=2"));
  expect(await result).toBe("1");
  await disconnect(...clients);
  await untilTotal("grow", "idle", 2);
  reload(POOLS);
  await untilTotal("grow", "idle", 1);
});

test.each([
  ["max_db_client_connections", "few", "ann", "few", "bob"],
  ["max_user_client_connections", "d", "solo", "e", "solo"],
])("%s refuses clients until one disconnects", async (limit, database, user, other, otherUser) => {
  const first = await connect(database, { user });
  await expect(connect(database, { user })).rejects.toThrow(limit);
  await expect(connect(other, { user: otherUser })).rejects.toThrow(limit);
  await disconnect(first);
  await connect(other, { user: otherUser });
});

test("max_server_connections covers all modes, and idle connections make room", async () => {
  await using own = new Scope();
  const capped = await Pgpool.create(own, {
    backends: [primary],
    config: { max_server_connections: 1, user_pool_mode_list: "bob:transaction" },
  });
  await capped.untilServing();
  const transaction = await connect("test", { user: "bob" }, capped);
  const evicted = await pidOf(transaction);
  const session = await connect("postgres", {}, capped);
  await pidOf(session);
  await eventually(
    () => primary.value(`SELECT count(*) FROM pg_stat_activity WHERE pid = ${evicted}`),
    (count) => count === "0",
  );
  const result = transaction.query("SELECT 1");
  capped.reload({ query_wait_timeout: 1 });
  expect(JSON.stringify((await result).errors)).toContain("max_server_connections");
  await disconnect(...clients);
});

test("workers share pool_size, and refuse a reload that they could not enforce", async () => {
  await using own = new Scope();
  const workers = await Pgpool.create(own, {
    backends: [primary],
    config: { workers: 2, pool_mode: "transaction", pools_file: "pools.ini" },
    files: { "pools.ini": "[databases]\ntest = pool_size=2" },
  });
  await workers.untilServing();
  const all = await Promise.all([1, 2, 3, 4, 5, 6].map(() => connect("test", {}, workers)));
  // Process IDs would not show the limit: a loan between workers replaces a connection.
  const mayCommit = Promise.withResolvers<void>();
  let [openCount, peakCount] = [0, 0];
  const blocks = all.map(async (each) => {
    await each.rows("BEGIN; SELECT 1");
    peakCount = Math.max(peakCount, ++openCount);
    await mayCommit.promise;
    openCount--;
    await each.rows("COMMIT");
  });
  await eventually(
    () => workers.show("pool_server_pools"),
    (rows) => openCount >= 2 && rows.some(({ waiting }) => waiting === "4"),
  );
  mayCommit.resolve();
  await Promise.all(blocks);
  expect(peakCount).toBe(2);
  workers.reload({ max_db_connections: 1 });
  await workers.logged(/max_db_connections = 1 requires a restart, as 2 workers/);
  await disconnect(...clients);
});

test("max_server_connections bounds the auth_query connections of many entries", async () => {
  await using own = new Scope();
  // The limit leaves room for closed connections whose processes have yet to exit.
  await primary.sql("CREATE USER lookup CONNECTION LIMIT 16");
  const names = Array.from({ length: 24 }, (_, index) => `tenant${index}`);
  const entries = names.map(
    (name) => `${name} = dbname=test auth_query='SELECT $1::text, ''pw'' AS ${name}'`,
  );
  const tenants = await Pgpool.create(own, {
    backends: [primary],
    config: { pools_file: "pools.ini", auth_user: "lookup", max_server_connections: 4 },
    files: { "pools.ini": ["[databases]", "test =", ...entries].join("\n") },
    hba: ["host all ann all md5", "host all all all trust"],
  });
  await tenants.untilServing();
  await Promise.all(names.map((name) => connect(name, { password: "pw" }, tenants)));
  expect(clients.size).toBe(names.length);
  await disconnect(...clients);
});
