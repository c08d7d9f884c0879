/**
 * In native replication a statement that races with another client's commit leaves the nodes
 * consistent.
 */

import { expect } from "bun:test";
import { cString, frame, gatherResult, type RawClient, testNeeding } from "../harness/harness.ts";
import {
  codesOf,
  connect,
  run,
  sharedReplicas,
  untilWaiting,
  valuesOn,
} from "../harness/replicated_fixture.ts";

const raceTest = await testNeeding("dist/pgpool", "postgres");
const withReplicas = sharedReplicas();

const tables =
  "CREATE TABLE t (n int PRIMARY KEY); CREATE TABLE u (id serial PRIMARY KEY, n int); INSERT INTO t VALUES (1)";
const rowsOfU = "SELECT string_agg(id || ':' || n, ' ' ORDER BY id) FROM u";
const repeatable = "BEGIN ISOLATION LEVEL REPEATABLE READ";
const read = "SELECT n FROM t";

const zeros = (count: number) => new Uint8Array(count);
const extended = (sql: string) => [
  frame("P", cString(""), cString(sql), zeros(2)),
  frame("B", zeros(8)),
  frame("E", zeros(5)),
];

/** Sends the statements before one Sync. */
async function runTogether(client: RawClient, ...texts: readonly string[]) {
  client.send(...texts.flatMap(extended), frame("S"));
  expect(codesOf(gatherResult(await client.until("Z")))).toEqual([]);
}

const firstReads: Record<string, (client: RawClient) => Promise<void>> = {
  "a Query": (client) => run(client, repeatable, read),
  "a Query with a function": (client) => run(client, repeatable, "SELECT count(*) FROM t"),
  "a Query behind SET TRANSACTION": (client) =>
    run(client, "BEGIN", "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ", read),
  "a Query by the session's default": (client) =>
    run(client, "SET default_transaction_isolation = 'repeatable read'", "BEGIN", read),
  "a Query in a chained transaction": (client) =>
    run(client, repeatable, read, "COMMIT AND CHAIN", read),
  "a serializable Query": (client) => run(client, "BEGIN ISOLATION LEVEL SERIALIZABLE", read),
  "an Execute": async (client) => {
    await run(client, repeatable);
    await runTogether(client, read);
  },
  "a Parse": async (client) => {
    await run(client, repeatable);
    client.send(frame("P", cString(""), cString(read), zeros(2)), frame("S"));
    await client.until("Z");
  },
  "a Query that the server cannot decode": async (client) => {
    await run(client, repeatable, "SAVEPOINT a");
    client.send(frame("Q", Buffer.from("SELECT '\xff'\0", "latin1")));
    expect(codesOf(gatherResult(await client.until("Z")))).toEqual(["22021"]);
    await run(client, "ROLLBACK TO a");
  },
  "an Execute together with its BEGIN": (client) => runTogether(client, repeatable, read),
};

for (const [name, begin] of Object.entries(firstReads)) {
  raceTest(`a write uses the snapshot of its transaction's first read: ${name}`, () =>
    withReplicas(async ({ pgpool, nodes }) => {
      await pgpool.sql(tables);
      const client = await connect(pgpool.tcp);
      // The second round finds the tables known.
      for (const sum of ["1", "3"]) {
        await begin(client);
        await pgpool.sql("UPDATE t SET n = n + 1");
        await run(client, "INSERT INTO u (n) SELECT n FROM t", "COMMIT");
        expect(await valuesOn(nodes, "SELECT sum(n) FROM u")).toEqual([sum, sum]);
      }
      await client.terminate();
    }),
  );
}

raceTest("a read-only transaction takes its snapshot only where it reads", () =>
  withReplicas(async ({ pgpool, nodes }) => {
    await pgpool.sql(tables);
    const client = await connect(pgpool.tcp);
    await run(client, `${repeatable} READ ONLY`, read);
    const holders = `SELECT count(*) FROM pg_stat_activity WHERE backend_xmin IS NOT NULL AND state = 'idle in transaction'`;
    expect(await valuesOn(nodes, holders)).toEqual(["1", "0"]);
    await run(client, "COMMIT");
    await client.terminate();
  }),
);

