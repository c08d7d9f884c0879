/** Query strings with their own BEGIN and COMMIT in replication modes, with real servers. */

import { expect } from "bun:test";
import { rotatedRows } from "../../runs.ts";
import type { TestCluster } from "../harness/failover_fixture.ts";
import {
  cString,
  eventually,
  frame,
  gatherResult,
  type Postgres,
  testNeeding,
} from "../harness/harness.ts";
import {
  codesOf,
  connect,
  run,
  untilWaiting,
  valuesOn,
  withReplicas,
} from "../harness/replicated_fixture.ts";

const stringTest = await testNeeding("dist/pgpool", "postgres");
const modes = [
  ["native_replication", {}],
  ["snapshot_isolation", { default_transaction_isolation: "repeatable read" }],
] as const;
const delayed = "WHERE pg_advisory_xact_lock_shared(1) IS NOT NULL";
const tables = `
  CREATE TABLE t (id serial, n int UNIQUE, at timestamptz DEFAULT now());
  CREATE TABLE late (n int UNIQUE DEFERRABLE INITIALLY DEFERRED);
  CREATE TABLE one AS SELECT 1 AS v;
  CREATE FUNCTION doubled() RETURNS void LANGUAGE sql AS 'UPDATE one SET v = v * 2';
  CREATE PROCEDURE added() LANGUAGE plpgsql AS 'BEGIN UPDATE one SET v = v + 10 ${delayed}; END';
  CREATE FUNCTION added(int) RETURNS int LANGUAGE internal AS 'int4abs';
  CREATE PROCEDURE saved() LANGUAGE plpgsql AS 'BEGIN UPDATE one SET v = v + 1; COMMIT; END';
  CREATE PROCEDURE nested() LANGUAGE plpgsql AS 'BEGIN CALL saved(); END';
  CREATE PROCEDURE told(INOUT n int) LANGUAGE sql AS 'UPDATE one SET v = v + 1 RETURNING v / n'`;
const contents = "SELECT (SELECT string_agg(t::text, ' ' ORDER BY n) FROM t) || (TABLE one)";
const block = (sql: string) => `BEGIN; ${sql}; COMMIT`;

async function expectSame(nodes: readonly Postgres[]): Promise<void> {
  const [first, second] = await valuesOn(nodes, contents);
  expect([first === null, second]).toEqual([false, first ?? null]);
}

stringTest(
  "no write overtakes a string, a DO or a CALL on another node, and a cancelled one leaves the same sequences",
  async () => {
    await withReplicas(2, {}, async ({ pgpool, nodes }) => {
      const [main, other] = nodes as [Postgres, Postgres];
      await pgpool.sql(`${tables}; INSERT INTO t VALUES (0, 0, '2000-01-01')`);
      const [first, next] = [await connect(pgpool.tcp), await connect(pgpool.tcp)];
      const delay = await connect(other);
      for (const [slow, fast] of [
        [block(`UPDATE one SET v = v + 10 ${delayed}`), block("UPDATE one SET v = v * 2")],
        [block(`INSERT INTO t (n) SELECT 1 ${delayed}`), block("INSERT INTO t (n) VALUES (2)")],
        [
          `PREPARE p AS INSERT INTO t (n) SELECT 6 ${delayed}; EXECUTE p`,
          "INSERT INTO t (n) VALUES (7)",
        ],
        [`DO 'BEGIN UPDATE one SET v = v + 10 ${delayed}; END'`, "UPDATE one SET v = v * 2"],
        ["CALL added()", "UPDATE one SET v = v * 2"],
        ["CALL public.added(); ANALYZE one", "UPDATE one SET v = v * 2"],
      ] as const) {
        await run(delay, "SELECT pg_advisory_lock(1)");
        const overtaken = run(first, slow);
        await untilWaiting(other);
        let isOver = false;
        const overtaking = run(next, fast).then(() => {
          isOver = true;
        });
        await eventually(
          () => main.value("SELECT count(*) FROM pg_locks WHERE NOT granted"),
          (waiting) => isOver || waiting === "1",
        );
        await run(delay, "SELECT pg_advisory_unlock(1)");
        await Promise.all([overtaken, overtaking]);
        await expectSame(nodes);
      }

      const holder = await connect(main);
      await run(holder, "SELECT pg_advisory_lock(1)");
      const cancelled = first.query(
        `BEGIN; INSERT INTO t (n) VALUES (3); INSERT INTO t (n) SELECT 4 ${delayed}`,
      );
      await untilWaiting(main);
      await run(holder, "SELECT pg_cancel_backend(pid) FROM pg_locks WHERE NOT granted");
      expect(codesOf(await cancelled)).toEqual(["57014"]);
      await run(first, "ROLLBACK", "INSERT INTO t (n) VALUES (5)");
      await expectSame(nodes);
    });
  },
  120_000,
);

