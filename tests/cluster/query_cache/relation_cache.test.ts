/**
 * The relation cache on each installed PostgreSQL: views, partitions, reuse and invalidation.
 * Lookups are counted from the server logs.
 */
import { afterAll, beforeAll, describe, expect, test } from "bun:test";
import {
  defaultChecks,
  eventually,
  everyPostgres,
  Pgpool,
  Postgres,
  type RawClient,
  Scope,
} from "../harness/harness.ts";
import type { Settings } from "../harness/load_balance_fixture.ts";

const objects = [
  "CREATE TABLE t (i int); INSERT INTO t VALUES (1)",
  "CREATE UNLOGGED TABLE unlogged (i int); INSERT INTO unlogged VALUES (1)",
  "CREATE VIEW v AS SELECT * FROM t",
  "CREATE VIEW v_unlogged AS SELECT * FROM unlogged",
  "CREATE VIEW v_deep AS SELECT v.i FROM v, v_unlogged",
  "CREATE MATERIALIZED VIEW m AS SELECT * FROM unlogged",
  "CREATE VIEW v_m AS SELECT * FROM m",
  "CREATE VIEW v_random AS SELECT random() AS r",
  "CREATE VIEW v_now AS SELECT now() AS n",
  "CREATE VIEW v_catalog AS SELECT relname FROM pg_class LIMIT 1",
  "CREATE VIEW v_stats AS SELECT n_live_tup FROM pg_stat_all_tables LIMIT 1",
  "CREATE VIEW v_over_stats AS TABLE v_stats",
  "CREATE TABLE user_mapping_options (i int); INSERT INTO user_mapping_options VALUES (1)",
  "CREATE FUNCTION f_vol() RETURNS int LANGUAGE sql AS 'SELECT 1'",
  "CREATE FUNCTION f_stable() RETURNS int LANGUAGE sql STABLE AS 'SELECT 1'",
  "CREATE VIEW v_vol AS SELECT 1 AS i WHERE EXISTS (SELECT f_vol())",
  "CREATE VIEW v_stable AS SELECT f_stable() AS i",
  "CREATE TABLE p (i int) PARTITION BY LIST (i)",
  "CREATE TABLE p1 PARTITION OF p FOR VALUES IN (1); INSERT INTO p VALUES (1)",
  "CREATE TABLE q (i int) PARTITION BY LIST (i)",
  "CREATE UNLOGGED TABLE q1 PARTITION OF q FOR VALUES IN (1); INSERT INTO q VALUES (1)",
  "CREATE VIEW v_q AS SELECT * FROM q",
  "CREATE SCHEMA hidden; CREATE UNLOGGED TABLE hidden.shadow (i int); INSERT INTO hidden.shadow VALUES (1)",
  "CREATE TABLE shadow (i int); INSERT INTO shadow VALUES (1)",
  "CREATE TABLE a (i int); CREATE TABLE b (i int); CREATE TABLE c (i int); CREATE TABLE d (i int)",
  `CREATE TABLE making (i int); CREATE FUNCTION make_v() RETURNS trigger LANGUAGE plpgsql
     AS 'BEGIN CREATE TEMP TABLE v AS SELECT 2 AS i; RETURN NEW; END'`,
  "CREATE TRIGGER make AFTER INSERT ON making FOR EACH ROW WHEN (NEW.i = 1) EXECUTE FUNCTION make_v()",
  "CREATE FUNCTION run(text) RETURNS int LANGUAGE plpgsql AS 'BEGIN EXECUTE $1; RETURN 1; END'",
  "CREATE VIEW v_making AS SELECT run('INSERT INTO making VALUES (1)')",
  "CREATE VIEW v_lock AS SELECT pg_advisory_xact_lock(1)::text",
  "CREATE FUNCTION f_lock() RETURNS text LANGUAGE sql STABLE AS 'SELECT * FROM v_lock'",
  "CREATE FUNCTION f_atomic() RETURNS text STABLE RETURN (TABLE v_lock)",
  `CREATE TABLE locking AS TABLE t; ALTER TABLE locking ENABLE ROW LEVEL SECURITY;
     CREATE POLICY p ON locking USING (pg_try_advisory_xact_lock(i))`,
  `CREATE TABLE guarded AS TABLE t; ALTER TABLE guarded ENABLE ROW LEVEL SECURITY;
     CREATE POLICY p ON guarded USING (i = f_vol())`,
  "CREATE ROLE u1 LOGIN; GRANT ALL ON ALL TABLES IN SCHEMA public TO u1",
  "GRANT USAGE ON SCHEMA hidden TO u1; GRANT ALL ON ALL TABLES IN SCHEMA hidden TO u1",
];

