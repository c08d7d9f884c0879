/**
 * The query cache returns only what PostgreSQL would return at that moment with the client's
 * privileges. Each response is compared with that of a direct session.
 */

import { afterAll, afterEach, beforeAll, describe, expect, test } from "bun:test";
import {
  cString,
  describeStatement,
  eventually,
  frame,
  Pgpool,
  Postgres,
  parse,
  pcpAdmin,
  RawClient,
  Scope,
  sync,
} from "../harness/harness.ts";
import { cacheable, invalidations, objects, settings, uncacheable } from "./query_cache_cases.ts";
import { countHits, hitsOf, run, SessionPair, shown } from "./query_cache_fixture.ts";

let scope: Scope;
let server: Postgres;
let pgpool: Pgpool;
/** Writes go through pgpool, as everybody's who wants the cache to know. */
let writer: RawClient;

beforeAll(async () => {
  scope = new Scope();
  server = await Postgres.create(scope, {
    databases: ["test", "second"],
    settings: { max_prepared_transactions: 5 },
  });
  for (const sql of objects) await server.sql(sql);
  pgpool = await Pgpool.create(scope, {
    backends: [server],
    pcpUsers: [pcpAdmin],
    config: {
      num_init_children: 20,
      memory_cache_enabled: true,
      cache_safe_memqcache_table_list: "v_safe,v_safe_tenant,v_safe_wrapped",
      cache_unsafe_memqcache_table_list: "unsafe_.*",
    },
  });
  await pgpool.untilServing();
  writer = await RawClient.login(pgpool.tcp, { user: "postgres", database: "test" }, 30_000);
}, 300_000);
afterAll(async () => {
  writer?.destroy();
  await scope.close();
});

const open: SessionPair[] = [];
afterEach(() => {
  for (const each of open.splice(0)) each.disconnect();
});

async function twins(
  user = "postgres",
  parameters: Record<string, string> = {},
  database = "test",
): Promise<SessionPair> {
  const created = await SessionPair.login(pgpool, server, { user, database, parameters });
  open.push(created);
  return created;
}

describe("is cached", () => {
  test.each([...cacheable])("%s", async (sql) => {
    const client = await twins();
    expect(await countHits(pgpool, () => client.expectSameThrice(sql))).toBeGreaterThanOrEqual(2);
  });
});

describe("is correct and not cached", () => {
  test.each(uncacheable.map((row) => [...row] as [string, string]))("%s: %s", async (_, sql) => {
    const client = await twins("postgres");
    expect(await countHits(pgpool, () => client.expectSameThrice(sql))).toBe(0);
  });

  test("a table in the unsafe list", async () => {
    await writer.rows("CREATE TABLE unsafe_one AS SELECT 1 AS i");
    const client = await twins();
    expect(await countHits(pgpool, () => client.expectSameThrice("SELECT * FROM unsafe_one"))).toBe(
      0,
    );
  });

  test("a temporary table that shadows another table", async () => {
    const [first, second] = [await twins(), await twins()];
    await first.expectSameThrice("SELECT b FROM t WHERE i = 1");
    await second.both("CREATE TEMP TABLE t AS SELECT 1 AS i, 'temporary' AS b");
    expect((await second.expectSameThrice("SELECT b FROM t WHERE i = 1")).rows).toEqual([
      ["temporary"],
    ]);
    expect((await first.expectSameThrice("SELECT b FROM t WHERE i = 1")).rows).toEqual([["row 1"]]);
    await second.both("DROP TABLE t");
    expect((await second.expectSameThrice("SELECT b FROM t WHERE i = 1")).rows).toEqual([
      ["row 1"],
    ]);
  });
});

