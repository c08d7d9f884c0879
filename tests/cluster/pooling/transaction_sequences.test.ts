/** currval() and lastval() on shared connections: a client gets its own value or an error. */

import { afterAll, beforeAll, expect, test } from "bun:test";
import { CURRVAL_PIN_MS } from "../../../proxy/pool/shared/lease/currval_pin.ts";
import {
  cString,
  eventually,
  frame,
  Pgpool,
  Postgres,
  RawClient,
  Scope,
} from "../harness/harness.ts";
import { bind, execute, parse, sync } from "../harness/messages.ts";
import { gatherResult, type QueryResult } from "../harness/raw_client.ts";

const login = { user: "postgres", database: "test" };
const insert = "INSERT INTO t DEFAULT VALUES RETURNING id";
const NOT_DEFINED = "55000";
let scope: Scope;
let primary: Postgres;

beforeAll(async () => {
  scope = new Scope();
  primary = await Postgres.create(scope);
  await primary.sql("CREATE TABLE t (id serial); CREATE TABLE child (id int)");
}, 300_000);
afterAll(() => scope.close());

async function poolOf(size: number) {
  const pgpool = await Pgpool.create(scope, {
    backends: [primary],
    config: { pool_mode: "transaction", default_pool_size: size },
  });
  await pgpool.untilServing();
  return () => RawClient.login(pgpool.tcp, login);
}

const outcome = ({ errors, rows }: QueryResult) => errors[0]?.C ?? rows[0]?.[0];

async function exchange(client: RawClient, ...messages: Buffer[]) {
  client.send(...messages, sync);
  return gatherResult(await client.until("Z"));
}

const asks: Record<string, (client: RawClient) => Promise<QueryResult>> = {
  query: (client) => client.query("SELECT lastval()"),
  extended: (client) => client.extended("SELECT pg_catalog.currval($1)", ["t_id_seq"]),
  prepared: (client) => exchange(client, bind("last"), execute()),
  write: (client) => client.query("INSERT INTO child VALUES (currval('t_id_seq')) RETURNING id"),
  string: (client) => client.query("SET LOCAL work_mem = '5MB'; SELECT lastval()"),
};

test("a client gets its value until another one has used the connection, and then an error", async () => {
  const connect = await poolOf(1);
  const other = await connect();
  for (const [name, ask] of Object.entries(asks)) {
    for (const sharings of [
      [true, false],
      [false, true],
    ]) {
      const client = await connect();
      await client.rows(`BEGIN; ${insert}`);
      await exchange(client, parse("last", "SELECT lastval()"));
      await client.rows("COMMIT");
      for (const isShared of sharings) {
        const own = outcome(await client.query(insert));
        if (isShared) await other.rows(insert);
        expect([name, outcome(await ask(client))]).toEqual([name, isShared ? NOT_DEFINED : own]);
      }
      await client.terminate();
    }
  }
  await other.terminate();
}, 120_000);

test("a transaction or statement that advances the sequence gets its value", async () => {
  const connect = await poolOf(1);
  const [client, other] = [await connect(), await connect()];
  expect(outcome(await client.query("SELECT lastval()"))).toBe(NOT_DEFINED);
  await other.rows(insert);
  expect(outcome(await client.query("SELECT nextval('t_id_seq') = lastval()"))).toBe("t");
  await other.rows(insert);
  await client.rows("BEGIN");
  const own = outcome(await client.query(insert));
  expect(outcome(await client.query("SELECT lastval()"))).toBe(own);
  await Promise.all([client.terminate(), other.terminate()]);
}, 120_000);

test("a first call sees no other client's value after the queries that PDO and DBD::Pg send after an INSERT", async () => {
  const connect = await poolOf(1);
  const other = await connect();
  for (const between of [
    "DEALLOCATE pdo",
    "SELECT pg_get_serial_sequence(relname::text, 'id') FROM pg_catalog.pg_class WHERE relname = 't'",
  ]) {
    for (const isShared of [true, false]) {
      const driver = await connect();
      await exchange(driver, parse("pdo", insert));
      const drawn = outcome(await exchange(driver, bind("pdo"), execute()));
      if (isShared) await other.rows(insert);
      await driver.rows(between);
      expect(outcome(await driver.query("SELECT lastval()"))).toBe(isShared ? NOT_DEFINED : drawn);
      await driver.terminate();
    }
  }
  await other.terminate();
}, 120_000);

test("a first call finds no other client's value on a connection that is still responding", async () => {
  const connect = await poolOf(1);
  const other = await connect();
  const read = frame("Q", cString("SELECT relname FROM pg_catalog.pg_class WHERE relname = 't'"));
  const calls = [
    [frame("Q", cString("SELECT lastval()"))],
    [parse("", "SELECT lastval()"), bind(""), execute(), sync],
  ];
  for (const call of calls) {
    for (const isShared of [true, false]) {
      const driver = await connect();
      const drawn = outcome(await driver.query(insert));
      if (isShared) await other.rows(insert);
      driver.send(read, ...call);
      await driver.until("Z");
      expect(outcome(gatherResult(await driver.until("Z")))).toBe(isShared ? NOT_DEFINED : drawn);
      await driver.terminate();
    }
  }
  await other.terminate();
}, 120_000);

