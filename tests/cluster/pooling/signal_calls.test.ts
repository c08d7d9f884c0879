/** pg_cancel_backend() and pg_terminate_backend() accept the process ID of a pooled client's login. */
import { afterAll, afterEach, beforeAll, describe, expect, test } from "bun:test";
import {
  bind,
  cString,
  describePortal,
  eventually,
  execute,
  frame,
  gatherResult,
  int32s,
  Pgpool,
  Postgres,
  parse,
  RawClient,
  Scope,
  sync,
} from "../harness/harness.ts";

const scope = new Scope();
let primary: Postgres;
let standby: Postgres;
const clients: RawClient[] = [];

beforeAll(async () => {
  primary = await Postgres.create(scope);
  await primary.sql(`CREATE ROLE app LOGIN; CREATE ROLE other LOGIN; CREATE ROLE member LOGIN IN ROLE app;
    CREATE ROLE signaller LOGIN IN ROLE pg_signal_backend;
    CREATE TABLE payments (amount int); GRANT ALL ON payments TO PUBLIC`);
  standby = await primary.createStandby();
}, 300_000);
afterEach(() => {
  for (const client of clients.splice(0)) client.destroy();
});
afterAll(() => scope.close());

const slowRead = "SELECT count(*) FROM generate_series(1, 1e5) a, generate_series(1, 1e5) b";
const slowWrite = "INSERT INTO payments SELECT 1 FROM pg_sleep(60)";
const cancelSql = "SELECT pg_cancel_backend($1);";
const result = async (client: RawClient) => gatherResult(await client.until("Z"));
const codes = ({ errors }: { errors: readonly { C?: string }[] }) => errors.map(({ C }) => C);

const untilRunning = (server: Postgres, count: number) =>
  eventually(
    () =>
      server.value(
        `SELECT count(*) FROM pg_stat_activity WHERE state = 'active' AND query ~ '^(INSERT INTO payments|SELECT count.*generate_series)' AND pid <> pg_backend_pid()`,
      ),
    (found) => Number(found) === count,
  );