describe("is keyed by settings and role", () => {
  const everything = "SELECT i, b, at, n, f FROM t WHERE i < 4 ORDER BY i";

  test.each([...settings])("%s", async (setting) => {
    const [plain, set] = [await twins("alice"), await twins("alice")];
    await plain.expectSameThrice(everything);
    await set.expectSameThrice(everything);
    await set.both(setting);
    await set.expectSameThrice(everything);
    await plain.expectSameThrice(everything);
    await set.both("DISCARD ALL");
    await set.expectSameThrice(everything);
    await set.both("BEGIN");
    await set.expectSame(everything);
    await set.both(setting.replace("SET ", "SET LOCAL ").replace("false)", "true)"));
    await set.expectSameThrice(everything);
    await set.both("ROLLBACK");
    await set.expectSameThrice(everything);
  });

  test("a startup parameter", async () => {
    const sql = "SELECT at, b FROM t WHERE i = 3";
    const plain = await twins("alice");
    await plain.expectSameThrice(sql);
    for (const options of ["-c TimeZone=Asia/Tokyo", "-c search_path=other,public"]) {
      await (await twins("alice", { options })).expectSameThrice(sql);
    }
    await (await twins("alice", { TimeZone: "America/New_York" })).expectSameThrice(sql);
    await plain.expectSameThrice(sql);
  });

  test("ALTER ROLE and ALTER DATABASE SET apply to later logins", async () => {
    const sql = "SELECT at FROM t WHERE i = 4";
    const before = await twins("alice");
    await before.expectSameThrice(sql);
    for (const what of ["ROLE alice", "DATABASE test"]) {
      await writer.rows(`ALTER ${what} SET TimeZone TO 'Asia/Tokyo'`);
      await before.expectSameThrice(sql);
      // A start-up packet of its own, so that no connection of before is used again.
      await (await twins("alice", { application_name: what })).expectSameThrice(sql);
      await before.expectSameThrice(sql);
      await writer.rows(`ALTER ${what} RESET TimeZone`);
    }
  });

  test("the user, and the database", async () => {
    await writer.rows("CREATE TABLE private AS SELECT 1 AS i; GRANT SELECT ON private TO alice");
    await (await twins("alice")).expectSameThrice("SELECT * FROM private");
    expect((await (await twins("bob")).expectSame("SELECT * FROM private")).codes).toEqual([
      "42501",
    ]);
    const there = await twins("postgres", {}, "second");
    expect((await there.expectSame("SELECT * FROM private")).codes).toEqual(["42P01"]);
  });

  test("a transaction-local role", async () => {
    const client = await twins("alice");
    await writer.rows("CREATE TABLE mine AS SELECT 1 AS i; GRANT SELECT ON mine TO alice");
    await client.expectSameThrice("SELECT * FROM mine");
    await client.both("BEGIN; SET LOCAL ROLE team");
    expect((await client.expectSame("SELECT * FROM mine")).codes).toEqual(["42501"]);
    await client.both("ROLLBACK");
    await client.expectSameThrice("SELECT * FROM mine");
  });

  test.each([
    ["a savepoint gone back to", "BEGIN|SAVEPOINT s|SET search_path TO other", "ROLLBACK TO s"],
    ["SET LOCAL beside BEGIN", "BEGIN; SET LOCAL search_path TO other", "SELECT 1; COMMIT"],
    ["a function that claims to be stable", "SELECT 1", "SELECT f_stable_sets()"],
  ])("%s", async (_, before, after) => {
    const client = await twins();
    const sql = "SELECT b FROM t WHERE i = 2";
    await client.expectSameThrice(sql);
    for (const statement of before.split("|")) await client.both(statement);
    await client.expectSameThrice(sql);
    await client.both(after);
    await client.expectSameThrice(sql);
  });

  test("a schema in the search path that becomes accessible", async () => {
    const client = await twins("alice", { options: "-c search_path=hidden,public" });
    await client.expectSameThrice("SELECT b FROM t WHERE i = 3");
    await writer.rows("GRANT USAGE ON SCHEMA hidden TO alice");
    expect((await client.expectSameThrice("SELECT b FROM t WHERE i = 3")).rows).toEqual([
      ["hidden"],
    ]);
  });
});

