/** Clients whose large messages exceed the memory budget wait in the pool's queue. */
import { afterAll, beforeAll, expect, test } from "bun:test";
import {
  cString,
  eventually,
  frame,
  gatherResult,
  Pgpool,
  Postgres,
  RawClient,
  Scope,
  serverCertificate,
} from "../harness/harness.ts";
import { bind, execute, parse, sync } from "../harness/messages.ts";

/** Two of these fill the budget. */
const value = "x".repeat(4_000_000);
const length = `${value.length}`;
const query = frame("Q", cString(`SELECT length('${value}')`));
const execution = Buffer.concat([bind("s", [value]), execute(), sync]);

const scope = new Scope();
let server: Postgres;

beforeAll(async () => {
  server = await Postgres.create(scope);
}, 300_000);
afterAll(() => scope.close());

test.each([
  ["kernel", false],
  ["kernel", true],
  ["node", true],
])("large messages wait, time out and run on transport %s, TLS %p", async (transport, ssl) => {
  await using own = new Scope();
  const { key, cert } = await serverCertificate(scope);
  const pool = { pool_mode: "transaction", default_pool_size: 1 };
  const config = { ...pool, transport, ssl, ssl_key: key, ssl_cert: cert };
  const pgpool = await Pgpool.create(own, { backends: [server], config });
  await pgpool.untilServing();
  const login = async () => {
    const client = await RawClient.connect(pgpool.tcp, 100_000);
    if (ssl) expect(await client.requestTls()).toBe("S");
    await client.login({ user: "postgres", database: "test" });
    client.send(parse("s", "SELECT length($1::text)"), sync);
    await client.until("Z");
    return client;
  };
  const result = async (client: RawClient) => {
    const { rows, errors } = gatherResult(await client.until("Z"));
    return errors[0]?.C ?? rows[0]?.[0];
  };
  const [holder, monitor, leaver, binder] = await Promise.all([login(), login(), login(), login()]);
  const waiters = await Promise.all(Array.from({ length: 3 }, login));
  const untilWaiting = (count: number) =>
    eventually(
      async () => (await monitor.rows("SHOW pool_server_pools"))[0]?.["waiting"],
      (waiting) => waiting === `${count}`,
      { deadlineMs: 60_000 },
    );

  await holder.rows("BEGIN; SELECT 1");
  for (const waiter of waiters) waiter.send(query);
  await untilWaiting(3);
  // Only a message beyond the budget is queued before it is complete.
  leaver.send(query.subarray(0, 20_000));
  binder.send(execution);
  await untilWaiting(5);
  leaver.destroy();
  // A paused TLS socket reports the disconnect only when it is read again.
  if (!ssl) await untilWaiting(4);
  holder.send(query);
  expect(await result(holder)).toBe(length);
  await holder.rows("COMMIT");
  for (const client of [...waiters, binder]) expect(await result(client)).toBe(length);

  await holder.rows("BEGIN; SELECT 1");
  pgpool.reload({ query_wait_timeout: 1 });
  for (const waiter of waiters) waiter.send(query);
  for (const waiter of waiters) expect(await result(waiter)).toBe("53300");
  await holder.rows("COMMIT");
  for (const client of [...waiters, binder, holder, monitor]) {
    expect(await client.rows("SELECT 1 AS n")).toEqual([{ n: "1" }]);
    await client.terminate();
  }
});

test("bulk INSERTs leave the pool as it was, and a long pipeline keeps its order", async () => {
  await using own = new Scope();
  await server.sql("CREATE UNLOGGED TABLE imports (id int, name text)", "test");
  const config = { pool_mode: "transaction", default_pool_size: 1 };
  const pgpool = await Pgpool.create(own, { backends: [server], config });
  await pgpool.untilServing();
  const login = { user: "postgres", database: "test" };
  await RawClient.session(pgpool.tcp, login, (other) =>
    RawClient.session(pgpool.tcp, login, async (loader) => {
      const prepared =
        "SELECT name, prepare_time FROM pg_prepared_statements WHERE statement ~ '^SELECT 42'";
      other.send(parse("s", "SELECT 42"), bind("s"), execute(), sync);
      await other.until("Z");
      const before = await other.rows(prepared);
      expect(before).toHaveLength(1);
      // The second is streamed.
      for (const count of [20_000, 50_000]) {
        const rows = Array.from({ length: count }, (_, n) => `(-${n}, '${"load; ".repeat(14)}')`);
        for (const protocol of ["query", "extended"] as const) {
          const { tags } = await loader[protocol](`INSERT INTO imports VALUES ${rows.join()}`);
          expect(tags).toEqual([`INSERT 0 ${count}`]);
          // It would wait if the loader were pinned to the only connection.
          expect(await other.rows(prepared)).toEqual(before);
        }
      }
      const texts = Array.from(
        { length: 100 },
        (_, n) => `SELECT ${n} a${n} WHERE true${" OR true".repeat(500)}`,
      );
      loader.send(...texts.map((sql) => frame("Q", cString(sql))));
      for (const n of texts.keys())
        expect(gatherResult(await loader.until("Z")).rows).toEqual([[`${n}`]]);
      loader.send(
        ...texts.flatMap((sql) => [parse("", `${sql} OR false`), bind(""), execute()]),
        sync,
      );
      expect(gatherResult(await loader.until("Z")).rows).toEqual(texts.map((_, n) => [`${n}`]));
    }),
  );
}, 120_000);
