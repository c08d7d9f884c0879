/** `read_consistency`: reads are balanced to lagging standbys without violating their guarantee. */

import { afterAll, beforeAll, describe, expect, test } from "bun:test";
import { rotatedRows } from "../../runs.ts";
import { objects, runLoad, seed } from "../harness/counter_load.ts";
import { makeSynchronous, withTestCluster } from "../harness/failover_fixture.ts";
import {
  bind,
  type ConfigValue,
  eventually,
  execute,
  gatherResult,
  Pgpool,
  Postgres,
  parse,
  pause,
  RawClient,
  Scope,
  sync,
} from "../harness/harness.ts";
import { clientsAt, workersOf } from "../harness/worker_processes.ts";
import type { History } from "../query_cache/query_cache_history.ts";

const related = [
  "CREATE TABLE t (v int); INSERT INTO t VALUES (0)",
  "CREATE VIEW seen AS SELECT v FROM t",
  "CREATE FUNCTION f() RETURNS int LANGUAGE sql STABLE AS 'SELECT v FROM t'",
  "CREATE VIEW by_function AS SELECT f() AS v",
  "CREATE TABLE log (v int); INSERT INTO log VALUES (0)",
  `CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS
   'BEGIN UPDATE log SET v = new.v; RETURN new; END'`,
  "CREATE TRIGGER noted AFTER UPDATE ON t FOR EACH ROW EXECUTE FUNCTION note()",
  "CREATE TABLE parent (v int) PARTITION BY RANGE (v)",
  "CREATE TABLE part PARTITION OF parent FOR VALUES FROM (0) TO (10000)",
  "CREATE TABLE master (id int PRIMARY KEY); INSERT INTO master VALUES (0)",
  "CREATE TABLE detail (id int REFERENCES master ON UPDATE CASCADE); INSERT INTO detail VALUES (0)",
  "CREATE TABLE quiet (v int); INSERT INTO quiet VALUES (1)",
];

let scope: Scope;
let primary: Postgres;
let standbys: Postgres[];

beforeAll(async () => {
  scope = new Scope();
  primary = await Postgres.create(scope);
  for (const sql of [...objects, ...related]) await primary.sql(sql);
  standbys = [
    await primary.createStandby({ recovery_min_apply_delay: "40ms" }),
    await primary.createStandby(),
  ];
  for (const standby of standbys) {
    await eventually(
      () => standby.value("SELECT count(*) FROM pg_class WHERE relname = 'quiet'"),
      (count) => count === "1",
      { what: "the tables on a standby" },
    );
  }
}, 300_000);
afterAll(() => scope.close());

/** The primary serves no reads that may go elsewhere. */
async function start(
  within: Scope,
  config: Readonly<Record<string, ConfigValue>>,
): Promise<Pgpool> {
  const pgpool = await Pgpool.create(within, {
    backends: [primary, ...standbys],
    config: { num_init_children: 20, backend_weight0: 0, ...config },
  });
  await pgpool.untilServing();
  return pgpool;
}

const login = (pgpool: Pgpool) =>
  RawClient.login(pgpool.tcp, { user: "postgres", database: "test" }, 30_000);

/** A client that has drawn this node for its reads, and may use all others. */
const readerOf = (pgpool: Pgpool, node: number) =>
  eventually(async () => {
    const client = await pgpool.loginAllNodes({ user: "postgres", database: "test" }, 30_000);
    const { [node]: { load_balance_node } = {} } = await client.rows("SHOW pool_nodes");
    if (load_balance_node === "true") return client;
    await client.terminate();
    throw new Error(`the client has not drawn node ${node}`);
  });

/** How many statements went where for this reason, on all nodes together. */
async function routed(pgpool: Pgpool, reason: string): Promise<number> {
  const client = await login(pgpool);
  const { rows } = await client.query("SHOW pool_route_stats");
  client.destroy();
  return rows.filter((row) => row[4] === reason).reduce((sum, row) => sum + Number(row[5]), 0);
}