test("a client reuses its last connection, even if another one became idle later", async () => {
  const connect = await poolOf(2);
  const [client, other] = [await connect(), await connect()];
  await other.rows(`BEGIN; ${insert}`);
  const own = outcome(await client.query(insert));
  await other.rows("COMMIT");
  expect(outcome(await client.query("SELECT lastval()"))).toBe(own);
  await Promise.all([client.terminate(), other.terminate()]);
}, 120_000);

test.each([
  ["ends", "SELECT 1", true],
  ["loses it", "SELECT pg_terminate_backend(?)", false],
])("a call waits for its connection until the background scan %s", async (_, event, isKept) => {
  const client = await (await poolOf(2))();
  await RawClient.session({ host: "127.0.0.1", port: primary.port }, login, async (locker) => {
    await locker.rows("BEGIN; LOCK pg_catalog.pg_policy");
    const [[id, pid] = []] = (await client.query(`${insert}, pg_backend_pid()`)).rows;
    const blocked = `SELECT count(*) FROM pg_locks WHERE NOT granted AND pid = ${pid}`;
    await eventually(async () => (await primary.value(blocked)) === "1");
    const call = client.query("SELECT lastval()");
    await primary.sql(event.replace("?", `${pid}`));
    await locker.rows("COMMIT");
    expect(outcome(await call)).toBe(isKept ? id : NOT_DEFINED);
  });
  await client.terminate();
});

test("a first call after an empty transaction finds no other client's value", async () => {
  const connect = await poolOf(1);
  const [client, other] = [await connect(), await connect()];
  await other.rows(insert);
  for (const sql of ["BEGIN", "COMMIT"]) await client.rows(sql);
  expect(outcome(await client.query("SELECT lastval()"))).toBe(NOT_DEFINED);
  await Promise.all([client.terminate(), other.terminate()]);
}, 120_000);

test("a call in a transaction block without a write protects later calls", async () => {
  const connect = await poolOf(1);
  const [client, other] = [await connect(), await connect()];
  const callInBlock = async () => {
    await other.rows(insert);
    for (const sql of ["BEGIN", "SELECT 1"]) await client.rows(sql);
    const result = outcome(await client.query("SELECT lastval()"));
    await client.rows("ROLLBACK");
    return result;
  };
  await callInBlock();
  expect(await callInBlock()).toBe(NOT_DEFINED);
  await Promise.all([client.terminate(), other.terminate()]);
}, 120_000);

/** A pool of one connection that has seen lastval() after an INSERT. */
async function poolUsingLastval() {
  const connect = await poolOf(1);
  const first = await connect();
  await first.rows(insert);
  await first.rows("SELECT lastval()");
  await first.terminate();
  return connect;
}

test("lastInsertId() works for new clients while others wait for the connection", async () => {
  const connect = await poolUsingLastval();
  const request = async () => {
    const client = await connect();
    for (let n = 0; n < 5;) {
      await exchange(client, parse("pdo", insert));
      const pinnedUntil = performance.now() + CURRVAL_PIN_MS;
      const own = outcome(await exchange(client, bind("pdo"), execute()));
      await client.rows("DEALLOCATE pdo");
      const last = outcome(await client.query("SELECT lastval()"));
      // A delay can outlast the pin. Another client's value is never acceptable.
      if (last === NOT_DEFINED && performance.now() >= pinnedUntil) continue;
      expect(last).toBe(own);
      n++;
    }
    await client.terminate();
  };
  await Promise.all([request(), request(), request()]);
}, 120_000);

test("a first call after an INSERT without a sequence finds no other client's value", async () => {
  const connect = await poolUsingLastval();
  const client = await connect();
  await client.rows("INSERT INTO child VALUES (1)");
  expect(outcome(await client.query("SELECT lastval()"))).toBe(NOT_DEFINED);
  await client.terminate();
}, 120_000);

test("a series of INSERTs does not starve other clients", async () => {
  const connect = await poolUsingLastval();
  const [writer, reader] = [await connect(), await connect()];
  await writer.rows(insert);
  let isServed = false;
  const read = reader.query("SELECT 1").finally(() => {
    isServed = true;
  });
  while (!isServed) await writer.rows(insert);
  expect(outcome(await read)).toBe("1");
  await Promise.all([writer.terminate(), reader.terminate()]);
}, 120_000);

test("SHOW pool_clients gives the reason for every pin", async () => {
  const connect = await poolUsingLastval();
  const [client, observer] = [await connect(), await connect()];
  const reasons = async () =>
    (await observer.rows("SHOW pool_clients")).flatMap((row) => row["keeps_connection_for"] || []);
  const reasonsAfter = async (...statements: string[]) => {
    for (const sql of statements) await client.rows(sql);
    return await reasons();
  };
  // A delay can outlast the pin.
  await eventually(async () => {
    await client.rows("SELECT lastval()").catch(() => undefined);
    return `${await reasonsAfter(insert)}` === "currval() or lastval()";
  });
  await eventually(async () => (await reasons()).length === 0);
  expect(await reasonsAfter("BEGIN", "SELECT pg_backend_pid()", "COMMIT")).toEqual(["process ID"]);
  await client.rows("CREATE TEMP TABLE scratch ()");
  await eventually(async () => `${await reasons()}` === "temporary table, process ID");
  await Promise.all([client.terminate(), observer.terminate()]);
}, 120_000);