describe("is invalidated by", () => {
  test.each(invalidations.map((row) => [...row] as [string, string, string, string]))(
    "%s",
    async (_, created, read, change) => {
      await writer.rows(created);
      await writer.rows("GRANT SELECT ON ALL TABLES IN SCHEMA public TO alice");
      const client = await twins("alice");
      const others = await twins("postgres");
      await client.expectSame(read);
      await others.expectSameThrice(read);
      for (const statement of change.split("|")) await writer.rows(statement);
      await client.expectSame(read);
      await others.expectSameThrice(read);
      await client.expectSameThrice(read);
    },
  );

  test("most of these were cache hits before", async () => {
    const client = await twins();
    await writer.rows("CREATE TABLE y (i int)");
    const hits = await countHits(pgpool, async () => {
      for (let i = 0; i < 5; i++) {
        await client.expectSameThrice("TABLE y");
        await writer.rows("INSERT INTO y VALUES (1)");
      }
    });
    expect(hits).toBe(10);
  });

  test("unrelated writes do not invalidate it", async () => {
    await writer.rows("CREATE TABLE calm AS SELECT 1 AS i; CREATE TABLE busy (i int)");
    const client = await twins();
    await client.expectSameThrice("TABLE calm");
    await client.expectSameThrice("TABLE busy");
    await writer.rows("INSERT INTO busy VALUES (1)");
    expect(await countHits(pgpool, () => client.expectSame("TABLE calm"))).toBe(1);
  });

  test("monitoring and reset queries do not invalidate it", async () => {
    const client = await twins();
    await client.expectSameThrice("TABLE t");
    const requested = [
      "SELECT pg_last_xact_replay_timestamp(), gen_random_uuid(), pg_blocking_pids(1)",
      "SELECT pg_stat_get_xact_blocks_hit(1), pg_current_wal_lsn(), pg_control_system()",
      "SELECT pg_advisory_unlock_all(); CLOSE ALL; UNLISTEN *; RESET ALL",
    ];
    for (const sql of requested) {
      await writer.rows(sql);
      await writer.extended(sql.split(";")[0] as string);
    }
    expect(await countHits(pgpool, () => client.expectSame("TABLE t"))).toBe(1);
  });

  test("COPY", async () => {
    await writer.rows("CREATE TABLE x_copy (i int)");
    const client = await twins();
    await client.expectSameThrice("TABLE x_copy");
    const data = frame("d", Buffer.from("1\n2\n"));
    writer.send(frame("Q", cString("COPY x_copy FROM STDIN")), data, frame("c"));
    await writer.until("Z");
    expect((await client.expectSameThrice("TABLE x_copy")).rows).toHaveLength(2);
  });
});

describe("in the extended protocol", () => {
  const one = "SELECT i, b, n FROM t WHERE i = $1";

  test("responses depend on types, values, formats and Describe", async () => {
    const client = await twins();
    const hits = await countHits(pgpool, async () => {
      for (let i = 0; i < 3; i++) {
        for (const value of ["1", "2", null, "99"]) {
          await client.expectSameFrames(parse("", one), ...run("", [value]));
          await client.expectSameFrames(parse("", one), ...run("", [value], [1]));
          await client.expectSameFrames(parse("", one, [20]), ...run("", [value], [0, 1, 0]));
          const [bind, , execute] = run("", [value]) as [Buffer, Buffer, Buffer];
          await client.expectSameFrames(parse("", one), bind, execute, sync);
          await client.expectSameFrames(bind, execute, sync);
        }
      }
    });
    expect(hits).toBeGreaterThanOrEqual(2 * 4 * 4);
  });

  test("a statement not yet sent to a server exists when needed", async () => {
    const client = await twins();
    for (let i = 0; i < 3; i++) await client.expectSameFrames(parse("", one), ...run("", ["1"]));
    await client.expectSameFrames(describeStatement(""), sync);
    await client.expectSameFrames(parse("", one), ...run("", ["1"]));
    await client.expectSameFrames(...run("", ["7"]));
    await client.expectSameFrames(parse("", one), ...run("", ["1"]));
    await client.expectSame("SELECT 1");
    await client.expectSameFrames(...run("", ["1"])); // a simple query has taken its name
  });

  test("a value relative to the current date is not cached", async () => {
    const client = await twins();
    const sql = "SELECT count(*) FROM t WHERE d < $1::date";
    const again = async () => {
      for (let i = 0; i < 3; i++)
        await client.expectSameFrames(parse("", sql), ...run("", ["Today"]));
    };
    expect(await countHits(pgpool, again)).toBe(0);
  });

  test("a statement whose result type changed is rejected, as in PostgreSQL", async () => {
    await writer.rows("CREATE TABLE px AS SELECT 1 AS i");
    const [old, fresh] = [await twins(), await twins()];
    const sql = "SELECT * FROM px";
    await old.expectSameFrames(parse("s", sql), sync);
    for (let i = 0; i < 3; i++) await old.expectSameFrames(...run("s"));
    await writer.rows("ALTER TABLE px ADD j int");
    for (let i = 0; i < 3; i++) await fresh.expectSameFrames(parse("", sql), ...run(""));
    await fresh.expectSameFrames(parse("s", sql), sync);
    for (let i = 0; i < 3; i++) await fresh.expectSameFrames(...run("s"));
    expect(await old.expectSameFrames(...run("s"))).toBe("EZ");
    await writer.rows("CREATE TABLE of_no_concern (i int)");
    const hits = await countHits(pgpool, async () => {
      for (let i = 0; i < 4; i++) await fresh.expectSameFrames(...run("s"));
    });
    expect(hits).toBeGreaterThanOrEqual(2);
  });
});