/** One standby stops replaying again and again, the other is started again, until `isOver`. */
async function trouble(isOver: () => boolean): Promise<void> {
  const [lagging, restarting] = standbys;
  while (!isOver()) {
    await lagging?.sql("SELECT pg_wal_replay_pause()");
    await pause(400);
    await lagging?.sql("SELECT pg_wal_replay_resume()");
    await restarting?.stop();
    await restarting?.start();
    await pause(1500);
  }
}

/** Writers and readers, while the standbys are in trouble. */
async function playInTrouble(pgpool: Pgpool): Promise<History> {
  let isOver = false;
  const troubled = trouble(() => isOver);
  const playing = runLoad(pgpool, {
    writers: 3,
    readers: Array(5).fill("reader"),
    isEnough: ({ watched }) => watched.reads > 100,
  });
  const { watched } = await playing.finally(() => {
    isOver = true;
  });
  await troubled;
  return watched;
}

for (const mode of rotatedRows(["session", "transaction"])) {
  describe(`in ${mode} mode`, () => {
    test("global: reads are monotonic and miss no commit", async () => {
      await using here = new Scope();
      const pgpool = await start(here, { read_consistency: "global", pool_mode: mode });
      const watched = await playInTrouble(pgpool);
      expect([seed, watched.staleReads()]).toEqual([seed, []]);
      expect([seed, watched.undone()]).toEqual([seed, []]);
    }, 300_000);

    test("session: reads are monotonic and see the session's writes", async () => {
      await using here = new Scope();
      const config = {
        read_consistency: "session",
        pool_mode: mode,
        statement_level_load_balance: true,
      };
      const pgpool = await start(here, config);
      expect([seed, (await playInTrouble(pgpool)).undone()]).toEqual([seed, []]);
      const client = await login(pgpool);
      for (let v = 1; v <= 40; v++) {
        await client.query(`UPDATE t SET v = ${v}`);
        const { rows } = await client.query("SELECT v FROM t");
        expect(rows).toEqual([[String(v)]]);
        await client.query("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY");
        await client.query("SELECT v FROM quiet");
        expect((await client.query("SELECT v FROM t")).rows).toEqual([[String(v)]]);
        await client.query("COMMIT");
      }
      client.destroy();
    }, 300_000);
  });
}

describe.each(rotatedRows(["session", "transaction"], 1))("two workers in %s mode", (pool_mode) => {
  test.each(["session", "global"])(
    "%s: reads see the other worker's writes",
    async (read_consistency) => {
      await using here = new Scope();
      const pgpool = await start(here, {
        workers: 2,
        pool_mode,
        read_consistency,
        backend_weight1: 0,
      });
      const [reader, writer] = await eventually(async () => {
        const clients = [await readerOf(pgpool, 2), await login(pgpool)] as const;
        if (
          workersOf(pgpool)
            .map((pid) => clientsAt(pid, pgpool))
            .join() === "1,1"
        )
          return clients;
        for (const client of clients) await client.terminate();
        throw new Error("the clients share a worker");
      });
      const read = async () => (await reader.query("SELECT v, inet_server_port() FROM t")).rows[0];
      for (const client of [writer, reader, writer]) {
        // Repeats can take the fast path.
        for (let i = 0; i < 5; i++) {
          await reader.rows("/*NO LOAD BALANCE*/ TABLE t");
          for (let j = 0; j < 4; j++)
            await eventually(read, (row) => row?.[1] === `${standbys[1]?.port}`);
        }
        for (const standby of standbys) await standby.sql("SELECT pg_wal_replay_pause()");
        try {
          const { rows } = await client.query(
            "UPDATE t SET v = v + 1 RETURNING v, inet_server_port()",
          );
          if (client === writer && read_consistency === "session")
            await reader.rows("/*NO LOAD BALANCE*/ TABLE t");
          for (let i = 0; i < 3; i++) expect(await read()).toEqual(rows[0]);
        } finally {
          for (const standby of standbys) await standby.sql("SELECT pg_wal_replay_resume()");
        }
      }
    },
    120_000,
  );

  test("session: reads are monotonic across standbys", async () => {
    await using here = new Scope();
    const config = { read_consistency: "session", statement_level_load_balance: true };
    const pgpool = await start(here, { workers: 2, pool_mode, ...config });
    expect([seed, (await playInTrouble(pgpool)).undone()]).toEqual([seed, []]);
  }, 300_000);
});

