/** Effects of server loss on sessions: restarts, crashes, terminated backends and hung standbys. */

import { afterAll, beforeAll, describe, expect, test } from "bun:test";
import {
  bind,
  cancelRequest,
  closeStatement,
  cString,
  type ErrorFields,
  errorFields,
  eventually,
  execute,
  flush,
  frame,
  gatherResult,
  monitor,
  Pgpool,
  type PgpoolOptions,
  Postgres,
  parse,
  RawClient,
  Scope,
  serverPid,
  sync,
} from "../harness/harness.ts";
import { MockPostgres } from "../harness/mock_postgres.ts";

const login = { user: "postgres", database: "test" };

let scope: Scope;
let primary: Postgres;
let standby: Postgres;

beforeAll(async () => {
  scope = new Scope();
  primary = await Postgres.create(scope);
  await primary.sql(`CREATE ROLE ${monitor} SUPERUSER LOGIN; CREATE TABLE t (a int)`);
  standby = await primary.createStandby();
}, 300_000);
afterAll(() => scope.close());

function inFront(own: Scope, config: PgpoolOptions["config"] = {}): Promise<Pgpool> {
  return Pgpool.create(own, {
    backends: [primary, standby],
    config: {
      num_init_children: 16,
      sr_check_user: monitor,
      sr_check_period: 1,
      failover_on_backend_error: false,
      ...config,
    },
  });
}

const errorOf = async (client: RawClient, sql: string): Promise<ErrorFields | undefined> =>
  (await client.query(sql)).errors[0];

/** The process that serves this session at the server that takes writes. */
async function backendOf(client: RawClient): Promise<string | null | undefined> {
  const [{ pid } = {}] = await client.rows(`BEGIN; SELECT ${serverPid} AS pid; COMMIT`);
  return pid;
}

describe("a primary restart", () => {
  test("does not affect idle sessions and fails only in-flight work", async () => {
    await using own = new Scope();
    const pgpool = await inFront(own);
    const idle = await RawClient.login(pgpool.tcp, login, 60_000);
    const busy = await RawClient.login(pgpool.tcp, login, 60_000);
    const within = await RawClient.login(pgpool.tcp, login, 60_000);
    const temporary = await RawClient.login(pgpool.tcp, login, 60_000);
    await idle.rows("INSERT INTO t VALUES (1)");
    await within.rows("BEGIN");
    await within.rows("INSERT INTO t VALUES (2)");
    await temporary.rows("CREATE TEMP TABLE mine (a int)");
    const asleep = busy.query("INSERT INTO t SELECT 3 FROM pg_sleep(600)");
    await eventually(
      () => primary.value("SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'"),
      (count) => count === "1",
    );

    await primary.stop("fast");
    const cut = await asleep;
    expect(cut.errors[0]).toMatchObject({ S: "ERROR", C: "57P01" });
    expect(cut.status).toBe("I");
    const waiting = idle.query("INSERT INTO t VALUES (4)");
    await primary.start();
    expect((await waiting).tags).toEqual(["INSERT 0 1"]);
    expect(await busy.rows("SELECT 1 AS n")).toEqual([{ n: "1" }]);

    expect(await errorOf(within, "SELECT 1")).toMatchObject({ S: "ERROR", C: "57P01" });
    expect(await errorOf(within, "INSERT INTO t VALUES (5)")).toMatchObject({ C: "25P02" });
    expect((await within.query("COMMIT")).tags).toEqual(["ROLLBACK"]);
    await within.rows("INSERT INTO t VALUES (6)");

    const last = await temporary.until("Z");
    const shutdownError = last.find(({ type }) => type === "E");
    expect(shutdownError && errorFields(shutdownError.body)).toMatchObject({
      S: "FATAL",
      C: "57P01",
    });
    await temporary.closed();

    const [{ left } = {}] = await primary.sql(
      "SELECT string_agg(a::text, ' ' ORDER BY a) AS left FROM t",
    );
    expect(left).toBe("1 4 6");
    for (const client of [idle, busy, within]) await client.terminate();
  }, 300_000);

  test("after a crash as well", async () => {
    await using own = new Scope();
    const pgpool = await inFront(own);
    const client = await RawClient.login(pgpool.tcp, login, 60_000);
    await client.rows("INSERT INTO t VALUES (10)");
    await primary.kill();
    const waiting = client.query("INSERT INTO t VALUES (11)");
    await primary.start();
    expect((await waiting).tags).toEqual(["INSERT 0 1"]);
    await client.terminate();
  }, 300_000);
});