describe("in a transaction", () => {
  test("a setting that is undone with a savepoint", async () => {
    const client = await twins();
    const sql = "SELECT at FROM t WHERE i = 5";
    await client.expectSameThrice(sql);
    for (const statement of ["BEGIN", "SAVEPOINT a", "SET TimeZone TO 'Asia/Tokyo'"]) {
      await client.both(statement);
    }
    await client.expectSameThrice(sql);
    await client.both("ROLLBACK TO a");
    await client.expectSameThrice(sql);
    await client.both("COMMIT");
    await client.expectSameThrice(sql);
  });

  test("READ COMMITTED uses the cache until the first write", async () => {
    await writer.rows("CREATE TABLE tx AS SELECT 1 AS i");
    const client = await twins();
    await client.expectSameThrice("TABLE tx");
    await client.proxied.rows("BEGIN");
    const read = () => client.proxied.rows("TABLE tx");
    expect(await countHits(pgpool, read)).toBe(1);
    await writer.rows("UPDATE tx SET i = 2");
    expect(await read()).toEqual([{ i: "2" }]);
    await client.proxied.rows("UPDATE tx SET i = 3");
    expect(await countHits(pgpool, read)).toBe(0);
    expect(await read()).toEqual([{ i: "3" }]);
    await client.proxied.rows("ROLLBACK");
    expect(await read()).toEqual([{ i: "2" }]);
  });

  test("SET TRANSACTION accounts for an earlier cache hit", async () => {
    const client = await twins();
    await client.expectSameThrice("TABLE t");
    await client.both("BEGIN");
    await client.expectSame("TABLE t");
    const { codes } = await client.expectSame("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE");
    expect(codes).toEqual(["25001"]);
    await client.both("ROLLBACK");
  });

  test.each(["REPEATABLE READ", "SERIALIZABLE"])("%s has its own snapshot", async (level) => {
    await writer.rows("CREATE TABLE IF NOT EXISTS snap AS SELECT 1 AS i");
    const client = await twins();
    await client.expectSameThrice("TABLE snap");
    await client.proxied.rows(`BEGIN ISOLATION LEVEL ${level}`);
    const [before] = await client.proxied.rows("TABLE snap");
    await writer.rows("UPDATE snap SET i = i + 1");
    await client.direct.rows("TABLE snap");
    expect(await client.proxied.rows("TABLE snap")).toEqual([before as { i: string }]);
    await client.proxied.rows("COMMIT");
    await client.expectSameThrice("TABLE snap");
  });
});