describe("read dependencies", () => {
  let pgpool: Pgpool;
  let client: RawClient;
  beforeAll(async () => {
    pgpool = await start(scope, { read_consistency: "global" });
    client = await login(pgpool);
  }, 60_000);
  afterAll(() => client.destroy());

  test.each([
    ["the table itself", "UPDATE t SET v = $", "SELECT v FROM t"],
    ["a view", "UPDATE t SET v = $", "SELECT v FROM seen"],
    ["a stable function", "UPDATE t SET v = $", "SELECT f()"],
    ["a view that calls one", "UPDATE t SET v = $", "SELECT v FROM by_function"],
    ["a table that a trigger writes", "UPDATE t SET v = $", "SELECT v FROM log"],
    ["a partition", "INSERT INTO parent VALUES ($)", "SELECT max(v) FROM part"],
    ["a foreign key that acts", "UPDATE master SET id = $", "SELECT id FROM detail"],
    [
      "a function just made",
      "CREATE FUNCTION made_$() RETURNS int LANGUAGE sql IMMUTABLE AS 'SELECT $'",
      "SELECT made_$()",
    ],
    [
      "the name of a table just made",
      "CREATE TABLE named_$ ()",
      "SELECT replace(to_regclass('named_$')::text, 'named_', '')",
    ],
    ["a table just made", "CREATE TABLE made_$ AS SELECT $ AS v", "SELECT v FROM made_$"],
  ])(
    "%s",
    async (_, write, read) => {
      for (let v = 1; v <= 40; v++) {
        await client.query(write.replaceAll("$", String(v)));
        const sql = read.replaceAll("$", String(v));
        const { rows } = v % 2 === 0 ? await client.query(sql) : await client.extended(sql, []);
        expect(rows).toEqual([[String(v)]]);
      }
    },
    60_000,
  );

  test("a statement from PREPARE on a standby", async () => {
    await client.query("PREPARE p AS SELECT v FROM t");
    for (let v = 1; v <= 40; v++) {
      await client.query(`UPDATE t SET v = ${v}`);
      expect((await client.query("EXECUTE p")).rows).toEqual([[String(v)]]);
    }
    await client.query("DEALLOCATE p");
  }, 60_000);

  test("a Bind that comes after a commit, while its Parse is not answered yet", async () => {
    const sql = "SELECT v, inet_server_port() FROM t";
    const reader = await readerOf(pgpool, 1);
    const portOf = async () => (await reader.query(sql)).rows[0]?.[1];
    await eventually(portOf, (port) => port === `${standbys[0]?.port}`, { what: "a standby" });
    for (const standby of standbys) await standby.sql("SELECT pg_wal_replay_pause()");
    try {
      reader.send(parse("", sql));
      await client.query("SELECT 1");
      await client.query("UPDATE t SET v = 1000");
      reader.send(bind(""), execute(), sync);
      expect(gatherResult(await reader.until("Z")).rows).toEqual([["1000", `${primary.port}`]]);
    } finally {
      for (const standby of standbys) await standby.sql("SELECT pg_wal_replay_resume()");
      reader.destroy();
    }
  }, 60_000);

  test("a standby whose replay is paused is skipped, then used again", async () => {
    const read = async () => (await client.query("SELECT v FROM t")).rows[0]?.[0];
    for (const standby of standbys) await standby.sql("SELECT pg_wal_replay_pause()");
    try {
      await client.query("UPDATE t SET v = 1001");
      for (let i = 0; i < 20; i++) {
        expect(await read()).toBe("1001");
        await pause(10);
      }
    } finally {
      for (const standby of standbys) await standby.sql("SELECT pg_wal_replay_resume()");
    }
    const before = await routed(pgpool, "load_balanced");
    await eventually(
      async () => ((await read()) === "1001" ? await routed(pgpool, "load_balanced") : 0),
      (count) => count > before,
      { what: "a read on a standby" },
    );
  }, 60_000);

  test.each(rotatedRows(["session", "transaction"]))(
    "%s: another standby replaces a lagging one, with the session's settings",
    async (pool_mode) => {
      await using here = new Scope();
      const pgpool = await start(here, { read_consistency: "global", pool_mode });
      // Each standby has clients of both kinds.
      const clients: RawClient[] = [];
      for (const node of [1, 1, 2, 2, 1, 1, 2, 2]) clients.push(await readerOf(pgpool, node));
      // A SET in a transaction reaches only one of the standbys. A local one leaves both fit for reads.
      const set = "SET DateStyle = 'German'";
      const local = ["BEGIN", "SET TRANSACTION READ ONLY", "SET LOCAL search_path = b", "COMMIT"];
      const talks = [
        [set, ...local],
        ["BEGIN", set, "COMMIT"],
      ];
      for (const [at, each] of clients.entries())
        for (const sql of talks[at % 2] ?? []) await each.query(sql);
      await standbys[0]?.sql("SELECT pg_wal_replay_pause()");
      try {
        await clients[0]?.query("UPDATE t SET v = 1002");
        const before = await routed(pgpool, "other_standby");
        await eventually(
          async () => {
            for (const each of clients) {
              const { rows } = await each.query("SELECT v, date '2020-01-31' FROM t");
              expect(rows).toEqual([["1002", "31.01.2020"]]);
            }
            return await routed(pgpool, "other_standby");
          },
          (count) => count > before,
          { what: "a read on the other standby" },
        );
      } finally {
        await standbys[0]?.sql("SELECT pg_wal_replay_resume()");
        for (const each of clients) each.destroy();
      }
    },
    60_000,
  );
});

