/** Blocks that begin with the same local settings and then wait for a lock do not fill the stall reserve. */
import { afterAll, beforeAll, expect, test } from "bun:test";
import {
  cancelRequest,
  cString,
  eventually,
  frame,
  Pgpool,
  Postgres,
  RawClient,
  Scope,
} from "../harness/harness.ts";

const scope = new Scope();
const user = { user: "postgres", database: "test" };
const [SIZE, RESERVE, VICTIMS] = [3, 2, 9];
let primary: Postgres;
let standby: Postgres;

beforeAll(async () => {
  primary = await Postgres.create(scope);
  await primary.sql(`CREATE TABLE orders (value text); CREATE TABLE users (id int);
    CREATE VIEW recent_orders AS TABLE orders`);
  standby = await primary.createStandby();
}, 300_000);
afterAll(() => scope.close());

type Protocol = "query" | "extended";

async function start(own: Scope, config: object = {}, backends = [primary]) {
  const pgpool = await Pgpool.create(own, {
    backends,
    config: {
      pool_mode: "transaction",
      default_pool_size: SIZE,
      stall_reserve_size: RESERVE,
      ...config,
    },
  });
  await pgpool.untilServing();
  await primary.sql("TRUNCATE orders, users");
  const holder = await RawClient.login(primary, user);
  own.defer(() => holder.destroy());
  async function connect() {
    const client = await RawClient.connect(pgpool.tcp, 20_000);
    own.defer(() => client.destroy());
    const { key } = await client.login(user);
    async function cancel() {
      const canceler = await RawClient.connect(pgpool.tcp);
      if (key !== undefined) canceler.send(cancelRequest(key.pid, key.secret));
      await canceler.closed();
    }
    return Object.assign(client, { cancel });
  }
  return { holder, connect };
}

async function run(client: RawClient, protocol: Protocol, statements: readonly string[]) {
  for (const sql of statements) {
    const { errors, status } = await client[protocol](sql);
    expect([sql, errors, status]).toEqual([sql, [], sql === "COMMIT" ? "I" : "T"]);
  }
}

const waitingOnServer = async () =>
  Number(
    await primary.value("SELECT count(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock'"),
  );

const setLocal = "SET LOCAL application_name = 'shop'";
const setConfig = "SELECT set_config('app.tenant', '7', true)";
const insertOf = (name: string) => `INSERT INTO recent_orders VALUES (current_setting('${name}'))`;
const insert = insertOf("application_name");

const openings = {
  "SET LOCAL": [["BEGIN", setLocal], "application_name", "shop"],
  "set_config()": [["BEGIN", setLocal, setConfig], "app.tenant", "7"],
  "SET TRANSACTION": [
    ["BEGIN", "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ"],
    "transaction_isolation",
    "repeatable read",
  ],
  "an isolation level": [
    ["BEGIN ISOLATION LEVEL REPEATABLE READ", setLocal],
    "transaction_isolation",
    "repeatable read",
  ],
} as const;

test.each([
  ["SET LOCAL", "query", "one server"],
  ["set_config()", "extended", "one server"],
  ["SET TRANSACTION", "extended", "one server"],
  ["an isolation level", "query", "a standby"],
  ["set_config()", "extended", "a standby"],
  ["set_config()", "query", "lazy_transactions"],
] as const)("blocks that begin with %s (%s, %s) do not stop others", async (name, protocol, on) => {
  await using own = new Scope();
  const [opening, setting, value] = openings[name];
  const config = on === "lazy_transactions" ? { lazy_transactions: "on" } : {};
  const backends = on === "a standby" ? [primary, standby] : [primary];
  const { holder, connect } = await start(own, config, backends);
  const [other, victims] = [
    await connect(),
    await Promise.all(Array.from({ length: VICTIMS }, connect)),
  ];
  const block = [...opening, insertOf(setting), "COMMIT"];
  // Repetition enables the fast path.
  for (const victim of victims.slice(4))
    for (let n = 0; n < 5; n++) await run(victim, protocol, block);
  await holder.rows("TRUNCATE orders");

  await holder.rows("BEGIN; LOCK orders");
  const running = victims.map((victim) => run(victim, protocol, block));
  await eventually(async () => (await waitingOnServer()) >= SIZE);
  for (let n = 0; n < 10; n++)
    await run(other, protocol, [...opening, "INSERT INTO users VALUES (1)", "COMMIT"]);
  expect(await waitingOnServer()).toBe(SIZE);

  await holder.rows("COMMIT");
  await Promise.all(running);
  expect(await holder.rows("TABLE orders")).toEqual(Array(VICTIMS).fill({ value }));
});

/** Fills the pool with inserts that wait for the lock. `client` then has a block in the reserve. */
async function stall(own: Scope, opening: readonly string[], config: object = {}) {
  const { holder, connect } = await start(own, config);
  const [client, other] = [await connect(), await connect()];
  const victims = await Promise.all(Array.from({ length: SIZE }, connect));
  await holder.rows("BEGIN; LOCK orders");
  const running = victims.map((victim) => victim.rows(insert));
  await eventually(async () => (await waitingOnServer()) === SIZE);
  await other.rows("TABLE users");
  await run(client, "query", opening);
  const untilRequeued = () =>
    eventually(async () => {
      const [{ in_use, waiting } = {}] = await other.rows("SHOW pool_server_pools");
      return Number(in_use) === SIZE && Number(waiting) === 1;
    });
  const unlock = () => Promise.all([holder.rows("COMMIT"), ...running]);
  return { client, other, untilRequeued, unlock };
}

const countOfClient = () => primary.value("SELECT count(*) FROM orders WHERE value = 'shop'");

test("a requeued block sends the client only the response to its statement", async () => {
  await using own = new Scope();
  const { client, untilRequeued, unlock } = await stall(own, ["BEGIN", setLocal, setConfig]);
  client.send(frame("Q", cString(insert)));
  await untilRequeued();
  await unlock();
  expect((await client.until("Z")).map(({ type }) => type)).toEqual(["C", "Z"]);
  await run(client, "query", ["COMMIT"]);
  expect(await countOfClient()).toBe("1");
});

test.each([
  ["a cancel request", {}, "57014"],
  ["query_wait_timeout", { query_wait_timeout: 3 }, "53300"],
])("%s fails the statement of a requeued block, and the block", async (_, config, sqlstate) => {
  await using own = new Scope();
  const { client, untilRequeued, unlock } = await stall(own, ["BEGIN", setLocal], config);
  const inserted = client.query(insert);
  await untilRequeued();
  if (sqlstate === "57014") await client.cancel();
  const { errors, status } = await inserted;
  expect([errors.map(({ C }) => C), status]).toEqual([[sqlstate], "E"]);
  await unlock();
  expect((await client.query("COMMIT")).status).toBe("I");
  expect(await countOfClient()).toBe("0");
});

test("a block keeps the REPEATABLE READ snapshot that set_config() took", async () => {
  await using own = new Scope();
  const opening = ["BEGIN ISOLATION LEVEL REPEATABLE READ", setConfig];
  const { client, unlock } = await stall(own, opening);
  await primary.sql("INSERT INTO users VALUES (1)");
  const inserted = run(client, "query", [insert]);
  await eventually(async () => (await waitingOnServer()) === SIZE + 1);
  await unlock();
  await inserted;
  expect(await client.rows("TABLE users")).toEqual([]);
});