describe("while there is no primary", () => {
  test("a cancel request ends the wait of a write, and the session continues", async () => {
    await using own = new Scope();
    const pgpool = await inFront(own);
    const client = await RawClient.connect(pgpool.tcp, 60_000);
    const { key } = await client.login(login);
    if (key === undefined) throw new Error("the login gave no key");
    await client.rows("INSERT INTO t VALUES (15)");
    await primary.stop("fast");
    let ended = false;
    const write = client.query("INSERT INTO t VALUES (16)").finally(() => {
      ended = true;
    });
    const cancelled = await eventually(
      async () => {
        const request = await RawClient.connect(pgpool.tcp);
        request.send(cancelRequest(key.pid, key.secret));
        await request.closed();
        return ended;
      },
      Boolean,
      { what: "the write to end", deadlineMs: 20_000 },
    ).finally(() => primary.start());
    expect(cancelled).toBe(true);
    expect((await write).errors[0]).toMatchObject({ S: "ERROR", C: "57014" });
    expect((await client.query("INSERT INTO t VALUES (17)")).tags).toEqual(["INSERT 0 1"]);
    expect(await primary.value("SELECT count(*) FROM t WHERE a IN (16, 17)")).toBe("1");
    await client.terminate();
  }, 300_000);

  // psycopg sends one when it leaves a pipeline whose statement was cancelled.
  test.each(["session", "transaction"])(
    "%s: a lone Sync gets an immediate response",
    async (pool_mode) => {
      await using own = new Scope();
      const pgpool = await inFront(own, { pool_mode });
      await RawClient.session(pgpool.tcp, login, async (client) => {
        await client.rows("BEGIN; INSERT INTO t VALUES (18)");
        await primary.stop("fast");
        try {
          expect(await errorOf(client, "COMMIT")).toMatchObject({ C: "57P01" });
          client.send(sync);
          expect(gatherResult(await client.until("Z"))).toMatchObject({ errors: [], status: "I" });
        } finally {
          await primary.start();
        }
      });
    },
    300_000,
  );
});

describe("pg_terminate_backend", () => {
  test("terminates the target session, idle or not, with PostgreSQL's message", async () => {
    await using own = new Scope();
    const pgpool = await inFront(own);
    for (const sql of [undefined, "INSERT INTO t SELECT 20 FROM pg_sleep(600)"]) {
      const client = await RawClient.login(pgpool.tcp, login, 60_000);
      const pid = await backendOf(client);
      const end = sql === undefined ? client.until("Z") : undefined;
      const cut = sql === undefined ? undefined : client.query(sql);
      await eventually(
        () => primary.value(`SELECT state FROM pg_stat_activity WHERE pid = ${pid}`),
        (state) => state === (sql === undefined ? "idle" : "active"),
      );
      await primary.sql(`SELECT pg_terminate_backend(${pid})`);
      const frames = (await end) ?? [];
      const error = frames.find(({ type }) => type === "E");
      const received = error === undefined ? (await cut)?.errors[0] : errorFields(error.body);
      expect(received).toMatchObject({
        S: "FATAL",
        C: "57P01",
        M: "terminating connection due to administrator command",
      });
      await client.closed();
    }
    const other = await RawClient.login(pgpool.tcp, login);
    await other.rows("INSERT INTO t VALUES (21)");
    await other.terminate();
  }, 300_000);
});

