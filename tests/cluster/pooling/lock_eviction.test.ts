/** Statements that wait for a lock on the stall reserve are evicted, and take effect exactly once. */
import { afterAll, beforeAll, expect, test } from "bun:test";
import {
  cancelRequest,
  cString,
  eventually,
  frame,
  freePort,
  Pgpool,
  Postgres,
  RawClient,
  Scope,
} from "../harness/harness.ts";

const scope = new Scope();
/** Not a superuser, who could cancel any process. */
const user = { user: "shop", database: "test" };
const [SIZE, RESERVE, VICTIMS] = [3, 2, 9];
let primary: Postgres;
let standby: Postgres;

beforeAll(async () => {
  primary = await Postgres.create(scope);
  await primary.sql(`CREATE ROLE shop LOGIN; CREATE ROLE clerk ROLE shop;
    CREATE TABLE all_orders (id int, value text) PARTITION BY RANGE (id);
    CREATE TABLE orders (id int UNIQUE, value text);
    ALTER TABLE all_orders ATTACH PARTITION orders DEFAULT;
    CREATE VIEW recent_orders AS TABLE orders;
    CREATE TABLE items (id int, value text, order_id int DEFAULT -1 REFERENCES orders (id));
    CREATE TABLE carts (id int, value text);
    CREATE FUNCTION check_out() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
      INSERT INTO orders VALUES (NEW.id, NEW.value); RETURN NULL; END $$;
    CREATE TRIGGER check_out BEFORE INSERT ON carts FOR EACH ROW EXECUTE FUNCTION check_out();
    CREATE PROCEDURE place_order() LANGUAGE plpgsql AS $$ BEGIN
      INSERT INTO users VALUES (7); COMMIT; INSERT INTO orders VALUES (7); END $$;
    CREATE TABLE invoices (id int GENERATED ALWAYS AS IDENTITY, order_id int REFERENCES orders (id));
    CREATE TABLE users (id int);
    GRANT ALL ON ALL TABLES IN SCHEMA public TO PUBLIC`);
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
  // Otherwise another user's pool would be free to read the catalogs during a stall.
  await pgpool.untilServing("postgres");
  await clearTables();
  const holder = await RawClient.login(primary, { ...user, user: "postgres" });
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
  const connectAll = (length: number) => Promise.all(Array.from({ length }, connect));
  return { pgpool, holder, connect, connectAll };
}

const clearTables = () =>
  primary.sql(
    "DELETE FROM items; DELETE FROM invoices; DELETE FROM orders; DELETE FROM users; INSERT INTO orders VALUES (-1)",
  );

async function run(client: RawClient, protocol: Protocol, statements: readonly string[]) {
  const isBlock = statements[0]?.startsWith("BEGIN");
  for (const sql of statements) {
    const { errors, status } = await client[protocol](sql);
    expect([sql, errors, status]).toEqual([sql, [], isBlock && sql !== "COMMIT" ? "T" : "I"]);
  }
}

const waitingOnServer = async () =>
  Number(
    await primary.value("SELECT count(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock'"),
  );
const evictionCount = (server = primary) =>
  server.log().split("canceling statement due to user request").length - 1;

async function metric(port: number, name: string): Promise<number> {
  const text = await (await fetch(`http://127.0.0.1:${port}/metrics`)).text();
  return Number(new RegExp(`^pgpool_pool_${name}.*user="shop".* (\\d+)$`, "m").exec(text)?.[1]);
}

const setLocal = "SET LOCAL application_name = 'shop'";
const setConfig = "SELECT set_config('app.tenant', '7', true)";
const lookup = "SELECT count(*) FROM users";

/** The statements that begin a block, and an expression with the value that they give it. */
const preambles = {
  autocommit: [[], "'none'", "none"],
  BEGIN: [["BEGIN"], "'none'", "none"],
  "SET LOCAL": [["BEGIN", setLocal], "current_setting('application_name')", "shop"],
  "SET LOCAL ROLE": [["BEGIN", "SET LOCAL ROLE clerk"], "current_user", "clerk"],
  "set_config()": [["BEGIN", setLocal, setConfig], "current_setting('app.tenant')", "7"],
  "only set_config()": [["BEGIN", setConfig], "current_setting('app.tenant')", "7"],
  "SET TRANSACTION": [
    ["BEGIN", "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ"],
    "current_setting('transaction_isolation')",
    "repeatable read",
  ],
  SAVEPOINT: [["BEGIN", "SAVEPOINT PGJDBC_AUTOSAVE"], "'none'", "none"],
  "a shared lookup": [["BEGIN", setConfig, lookup], "current_setting('app.tenant')", "7"],
} as const;

/** A view, a partitioned table and a foreign key. */
const paths = ["recent_orders", "all_orders", "items"];

const setups = {
  "one server": {},
  "a standby": {},
  "raw mode": { backend_clustering_mode: "raw" },
  auto_prepare: { auto_prepare: "on" },
  lazy_transactions: { lazy_transactions: "on" },
  "a connection limit": { max_db_connections: SIZE + 1 },
};

test.each([
  ["autocommit", "query", "one server"],
  ["autocommit", "extended", "auto_prepare"],
  ["autocommit", "extended", "a connection limit"],
  ["BEGIN", "extended", "one server"],
  ["SET LOCAL", "query", "auto_prepare"],
  ["SET LOCAL ROLE", "query", "one server"],
  ["set_config()", "extended", "one server"],
  ["set_config()", "extended", "a standby"],
  ["only set_config()", "query", "raw mode"],
  ["only set_config()", "extended", "one server"],
  ["SET TRANSACTION", "extended", "a standby"],
  ["SAVEPOINT", "extended", "one server"],
  ["a shared lookup", "query", "lazy_transactions"],
  ["a shared lookup", "extended", "lazy_transactions"],
] as const)("writes after %s (%s, %s) do not stop others", async (name, protocol, on) => {
  await using own = new Scope();
  const [preamble, expression, value] = preambles[name];
  const backends = on === "a standby" ? [primary, standby] : [primary];
  const { holder, connect, connectAll } = await start(own, setups[on], backends);
  const [other, victims] = [await connect(), await connectAll(VICTIMS)];
  const requestOf = (sql: string) => (preamble.length > 0 ? [...preamble, sql, "COMMIT"] : [sql]);
  // The alias gives each client its own query ID.
  const writeOf = (n: number) =>
    requestOf(`INSERT INTO ${paths[n % paths.length]} AS t${n} VALUES (${n}, ${expression})`);
  // Repetition enables the fast path and auto_prepare.
  for (let round = 0; round < 15; round++) {
    for (const [n, victim] of victims.entries()) if (n % 2) await run(victim, protocol, writeOf(n));
    await holder.rows("DELETE FROM items; DELETE FROM orders WHERE id >= 0");
  }

  const before = evictionCount();
  await holder.rows("BEGIN; LOCK orders");
  const running = victims.map((victim, n) => run(victim, protocol, writeOf(n)));
  await eventually(async () => (await waitingOnServer()) >= SIZE);
  for (let n = 0; n < 10; n++)
    await run(other, protocol, requestOf("INSERT INTO users VALUES (1)"));
  await eventually(async () => evictionCount() - before > VICTIMS - SIZE);
  await run(other, protocol, requestOf("INSERT INTO users VALUES (1)"));

  await holder.rows("COMMIT");
  await Promise.all(running);
  expect(
    await holder.rows(
      "SELECT id, value FROM orders WHERE id >= 0 UNION ALL SELECT id, value FROM items ORDER BY id",
    ),
  ).toEqual(victims.map((_, n) => ({ id: String(n), value })));
});

test("a statement is not held back because stalled blocks begin with it", async () => {
  await using own = new Scope();
  const { holder, connect, connectAll } = await start(own, {}, [primary]);
  const [other, victims] = [await connect(), await connectAll(VICTIMS)];
  const audit = "INSERT INTO users VALUES (1)";
  await holder.rows("BEGIN; LOCK orders");
  const block = ["BEGIN", setLocal, audit, "TABLE orders", "COMMIT"];
  const running = victims.map((victim) => run(victim, "query", block));
  await eventually(async () => (await waitingOnServer()) >= SIZE);
  for (let n = 0; n < 10; n++) await run(other, "query", [audit]);
  expect(await waitingOnServer()).toBeGreaterThanOrEqual(SIZE);
  await holder.rows("COMMIT");
  await Promise.all(running);
});

test("reads that wait for a replayed lock do not stop others on a standby", async () => {
  await using own = new Scope();
  const config = { backend_weight0: 0 };
  const { holder, connect, connectAll } = await start(own, config, [primary, standby]);
  const [other, victims] = [await connect(), await connectAll(VICTIMS)];
  const readUsers = () => other.rows("SELECT inet_server_port() AS port, count(*) FROM users");
  await eventually(async () => (await readUsers())[0]?.["port"] === String(standby.port));
  for (const victim of victims) await victim.rows("TABLE recent_orders");
  await holder.rows("BEGIN; LOCK orders; SELECT pg_switch_wal()");
  const lockCount = "SELECT count(*) FROM pg_locks WHERE mode = 'AccessExclusiveLock'";
  await eventually(async () => (await standby.value(lockCount)) !== "0");
  const running = victims.map((victim, n) => victim.rows(`SELECT id FROM recent_orders AS t${n}`));
  await eventually(async () => evictionCount(standby) > VICTIMS - SIZE);
  await readUsers();
  await holder.rows("COMMIT");
  expect(await Promise.all(running)).toEqual(victims.map(() => [{ id: "-1" }]));
});

test("writes take effect once while locks come and go", async () => {
  await using own = new Scope();
  const { holder, connectAll } = await start(own, { auto_prepare: "on" });
  const [stalled, writers] = [await connectAll(SIZE + 1), await connectAll(6)];
  await holder.rows("SELECT pg_advisory_lock(1)");
  const waiting = stalled.map((client) => client.rows("SELECT pg_advisory_xact_lock(1)"));
  await eventually(async () => (await waitingOnServer()) === SIZE);
  let [isRunning, count] = [true, 0];
  const writing = writers.map(async (client, n) => {
    const sql = `INSERT INTO users AS t${n} VALUES (${n})`;
    for (; isRunning; count++)
      await run(client, n % 2 ? "query" : "extended", n < 3 ? [sql] : ["BEGIN", sql, "COMMIT"]);
  });
  // The lock duration converges on the time that an eviction takes, so that some locks end during one.
  const before = evictionCount();
  for (let n = 0, seconds = 0.15; evictionCount() - before < 20 && n < 100; n++) {
    const last = evictionCount();
    await holder.rows(
      `BEGIN; LOCK users; SELECT pg_sleep(${seconds}); COMMIT; SELECT pg_sleep(0.05)`,
    );
    seconds += evictionCount() > last ? -0.03 : 0.03;
  }
  isRunning = false;
  await holder.rows("SELECT pg_advisory_unlock(1)");
  await Promise.all([...waiting, ...writing]);
  expect(evictionCount() - before).toBeGreaterThanOrEqual(20);
  expect(await primary.value("SELECT count(*) FROM users")).toBe(String(count));
});

const insert = "INSERT INTO recent_orders VALUES (100, current_setting('application_name'))";
const countOfClient = () => primary.value("SELECT count(*) FROM orders WHERE value = 'shop'");

/** Fills the pool with reads that wait for the lock, and keeps one in the queue. `client` then runs `preamble`. */
async function stall(own: Scope, preamble: readonly string[], config: object = {}) {
  const { pgpool, holder, connect, connectAll } = await start(own, config);
  const [client, other, victims] = [await connect(), await connect(), await connectAll(SIZE + 1)];
  await holder.rows("BEGIN; LOCK orders");
  const running = victims.map(async (victim) => {
    while ((await victim.query("TABLE orders")).errors[0]?.C === "53300");
  });
  await eventually(async () => (await waitingOnServer()) === SIZE);
  await other.rows("TABLE users");
  await run(client, "query", preamble);
  const before = evictionCount();
  const untilEvicted = () => eventually(async () => evictionCount() > before);
  const unlock = () => Promise.all([holder.rows("COMMIT"), ...running]);
  return { pgpool, holder, client, other, untilEvicted, unlock };
}

test("an evicted block sends the client only the response to its statement", async () => {
  await using own = new Scope();
  const { client, untilEvicted, unlock } = await stall(own, ["BEGIN", setLocal, setConfig]);
  client.send(frame("Q", cString(insert)));
  await untilEvicted();
  await unlock();
  const types = (await client.until("Z")).map(({ type }) => type);
  // The server reports application_name again.
  expect(types.filter((type) => type !== "S")).toEqual(["C", "Z"]);
  await client.rows("COMMIT");
  expect(await countOfClient()).toBe("1");
});

test.each([
  ["a cancel request", {}, "57014"],
  ["query_wait_timeout", { query_wait_timeout: 3 }, "53300"],
])("%s fails the statement of an evicted block, and the block", async (_, config, sqlstate) => {
  await using own = new Scope();
  const { client, untilEvicted, unlock } = await stall(own, ["BEGIN", setLocal], config);
  const inserted = client.query(insert);
  await untilEvicted();
  if (sqlstate === "57014") await client.cancel();
  const { errors, status } = await inserted;
  expect([errors.map(({ C }) => C), status]).toEqual([[sqlstate], "E"]);
  await unlock();
  expect((await client.query("COMMIT")).status).toBe("I");
  expect(await countOfClient()).toBe("0");
});

test("a cancel request that races with an eviction is not lost", async () => {
  await using own = new Scope();
  const { client, unlock } = await stall(own, []);
  for (let n = 0; n < 20; n++) {
    const before = evictionCount();
    const inserted = client.query(`INSERT INTO orders AS t${n} VALUES (${n})`);
    // The lock wait is so brief that polling can miss it.
    const hasReachedServer = async () =>
      (await waitingOnServer()) > SIZE || evictionCount() > before;
    await eventually(async () => (await hasReachedServer()) || n % 2 === 0);
    await primary.sql(`SELECT pg_sleep(${0.04 + n / 200})`);
    await client.cancel();
    expect((await inserted).errors.map(({ C }) => C)).toEqual(["57014"]);
  }
  await unlock();
});

test.each([
  ["in autocommit", [], "I"],
  ["in a block", ["BEGIN", setLocal], "E"],
])("a cancel request during the lock check fails a statement %s", async (_, opening, status) => {
  await using own = new Scope();
  // The check sends its signal, then waits for a lock of the test.
  await primary.sql(`ALTER FUNCTION pg_cancel_backend RENAME TO send_cancel;
    CREATE FUNCTION pg_catalog.pg_cancel_backend(pid int) RETURNS boolean LANGUAGE sql
      AS 'SELECT send_cancel(pid); SELECT pg_advisory_xact_lock(2); SELECT true'`);
  own.defer(async () => {
    await primary.sql(`DROP FUNCTION pg_cancel_backend;
      ALTER FUNCTION send_cancel RENAME TO pg_cancel_backend`);
  });
  const { client, holder, untilEvicted, unlock } = await stall(own, opening);
  await holder.rows("SELECT pg_advisory_lock(2)");
  const inserted = client.query(insert);
  await untilEvicted();
  await client.cancel();
  await holder.rows("SELECT pg_advisory_unlock(2)");
  await unlock();
  expect(await inserted).toMatchObject({ errors: [{ C: "57014" }], status });
  expect((await client.query("COMMIT")).status).toBe("I");
  expect(await primary.value("SELECT count(*) FROM orders WHERE id = 100")).toBe("0");
});

test("a statement that met a short lock does not wait for the end of the long one", async () => {
  await using own = new Scope();
  const { client, untilEvicted, unlock } = await stall(own, []);
  const locker = await RawClient.login(primary, user);
  await locker.rows("BEGIN; LOCK users");
  const inserted = client.rows("INSERT INTO users VALUES (1)");
  await untilEvicted();
  await locker.terminate();
  await inserted;
  expect(await primary.value("SELECT count(*) FROM users")).toBe("1");
  await unlock();
});

test.each([
  ["a procedure", [], "CALL place_order()"],
  ["a write with a trigger", [], "INSERT INTO carts VALUES (7)"],
  ["a write that has used a sequence", [], "INSERT INTO invoices (order_id) VALUES (-1)"],
  ["a block that has written", ["BEGIN", "INSERT INTO users VALUES (7)"], insert],
  ["a block with a snapshot", ["BEGIN ISOLATION LEVEL REPEATABLE READ", setConfig], insert],
])("%s is not evicted", async (_, preamble, sql) => {
  await using own = new Scope();
  const { client, other, unlock } = await stall(own, preamble);
  const before = evictionCount();
  const running = client.rows(sql);
  const waitedLong = `SELECT count(*) FROM pg_stat_activity
    WHERE wait_event_type = 'Lock' AND query_start < now() - interval '500 ms'`;
  await eventually(async () => Number(await primary.value(waitedLong)) === SIZE + 1);
  await other.rows("TABLE users");
  await unlock();
  await running;
  expect(evictionCount()).toBe(before);
});

test("each eviction is logged and counted", async () => {
  await using own = new Scope();
  const port = await freePort();
  const before = evictionCount();
  const { pgpool, client, untilEvicted, unlock } = await stall(own, [], { http_port: port });
  const inserted = client.rows(insert);
  await untilEvicted();
  await unlock();
  await inserted;
  await eventually(async () => {
    const logged = pgpool.log().split("evicted a statement that waited for a lock").length - 1;
    return (await metric(port, "evictions_total")) === logged && logged >= evictionCount() - before;
  });
});

test("statements are evicted if the lock precedes the pool's first statement", async () => {
  await using own = new Scope();
  const { holder, connect, connectAll } = await start(own);
  const [other, victims] = [await connect(), await connectAll(VICTIMS)];
  const before = evictionCount();
  await holder.rows("BEGIN; LOCK orders");
  // Only the catalogs show that this function is built in.
  const running = victims.map((victim, n) =>
    victim.rows(`DELETE FROM orders t${n} WHERE hashtext(value) = 0`),
  );
  await eventually(async () => evictionCount() > before);
  await other.rows("TABLE users");
  await holder.rows("COMMIT");
  await Promise.all(running);
});

test("a block keeps a normal connection during a stall", async () => {
  await using own = new Scope();
  const port = await freePort();
  const config = { max_db_connections: SIZE, http_port: port };
  const { holder, connect, connectAll } = await start(own, config);
  const [first, client, victims] = [await connect(), await connect(), await connectAll(SIZE)];
  await run(first, "query", ["BEGIN", "INSERT INTO users VALUES (1)"]);
  await holder.rows("BEGIN; LOCK orders");
  const running = victims.slice(1).map((victim) => victim.rows("TABLE orders"));
  await eventually(async () => (await waitingOnServer()) === SIZE - 1);
  // It returns once the stall has begun.
  await client.rows("BEGIN");
  const block = (async () => {
    for (const sql of [setLocal, "SAVEPOINT s", lookup, "COMMIT"]) await client.rows(sql);
  })();
  running.push(...victims.slice(0, 1).map((victim) => victim.rows("TABLE orders")));
  await eventually(async () => (await metric(port, "waiting_clients")) === 2);
  await Promise.all([first.rows("COMMIT"), block]);
  await holder.rows("COMMIT");
  await Promise.all(running);
  expect(await primary.value("SELECT count(*) FROM users")).toBe("1");
});

test("without the privilege to cancel, the statement waits on the server", async () => {
  await using own = new Scope();
  await primary.sql("REVOKE EXECUTE ON FUNCTION pg_cancel_backend FROM PUBLIC");
  own.defer(async () => {
    await primary.sql("GRANT EXECUTE ON FUNCTION pg_cancel_backend TO PUBLIC");
  });
  const { pgpool, client, unlock } = await stall(own, ["BEGIN", setLocal]);
  const inserted = client.rows(insert);
  await eventually(async () => pgpool.log().includes("could not evict"));
  await unlock();
  await inserted;
  await client.rows("COMMIT");
  expect(await countOfClient()).toBe("1");
});
