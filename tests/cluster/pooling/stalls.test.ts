/** Statements that wait for a lock do not stop the others. */
import { afterAll, beforeAll, expect, test } from "bun:test";
import {
  bind,
  cString,
  eventually,
  execute,
  frame,
  gatherResult,
  Pgpool,
  Postgres,
  parse,
  RawClient,
  Scope,
  sync,
} from "../harness/harness.ts";

const scope = new Scope();
const user = { user: "postgres", database: "test" };
const [SIZE, VICTIMS] = [3, 10];
let server: Postgres;

beforeAll(async () => {
  server = await Postgres.create(scope);
  await server.sql("CREATE TABLE orders AS SELECT 1 AS id, 0 AS n; CREATE TABLE users (id int)");
}, 300_000);
afterAll(() => scope.close());

async function start(own: Scope, config: object = {}) {
  const pgpool = await Pgpool.create(own, {
    backends: [server],
    config: { pool_mode: "transaction", default_pool_size: SIZE, stall_reserve_size: 2, ...config },
  });
  await pgpool.untilServing();
  return pgpool;
}

/** `holder` connects directly, to take the lock. */
async function startWithClients(own: Scope) {
  const pgpool = await start(own);
  const [holder, other] = [
    await RawClient.login(server, user),
    await RawClient.login(pgpool.tcp, user, 5000),
  ];
  const victims = await Promise.all(
    Array.from({ length: VICTIMS }, () => RawClient.login(pgpool.tcp, user, 30_000)),
  );
  own.defer(() => holder.destroy());
  return { holder, other, victims };
}

const update = "UPDATE orders SET n = n + 1 WHERE id = 1";
const query = (sql: string) => frame("Q", cString(sql));
const unnamed = (sql: string) => [parse("", sql), bind("", []), execute(), sync];
/** Each has one ReadyForQuery per element. */
const requests = {
  "a simple query": [[query(update)]],
  "an unnamed statement": [unnamed(update)],
  "a block with a pipelined BEGIN": [
    [...unnamed("BEGIN").slice(0, -1), ...unnamed(update)],
    unnamed("COMMIT"),
  ],
  "a block": [[query("BEGIN")], [query(update)], [query("COMMIT")]],
  "a block in one string": [[query(`BEGIN; ${update}; COMMIT`)]],
  "a block with one Sync": [
    [...["BEGIN", update].flatMap((sql) => unnamed(sql).slice(0, -1)), ...unnamed("COMMIT")],
  ],
  "a block that starts with a savepoint": ["BEGIN", "SAVEPOINT a", update, "COMMIT"].map((sql) => [
    query(sql),
  ]),
};

async function run(client: RawClient, request: readonly (readonly Buffer[])[]): Promise<void> {
  for (const messages of request) {
    client.send(...messages);
    expect(gatherResult(await client.until("Z")).errors).toEqual([]);
  }
}

/** Returns once all victims wait. The result lifts the lock, and checks that each has run once. */
async function block(
  own: Scope,
  pgpool: Pgpool,
  lock: string,
  request: readonly (readonly Buffer[])[],
) {
  const victims = await Promise.all(
    Array.from({ length: VICTIMS }, () => RawClient.login(pgpool.tcp, user, 30_000)),
  );
  // Repetition enables the fast path.
  for (const victim of victims.slice(0, 5)) for (let n = 0; n < 5; n++) await run(victim, request);
  const holder = await RawClient.login(server, user);
  own.defer(() => holder.destroy());
  await holder.rows(`UPDATE orders SET n = 0`);
  await holder.rows(`BEGIN; ${lock}`);
  const running = Promise.all(victims.map((victim) => run(victim, request)));
  running.catch(() => {}); // after a failure, their errors would hide its cause
  await eventually(async () => (await waitingOnServer()) === SIZE);
  return async () => {
    await holder.rows("COMMIT");
    await running;
    expect(await server.value("SELECT n FROM orders")).toBe(String(VICTIMS));
    for (const client of [holder, ...victims]) await client.terminate();
  };
}

const waitingOnServer = async () =>
  Number(
    await server.value("SELECT count(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock'"),
  );

test.each([
  ["LOCK orders", "a simple query"],
  ["LOCK orders", "a block"],
  ["LOCK orders", "a block with a pipelined BEGIN"],
  ["LOCK orders", "a block in one string"],
  ["LOCK orders", "a block with one Sync"],
  ["LOCK orders", "a block that starts with a savepoint"],
  ["SELECT FROM orders FOR UPDATE", "an unnamed statement"],
] as const)("during %s, %s waits in pgpool while others run", async (lock, kind) => {
  await using own = new Scope();
  const pgpool = await start(own);
  const other = await RawClient.login(pgpool.tcp, user, 5000);
  const lift = await block(own, pgpool, lock, requests[kind]);
  for (let n = 0; n < 10; n++) await other.rows(`INSERT INTO users VALUES (${n})`);
  await eventually(async () => (await waitingOnServer()) === SIZE);
  await lift();
  await eventually(async () => {
    const [{ in_use, idle } = {}] = await other.rows("SHOW pool_server_pools");
    return Number(in_use) + Number(idle) <= SIZE;
  });
  await other.terminate();
});