describe("pg_terminate_backend on a standby", () => {
  /** All reads, and so pg_backend_pid(), are the standby's. */
  async function readingThere(own: Scope) {
    const pgpool = await Pgpool.create(own, {
      backends: [primary, standby].map(({ host, port }, weight) => ({ host, port, weight })),
      config: { num_init_children: 8, sr_check_user: monitor, failover_on_backend_error: false },
    });
    // A standby gets reads only once it is known to replicate the primary.
    await eventually(
      () => pgpool.sql("SELECT inet_server_port() AS port"),
      ([row]) => row?.["port"] === String(standby.port),
    );
    return pgpool;
  }

  test("terminates the session with that PID, idle or reading", async () => {
    await using own = new Scope();
    const pgpool = await readingThere(own);
    const long = "SELECT count(*) FROM generate_series(1, 1e6) a, generate_series(1, 1e6) b";
    for (const sql of [undefined, long]) {
      const client = await pgpool.loginAllNodes(login, 60_000);
      await client.rows("SELECT count(*) FROM t"); // the catalogs have been asked
      const [{ pid } = {}] = await client.rows(`SELECT ${serverPid} AS pid`);
      const response = client.until("Z");
      if (sql !== undefined) client.send(frame("Q", cString(sql)));
      await eventually(
        () => standby.value(`SELECT state FROM pg_stat_activity WHERE pid = ${pid}`),
        (state) => state === (sql === undefined ? "idle" : "active"),
      );
      await standby.sql(`SELECT pg_terminate_backend(${pid})`);
      const error = (await response).find(({ type }) => type === "E");
      expect(error && errorFields(error.body)).toMatchObject({
        S: "FATAL",
        C: "57P01",
        M: "terminating connection due to administrator command",
      });
      await client.closed();
    }
  }, 300_000);

  test("is distinguished from a standby shutdown, which does not affect idle sessions", async () => {
    await using own = new Scope();
    const pgpool = await readingThere(own);
    const client = await pgpool.loginAllNodes(login, 60_000);
    const portOf = async () => {
      const [{ port } = {}] = await client.rows("SELECT inet_server_port() AS port");
      return port;
    };
    expect(await portOf()).toBe(String(standby.port));
    await standby.stop("fast");
    expect(await portOf()).toBe(String(primary.port));
    await standby.start();
    await client.terminate();
  }, 300_000);
});