describe.each([
  ["a pool of one connection", { default_pool_size: 1, auto_prepare: true }],
  ["workers and the query cache", { default_pool_size: 2, workers: 2, memory_cache_enabled: true }],
])("with %s", (_, config) => {
  let pgpool: Pgpool;
  beforeAll(async () => {
    pgpool = await Pgpool.create(scope, {
      backends: [primary, standby],
      config: { pool_mode: "transaction", backend_weight0: 0, ...config },
    });
    await pgpool.untilServing();
  }, 60_000);
  afterAll(() => pgpool.stop());

  async function connect(user = "app") {
    const client = await RawClient.connect(pgpool.tcp);
    clients.push(client);
    const { key } = await client.login({ user, database: "test" });
    return Object.assign(client, { pid: key?.pid ?? 0 });
  }

  async function start(client: RawClient, sql = slowWrite, server = primary) {
    client.send(frame("Q", cString(sql)));
    await untilRunning(server, 1);
  }

  test("each form of the call cancels a write, also when it is repeated", async () => {
    const [target, ...callers] = [await connect(), await connect(), await connect()];
    const { pid } = target;
    const binaryBind = frame(
      "B",
      cString(""),
      cString("s"),
      Buffer.of(0, 1, 0, 1, 0, 1),
      int32s(4, pid),
      Buffer.of(0, 1, 0, 1),
    );
    const forms: [Buffer[], string][] = [
      [[frame("Q", cString(`select pg_cancel_backend(${pid})`))], "t"],
      [
        [
          parse("", `select pg_cancel_backend(${pid})`),
          bind(""),
          describePortal(),
          execute(),
          sync,
        ],
        "t",
      ],
      [[parse("", cancelSql), bind("", [pid]), describePortal(), execute(), sync], "t"],
      [[bind("s", [pid]), execute(), sync], "t"],
      [[binaryBind, execute(), sync], "\x01"],
    ];
    for (const caller of callers) {
      caller.send(parse("s", cancelSql), sync);
      await result(caller);
      // Calls for the server must not teach a fast path.
      for (let i = 0; i < 10; i++) {
        caller.send(bind("s", [0]), execute(), sync);
        expect((await result(caller)).rows).toEqual([["f"]]);
        expect((await caller.extended(cancelSql, [0])).rows).toEqual([["f"]]);
      }
      for (const [messages, value] of [...forms, ...forms]) {
        await start(target);
        caller.send(...messages);
        expect(await result(caller)).toMatchObject({
          rows: [[value]],
          tags: ["SELECT 1"],
          errors: [],
          notices: [],
          status: "I",
        });
        expect(codes(await result(target))).toEqual(["57014"]);
      }
    }
    expect(await target.rows("SELECT count(*) FROM payments")).toEqual([{ count: "0" }]);
  }, 60_000);

  test("a read on a standby is canceled from inside a transaction", async () => {
    const [target, caller] = [await connect(), await connect()];
    await start(target, slowRead, standby);
    await caller.rows("BEGIN");
    const response = await caller.extended("SELECT pg_cancel_backend($1::int) AS ok", [target.pid]);
    expect(response).toMatchObject({ columns: ["ok"], rows: [["t"]], status: "T" });
    expect(codes(await result(target))).toEqual(["57014"]);
    await caller.query("SELECT 1 / 0");
    expect(codes(await caller.query(`SELECT pg_cancel_backend(${target.pid})`))).toEqual(["25P02"]);
    expect(codes(await caller.extended(cancelSql, [target.pid]))).toEqual(["25P02"]);
  });

  test("an idle or waiting client's ID does not affect the client that has its connection", async () => {
    const [target, caller, holder] = [await connect(), await connect(), await connect()];
    const cancel = async ({ pid }: { pid: number }) =>
      (await caller.extended(cancelSql, [pid])).rows;
    await target.rows("DELETE FROM payments");
    await start(holder);
    expect(await cancel(target)).toEqual([["t"]]);
    target.send(frame("Q", cString(slowWrite)));
    await eventually(
      () => caller.rows("SHOW pool_clients"),
      (rows) =>
        rows.some((row) => row["pool_pid"] === String(target.pid) && row["state"] !== "idle"),
    );
    expect(await cancel(target)).toEqual([["t"]]);
    expect(codes(await result(target))).toEqual(["57014"]);
    await untilRunning(primary, 1);
    expect(await cancel(holder)).toEqual([["t"]]);
    expect(codes(await result(holder))).toEqual(["57014"]);
    await eventually(
      () => primary.value("SELECT count(*) FROM pg_stat_activity WHERE usename = 'app'"),
      (count) => Number(count) <= config.default_pool_size,
    );
  });

  test("an ID saved from pg_backend_pid() cancels only the statement of its client", async () => {
    const [saver, other, caller] = [await connect(), await connect(), await connect()];
    const sql = "SELECT pg_backend_pid()";
    // Repeats must not take a shortcut that another client has taught.
    for (const client of [other, saver]) {
      const result = { columns: ["pg_backend_pid"], rows: [[`${client.pid}`]] };
      for (let i = 0; i < 20; i++) {
        expect(await client.query(sql)).toMatchObject(result);
        expect(await client.extended(sql)).toMatchObject(result);
      }
    }
    const byActivity = "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE";
    await start(other);
    expect((await caller.query(`SELECT pg_cancel_backend(${saver.pid})`)).rows).toEqual([["t"]]);
    await untilRunning(primary, 1);
    const real = await primary.value(
      "SELECT pid FROM pg_stat_activity WHERE wait_event = 'PgSleep'",
    );
    expect((await caller.extended(`${byActivity} pid = $1`, [`${real}`])).rows).toEqual([["t"]]);
    expect(codes(await result(other))).toEqual(["57014"]);
    await start(saver);
    expect((await other.extended(`${byActivity} pid = $1`, [saver.pid])).rows).toEqual([["t"]]);
    expect(codes(await result(saver))).toEqual(["57014"]);
  });

  test("an ID from a transaction block is real, and never names another client", async () => {
    const [saver, other] = [await connect(), await connect()];
    await saver.rows("BEGIN; LOCK payments IN ACCESS SHARE MODE");
    const [[pid] = []] = (await saver.query("SELECT pg_backend_pid()")).rows;
    const holders = "SELECT pid FROM pg_locks WHERE relation = 'payments'::regclass";
    expect(await primary.value(holders)).toBe(`${pid}`);
    await saver.rows("COMMIT");
    await start(other);
    const sleeper = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'PgSleep'";
    expect(await primary.value(sleeper)).not.toBe(`${pid}`);
    await primary.sql(`SELECT pg_cancel_backend(pid) FROM (${sleeper}) AS sleeper`);
    expect(codes(await result(other))).toEqual(["57014"]);
  });

  test("a client finds its own process by its saved ID", async () => {
    const client = await connect();
    const [[pid] = []] = (await client.query("SELECT pg_backend_pid()")).rows;
    await client.rows("SELECT pg_advisory_lock(7)");
    const count = "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND pid";
    for (let i = 0; i < 10; i++) {
      expect((await client.query(`${count} = pg_backend_pid()`)).rows).toEqual([["1"]]);
      expect((await client.query(`${count} = 1`)).rows).toEqual([["0"]]);
      expect((await client.query(`${count} = ${pid}`)).rows).toEqual([["1"]]);
      expect((await client.extended(`${count} = $1`, [`${pid}`])).rows).toEqual([["1"]]);
      expect((await client.extended(`${count} <> $1`, [`${pid}`])).rows).toEqual([["0"]]);
    }
    await client.rows("SELECT pg_advisory_unlock(7)");
  });

  test("pg_terminate_backend() disconnects a client before its write commits", async () => {
    const [busy, idle, caller] = [await connect(), await connect(), await connect()];
    const terminate = ({ pid }: { pid: number }) =>
      caller.query(`select pg_terminate_backend(${pid})`);
    const locker = await RawClient.login(primary, { user: "app", database: "test" });
    clients.push(locker);
    await locker.rows("BEGIN; LOCK payments IN SHARE MODE");
    await start(busy, "INSERT INTO payments VALUES (1)");
    for (const target of [busy, idle]) {
      expect((await terminate(target)).rows).toEqual([["t"]]);
      expect(codes(gatherResult(await target.closed()))).toEqual(["57P01"]);
    }
    // Unless it is already canceled, the write commits now: an abandoned statement may run for 1 s.
    await locker.terminate();
    await untilRunning(primary, 0);
    expect(await primary.value("SELECT count(*) FROM payments")).toBe("0");
    const unknown = await terminate(idle);
    expect([unknown.rows, unknown.notices.length]).toEqual([[["f"]], 1]);
  });

  test.each([
    ["other", "", "app", false],
    ["member", "", "app", true],
    ["app", "", "member", false],
    ["signaller", "", "app", true],
    ["signaller", "", "postgres", false],
    ["postgres", "", "postgres", true],
    ["postgres", "SET ROLE other", "app", false],
    ["postgres", "BEGIN; SET LOCAL ROLE other", "app", false],
  ])("%s after %p may signal %s: %p", async (user, setUp, targetUser, isAllowed) => {
    for (const isExtended of [false, true]) {
      const [target, caller] = [await connect(targetUser), await connect(user)];
      await caller.rows(setUp);
      const sql = `SELECT pg_terminate_backend(${target.pid})`;
      const response = await (isExtended ? caller.extended(sql) : caller.query(sql));
      expect([codes(response), response.status]).toEqual([
        isAllowed ? [] : ["42501"],
        setUp.startsWith("BEGIN") ? "E" : "I",
      ]);
      if (isAllowed) await target.closed();
      else await target.rows("SELECT 1");
      await caller.rows("ROLLBACK");
    }
  });

  test("the call needs the EXECUTE privilege", async () => {
    const [target, caller] = [await connect(), await connect()];
    await primary.sql("REVOKE EXECUTE ON FUNCTION pg_cancel_backend FROM PUBLIC");
    const { errors } = await caller.extended(cancelSql, [target.pid]);
    await primary.sql("GRANT EXECUTE ON FUNCTION pg_cancel_backend TO PUBLIC");
    expect(errors).toMatchObject([
      { C: "42501", M: "permission denied for function pg_cancel_backend" },
    ]);
    expect((await caller.extended(cancelSql, [target.pid])).rows).toEqual([["t"]]);
  });
});
