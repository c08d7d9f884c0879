/** Defaults that each node would compute differently, in replication modes. */
import { expect } from "bun:test";
import type { TestCluster } from "../harness/failover_fixture.ts";
import {
  bind,
  execute,
  gatherResult,
  parse,
  type RawClient,
  sync,
  testNeeding,
} from "../harness/harness.ts";
import { describeStatement } from "../harness/messages.ts";
import { codesOf, connect, run, valuesOn, withReplicas } from "../harness/replicated_fixture.ts";

const nativeTest = await testNeeding("dist/pgpool", "postgres");

function defaultsTest(
  title: string,
  body: (client: RawClient, testCluster: TestCluster) => Promise<void>,
): void {
  const runScenario = async (testCluster: TestCluster) =>
    (await connect(testCluster.pgpool.tcp)).during((client) => body(client, testCluster));
  nativeTest(title, () => withReplicas(2, {}, runScenario), 60_000);
}

/** Expects the same rows on both nodes, and returns the value of `sql` there. */
async function valueOnBoth({ nodes }: TestCluster, table: string, sql: string) {
  const rows = `SELECT md5(string_agg(t::text, ' ' ORDER BY t::text)) FROM ${table} t`;
  const [first, second] = await valuesOn(nodes, rows);
  expect(second).toBe(first ?? null);
  return nodes[0]?.value(`SELECT ${sql} FROM ${table}`);
}

defaultsTest(
  "a default gets the type of its column as in an INSERT",
  async (client, testCluster) => {
    await run(
      client,
      "CREATE DOMAIN seconds AS bigint DEFAULT extract(epoch FROM now())",
      "CREATE TABLE t (n int, a bigint DEFAULT extract(epoch FROM now()), b int DEFAULT date_part('epoch', now()), c seconds)",
      "INSERT INTO t (n) VALUES (1)",
      "INSERT INTO t (n) SELECT 2",
      "CREATE TABLE short (n int, year varchar(2) DEFAULT to_char(now(), 'YYYY'))",
    );
    expect(await valueOnBoth(testCluster, "t", "count(*) FILTER (WHERE a = b AND b = c)")).toBe(
      "2",
    );
    for (const source of ["VALUES (1)", "VALUES (1) LIMIT 1", "SELECT 1"])
      expect(codesOf(await client.query(`INSERT INTO short (n) ${source}`))).toEqual(["22001"]);
  },
);

defaultsTest("VALUES within a query gets the defaults", async (client, testCluster) => {
  const sources = ["VALUES (1) ORDER BY 1", "VALUES (1) LIMIT 1", "VALUES (1) UNION VALUES (1)"];
  await run(client, "CREATE TABLE t (n int, at timestamptz DEFAULT clock_timestamp())");
  await run(client, ...sources.map((source) => `INSERT INTO t (n) ${source}`));
  expect(await valueOnBoth(testCluster, "t", "count(at)")).toBe("3");
});

defaultsTest("each Bind of a parsed EXECUTE has its own timestamp", async (client, testCluster) => {
  await run(
    client,
    "CREATE TABLE t (n int, at timestamptz DEFAULT now())",
    "PREPARE p AS INSERT INTO t (n) VALUES (1)",
  );
  for (const before of [[parse("e", "EXECUTE p")], [], [describeStatement("e")]]) {
    client.send(...before, bind("e"), execute(), sync);
    expect(gatherResult(await client.until("Z")).errors).toEqual([]);
  }
  expect(await valueOnBoth(testCluster, "t", "count(DISTINCT at)")).toBe("3");
});

defaultsTest(
  "an INSERT has the defaults that its query string has created",
  async (client, testCluster) => {
    const migration = (table: string) =>
      `CREATE TABLE ${table} (n int, at timestamptz DEFAULT now()); INSERT INTO ${table} (n) VALUES (1);
     ALTER TABLE ${table} ADD other timestamptz; ALTER TABLE ${table} ALTER other SET DEFAULT now();
     INSERT INTO ${table} (n) VALUES (2)`;
    await run(client, migration("a"), `BEGIN; ${migration("b")}; COMMIT`, "BEGIN");
    await run(client, migration("c"), `SAVEPOINT s; ${migration("d")}; RELEASE s`, "COMMIT");
    for (const table of "abcd")
      expect(await valueOnBoth(testCluster, table, "count(other)")).toBe("1");

    const failed = await client.query(`${migration("e")}; SELECT missing`);
    expect([codesOf(failed), failed.status]).toEqual([["42703"], "I"]);
    expect(await valuesOn(testCluster.nodes, "SELECT to_regclass('e')")).toEqual([null, null]);

    await run(
      client,
      "CREATE SCHEMA s; CREATE TABLE s.a (n int, at timestamptz DEFAULT '2001-01-01')",
      "SET search_path = s; INSERT INTO a (n) VALUES (1); RESET search_path",
    );
    expect(await valueOnBoth(testCluster, "s.a", "extract(year FROM at)")).toBe("2001");
  },
);
