/** Native replication reads the catalogs once for transactions with one snapshot, and for a name that several schemas have. */

import { expect } from "bun:test";
import { eventually, testNeeding } from "../harness/harness.ts";
import { connect, run, sharedReplicas, valuesOn } from "../harness/replicated_fixture.ts";

const lookupsTest = await testNeeding("dist/pgpool", "postgres");
const withReplicas = sharedReplicas("x");

const table = "CREATE TABLE t (i int, a timestamptz)";
const insert = "INSERT INTO t (i) VALUES (1)";
const cases = {
  "REPEATABLE READ": [table, "BEGIN ISOLATION LEVEL REPEATABLE READ", "TABLE t", insert, "COMMIT"],
  "behind a CALL": [`${table}; CREATE PROCEDURE p() BEGIN ATOMIC END`, "CALL p()", insert],
  "two schemas": [`${table}; CREATE SCHEMA x CREATE TABLE t ()`, insert],
};

for (const [title, [definitions = "", ...statements]] of Object.entries(cases))
  lookupsTest(`${title}: columns are read again only when they have changed`, () =>
    withReplicas(async ({ pgpool, nodes }) => {
      await pgpool.sql(definitions);
      const logged = nodes[0]?.log().length;
      const client = await connect(pgpool.tcp);
      await client.during(async () => {
        await run(client, "SET log_statement = 'all'");
        for (const value of ["now()", "now() + '9 days'"]) {
          for (const node of nodes) await node.sql(`ALTER TABLE t ALTER a SET DEFAULT ${value}`);
          await run(client, ...statements, ...statements, ...statements);
        }
      });
      const log = nodes[0]?.log().slice(logged);
      // Once for each change, and again if the poll of the catalogs notices it.
      expect(log?.match(/execute .*pg_catalog\.pg_attrdef/g)?.length).toBeWithin(2, 5);
      expect(await valuesOn(nodes, "SELECT count(*) FROM t WHERE a > now()")).toEqual(["3", "3"]);
      const [first, second] = await valuesOn(nodes, "SELECT array_agg(a ORDER BY a) FROM t");
      expect(second).toBe(first);
    }),
  );

lookupsTest("an old snapshot does not mark a function read-only for other clients", () =>
  withReplicas(async ({ pgpool, nodes }) => {
    await pgpool.sql(`${table}; CREATE FUNCTION f() RETURNS int STABLE RETURN 1`);
    const client = await connect(pgpool.tcp);
    await client.during(async () => {
      await run(client, "BEGIN ISOLATION LEVEL REPEATABLE READ", "TABLE t");
      for (const node of nodes)
        await node.sql(
          `CREATE OR REPLACE FUNCTION f() RETURNS int LANGUAGE sql AS '${insert} RETURNING i'`,
        );
      await eventually(async () => {
        await run(client, "SELECT f() WHERE false");
        return (await pgpool.sql("PGPOOL EXPLAIN ROUTE SELECT f()")).length === nodes.length;
      });
      await run(client, "SELECT f() WHERE false", "COMMIT");
    });
    await pgpool.sql("SELECT f()");
    expect(await valuesOn(nodes, "SELECT count(*) FROM t")).toEqual(["1", "1"]);
  }),
);

lookupsTest("a function in the arguments of EXECUTE writes on all nodes", () =>
  withReplicas(async ({ pgpool, nodes }) => {
    await pgpool.sql("CREATE SEQUENCE s");
    const client = await connect(pgpool.tcp);
    await client.during(() =>
      run(client, "PREPARE q (int) AS SELECT $1", "EXECUTE q (nextval('s'))"),
    );
    expect(await valuesOn(nodes, "SELECT is_called FROM s")).toEqual(["t", "t"]);
  }),
);