test.each(rotatedRows(["global", "strict"], 1))(
  "%s: reads see writes that bypass pgpool",
  async (level) => {
    await using here = new Scope();
    const pgpool = await start(here, { read_consistency: level });
    const client = await login(pgpool);
    for (let v = 2001; v <= 2060; v++) {
      await primary.sql(`UPDATE t SET v = ${v}`);
      const sql = "SELECT v FROM t";
      const { rows } = v % 2 === 0 ? await client.query(sql) : await client.extended(sql, []);
      expect(rows).toEqual([[String(v)]]);
    }
    await eventually(
      async () => {
        // Unflushed WAL, as from page pruning, keeps reads on the primary. A commit flushes it.
        await primary.sql("UPDATE t SET v = v");
        for (const standby of standbys) await standby.catchUpWith(primary);
        const before = await routed(pgpool, "load_balanced");
        for (let i = 0; i < 20; i++) await client.query("SELECT v FROM quiet");
        return (await routed(pgpool, "load_balanced")) - before;
      },
      (balanced) => balanced > 10,
      { what: "reads on a standby" },
    );
    const { columns, rows } = await client.query("SHOW pool_route_stats");
    const waited = columns.indexOf("waited_ms");
    const balanced = rows.filter((row) => row[4] === "load_balanced");
    expect(Math.max(...balanced.map((row) => Number(row[waited])))).toBeGreaterThan(0);
    await client.query("UPDATE t SET v = 0");
    client.destroy();
  },
  60_000,
);

test("without sr_check_user, which detects the primary, standbys still serve reads", async () => {
  await using here = new Scope();
  const config = {
    read_consistency: "global",
    sr_check_user: "",
    sr_check_period: 0,
    backend_weight1: 0,
  };
  const client = await login(await start(here, config));
  await eventually(
    async () => {
      await primary.sql("UPDATE t SET v = v");
      await standbys[1]?.catchUpWith(primary);
      return (await client.query("SELECT inet_server_port() FROM quiet")).rows;
    },
    (rows) => rows[0]?.[0] === String(standbys[1]?.port),
    { what: "a read on a standby" },
  );
  client.destroy();
});

