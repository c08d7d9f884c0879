/** `read_consistency = strict`: a standby serves reads, and never a stale one. */

import { afterAll, beforeAll, describe, expect, test } from "bun:test";
import { connect, createServer } from "node:net";
import { pipeline } from "node:stream";
import {
  bind,
  type ConfigValue,
  cancelRequest,
  describeStatement,
  eventually,
  execute,
  freePort,
  gatherResult,
  Pgpool,
  Postgres,
  parse,
  pause,
  RawClient,
  Scope,
  sync,
} from "../harness/harness.ts";

const READ = "SELECT v, inet_server_port() FROM t";
const WRITE = "UPDATE t SET v = v + 1 RETURNING v";
const app = { user: "app", database: "test" };

const scope = new Scope();
let primary: Postgres;
let standby: Postgres;

beforeAll(async () => {
  primary = await Postgres.create(scope);
  await primary.sql(`CREATE ROLE app LOGIN; CREATE TABLE t AS SELECT 0 AS v; GRANT ALL ON t TO app;
    CREATE FUNCTION slow() RETURNS int STABLE LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(0.5); RETURN 1; END'`);
  standby = await primary.createStandby({ recovery_min_apply_delay: "20ms" });
}, 300_000);
afterAll(() => scope.close());

async function start(within: Scope, config: Record<string, ConfigValue> = {}) {
  const pgpool = await Pgpool.create(within, {
    backends: [primary, standby],
    config: { read_consistency: "strict", sr_check_user: "app", backend_weight0: 0, ...config },
  });
  await pgpool.untilServing();
  return pgpool;
}

const rowOf = async (client: RawClient, sql = READ) => (await client.query(sql)).rows[0];
const untilOnStandby = (client: RawClient) =>
  eventually(
    () => rowOf(client),
    (row) => row?.[1] === `${standby.port}`,
  );

async function pauseReplay() {
  await standby.sql("SELECT pg_wal_replay_pause()");
  await eventually(
    () => standby.value("SELECT pg_get_wal_replay_pause_state()"),
    (state) => state === "paused",
  );
  return {
    [Symbol.asyncDispose]: async () => void (await standby.sql("SELECT pg_wal_replay_resume()")),
  };
}