describe("a standby", () => {
  // When pgpool is late, the standby is back before it has heard of the end.
  const stops = [
    ["stopped", "session"],
    ["started again before pgpool looks", "session"],
    ["started again before pgpool looks", "transaction"],
  ] as const;
  test.each(stops)(
    "that is %s leaves its reads to another server, in %s mode",
    async (what, mode) => {
      await using own = new Scope();
      const pgpool = await inFront(own, { backend_weight0: 0, pool_mode: mode });
      const clients = await Promise.all([0, 1].map(() => pgpool.loginAllNodes(login, 60_000)));
      const sql = "SELECT inet_server_port() AS port, count(*) > 0 FROM t";
      const there = [[String(standby.port), "t"]];
      await primary.sql("INSERT INTO t VALUES (31)");
      await eventually(
        () => clients[0]?.query(sql),
        (response) => response?.rows.join() === there.join(),
        { what: "the row on the standby" },
      );
      const { host, port } = primary;
      const holder = await RawClient.login({ host, port }, login);
      await holder.rows("BEGIN");
      await holder.rows("LOCK TABLE t");
      await primary.sql("CHECKPOINT"); // the standby hears of the lock
      await eventually(
        () => standby.value("SELECT count(*) FROM pg_locks WHERE mode = 'AccessExclusiveLock'"),
        (count) => count !== "0",
        { what: "the lock on the standby" },
      );
      const [simple, extended] = clients;
      const responses = [simple?.query(sql), extended?.extended(sql, [])];
      await eventually(
        () => standby.value("SELECT count(*) FROM pg_locks WHERE NOT granted"),
        (count) => count === "2",
        { what: "the reads to wait on the standby" },
      );
      const isBack = what !== "stopped";
      if (isBack) pgpool.signalAll("SIGSTOP");
      await standby.stop("fast");
      if (isBack) {
        await standby.start();
        pgpool.signalAll("SIGCONT");
      }
      await holder.rows("ROLLBACK");
      for (const response of await Promise.all(responses))
        expect(response).toMatchObject({ rows: [[String(port), "t"]], errors: [] });
      for (const client of [holder, ...clients]) await client.terminate();
      if (!isBack) await standby.start();
    },
    300_000,
  );

  test("that dies terminates no session", async () => {
    await using own = new Scope();
    const pgpool = await inFront(own);
    const clients = await Promise.all(
      Array.from({ length: 8 }, () => RawClient.login(pgpool.tcp, login, 60_000)),
    );
    for (const client of clients) await client.rows("SELECT 1");
    await standby.kill();
    for (const client of clients) {
      await client.rows("SELECT 1");
      await client.rows("INSERT INTO t VALUES (30)");
      await client.terminate();
    }
    await standby.start();
  }, 300_000);

  // What was parsed there is parsed again elsewhere; a portal that was bound there is gone with it.
  const openings: readonly [string, "1" | "2", boolean, string | undefined][] = [
    ["Parse and Bind", "1", false, undefined],
    ["Bind and Execute, outside of a transaction", "2", false, "34000"],
  ];
  test.each(openings)(
    "that dies between %s",
    async (_, last, inTransaction, code) => {
      await using own = new Scope();
      const pgpool = await inFront(own, { backend_weight0: 0 });
      const client = await pgpool.loginAllNodes(login, 60_000);
      if (inTransaction) await client.rows("BEGIN");
      const bound = bind("s", [], { portal: "p" });
      const isBound = last === "2";
      client.send(parse("s", "SELECT 7"), ...(isBound ? [bound] : []), flush);
      await client.until(last);
      await standby.kill();
      client.send(...(isBound ? [] : [bound]), execute("p"), sync);
      const cut = gatherResult(await client.until("Z"));
      expect([cut.errors[0]?.C, cut.status]).toEqual([code, inTransaction ? "E" : "I"]);
      if (inTransaction) expect((await client.query("COMMIT")).tags).toEqual(["ROLLBACK"]);
      client.send(bound, execute("p"), sync);
      expect(gatherResult(await client.until("Z"))).toMatchObject({ rows: [["7"]], errors: [] });
      await client.terminate();
      await standby.start();
    },
    300_000,
  );

  test("that dies loses no prepared statement", async () => {
    await using own = new Scope();
    const pgpool = await inFront(own, { backend_weight0: 0 });
    const client = await RawClient.login(pgpool.tcp, login, 60_000);
    await client.rows("PREPARE p AS SELECT 7 AS n");
    await client.rows("PREPARE q AS SELECT 8 AS n");
    await standby.kill();
    await client.query("SELECT 1"); // the loss may be noticed by this one
    expect(await client.rows("EXECUTE p")).toEqual([{ n: "7" }]);
    for (const name of ["p", "q"]) {
      expect((await client.query(`DEALLOCATE ${name}`)).errors).toEqual([]);
      expect((await client.query(`DEALLOCATE ${name}`)).errors[0]?.C).toBe("26000");
    }
    await client.terminate();
    await standby.start();
  }, 300_000);

  test("that hangs delays logins only once until it responds again", async () => {
    await using own = new Scope();
    const pgpool = await inFront(own, { sr_check_period: 0 });
    await pgpool.untilServing();
    standby.suspend();
    try {
      // A name of its own each: nobody is served from the pool.
      const newcomer = (name: string) => {
        const parameters = { application_name: name };
        return RawClient.login(pgpool.tcp, { ...login, parameters }, 20_000);
      };
      const first = await newcomer("first");
      await pgpool.logged(/DB node 1 .* is slow to accept connections/);
      const waited: number[] = [];
      for (let i = 0; i < 10; i++) {
        const started = performance.now();
        const client = await newcomer(String(i));
        waited.push(performance.now() - started);
        await client.rows("INSERT INTO t VALUES (31)");
        await client.rows("SELECT 1");
        await client.terminate();
      }
      // Whoever waits is not served in less than the half second that the first one gave it.
      const [, , , , median] = waited.toSorted((a, b) => a - b);
      expect(median).toBeLessThan(500);
      await first.terminate();
    } finally {
      standby.continue();
    }
    await pgpool.logged(/DB node 1 .* is used for logins again/);
  }, 300_000);

  test.each(["session", "transaction"])(
    "that hangs just after its login is skipped (%s)",
    async (pool_mode) => {
      await using own = new Scope();
      const hanging = await MockPostgres.create(own, {
        onQuery: async (session, sql) => {
          if (sql.includes("pg_is_in_recovery")) session.response("t");
          return "done";
        },
      });
      const pgpool = await Pgpool.create(own, {
        backends: [primary, hanging],
        config: { pool_mode, sr_check_period: 0, backend_weight0: 0, connect_timeout: 500 },
      });
      const started = performance.now();
      await RawClient.session(pgpool.tcp, login, (client) => client.rows("SELECT 1"));
      await pgpool.logged(/DB node 1 .* is slow to accept connections/);
      // That is the time limit of pgpool's first query.
      expect(performance.now() - started).toBeLessThan(10_000);
    },
    60_000,
  );

  test.each(["session", "transaction"])(
    "ends the session with the error of a read under exit_on_error (%s)",
    async (pool_mode) => {
      await using own = new Scope();
      const pgpool = await inFront(own, { pool_mode, backend_weight0: 0 });
      await pgpool.untilServing();
      const sql = `SELECT 1 / (current_setting('port')::int - ${standby.port})`;
      const simple = [frame("Q", cString(sql))];
      for (const read of [simple, [parse("", sql), bind(""), execute(), sync]]) {
        const client = await pgpool.loginAllNodes(login, 60_000);
        await client.rows("SET exit_on_error = on");
        client.send(...read);
        const { errors } = gatherResult(await client.closed());
        expect(errors).toMatchObject([{ S: "FATAL", C: "22012" }]);
      }
    },
    60_000,
  );
});