for (const [name, at] of [
  ["the main node", 0],
  ["another node", 1],
] as const) {
  raceTest(`sequences match after ${name} has inserted more rows`, () =>
    withReplicas(async ({ pgpool, nodes }) => {
      await pgpool.sql(tables);
      await nodes[at]?.sql("INSERT INTO t VALUES (2)");
      const client = await connect(pgpool.tcp);
      expect(codesOf(await client.query("INSERT INTO u (n) SELECT n FROM t"))).toEqual(["XX001"]);
      await run(client, "INSERT INTO u (n) VALUES (7)");
      expect(await valuesOn(nodes, rowsOfU)).toEqual(["3:7", "3:7"]);
      await client.terminate();
    }),
  );

  raceTest(`sequences match after only ${name} has refused an INSERT`, () =>
    withReplicas(async ({ pgpool, nodes }) => {
      await pgpool.sql(tables);
      await nodes[at]?.sql("ALTER TABLE u ADD CHECK (n <> 1)");
      const client = await connect(pgpool.tcp);
      expect(codesOf(await client.query("INSERT INTO u (n) VALUES (1), (2)"))).toEqual(["XX000"]);
      await pgpool.sql("INSERT INTO u (n) VALUES (7)");
      expect(await valuesOn(nodes, rowsOfU)).toEqual(["3:7", "3:7"]);
    }),
  );
}

const insertIfMissing = "INSERT INTO t SELECT 2 WHERE NOT EXISTS (SELECT FROM t WHERE n = 2)";

for (const [status, before] of [
  ["I", []],
  ["E", ["BEGIN"]],
] as const) {
  raceTest(`the loser of a race for a key gets the main node's error, and status ${status}`, () =>
    withReplicas(async ({ pgpool, nodes }) => {
      await pgpool.sql(tables);
      const [winner, loser] = [await connect(pgpool.tcp), await connect(pgpool.tcp)];
      await run(winner, "BEGIN", insertIfMissing);
      await run(loser, ...before);
      const waiting = loser.query(insertIfMissing);
      await untilWaiting(nodes[0]);
      await run(winner, "COMMIT");
      const lost = await waiting;
      expect([codesOf(lost), lost.status]).toEqual([["23505"], status]);
      await run(loser, "ROLLBACK", "INSERT INTO t VALUES (3)");
      expect(await valuesOn(nodes, "SELECT sum(n) FROM t")).toEqual(["6", "6"]);
      for (const client of [winner, loser]) await client.terminate();
    }),
  );
}

for (const [sql, code] of [
  ["CREATE TABLE IF NOT EXISTS v (n int)", "23505"],
  ["CREATE INDEX IF NOT EXISTS i ON u (n)", "23505"],
  ["CREATE OR REPLACE FUNCTION f() RETURNS int RETURN 1", "23505"],
  ["GRANT SELECT ON t TO PUBLIC", "XX000"],
] as const) {
  raceTest(`the loser of a race gets the main node's error and continues: ${sql}`, () =>
    withReplicas(async ({ pgpool, nodes }) => {
      await pgpool.sql(tables);
      const [winner, loser] = [await connect(pgpool.tcp), await connect(pgpool.tcp)];
      await run(winner, "BEGIN", sql);
      const waiting = loser.extended(sql);
      await untilWaiting(nodes[0]);
      await run(winner, "COMMIT");
      expect((await waiting).errors).toMatchObject([{ S: "ERROR", C: code }]);
      await run(loser, sql, "INSERT INTO t VALUES (3)");
      expect(await valuesOn(nodes, "SELECT sum(n) FROM t")).toEqual(["4", "4"]);
      for (const client of [winner, loser]) await client.terminate();
    }),
  );
}

raceTest("a DO block that loses a race leaves no lock on the other node", () =>
  withReplicas(async ({ pgpool, nodes }) => {
    await pgpool.sql(tables);
    const [winner, loser] = [await connect(pgpool.tcp), await connect(pgpool.tcp)];
    await run(winner, "BEGIN", insertIfMissing);
    const waiting = loser.query(
      `DO $$BEGIN ${insertIfMissing}; PERFORM pg_advisory_lock(7); END$$`,
    );
    await untilWaiting(nodes[0]);
    await run(winner, "COMMIT");
    expect((await waiting).errors).toMatchObject([{ S: "FATAL" }]);
    await run(winner, "SELECT pg_advisory_lock(7)");
    await winner.terminate();
  }),
);