describe.each(["session", "transaction"])("%s pooling with a long timeout", (pool_mode) => {
  const own = new Scope();
  let pgpool: Pgpool;
  let client: RawClient;
  beforeAll(async () => {
    pgpool = await start(own, { pool_mode, wal_fence_timeout: "30s" });
    client = await pgpool.loginAllNodes(app);
    await untilOnStandby(client);
  }, 60_000);
  afterAll(() => own.close());
  const result = async () => gatherResult(await client.until("Z"));

  test("reads wait for direct writes, also on the fast path", async () => {
    client.send(parse("named", READ), sync);
    await result();
    await client.rows(`PREPARE by_sql AS ${READ}`);
    const bySql = await primary.value(WRITE);
    expect((await rowOf(client, "EXECUTE by_sql"))?.[0]).toBe(bySql);
    await client.rows("DEALLOCATE by_sql");
    const prepared = () => {
      client.send(bind("named"), execute(), sync);
      return result();
    };
    for (const read of [() => client.query(READ), () => client.extended(READ), prepared]) {
      for (let i = 0; i < 8; i++) {
        const v = await primary.value(WRITE);
        expect((await read()).rows).toEqual([[v, `${standby.port}`]]);
      }
    }
  });

  test("a pipelined read sees the write before it", async () => {
    const statements = [READ, WRITE, READ, WRITE, READ];
    client.send(...statements.flatMap((sql) => [parse("", sql), bind(""), execute(), sync]));
    const values: number[] = [];
    for (const _ of statements) values.push(Number((await result()).rows[0]?.[0]));
    expect(values.map((v) => v - (values[0] ?? 0))).toEqual([0, 1, 1, 2, 2]);
  });

  test("a read sees an asynchronous commit", async () => {
    const v = await primary.value(`${WRITE}, set_config('synchronous_commit', 'off', true)`);
    expect(await rowOf(client)).toEqual([v, `${standby.port}`]);
  });

  test.each(["READ COMMITTED", "REPEATABLE READ"])(
    "a read-only block at %s is current",
    async (level) => {
      const { port } = level === "READ COMMITTED" ? standby : primary;
      for (let i = 0; i < 6; i++) {
        await client.rows(`BEGIN READ ONLY ISOLATION LEVEL ${level}`);
        const v = await primary.value(WRITE);
        if (i % 2 === 0) await client.rows("SELECT 1"); // reads no table, but takes the snapshot
        expect(await rowOf(client)).toEqual([v, `${port}`]);
        await client.rows("COMMIT");
      }
    },
  );

  test("a batch at REPEATABLE READ is current, although it starts with SELECT 1", async () => {
    await client.rows("SET default_transaction_isolation = 'repeatable read'");
    for (let i = 0; i < 3; i++) {
      const v = await primary.value(WRITE);
      const batch = ["SELECT 1", READ].flatMap((sql) => [parse("", sql), bind(""), execute()]);
      client.send(...batch, sync);
      expect((await result()).rows[1]?.[0]).toBe(v);
    }
    await client.rows("RESET default_transaction_isolation");
  });

  test("a Describe takes no stale snapshot", async () => {
    client.send(parse("described", READ), sync);
    await result();
    await primary.sql("GRANT SELECT ON t TO PUBLIC; REVOKE SELECT ON t FROM PUBLIC"); // invalidates it
    await standby.catchUpWith(primary);
    await client.rows("BEGIN READ ONLY ISOLATION LEVEL REPEATABLE READ");
    {
      await using _ = await pauseReplay();
      await primary.sql(WRITE);
      client.send(describeStatement("described"), sync);
      expect((await result()).errors).toEqual([]);
    }
    client.send(bind("described"), execute(), sync);
    const { rows } = await result();
    await client.rows("COMMIT");
    expect(rows[0]?.[0]).toBe(await primary.value("SELECT v FROM t"));
  });

  test("a block reads its own uncommitted write", async () => {
    await client.rows("BEGIN");
    const [v = null] = (await rowOf(client, WRITE)) ?? [];
    expect(await rowOf(client)).toEqual([v, `${primary.port}`]);
    await client.rows("COMMIT");
  });

  test("a waiting read can be canceled", async () => {
    const { reader, key } = await eventually(async () => {
      const reader = await RawClient.connect(pgpool.tcp);
      const { key } = await reader.login(app);
      expect((await rowOf(reader))?.[1]).toBe(`${standby.port}`);
      return { reader, key: key as NonNullable<typeof key> };
    });
    await using _ = await pauseReplay();
    await primary.sql(WRITE);
    const read = reader.query(READ);
    await eventually(async () => {
      (await RawClient.connect(pgpool.tcp)).send(cancelRequest(key.pid, key.secret));
      return Bun.peek.status(read) !== "pending";
    });
    expect((await read).errors).toMatchObject([{ C: "57014" }]);
  });
});

test("reads leave a lagging standby and return, although the primary has unflushed WAL", async () => {
  await using own = new Scope();
  const client = await (await start(own, { pool_mode: "transaction" })).loginAllNodes(app);
  for (let i = 0; i < 5; i++) await untilOnStandby(client);
  {
    await using _ = await pauseReplay();
    const v = await primary.value(WRITE);
    for (let i = 0; i < 10; i++) expect(await rowOf(client)).toEqual([v, `${primary.port}`]);
  }
  await eventually(async () => {
    await primary.sql("SELECT pg_logical_emit_message(false, 'test', 'unflushed')");
    return (await rowOf(client))?.[1] === `${standby.port}`;
  });
});

test("only reads that take longer than the fence go to a distant standby", async () => {
  const port = await freePort();
  async function* delay(chunks: AsyncIterable<Buffer>) {
    for await (const chunk of chunks) yield pause(50).then(() => chunk);
  }
  await using _network = createServer((socket) => {
    const server = connect(standby.port, "127.0.0.1");
    pipeline(socket, delay, server, () => {});
    pipeline(server, socket, () => {});
  }).listen(port, "127.0.0.1");
  await using own = new Scope();
  const config = { pool_mode: "transaction", backend_weight0: 0.000001, backend_port1: port };
  const client = await (await start(own, config)).loginAllNodes(app);
  const portOf = async (sql: string) => Number((await rowOf(client, sql))?.[1]);
  await eventually(
    () => portOf(`${READ} WHERE slow() = 1`),
    (port) => port === standby.port,
    { deadlineMs: 30_000 },
  );
  await eventually(
    async () => {
      expect(await portOf(READ)).toBe(primary.port);
      const [route] = await client.rows(`PGPOOL EXPLAIN ROUTE ${READ}`);
      return route?.["reason"];
    },
    (reason) => reason === "faster_on_primary",
    { deadlineMs: 30_000 },
  );
  await eventually(
    () => portOf(`${READ} WHERE slow() = 1`),
    (port) => port === standby.port,
  );
});