/** The strings of a list are sent without a wait between them. W inserts a new row. */
const conversations = [
  ["BEGIN; W; COMMIT", "BEGIN; W; ROLLBACK", "BEGIN; W RETURNING id; SELECT count(*) FROM t; END;"],
  ["BEGIN; W; COMMIT; BEGIN; W; SELECT 1 / 0; COMMIT; W", "W; COMMIT", "ROLLBACK; W"],
  ["BEGIN; W; SELECT 'é😀'; COMMIT; BEGIN; INSERT INTO t (at, x) VALUES (now(), 1)", "ROLLBACK"],
  ["BEGIN; W; COMMIT; SELEC", "BEGIN; BEGIN; W; COMMIT; COMMIT", "COMMIT; W", "W; COMMIT; W"],
  ["BEGIN; INSERT INTO late VALUES (1), (1); COMMIT; W", "W; BEGIN; W; ROLLBACK; W; W"],
  ["BEGIN; SAVEPOINT a; W; SELECT 1 / 0", "ROLLBACK TO a; W", "W; COMMIT AND CHAIN; W", "END"],
  [
    "BEGIN; W; COMMIT; VACUUM",
    "BEGIN; W; COMMIT; LOCK t",
    "BEGIN; W; END; SET LOCAL work_mem = 99",
  ],
  ["BEGIN; SET LOCAL work_mem = 99; SET TRANSACTION ISOLATION LEVEL SERIALIZABLE; W; COMMIT"],
  ["BEGIN; SET application_name = a; W; COMMIT", "BEGIN; SET application_name = b; W; ABORT"],
  ["BEGIN READ ONLY; W; COMMIT", "COMMIT", "BEGIN; LISTEN c; NOTIFY c; W; COMMIT; SELECT 1"],
  ["BEGIN; PREPARE p AS W; EXECUTE p; COMMIT", "BEGIN; EXECUTE p; DEALLOCATE p; END", "END"],
  ["BEGIN; DEALLOCATE p; COMMIT; BEGIN; DECLARE c CURSOR FOR SELECT 1; W; FETCH c; COMMIT"],
  ["PREPARE r AS SELECT 1", "BEGIN; W; SAVEPOINT a; DEALLOCATE r; COMMIT; RESET ROLE", "EXECUTE r"],
  [
    "PREPARE f AS SELECT doubled()",
    "BEGIN; W; SET LOCAL work_mem = 99; EXECUTE f; COMMIT; SHOW work_mem",
  ],
  [
    "SELECT 1; PREPARE w AS UPDATE one SET v = v + 1",
    "BEGIN",
    "W",
    "EXECUTE f",
    "EXECUTE w",
    "COMMIT; BEGIN",
    "END",
  ],
  [
    "BEGIN; LOCK t; SET CONSTRAINTS ALL DEFERRED; SET TRANSACTION ISOLATION LEVEL SERIALIZABLE; W; END",
  ],
  ["BEGIN; CREATE TABLE u (id serial); COMMIT; BEGIN; INSERT INTO u DEFAULT VALUES; COMMIT"],
  ["CALL saved()", "CALL nested()", "CALL told(1)", "CALL told(0)", "CALL missing()", "TABLE one"],
  ["W; CALL added()", "W; CALL saved()", "W; VACUUM", "W; REINDEX TABLE t", "W; DISCARD ALL"],
  ["CREATE OR REPLACE PROCEDURE added() LANGUAGE plpgsql AS 'BEGIN COMMIT; END'", "CALL added()"],
  ["PREPARE a AS W; PREPARE b AS SELECT 1; SELECT 1 / 0; PREPARE c AS SELECT 1", "EXECUTE a"],
  ["DEALLOCATE a; PREPARE a AS SELECT 2; DEALLOCATE b; SELECT 1 / 0", "EXECUTE a", "EXECUTE b"],
  ["PREPARE d AS W; INSERT INTO late VALUES (1), (1)", "EXECUTE d"],
  ["PREPARE e AS W; PREPARE e AS SELECT 1", "EXECUTE e"],
  ["SET TRANSACTION ISOLATION LEVEL SERIALIZABLE; CALL told(1)", "LOCK t; CALL saved()"],
  ["SET TRANSACTION ISOLATION LEVEL SERIALIZABLE; W; SHOW transaction_isolation"],
  ["BEGIN", "SET LOCAL work_mem = 99; SET TRANSACTION ISOLATION LEVEL SERIALIZABLE; W", "END"],
  ["BEGIN", "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE; SET TRANSACTION DEFERRABLE", "W", "END"],
  ["SET application_name = c; LOCK t; W; SELECT missing", "SHOW application_name"],
  ["LOCK t; LOCK one", "LOCK t; VACUUM", "LOCK t; DISCARD ALL", "LOCK missing; W"],
  ["LOCK t; W; INSERT INTO late VALUES (1), (1)", "SET TRANSACTION READ ONLY; W"],
  ["EXECUTE c", "DO 'BEGIN RAISE WARNING SQLSTATE ''57P01''; END'"],
  [
    "BEGIN; DO 'BEGIN RAISE NOTICE ''a''; COMMIT; END'; END",
    "END",
    "SELECT id, n FROM t ORDER BY n",
  ],
];