for (const install of await everyPostgres()) {
  describe(`with PostgreSQL ${install.major}`, () => {
    let scope: Scope;
    let primary: Postgres;
    let standby: Postgres;
    let pgpool: Pgpool;

    beforeAll(async () => {
      scope = new Scope();
      primary = await Postgres.create(scope, { install, settings: { log_statement: "all" } });
      for (const sql of objects) await primary.sql(sql);
      standby = await primary.createStandby();
      pgpool = await start(scope);
      await standby.catchUpWith(primary);
    }, 300_000);
    afterAll(() => scope.close());

    async function start(own: Scope, settings: Settings = {}): Promise<Pgpool> {
      const created = await Pgpool.create(own, {
        backends: [primary, standby],
        config: { ...defaultChecks, backend_weight0: 0, num_init_children: 8, ...settings },
      });
      await created.untilServing();
      return created;
    }

    const session = <T>(
      body: (client: RawClient) => Promise<T>,
      { user = "postgres", at = pgpool } = {},
    ): Promise<T> =>
      at.loginAllNodes({ user, database: "test" }).then((client) => client.during(body));

    /** The node that answers a read of this, or the SQLSTATE of its error. */
    async function where(client: RawClient, from: string): Promise<number | string | undefined> {
      const { rows, errors } = await client.query(`SELECT inet_server_port() FROM ${from}`);
      if (errors[0] !== undefined) return errors[0].C;
      return [primary, standby].findIndex(({ port }) => String(port) === rows[0]?.[0]);
    }

    /** Counts the internal queries on a server while `body` runs, by default without polls of the version. */
    async function lookups(
      server: Postgres,
      body: () => Promise<unknown>,
      pattern = /execute pgpool_ask(?!.*(?:saved_|'rowChecksum'))/,
    ): Promise<number> {
      const requested = () => server.log().split(pattern).length - 1;
      const before = requested();
      await body();
      return requested() - before;
    }

    const rows: readonly [what: string, from: string, node: number][] = [
      ["a table", "t", 1],
      ["an unlogged table", "unlogged", 0],
      ["a table of two schemas, one of them unlogged", "shadow", 0],
      ["the one that is not, by its schema", "public.shadow", 1],
      ["a view over a table", "v", 1],
      ["a view over an unlogged table", "v_unlogged", 0],
      ["a view over such a view", "v_deep", 0],
      ["a materialized view over an unlogged table, which has rows of its own", "m", 1],
      ["a view over that", "v_m", 1],
      ["a partitioned table", "p", 1],
      ["one with an unlogged partition", "q", 0],
      ["a view over that", "v_q", 0],
      ["a view that calls a volatile function of PostgreSQL's", "v_random", 0],
      ["one that calls a stable one", "v_now", 1],
      ["a view that calls a volatile function of ours", "v_vol", 0],
      ["one that calls a stable one", "v_stable", 1],
      ["a system catalog", "pg_class LIMIT 1", 0],
      ["a view over one", "v_catalog", 1],
      ["a view over the statistics, which each server has for itself", "v_stats", 0],
      ["a view over that", "v_over_stats", 0],
      ["a table with the name of a view of information_schema", "user_mapping_options", 1],
      ["information_schema", "information_schema.tables LIMIT 1", 0],
      ["a volatile function", "f_vol()", 0],
      ["a stable function", "f_stable()", 1],
      ["a stable function that reads a view with a lock", "f_lock()", 0],
      ["such a function with an SQL-standard body", "f_atomic()", 0],
      ["a table whose policy takes a lock", "locking", 0],
      ["one whose policy calls a function that is only declared volatile", "guarded", 1],
      ["a name of a WITH query", "(WITH w AS (SELECT 1) SELECT * FROM w) AS x", 1],
    ];
    test.each(rows)("%s is routed to a node that can read it: %s", async (_, from, node) => {
      expect(await session((client) => where(client, from))).toBe(node);
    });

    test("after a write one temporary object lookup covers all tables", async () => {
      const reads = async (client: RawClient) => {
        for (const from of ["t, v", "p", "m"]) expect(await where(client, from)).toBe(1);
      };
      await session(reads);
      await session(async (client) => {
        await client.rows("DELETE FROM a WHERE false");
        expect(await lookups(primary, () => reads(client))).toBe(1);
      });
    });

    test.each([
      [
        "a trigger has made",
        [
          ...Array(20).fill("INSERT INTO making VALUES (0)"),
          "TABLE p",
          "INSERT INTO making VALUES (1)",
        ],
      ],
      [
        "a view has made",
        ["INSERT INTO making VALUES (0)", "TABLE p", "/*NO LOAD BALANCE*/ TABLE v_making"],
      ],
      [
        "a rollback has brought back",
        [
          "INSERT INTO making VALUES (1)",
          "BEGIN",
          "SAVEPOINT s",
          "DROP TABLE v",
          "TABLE p",
          "ROLLBACK TO s",
        ],
      ],
    ])("a temporary table that %s since that lookup is read on the primary", async (_, texts) => {
      await using own = new Scope();
      const at = await start(own, { disable_load_balance_on_write: "off" });
      await session(
        async (client) => {
          for (const sql of texts) await client.rows(sql);
          expect([await where(client, "t, v"), await where(client, "t")]).toEqual([0, 1]);
        },
        { at },
      );
    });

    const strict = "SET default_transaction_isolation = 'repeatable read'";
    const reset = "CLOSE ALL; UNLISTEN *; RESET ALL";
    const transaction = ["BEGIN", "SELECT 1", "COMMIT"];
    test.each([
      [["DISCARD ALL"], 0, 1],
      [[reset], 0, 1],
      [["SELECT f_vol()"], 0, 1],
      [[`SELECT run($$${strict}$$)`], 1, 0],
      [[strict], 1, 0],
      [[strict, ...transaction, reset], 1, 1],
      [[strict, reset, ...transaction, reset], 0, 1],
      [[strict, "BEGIN", reset, "ROLLBACK", ...transaction, reset], 1, 1],
    ])(
      "after %j a transaction looks up its isolation level %d times and reads on node %d",
      (texts, count, node) =>
        session(async (client) => {
          await where(client, "(VALUES (1)) AS one");
          for (const sql of [...transaction, ...texts, "BEGIN"]) await client.rows(sql);
          const read = async () => expect(await where(client, "(VALUES (1)) AS one")).toBe(node);
          expect(await lookups(primary, read, /execute pgpool_ask.*transaction_isolation/)).toBe(
            count,
          );
        }),
    );

    test("with one node, isolation level and temporary tables are not looked up", async () => {
      await using own = new Scope();
      const at = await Pgpool.create(own, { backends: [primary] });
      await at.untilServing();
      const work = async (client: RawClient) => {
        for (const sql of ["DELETE FROM a WHERE false", "BEGIN", "TABLE t", "COMMIT"])
          await client.rows(sql);
      };
      await session(work, { at });
      expect(await lookups(primary, () => session(work, { at }))).toBe(0);
      const explain = async (client: RawClient) => {
        await client.rows("CREATE TEMP TABLE t ()");
        return await client.rows("PGPOOL EXPLAIN ROUTE TABLE t");
      };
      expect(await session(explain, { at })).toMatchObject([{ reason: "temporary_table" }]);
    });

    test.each([
      ["-- why\n /* and **/ SET work_mem = 99", 0],
      ['SET "work_mem" = 99', 0],
      ["EXECUTE format('SET %I = 99', 'work_mem')", 0],
      ["EXECUTE 'SET ' || 'work_mem = 99'", 0],
      ["EXECUTE 'UPDATE a' || ' SET ' || 'i = i'", 1],
      ["UPDATE a -- all\n SET i = i", 1],
      ["EXECUTE '/* why */ SET work_mem = 99'", 0],
      ["EXECUTE ('SET ' || 'work_mem = 99')", 0],
      [`DECLARE q text := format('SET "%s" = 99', 'work_mem'); BEGIN EXECUTE q; END`, 0],
      ["PERFORM $x$it's$x$;\n -- why\n SET work_mem = '99kB'", 0],
      ["PERFORM $x$--$x$; SET work_mem = 99", 0],
      ["PERFORM CASE WHEN true THEN reset ELSE reset END FROM (SELECT 1 AS reset) AS r", 1],
      [`EXECUTE 'UPDATE a' || ' SET "i" = i'`, 1],
      ["SET /* why */ work_mem = 99", 0],
      ["EXECUTE pg_catalog.format($q$SET %I = 99$q$, 'work_mem')", 0],
      ["EXECUTE concat(E'SET ', 'work_mem = 99')", 0],
      [`EXECUTE 'SET "work_mem" = 99'`, 0],
      ["-- not SET LOCAL\n SET work_mem = 99", 0],
      ["EXECUTE format('SET LOCAL %I = 99', 'work_mem')", 1],
      ["RESET work_mem", 0],
      ["EXECUTE 'RESET work_mem'", 0],
      ["PERFORM 'Log in, then reset your password'", 1],
    ])("after a function with %j a read goes to node %d", (code, node) =>
      session(async (client) => {
        await client.rows(
          `CREATE OR REPLACE FUNCTION f_set() RETURNS void LANGUAGE plpgsql AS $$BEGIN ${code}; END$$`,
        );
        await client.rows("SELECT f_set()");
        expect(await where(client, "t")).toBe(node);
      }),
    );

    test("no lookup is repeated across sessions, roles and search paths", async () => {
      const read = async (client: RawClient) => {
        const seen: unknown[] = [];
        for (const from of ["t", "v_deep", "p", "f_vol()", "shadow"])
          seen.push(await where(client, from));
        return seen;
      };
      await session(read);
      const again = await lookups(primary, async () => {
        for (let i = 0; i < 4; i++) {
          for (const user of ["postgres", "u1"]) {
            await session(
              async (client) => {
                expect(await read(client)).toEqual([1, 0, 1, 0, 0]);
                if (user === "postgres") await client.rows("SET ROLE u1");
                await client.rows("SET search_path TO hidden, public");
                expect(await read(client)).toEqual([1, 0, 1, 0, 0]);
              },
              { user },
            );
          }
        }
      });
      // Each session asks once whether it has temporary tables, and of four names whether one is that.
      expect(again).toBeLessThanOrEqual(8 * (1 + 4));
      const longSession = await session(async (client) => {
        for (let i = 0; i < 2; i++) await read(client);
        return await lookups(primary, async () => {
          for (let i = 0; i < 50; i++) await read(client);
        });
      });
      expect(longSession).toBe(0);
    });

    test("DDL is visible to all sessions immediately", async () => {
      await session(async (mine) => {
        const other = await pgpool.loginAllNodes({ user: "u1", database: "test" });
        const changes: readonly [string, string, number][] = [
          ["ALTER TABLE t SET UNLOGGED", "t", 0],
          ["ALTER TABLE t SET LOGGED", "t", 1],
          ["ALTER FUNCTION f_stable() VOLATILE", "f_stable()", 0],
          ["ALTER FUNCTION f_stable() VOLATILE", "v_stable", 0],
          ["ALTER FUNCTION f_stable() STABLE", "v_stable", 1],
          ["CREATE OR REPLACE VIEW v AS SELECT i FROM unlogged", "v", 0],
          ["CREATE OR REPLACE VIEW v AS SELECT i FROM t", "v", 1],
          ["DO $$ BEGIN ALTER TABLE t SET UNLOGGED; END $$", "v", 0],
          ["ALTER TABLE t SET LOGGED", "v", 1],
        ];
        for (const [sql, from, node] of changes) {
          await mine.rows(sql);
          await standby.catchUpWith(primary);
          expect([sql, from, await where(other, from)]).toEqual([sql, from, node]);
          expect(await where(mine, from)).toBe(node);
        }
        await other.terminate();
      });
    }, 300_000);

    test("uncommitted DDL is private to its transaction and discarded by ROLLBACK", async () => {
      await session(async (mine) => {
        const other = await pgpool.loginAllNodes({ user: "u1", database: "test" });
        for (const [end, node] of [
          ["ROLLBACK", 1],
          ["COMMIT", 0],
        ] as const) {
          await mine.rows("BEGIN");
          await mine.rows(
            "CREATE OR REPLACE FUNCTION f_stable() RETURNS int LANGUAGE sql AS 'SELECT 2'",
          );
          expect(await where(mine, "f_stable()")).toBe(0);
          expect(await where(other, "f_stable()")).toBe(1);
          await mine.rows(end);
          expect([end, await where(mine, "f_stable()"), await where(other, "f_stable()")]).toEqual([
            end,
            node,
            node,
          ]);
        }
        await mine.rows("ALTER FUNCTION f_stable() STABLE");
        await other.terminate();
      });
    });

    test("a temporary table is visible only to its session", async () => {
      await session(async (mine) => {
        await mine.rows("CREATE TEMP TABLE p AS SELECT 1 AS i");
        expect(await where(mine, "p")).toBe(0);
        await mine.rows("DROP TABLE p");
        expect(await where(mine, "p")).toBe(1);
      });
      expect(await session((other) => where(other, "p"))).toBe(1);
    });

    test("objects created by EXPLAIN ANALYZE or a view's function are detected", async () => {
      await primary.sql(`CREATE FUNCTION make() RETURNS int LANGUAGE plpgsql AS
        'BEGIN CREATE TEMP TABLE made AS SELECT 1 AS i; RETURN 1; END'`);
      await primary.sql("CREATE VIEW v_make AS SELECT make()");
      await standby.catchUpWith(primary);
      await session(async (client) => {
        expect(await where(client, "analyzed")).toBe("42P01");
        await client.rows("EXPLAIN ANALYZE CREATE TEMP TABLE analyzed AS SELECT 1 AS i");
        expect(await where(client, "analyzed")).toBe(0);
      });
      await session(async (client) => {
        await client.rows("SELECT * FROM v_make");
        expect(await where(client, "made")).toBe(0);
      });
    });

    test("a recreated database does not reuse cache entries", async () => {
      await primary.sql("CREATE DATABASE doubled", "postgres");
      await primary.sql("CREATE TABLE t AS SELECT 1 AS i", "doubled");
      await standby.catchUpWith(primary);
      const read = async () => {
        const client = await pgpool.loginAllNodes({ user: "postgres", database: "doubled" });
        const node = await where(client, "t");
        await client.terminate();
        return node;
      };
      expect(await read()).toBe(1);
      await session(async (client) => {
        await client.rows("DROP DATABASE doubled WITH (FORCE)");
        await client.rows("CREATE DATABASE doubled");
      });
      await primary.sql("CREATE UNLOGGED TABLE t AS SELECT 1 AS i", "doubled");
      await standby.catchUpWith(primary);
      expect(await read()).toBe(0);
    });

    test.each(["SHOW work_mem", "", "PGPOOL EXPLAIN ROUTE SELECT 1", "LOCK TABLE t"])(
      "SET TRANSACTION may follow %j, as on a direct connection",
      async (first) => {
        await session(async (client) => {
          await client.rows("SET default_transaction_isolation TO DEFAULT"); // its level is to be asked
          await client.query("BEGIN");
          await client.query(first);
          const { errors } = await client.query("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ");
          expect(errors).toEqual([]);
          expect(await client.rows("SHOW transaction_isolation")).toEqual([
            { transaction_isolation: "repeatable read" },
          ]);
          await client.query("ROLLBACK");
        });
      },
    );

    test("relcache_expire: external changes are detected after expiry", async () => {
      await using own = new Scope();
      const at = await start(own, { relcache_expire: 1 });
      await session(
        async (client) => {
          expect(await where(client, "a")).toBe(-1); // no row
          await primary.sql("INSERT INTO a VALUES (1)");
          await standby.catchUpWith(primary);
          expect(await where(client, "a")).toBe(1);
          await primary.sql("ALTER TABLE a SET UNLOGGED");
          await eventually(
            () => where(client, "a"),
            (node) => node === 0,
            { what: "the table to be known as unlogged" },
          );
          await primary.sql("ALTER TABLE a SET LOGGED");
          await standby.catchUpWith(primary);
          await eventually(
            () => where(client, "a"),
            (node) => node === 1,
          );
        },
        { at },
      );
    }, 300_000);

    test("relcache_size: results are correct with a small cache", async () => {
      await using own = new Scope();
      const at = await start(own, { relcache_size: 1 });
      await session(
        async (client) => {
          for (let i = 0; i < 3; i++) {
            expect(await where(client, "t, v, p, m, v_now")).toBe(1);
            expect(await where(client, "t, v, p, m, v_unlogged")).toBe(0);
          }
        },
        { at },
      );
    });

    test("relcache_query_target: lookups use the read node unless they need the primary", async () => {
      await using own = new Scope();
      const target = { relcache_query_target: "load_balance_node", check_temp_table: "none" };
      const at = await start(own, target);
      await session(
        async (client) => {
          const onPrimary = await lookups(primary, async () => {
            const onStandby = await lookups(standby, async () => {
              expect(await where(client, "t")).toBe(1);
              expect(await where(client, "v_unlogged")).toBe(0);
            });
            expect(onStandby).toBeGreaterThan(0);
          });
          expect(onPrimary).toBe(0);
          await client.rows("BEGIN");
          await client.rows("CREATE UNLOGGED TABLE fresh AS SELECT 1 AS i");
          expect(await where(client, "fresh")).toBe(0);
          await client.rows("ROLLBACK");
          at.reload({ ...target, relcache_query_target: "primary" });
          await at.logged(/reload config files/);
          const later = await lookups(primary, async () => {
            await eventually(async () => {
              await client.rows("ALTER TABLE b SET (fillfactor = 90)"); // nothing is known any more
              return await lookups(primary, () => where(client, "p"), /execute pgpool_ask/);
            });
          });
          expect(later).toBeGreaterThan(0);
        },
        { at },
      );
    });
  });
}