test("the unflushed WAL of an open transaction keeps no read from a standby", async () => {
  await using here = new Scope();
  const config = { read_consistency: "global", backend_weight1: 0, wal_fence_timeout: 2000 };
  const pgpool = await start(here, config);
  const [reader, writer] = [await login(pgpool), await login(pgpool)];
  const port = async () =>
    (await reader.query("SELECT inet_server_port() FROM quiet")).rows[0]?.[0];
  await writer.rows("BEGIN; INSERT INTO parent VALUES (1)");
  await primary.sql("UPDATE t SET v = v");
  await eventually(port, (each) => each === String(standbys[1]?.port), {
    what: "a read on the standby",
  });
  for (let i = 0; i < 10; i++) {
    await writer.rows("INSERT INTO parent VALUES (1)");
    expect(await port()).toBe(String(standbys[1]?.port));
  }
  await writer.rows("ROLLBACK");
  for (const client of [reader, writer]) client.destroy();
});

test("the fence does not block CREATE DATABASE if sr_check_database is template1", async () => {
  await using here = new Scope();
  const client = await login(
    await start(here, { read_consistency: "global", sr_check_database: "template1" }),
  );
  await client.rows("SELECT v FROM quiet");
  expect((await client.query("CREATE DATABASE from_template")).errors).toEqual([]);
  client.destroy();
});

test.each(rotatedRows(["session", "transaction"]))(
  "global, in %s mode: while the primary is down, a session reads from a standby unless it has seen later data",
  async (pool_mode) => {
    const config = {
      read_consistency: "global",
      pool_mode,
      backend_weight0: 0,
      backend_flag0: "DISALLOW_TO_FAILOVER",
      wal_fence_timeout: 5000,
    };
    await withTestCluster(1, config, async ({ nodes, pgpool }) => {
      const [main, standby] = nodes as [Postgres, Postgres];
      await main.sql("CREATE TABLE t (v int); INSERT INTO t VALUES (0)");
      const [reader, writer] = [await login(pgpool), await login(pgpool)];
      const sql = "SELECT v, inet_server_port() FROM t";
      const onStandby = [["0", String(standby.port)]];
      for (const client of [writer, reader, reader])
        await eventually(
          () => client.query(sql),
          ({ rows }) => Bun.deepEquals(rows, onStandby),
          { what: "a read on the standby" },
        );
      await standby.sql("SELECT pg_wal_replay_pause()");
      await eventually(
        () => standby.value("SELECT pg_get_wal_replay_pause_state()"),
        (state) => state === "paused",
        { what: "the pause" },
      );
      await writer.query("UPDATE t SET v = 1");
      await main.stop();
      for (let i = 0; i < 3; i++) expect((await reader.query(sql)).rows).toEqual(onStandby);
      const ownWrite = writer.query(sql);
      await main.start();
      expect((await ownWrite).rows).not.toEqual(onStandby);
      for (const client of [reader, writer]) client.destroy();
    });
  },
  60_000,
);

test.each([
  ["global", "session"],
  ["global", "transaction"],
  ["session", "transaction"],
])(
  "%s, in %s mode: no read misses a commit over a failover",
  async (level, mode) => {
    const config = { failover_method: "promote", read_consistency: level, pool_mode: mode };
    await withTestCluster(2, config, async ({ nodes, pgpool }) => {
      await nodes[0]?.sql("CREATE TABLE t (v int); INSERT INTO t VALUES (0)");
      await makeSynchronous(nodes);
      await pgpool.logged(/synchronous with ANY 1/);
      const clients = [await login(pgpool), await login(pgpool)] as const;
      const [writer, other] = clients;
      const reader = level === "global" ? other : writer;
      for (let v = 1; v <= 60; v++) {
        if (v === 20) await nodes[0]?.kill();
        const { errors } = await writer.query(`UPDATE t SET v = ${v}`);
        if (errors.length > 0) continue; // it was under way when the primary died
        const sql = "SELECT v FROM t";
        const { rows } = v % 2 === 0 ? await reader.query(sql) : await reader.extended(sql, []);
        expect(rows).toEqual([[String(v)]]);
      }
      for (const client of clients) client.destroy();
    });
  },
  120_000,
);
