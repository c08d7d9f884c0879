/** Repeated reads use the fast path and are still counted, cancelled and logged. */
import { afterAll, beforeAll, describe, expect, test } from "bun:test";
import {
  cString,
  eventually,
  frame,
  Pgpool,
  Postgres,
  RawClient,
  Scope,
} from "../harness/harness.ts";
import { cancelRequest } from "../harness/raw_peer.ts";

const login = { user: "postgres", database: "test" };
let scope: Scope;
let primary: Postgres;

beforeAll(async () => {
  scope = new Scope();
  primary = await Postgres.create(scope);
  await primary.sql("CREATE TABLE days AS SELECT 1 AS id, date '2020-03-04' AS day");
}, 300_000);
afterAll(() => scope.close());

const read = (id: number) => `SELECT day FROM days WHERE id <= ${id}`;
const protocols = {
  simple: (client: RawClient, id: number) => client.query(read(id)),
  extended: (client: RawClient, id: number) =>
    client.extended("SELECT day FROM days WHERE id <= $1", [id]),
};

async function start(own: Scope, pool_mode: string): Promise<Pgpool> {
  const config = { pool_mode, default_pool_size: 1 };
  const pgpool = await Pgpool.create(own, { backends: [primary], config });
  await pgpool.untilServing();
  return pgpool;
}

/** A client that has repeated its read often enough, and a function that sends its cancel request. */
async function repeating(pgpool: Pgpool, ask = protocols.simple) {
  const client = await RawClient.connect(pgpool.tcp);
  const { key } = await client.login(login);
  if (key === undefined) throw new Error("there is no cancel key");
  for (let id = 1; id <= 10; id++) await ask(client, id);
  const cancel = async () => {
    const canceller = await RawClient.connect(pgpool.tcp);
    canceller.send(cancelRequest(key.pid, key.secret));
    await canceller.closed();
  };
  return { client, cancel };
}

const selects = async (pgpool: Pgpool) =>
  Number((await pgpool.show("pool_backend_stats"))[0]?.["select_cnt"]);

describe.each(["session", "transaction"])("pool_mode = %s", (mode) => {
  test.each(Object.entries(protocols))(
    "%s: each read is counted, and has its own client's settings",
    async (_, ask) => {
      await using own = new Scope();
      const pgpool = await start(own, mode);
      const styles = { ISO: "2020-03-04", German: "04.03.2020", SQL: "03/04/2020" };
      const before = await selects(pgpool);
      await Promise.all(
        Object.entries(styles).map(([style, day]) =>
          RawClient.session(pgpool.tcp, login, async (client) => {
            await client.query(`SET DateStyle = '${style}'`);
            for (let id = 1; id <= 200; id++) expect((await ask(client, id)).rows).toEqual([[day]]);
          }),
        ),
      );
      expect((await selects(pgpool)) - before).toBe(600);
    },
  );

  test.each(Object.entries(protocols))("%s: a running read is cancelled", async (_, ask) => {
    await using own = new Scope();
    const { client, cancel } = await repeating(await start(own, mode), ask);
    await RawClient.session({ host: "127.0.0.1", port: primary.port }, login, async (locker) => {
      await locker.query("BEGIN; LOCK days");
      const running = ask(client, 11);
      const blocked = "SELECT count(*) FROM pg_locks WHERE NOT granted";
      await eventually(
        () => primary.value(blocked),
        (count) => count === "1",
      );
      await cancel();
      expect((await running).errors[0]?.C).toBe("57014");
    });
    expect((await ask(client, 12)).rows).toHaveLength(1);
    await client.terminate();
  });

  test("the next read is logged when a reload enables logging", async () => {
    await using own = new Scope();
    const pgpool = await start(own, mode);
    const { client } = await repeating(pgpool);
    pgpool.reload({ log_statement: true });
    await eventually(
      () => pgpool.show("pool_status"),
      (rows) => rows.some(({ item, value }) => item === "log_statement" && value === "1"),
    );
    await client.query(read(77));
    await pgpool.logged(/statement: SELECT day FROM days WHERE id <= 77/);
    await client.terminate();
  });
});

test("settings changed by a view reach no other client, although the reads before it use no table", async () => {
  await using own = new Scope();
  await primary.sql("CREATE DATABASE marked");
  await primary.sql(
    `CREATE FUNCTION mark(n int) RETURNS text STABLE LANGUAGE sql
       AS $$SELECT CASE WHEN n > 50 THEN set_config('work_mem', '77kB', false) END$$;
     CREATE VIEW marks AS SELECT n, mark(n) FROM generate_series(1, 99) AS n`,
    "marked",
  );
  const pgpool = await start(own, "transaction");
  const marked = { ...login, database: "marked" };
  await RawClient.session(pgpool.tcp, marked, async (client) => {
    for (const n of [1, 2, 3, 4, 5, 6, 7, 8, 60]) {
      for (let time = 0; time < 3; time++) await client.query(`SELECT ${n}`);
      await client.query(`SELECT mark FROM marks WHERE n = ${n}`);
    }
    const workMem = async (of: RawClient) => (await of.query("SHOW work_mem")).rows;
    expect(await RawClient.session(pgpool.tcp, marked, workMem)).toEqual([["4MB"]]);
    expect(await workMem(client)).toEqual([["77kB"]]);
  });
});

test("SHOW pool_pools has the numbers of the last read", async () => {
  await using own = new Scope();
  const pgpool = await start(own, "session");
  const { client } = await repeating(pgpool);
  const statements = (await pgpool.show("pool_pools")).map(({ statement }) => statement);
  expect(statements).toContain(read(10));
  await client.terminate();
});

test("a read waiting for a connection can be cancelled, and is dequeued on disconnect", async () => {
  await using own = new Scope();
  const pgpool = await start(own, "transaction");
  const [first, second] = [await repeating(pgpool), await repeating(pgpool)];
  const watcher = await RawClient.login(pgpool.tcp, login);
  const untilWaiting = (count: string) =>
    eventually(
      () => watcher.rows("SHOW pool_server_pools"),
      ([pool]) => pool?.["waiting"] === count,
    );
  await RawClient.session(pgpool.tcp, login, async (holder) => {
    await holder.query("BEGIN; SELECT 1");
    const waiting = first.client.query(read(11));
    second.client.send(frame("Q", cString(read(11))));
    await untilWaiting("2");
    second.client.destroy();
    await untilWaiting("1");
    await first.cancel();
    expect((await waiting).errors[0]?.C).toBe("57014");
    await untilWaiting("0");
    await holder.query("COMMIT");
  });
  expect((await first.client.query(read(12))).rows).toHaveLength(1);
  await Promise.all([first.client.terminate(), watcher.terminate()]);
});