describe("user-defined code", () => {
  test("a temporary function that writes", async () => {
    await writer.rows("CREATE TABLE by_temp (i int)");
    const [reader, client] = [await twins(), await twins()];
    await reader.expectSameThrice("TABLE by_temp");
    await client.proxied.rows(
      "CREATE FUNCTION pg_temp.w() RETURNS int LANGUAGE sql AS 'INSERT INTO by_temp VALUES (1) RETURNING i'",
    );
    await reader.expectSameThrice("TABLE by_temp");
    await client.proxied.rows("SELECT pg_temp.w()");
    expect((await reader.expectSameThrice("TABLE by_temp")).rows).toEqual([["1"]]);
  });

  test("a non-volatile function that changes a setting", async () => {
    await writer.rows(
      "CREATE FUNCTION f_sets() RETURNS text LANGUAGE plpgsql STABLE AS 'BEGIN RETURN set_config(''TimeZone'', ''Asia/Tokyo'', false); END'",
    );
    const client = await twins();
    const sql = "SELECT at FROM t WHERE i = 6";
    await client.expectSameThrice(sql);
    await client.both("SELECT f_sets()");
    await client.expectSameThrice(sql);
  });

  test.each([
    [
      "a trigger",
      "CREATE TABLE w_sets (i int); CREATE FUNCTION w_sets() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN SET search_path = other; RETURN NULL; END'; " +
        "CREATE TRIGGER w_sets BEFORE INSERT ON w_sets FOR EACH ROW EXECUTE FUNCTION w_sets()",
      "INSERT INTO w_sets VALUES (1)",
    ],
    [
      "a view",
      "CREATE VIEW v_sets AS SELECT set_config('search_path', 'other', false)",
      "TABLE v_sets",
    ],
  ])("%s that changes a setting", async (_, created, setting) => {
    await writer.rows(created);
    const [reader, client] = [await twins(), await twins()];
    const sql = "SELECT b FROM t WHERE i = 5";
    await client.expectSameThrice(sql);
    await client.both(setting);
    await client.expectSameThrice(sql);
    await reader.expectSameThrice(sql);
  });

  test("every fetch from a cursor", async () => {
    await writer.rows(
      "CREATE TABLE by_fetch (i int); CREATE FUNCTION f_fetch() RETURNS int LANGUAGE sql AS 'INSERT INTO by_fetch VALUES (1) RETURNING i'",
    );
    const [reader, client] = [await twins(), await twins()];
    await client.proxied.rows("BEGIN");
    await client.proxied.rows("DECLARE c CURSOR FOR SELECT f_fetch()");
    await reader.expectSameThrice("TABLE by_fetch");
    await client.proxied.rows("FETCH 1 FROM c");
    await reader.expectSameThrice("TABLE by_fetch");
    await client.proxied.rows("COMMIT");
    expect((await reader.expectSameThrice("TABLE by_fetch")).rows).toEqual([["1"]]);
  });
});

test("the cache waits for a writer that disconnects mid-statement", async () => {
  await writer.rows("CREATE TABLE left_behind AS SELECT 1 AS i");
  const reader = await twins();
  await reader.expectSameThrice("TABLE left_behind");
  const leaving = await twins();
  leaving.proxied.send(frame("Q", cString("UPDATE left_behind SET i = 2 FROM pg_sleep(1) AS s")));
  await eventually(
    () => server.value("SELECT count(*) FROM pg_stat_activity WHERE query LIKE 'UPDATE left%'"),
    (count) => count === "1",
    { what: "the UPDATE to begin" },
  );
  leaving.disconnect();
  await eventually(
    async () => {
      await reader.expectSame("TABLE left_behind");
      return await server.value("SELECT i FROM left_behind");
    },
    (i) => i === "2",
    { what: "the UPDATE to end without its client" },
  );
  await reader.expectSameThrice("TABLE left_behind");
  await eventually(
    () => countHits(pgpool, () => reader.expectSameThrice("TABLE left_behind")),
    (hits) => hits > 0,
    { what: "the table to be kept again" },
  );
});

