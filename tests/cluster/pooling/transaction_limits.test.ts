/**
 * Large requests and server loss in transaction pooling: memory stays bounded and the pool does not
 * leak.
 */

import { afterAll, afterEach, beforeAll, beforeEach, expect, test } from "bun:test";
import { readFileSync } from "node:fs";
import {
  cString,
  eventually,
  frame,
  Pgpool,
  Postgres,
  RawClient,
  Scope,
  serverPid,
} from "../harness/harness.ts";
import { bind, execute, parse, sync } from "../harness/messages.ts";

const login = { user: "postgres", database: "test" };
/** Removes the options that the test runner gives to Bun, since they change the memory use. */
const shippedRuntime = Object.fromEntries(
  Object.keys(process.env).flatMap((name) =>
    name.startsWith("BUN_JSC_") ? [[name, undefined]] : [],
  ),
);

let scope: Scope;
let own: Scope;
let primary: Postgres;
let pgpool: Pgpool;

beforeAll(async () => {
  scope = new Scope();
  primary = await Postgres.create(scope);
}, 300_000);
afterAll(() => scope.close());

// Each test has a pgpool of its own, as the peak of an earlier test would hide its own.
beforeEach(async () => {
  own = new Scope();
  pgpool = await Pgpool.create(own, {
    backends: [primary],
    config: { pool_mode: "transaction", default_pool_size: 2 },
    env: shippedRuntime,
  });
  await pgpool.untilServing();
}, 300_000);
afterEach(() => own.close());

/** Megabytes that pgpool has had at the same time, since it was started. */
const peakMb = () =>
  Number(/^VmHWM:\s+(\d+)/m.exec(readFileSync(`/proc/${pgpool.pid}/status`, "utf8"))?.[1]) / 1024;

/** The connections are there, and nobody has or wants one. */
const allGivenBack = () =>
  eventually(
    () => pgpool.show("pool_server_pools"),
    (pools) => pools.every(({ in_use, waiting }) => in_use === "0" && waiting === "0"),
    { what: "all connections to be given back" },
  );

test("fifty thousand statements before one Sync are answered, and others are served meanwhile", async () => {
  const before = peakMb();
  const client = await RawClient.login(pgpool.tcp, login, 120_000);
  const other = await RawClient.login(pgpool.tcp, login, 120_000);
  const count = 50_000;
  const statements = Array.from({ length: count }, (_, i) => [
    parse("", "SELECT $1::int"),
    bind("", [i]),
    execute(),
  ]);
  client.send(Buffer.concat(statements.flat()), sync);
  expect(await other.rows("SELECT 7 AS n")).toEqual([{ n: "7" }]);
  const rows = (await client.until("Z")).filter(({ type }) => type === "D");
  expect(rows).toHaveLength(count);
  expect(rows.at(-1)?.body.subarray(6).toString()).toBe(String(count - 1));
  expect(peakMb() - before).toBeLessThan(100);
  await Promise.all([client.terminate(), other.terminate()]);
  await allGivenBack();
}, 180_000);

test.each([
  ["a transaction", "BEGIN", "INSERT INTO many VALUES ($1)", "COMMIT", "T"],
  ["reads", "SELECT 1", "SELECT $1::int", "SELECT 1", "I"],
  ["reads behind an error", "SELECT 1", "SELECT 1 / ($1::int - 30000)", "SELECT 1", "I"],
])(
  "%s with a standby may have a pipeline of any length",
  async (_, first, each, last, status) => {
    await primary.sql("CREATE TABLE IF NOT EXISTS many (n int)");
    const standby = await primary.createStandby();
    own.defer(() => standby.stop());
    const config = { pool_mode: "transaction", backend_weight0: 0 };
    pgpool = await Pgpool.create(own, { backends: [primary, standby], config });
    await pgpool.untilServing();
    const client = await RawClient.login(pgpool.tcp, login, 120_000);
    const count = 100_000;
    const runs = Array.from({ length: count }, (_, i) => [bind("", [i]), execute()]);
    client.send(
      parse("", first),
      bind(""),
      execute(),
      parse("", each),
      Buffer.concat(runs.flat()),
      sync,
    );
    const responses = await client.until("Z");
    const completed = responses.filter(({ type }) => type === "C").length;
    expect(completed).toBe(1 + (each.includes("/") ? 30_000 : count));
    expect(String(responses.at(-1)?.body)).toBe(status);
    await client.rows(last);
    await client.terminate();
  },
  180_000,
);

test("a 100 MB statement is streamed", async () => {
  const before = peakMb();
  const client = await RawClient.login(pgpool.tcp, login, 120_000);
  const size = 100_000_000;
  client.send(frame("Q", cString(`SELECT length('${"x".repeat(size)}') AS n`)));
  const row = (await client.until("Z")).find(({ type }) => type === "D");
  expect(row?.body.subarray(6).toString()).toBe(String(size));
  // The statement alone is 95 of these megabytes.
  expect(peakMb() - before).toBeLessThan(30);
  await client.terminate();
  await allGivenBack();
}, 180_000);

test("a server process that ends within a client's transaction is replaced for the next one", async () => {
  const client = await RawClient.login(pgpool.tcp, login);
  await client.rows("BEGIN");
  const [row] = await client.rows(`SELECT ${serverPid} AS pid`);
  await primary.sql(`SELECT pg_terminate_backend(${row?.["pid"]})`);
  const { errors } = await client.query("SELECT 1");
  expect(errors[0]?.C).toBe("57P01");
  client.destroy();
  await allGivenBack();
  await RawClient.session(pgpool.tcp, login, async (next) => {
    expect(await next.rows("SELECT 1 AS one")).toEqual([{ one: "1" }]);
  });
  await allGivenBack();
});
