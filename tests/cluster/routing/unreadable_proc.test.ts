/**
 * pgpool's internal queries do not fail the statements of a user who may not read pg_proc, or other
 * catalogs.
 */

import { expect } from "bun:test";
import {
  bind,
  execute,
  gatherResult,
  parse,
  RawClient,
  superuser,
  sync,
  testNeeding,
  withCluster,
} from "../harness/harness.ts";
import { codesOf, run, valuesOn, withReplicas } from "../harness/replicated_fixture.ts";

const procTest = await testNeeding("dist/pgpool", "postgres");

const definitions = `CREATE ROLE app LOGIN; CREATE TABLE t (i serial);
  CREATE VIEW next AS SELECT nextval('t_i_seq'); GRANT ALL ON t, next, t_i_seq TO app;
  CREATE PROCEDURE commits() LANGUAGE plpgsql AS 'BEGIN INSERT INTO t VALUES (2); COMMIT; END'`;
const revoke = "REVOKE SELECT ON pg_proc FROM PUBLIC";
const app = { user: "app", database: "test" };

procTest("with a standby such a user reads tables there, and views on the primary", async () => {
  const postgres = { settings: { log_statement: "all" } };
  const pgpool = { config: { backend_weight0: 0 } };
  await withCluster({ standbys: 1, postgres, pgpool }, async ({ pgpool, primary, standbys }) => {
    await pgpool.sql(definitions);
    for (const sql of ["SELECT abs(1)", "SELECT sign(1)"]) await pgpool.sql(sql);
    expect(primary.log().match(/execute .*has_table_privilege/g)).toHaveLength(1);
    await pgpool.sql(revoke);
    await standbys[0]?.catchUpWith(primary);
    // pgpool learns of the REVOKE when this session's catalog query fails.
    await pgpool.sessionAllNodes(app, async (first) => {
      expect(codesOf(await first.query("TABLE t"))).toEqual([]);
    });
    const client = await pgpool.loginAllNodes(app);
    await client.during(async () => {
      await run(client, "BEGIN", "TABLE t LIMIT 7", "COMMIT");
      await run(client, "TABLE next", "SELECT nextval('t_i_seq')");
      await run(client, "INSERT INTO t VALUES (floor(1))", "SELECT 1");
    });
    expect(standbys[0]?.log()).toContain("TABLE t LIMIT 7");
    await pgpool.sql("SELECT ceil(1)");
  });
});

procTest("the privilege is that of the session's current role", async () => {
  const postgres = { settings: { log_statement: "all" } };
  const pgpool = { config: { backend_weight0: 0 } };
  await withCluster({ standbys: 1, postgres, pgpool }, async ({ pgpool, primary, standbys }) => {
    await pgpool.sql(`${definitions}; ${revoke}`);
    await standbys[0]?.catchUpWith(primary);
    const client = await pgpool.loginAllNodes({ ...app, user: superuser });
    await client.during(async () => {
      await run(client, "SELECT abs(1)", "SET ROLE app", "SELECT sign(1)");
      await run(client, "RESET ROLE", "SELECT floor(1)");
      await run(client, "BEGIN", "SET LOCAL ROLE app", "SELECT ceil(1)", "COMMIT");
      await run(client, "SELECT round(1)");
    });
    for (const sql of ["SELECT floor(1)", "SELECT round(1)"])
      expect(standbys[0]?.log()).toContain(sql);
  });
});

const hidden = ["pg_depend", "ALL TABLES IN SCHEMA pg_catalog"];
const configs = [{}, { memory_cache_enabled: true, read_consistency: "global" }];

for (const config of configs) {
  procTest(
    `a user without other catalogs reads on the primary, with ${JSON.stringify(config)}`,
    async () => {
      const pgpool = { config: { backend_weight0: 0, ...config } };
      await withCluster({ standbys: 1, pgpool }, async ({ pgpool, primary, standbys }) => {
        await pgpool.sql(definitions);
        for (const catalogs of hidden) {
          await pgpool.sql(`REVOKE SELECT ON ${catalogs} FROM PUBLIC`);
          await standbys[0]?.catchUpWith(primary);
          // pgpool may learn of the REVOKE by an error.
          await RawClient.session(pgpool.tcp, app, (client) => client.query("SELECT sign(1)"));
          await RawClient.session(pgpool.tcp, app, async (client) => {
            await run(client, "BEGIN", "SELECT abs(1)", "TABLE t", "COMMIT", "TABLE next");
            await run(client, "INSERT INTO t DEFAULT VALUES", "TABLE t", "SELECT count(*) FROM t");
            await run(client, "SET work_mem = '7MB'", "CREATE TEMP TABLE own AS SELECT 1 AS n");
            const sql = "SELECT n, current_setting('work_mem') AS memory FROM own";
            expect(await client.rows(sql)).toEqual([{ n: "1", memory: "7MB" }]);
            expect(await client.rows("PGPOOL EXPLAIN ROUTE TABLE t")).toMatchObject([
              { reason: "unreadable_catalogs", looked_up: "table t: unknown" },
            ]);
          });
        }
      });
    },
  );
}

procTest("the query cache and read_consistency fail no read of such a user", async () => {
  const config = { backend_weight0: 0, memory_cache_enabled: true, read_consistency: "global" };
  await withCluster({ standbys: 1, pgpool: { config } }, async ({ pgpool, primary, standbys }) => {
    await pgpool.sql(`${definitions}; ${revoke}`);
    await standbys[0]?.catchUpWith(primary);
    await RawClient.session(pgpool.tcp, app, async (client) => {
      // pgpool may learn of the REVOKE by an error.
      await client.query("SELECT now()");
      await run(client, "SELECT now()", "BEGIN", "SELECT abs(i) FROM t", "COMMIT");
      for (const count of ["1", "2"]) {
        await run(client, "INSERT INTO t DEFAULT VALUES");
        expect(await client.rows("SELECT count(*) FROM t")).toEqual([{ count }]);
        expect(await client.rows("SELECT i FROM t")).toHaveLength(Number(count));
      }
    });
  });
});

procTest("in native replication such a user calls functions and procedures", () =>
  withReplicas(2, { write_function_list: "nextval" }, async ({ pgpool, nodes }) => {
    await pgpool.sql(`${definitions}; ${revoke}`);
    await RawClient.session(pgpool.tcp, app, async (client) => {
      const statements = ["DO 'BEGIN INSERT INTO t VALUES (1); END'", "CALL commits()"];
      client.send(...statements.flatMap((sql) => [parse("", sql), bind(""), execute()]), sync);
      expect(codesOf(gatherResult(await client.until("Z")))).toEqual([]);
    });
    await RawClient.session(pgpool.tcp, app, (client) =>
      run(client, "BEGIN", "SELECT count(*) FROM t", "SELECT nextval('t_i_seq')", "COMMIT"),
    );
    expect(await valuesOn(nodes, "SELECT sum(i) FROM t")).toEqual(["3", "3"]);
    expect(await valuesOn(nodes, "SELECT is_called FROM t_i_seq")).toEqual(["t", "t"]);
  }),
);