test("size and entry limits hold for any queries", async () => {
  const own = await Pgpool.create(scope, {
    backends: [server],
    config: {
      memory_cache_enabled: true,
      memqcache_total_size: 200_000,
      memqcache_cache_block_size: 10_000,
      memqcache_maxcache: 5000,
      memqcache_max_num_cache: 50,
    },
  });
  await own.untilServing();
  const client = await RawClient.login(own.tcp, { user: "postgres", database: "test" }, 30_000);
  for (let i = 0; i < 300; i++)
    await client.rows(`SELECT ${i}, repeat('x', ${10 * i}) FROM t WHERE i = 1`);
  const large = "SELECT repeat('x', 6000) FROM t WHERE i = 1";
  for (let i = 0; i < 3; i++) await client.rows(large);
  expect(await hitsOf(own)).toBeLessThan(10);
  expect(await shown(own, "pool_cache", "num_cache_entries")).toBeLessThanOrEqual(50);
  expect(await shown(own, "pool_cache", "used_cache_entries_size")).toBeLessThan(200_000);
  expect(await shown(own, "pool_cache_stats", "evicted")).toBeGreaterThan(50);
  client.destroy();
});

test("admins can inspect and clear it", async () => {
  const client = await twins();
  await client.expectSameThrice("SELECT * FROM t WHERE i = 9");
  expect(await countHits(pgpool, () => client.expectSame("SELECT * FROM t WHERE i = 9"))).toBe(1);
  const { notices } = await client.proxied.query(
    "PGPOOL SET CACHE DELETE 'SELECT * FROM t WHERE i = 9'",
  );
  expect(notices.map(({ M }) => M)).toEqual([
    'query cache deleted. query: "SELECT * FROM t WHERE i = 9"',
  ]);
  expect(await countHits(pgpool, () => client.expectSame("SELECT * FROM t WHERE i = 9"))).toBe(0);
  const done = await pgpool.pcp(["invalidate-query-cache"]);
  expect(done.code).toBe(0);
  await pgpool.logged(/all query cache in shared memory deleted/);
  const [cleared] = await pgpool.show("pool_cache");
  expect(cleared).toMatchObject({ num_cache_entries: "0", used_cache_entries_size: "0" });
  expect(await shown(pgpool, "pool_cache_stats", "forgotten_by_command")).toBeGreaterThan(0);
});

test("results expire after memqcache_expire", async () => {
  const own = await Pgpool.create(scope, {
    backends: [server],
    config: { memory_cache_enabled: true, memqcache_expire: 1 },
  });
  await own.untilServing();
  const client = await RawClient.login(own.tcp, { user: "postgres", database: "test" }, 30_000);
  const sql = "SELECT * FROM t WHERE i = 10";
  for (let i = 0; i < 3; i++) await client.rows(sql);
  await eventually(
    async () => {
      await client.rows(sql);
      return await shown(own, "pool_cache_stats", "expired");
    },
    (expired) => expired > 0,
    { what: "a result to expire" },
  );
  client.destroy();
});

test("lists and memqcache_auto_cache_invalidation are reloadable", async () => {
  const own = await Pgpool.create(scope, {
    backends: [server],
    config: { memory_cache_enabled: true },
  });
  await own.untilServing();
  await own.sql("CREATE TABLE again AS SELECT 1 AS i; GRANT SELECT ON again TO alice");
  const client = await RawClient.login(own.tcp, { user: "alice", database: "test" }, 30_000);
  const thrice = async () => {
    for (let i = 0; i < 3; i++) await client.query("TABLE again");
  };
  const reloaded = async (changes: Readonly<Record<string, string | boolean>>) => {
    own.reload(changes);
    const [name = "", value] = Object.entries(changes)[0] ?? [];
    await eventually(
      () => own.sql(`PGPOOL SHOW ${name}`),
      ([row]) => Object.values(row ?? {})[0] === (value === false ? "off" : value),
      { what: "the reload" },
    );
  };
  expect(await countHits(own, thrice)).toBe(2);
  await reloaded({ cache_unsafe_memqcache_table_list: "aga.*" });
  await own.sql("UPDATE again SET i = 2");
  expect(await countHits(own, thrice)).toBe(0);
  await reloaded({
    memqcache_auto_cache_invalidation: false,
    cache_unsafe_memqcache_table_list: "",
  });
  expect(await countHits(own, thrice)).toBe(2);
  await own.sql("UPDATE again SET i = 3");
  expect((await client.query("TABLE again")).rows).toEqual([["2"]]); // as was asked for
  await own.sql("REVOKE SELECT ON again FROM alice");
  expect((await client.query("TABLE again")).errors.map(({ C }) => C)).toEqual(["42501"]);
  client.destroy();
});