for (const [mode, settings] of rotatedRows(modes)) {
  stringTest(
    `${mode}: query strings get PostgreSQL's responses`,
    async () => {
      await withReplicas(
        2,
        { backend_clustering_mode: mode },
        async ({ pgpool, nodes }) => {
          await nodes[0]?.sql("CREATE DATABASE direct");
          const responses = [];
          for (const client of [
            await connect(nodes[0] as Postgres, "direct"),
            await connect(pgpool.tcp),
          ]) {
            await run(client, tables);
            let n = 0;
            const received = [];
            for (const strings of conversations) {
              const write = () => `INSERT INTO t (n) VALUES (${++n})`;
              for (const sql of strings)
                client.send(frame("Q", cString(sql.replaceAll(/\bW\b/g, write))));
              for (const sql of strings) {
                const frames = await client.until("Z");
                const { rows, tags, errors, status } = gatherResult(frames);
                const types = frames.map(({ type }) => type).join("");
                received.push({ sql, types, rows, tags, errors, status });
              }
            }
            responses.push(received);
          }
          expect(responses[1]).toEqual(responses[0]);
          await expectSame(nodes);
        },
        settings,
      );
    },
    120_000,
  );
}

stringTest(
  "snapshot_isolation: a transaction sees the commit for which its LOCK has waited",
  async () => {
    const [mode, settings] = modes[1];
    const body = async ({ pgpool, nodes }: TestCluster) => {
      await pgpool.sql(tables);
      const [writer, locker] = [await connect(pgpool.tcp), await connect(pgpool.tcp)];
      const statements = ["BEGIN", "LOCK one", "UPDATE one SET v = v * 2", "COMMIT"];
      const locking = statements.slice(1, 3).join("; ");
      for (const queries of [
        [statements.join("; ")],
        statements,
        [locking],
        ["BEGIN", locking, "END"],
      ]) {
        await run(writer, "BEGIN", "UPDATE one SET v = v + 1");
        const locked = run(locker, ...queries);
        await untilWaiting(nodes[0]);
        await run(writer, "COMMIT");
        await locked;
      }
      expect(await valuesOn(nodes, "TABLE one")).toEqual(["46", "46"]);
    };
    await withReplicas(2, { backend_clustering_mode: mode }, body, settings);
  },
  120_000,
);

stringTest(
  "a long INSERT with non-uniform rows gets the main node's timestamp, and a longer one is refused unless it needs none",
  async () => {
    await withReplicas(2, {}, async ({ pgpool, nodes }) => {
      await pgpool.sql(tables);
      const client = await connect(pgpool.tcp);
      const rows = (count: number) =>
        Array.from({ length: count }, (_, n) => (n % 2 ? `(${n}, NULL)` : `(-${n}, NULL::int)`));
      const insert = (count: number) => `INSERT INTO t (id, n) VALUES ${rows(count).join()}`;
      // Just over the 64 kB that pgpool usually parses: the planning time is quadratic in the rows.
      await run(client, insert(5500), block(insert(5500)));
      const sums = await valuesOn(nodes, "SELECT count(*) || ' ' || min(at) || max(at) FROM t");
      expect(sums).toEqual([expect.stringMatching(/^11000 /), sums[0]]);
      const manyTables = Array.from({ length: 2000 }, (_, n) => `INSERT INTO u${n} VALUES (1)`);
      expect(codesOf(await client.query(manyTables.join(";")))).toEqual(["42P01"]);
      expect(pgpool.log()).not.toContain("cannot analyse");
      const withTime = (time: string, count: number) =>
        insert(count)
          .replace("n)", "n, at)")
          .replaceAll(/(NULL(?:::int)?)\)/g, `$1, ${time})`);
      const script = `${"UPDATE one SET v = 2;".repeat(60_000)} SELECT 1`;
      for (const sql of [insert(80_000), insert(300_000), withTime("now()", 80_000), script])
        for (const protocol of ["query", "extended"] as const)
          expect(codesOf(await client[protocol](sql))).toEqual(["54000"]);
      await run(client, "TRUNCATE t", withTime("'2020-01-01'", 80_000));
      expect(await valuesOn(nodes, "SELECT count(*) FROM t")).toEqual(["80000", "80000"]);
    });
  },
  120_000,
);

stringTest(
  "a string that fails on the main node finds its prepared statement on the others too",
  async () => {
    await withReplicas(2, {}, async ({ pgpool }) => {
      await pgpool.sql(tables);
      const client = await connect(pgpool.tcp);
      for (const [sql, code] of [
        ["EXECUTE q; SELECT 1/0", "22012"],
        ["SAVEPOINT a; EXECUTE q; SELECT 1/0", "22012"],
        ["SELECT 1; PREPARE q AS SELECT 2", "42P05"],
      ] as const) {
        await run(client, "BEGIN", "UPDATE one SET v = 2", "PREPARE q AS SELECT 1");
        expect(codesOf(await client.query(sql))).toEqual([code]);
        await run(client, "ROLLBACK", "EXECUTE q", "DEALLOCATE q");
      }
    });
  },
  120_000,
);