test.each([
  ["global", "session", { sr_check_user: "", backend_flag0: "ALWAYS_PRIMARY" }],
  ["session", "transaction", { sr_check_user: "", backend_flag0: "ALWAYS_PRIMARY" }],
  ["global", "transaction", { sr_check_user: "restricted" }],
])(
  "%s, %s pooling with %j: the session queries the positions",
  async (level, mode, config) => {
    await using here = new Scope();
    const position = "EXECUTE ON FUNCTION pg_current_wal_insert_lsn()";
    const user = config.sr_check_user;
    if (user) await primary.sql(`CREATE ROLE ${user} LOGIN; REVOKE ${position} FROM PUBLIC`);
    try {
      await primary.sql(`GRANT ${position} TO app`);
      await standby.catchUpWith(primary);
      const pgpool = await start(here, {
        ...{ read_consistency: level, pool_mode: mode, sr_check_database: "test" },
        ...config,
      });
      const client = await pgpool.loginAllNodes(app);
      for (let round = 0; round < 3; round++) {
        await untilOnStandby(client);
        await using _ = await pauseReplay();
        const v =
          level === "global" ? await primary.value(WRITE) : (await rowOf(client, WRITE))?.[0];
        expect(await rowOf(client)).toEqual([`${v}`, `${primary.port}`]);
      }
      await pgpool.logged(/could not query the WAL position/);
      await client.terminate();
    } finally {
      await primary.sql(`GRANT ${position} TO PUBLIC`);
    }
  },
  60_000,
);

test("session: a read sees a write that a stable function has hidden", async () => {
  await using here = new Scope();
  await primary.sql(`CREATE FUNCTION bump() RETURNS int LANGUAGE sql AS '${WRITE}';
    CREATE FUNCTION hidden() RETURNS int STABLE LANGUAGE sql AS 'SELECT bump()'`);
  const client = await (await start(here, { read_consistency: "session" })).loginAllNodes(app);
  await untilOnStandby(client);
  await using _ = await pauseReplay();
  const [v] = (await rowOf(client, "/*NO LOAD BALANCE*/ SELECT hidden()")) ?? [];
  expect(await rowOf(client)).toEqual([`${v}`, `${primary.port}`]);
  await client.terminate();
}, 60_000);

test("the fence's connections do not block DROP DATABASE", async () => {
  await using own = new Scope();
  await primary.sql("CREATE DATABASE checks");
  await standby.catchUpWith(primary);
  const pgpool = await start(own, { sr_check_database: "checks" });
  await untilOnStandby(await pgpool.loginAllNodes(app));
  expect(await pgpool.sql("DROP DATABASE checks")).toEqual([]);
});

test("without a primary, a read fails rather than return old data", async () => {
  await using own = new Scope();
  const config = {
    search_primary_node_timeout: 1,
    health_check_period: 1,
    health_check_user: "app",
    health_check_max_retries: 0,
    backend_flag0: "ALLOW_TO_FAILOVER",
  };
  const pgpools = await Promise.all(
    ["session", "transaction"].map((pool_mode) => start(own, { ...config, pool_mode })),
  );
  const clients = await Promise.all(pgpools.map((pgpool) => pgpool.loginAllNodes(app, 30_000)));
  for (const client of clients) await untilOnStandby(client);
  await using _ = await pauseReplay();
  await primary.sql(WRITE);
  await primary.stop();
  for (const pgpool of pgpools) {
    await eventually(
      () => pgpool.show("pool_nodes"),
      ([node]) => node?.["status"] === "down",
    );
    clients.push(await RawClient.login(pgpool.tcp, app, 30_000));
  }
  for (const client of clients) {
    for (const { rows, errors } of [await client.query(READ), await client.extended(READ)])
      expect([rows, errors[0]?.["C"]]).toEqual([[], "57P03"]);
  }
});