test("blocks with a pipelined BEGIN stay stalled when they leave the fast path", async () => {
  await using own = new Scope();
  const pgpool = await start(own);
  const other = await RawClient.login(pgpool.tcp, user, 5000);
  const logStart = server.log().length;
  const lift = await block(own, pgpool, "LOCK orders", requests["a block with a pipelined BEGIN"]);
  await other.rows("TABLE users");
  // Its statement column makes all sessions catch up with their fast path.
  await other.rows("SHOW pool_pools");
  await other.rows("TABLE users");
  for (let n = 0; n < 10; n++) {
    await other.rows("SELECT pg_sleep(0.1)");
    expect(await waitingOnServer()).toBe(SIZE);
  }
  expect(server.log().slice(logStart)).not.toContain("canceling statement");
  await lift();
  await other.terminate();
});

test.each(["a block", "a block with a pipelined BEGIN"] as const)(
  "listening clients that run %s take only one connection of the reserve",
  async (kind) => {
    await using own = new Scope();
    const { holder, other, victims } = await startWithClients(own);
    // The BEGIN of a client with shared channels cannot be deferred.
    for (const victim of victims) await victim.rows("LISTEN events");
    await holder.rows("BEGIN; LOCK orders");
    const running = Promise.all(victims.map((victim) => run(victim, requests[kind])));
    running.catch(() => {});
    // One of the pool's connections listens, so this count includes one of the reserve.
    await eventually(async () => (await waitingOnServer()) >= SIZE);
    for (let n = 0; n < 10; n++) await other.rows("TABLE users");
    expect(await waitingOnServer()).toBe(SIZE);
    await holder.terminate();
    await running;
    for (const client of [other, ...victims]) await client.terminate();
  },
);

test.each([
  [
    "list lengths",
    (n: number) => `SELECT FROM orders WHERE id IN (${Array(n + 1).fill(1)}) FOR UPDATE`,
  ],
  ["constants in a block", (n: number) => `BEGIN; SELECT ${n} FROM orders FOR UPDATE; COMMIT`],
])("one stalled statement with several %s does not hold other reads", async (_, textOf) => {
  await using own = new Scope();
  const { holder, other, victims } = await startWithClients(own);
  await holder.rows("BEGIN; SELECT FROM orders FOR UPDATE");
  const running = victims.map((victim, n) => run(victim, [[query(textOf(n))]]));
  await eventually(async () => (await waitingOnServer()) === SIZE);
  expect(await other.rows("SELECT id FROM orders")).toEqual([{ id: "1" }]);
  expect(await waitingOnServer()).toBe(SIZE);
  await holder.terminate();
  await Promise.all(running);
  for (const client of [other, ...victims]) await client.terminate();
});

test.each([
  ["cursor", (n: number) => `DECLARE "curs_${n}" NO SCROLL CURSOR WITH HOLD FOR TABLE orders`],
  ["statement", (n: number) => `PREPARE p${n} AS TABLE orders`],
])("a generated %s name does not make each call a new statement", async (_, textOf) => {
  await using own = new Scope();
  const { holder, other, victims } = await startWithClients(own);
  await holder.rows("BEGIN; LOCK orders");
  const running = victims.map((victim, n) => victim.during(() => victim.rows(textOf(n))));
  await eventually(async () => (await waitingOnServer()) >= SIZE);
  await other.rows("TABLE users");
  expect(await waitingOnServer()).toBe(SIZE);
  await holder.terminate();
  await Promise.all(running);
  await other.terminate();
});

test.each(["max_db_connections", "max_user_connections", "max_server_connections"])(
  "the reserve does not exceed %s",
  async (limit) => {
    await using own = new Scope();
    const pgpool = await start(own, { [limit]: SIZE, query_wait_timeout: 2 });
    const [holder, other] = [
      await RawClient.login(server, user),
      await RawClient.login(pgpool.tcp, user),
    ];
    const victims = await Promise.all(
      Array.from({ length: SIZE }, () => RawClient.login(pgpool.tcp, user)),
    );
    await holder.rows("BEGIN; LOCK orders");
    for (const victim of victims) victim.send(query(update));
    await eventually(async () => (await waitingOnServer()) === SIZE);
    expect((await other.query("TABLE users")).errors.map(({ C }) => C)).toEqual(["53300"]);
    await holder.terminate();
    for (const victim of victims) await victim.until("Z");
    for (const client of [other, ...victims]) await client.terminate();
  },
);