describe("a read that was parsed on a standby", () => {
  const run = [bind("s"), execute(), sync];
  const sql = "SELECT inet_server_port(), (SELECT count(*) FROM t)";
  const received = async (client: RawClient) => gatherResult(await client.until("Z"));

  const readingThere = async (own: Scope, config: PgpoolOptions["config"] = {}) => {
    const backends = [primary, standby].map(({ host, port }, weight) => ({ host, port, weight }));
    const shared = { num_init_children: 8, sr_check_user: monitor, sr_check_period: 1 };
    const more = { failover_on_backend_error: false, ...shared, ...config };
    const pgpool = await Pgpool.create(own, { backends, config: more });
    await pgpool.untilServing();
    return pgpool;
  };

  test.each([
    ["within the segment", "H", "1"],
    ["before it is bound", "S", "Z"],
  ])(
    "is executed on the primary when the standby dies %s",
    async (_, end, response) => {
      await using own = new Scope();
      const pgpool = await readingThere(own);
      const client = await pgpool.loginAllNodes(login, 60_000);
      client.send(parse("s", sql), sync, ...run);
      await client.until("Z");
      expect((await received(client)).rows[0]?.[0]).toBe(String(standby.port));
      client.send(closeStatement("s"), parse("s", sql), frame(end));
      await client.until(response);
      await standby.kill();
      await pgpool.logged(/DB node id: 1 is not used by this session any more/);
      client.send(...run);
      const { rows, errors } = await received(client);
      expect(errors).toEqual([]);
      expect(rows[0]?.[0]).toBe(String(primary.port));
      await client.rows("SELECT 1");
      await client.terminate();
      await standby.start();
    },
    300_000,
  );

  test("is executed on the primary while the standby lags, and there again afterwards", async () => {
    await using own = new Scope();
    const pgpool = await readingThere(own, { delay_threshold: 1 });
    const client = await pgpool.loginAllNodes(login, 60_000);
    client.send(parse("s", sql), sync);
    await client.until("Z");
    const once = async () => {
      client.send(...run);
      return (await received(client)).rows[0] ?? [];
    };
    const portOf = async () => (await once())[0];
    await eventually(portOf, (port) => port === String(standby.port));
    const count = Number((await once())[1]);
    await standby.sql("SELECT pg_wal_replay_pause()");
    await primary.sql("INSERT INTO t VALUES (90)");
    await eventually(portOf, (port) => port === String(primary.port), { deadlineMs: 30_000 });
    expect(Number((await once())[1])).toBe(count + 1);
    await standby.sql("SELECT pg_wal_replay_resume()");
    await eventually(portOf, (port) => port === String(standby.port), { deadlineMs: 30_000 });
    expect(Number((await once())[1])).toBe(count + 1);
    await client.terminate();
  }, 300_000);
});
