/** In replication modes, only the main node knows what SERIALIZABLE transactions have read. */

import { expect } from "bun:test";
import { type Postgres, testNeeding } from "../harness/harness.ts";
import {
  codesOf,
  connect,
  run,
  untilWaiting,
  valuesOn,
  withReplicas,
} from "../harness/replicated_fixture.ts";

const serializableTest = await testNeeding("dist/pgpool", "postgres");

const level = "ISOLATION LEVEL SERIALIZABLE";
/** The ways in which a client begins such a transaction, with its database. */
const variants: readonly (readonly [database: string, ...statements: string[]])[] = [
  ["test", `BEGIN ${level}`],
  ["test", "BEGIN", `SET TRANSACTION ${level}`],
  ["test", `BEGIN; SET TRANSACTION ${level}`],
  ["test", `SET SESSION CHARACTERISTICS AS TRANSACTION ${level}`, "BEGIN"],
  ["strict", "BEGIN"],
];

for (const mode of ["native_replication", "snapshot_isolation"]) {
  serializableTest(
    `in ${mode} the COMMIT of a write skew fails on all nodes, and the session continues`,
    async () => {
      await withReplicas(2, { backend_clustering_mode: mode }, async ({ pgpool, nodes }) => {
        await pgpool.sql("CREATE DATABASE strict");
        await pgpool.sql("ALTER DATABASE strict SET default_transaction_isolation = serializable");
        for (const database of ["test", "strict"])
          await pgpool.sql("CREATE TABLE t (n int)", database);
        for (const [database, ...begin] of variants) {
          const winner = await connect(pgpool.tcp, database);
          const loser = await connect(pgpool.tcp, database);
          // The second round is that of a client which repeats its statements.
          for (const round of [1, 2]) {
            for (const client of [winner, loser]) await run(client, ...begin, "SELECT * FROM t");
            await run(winner, "INSERT INTO t VALUES (1)");
            await run(loser, "INSERT INTO t VALUES (2)");
            await run(winner, "COMMIT");
            const received = await (round === 1 ? loser.extended("COMMIT") : loser.query("COMMIT"));
            expect([begin, codesOf(received), received.status]).toEqual([begin, ["40001"], "I"]);
          }
          const sums = nodes.map((node) => node.value("SELECT sum(n) FROM t", database));
          expect(await Promise.all(sums)).toEqual(["2", "2"]);
          await run(loser, "DELETE FROM t");
          for (const client of [winner, loser]) await client.terminate();
        }
        expect(await valuesOn(nodes, "SELECT count(*) FROM t")).toEqual(["0", "0"]);
      });
    },
    60_000,
  );
}

const byDefault = "SET default_transaction_isolation = serializable";
const characteristics = "SET SESSION CHARACTERISTICS AS TRANSACTION";
/** What a session has run before a transaction, and whether that transaction is SERIALIZABLE. */
const histories: readonly (readonly [isSerializable: boolean, ...statements: string[]])[] = [
  [false, `BEGIN ${level}`, "SELECT * FROM t", "COMMIT"],
  [false, byDefault, "BEGIN", "SELECT * FROM t", "COMMIT", "DISCARD ALL"],
  [false, byDefault, "RESET ALL"],
  [false, byDefault, "RESET default_transaction_isolation"],
  [false, `${characteristics} ${level}`, `${characteristics} ISOLATION LEVEL READ COMMITTED`],
  [true, `${characteristics} ${level}`, `${characteristics} READ WRITE`],
  [true, byDefault, "BEGIN", "RESET ALL", "ROLLBACK"],
  [true, `RESET ALL; ${byDefault}`],
];

serializableTest(
  "the main node commits last again when a session has left SERIALIZABLE",
  async () => {
    await withReplicas(2, {}, async ({ pgpool, nodes }) => {
      const [main, other] = nodes as [Postgres, Postgres];
      await pgpool.sql(`CREATE TABLE t (n int);
        CREATE FUNCTION waits() RETURNS trigger LANGUAGE plpgsql
          AS 'BEGIN PERFORM pg_advisory_xact_lock(1); RETURN NULL; END';
        CREATE CONSTRAINT TRIGGER waits AFTER INSERT ON t INITIALLY DEFERRED
          FOR EACH ROW EXECUTE PROCEDURE waits()`);
      const holder = await connect({ host: other.host, port: other.port });
      for (const [n, [isSerializable, ...history]] of histories.entries()) {
        const client = await connect(pgpool.tcp);
        for (const sql of history) {
          const received = await (sql.includes(";") ? client.query(sql) : client.extended(sql));
          expect(codesOf(received)).toEqual([]);
        }
        await run(holder, "SELECT pg_advisory_lock(1)");
        const committed = run(client, "BEGIN", `INSERT INTO t VALUES (${n})`, "COMMIT");
        await untilWaiting(other);
        const onMain = await main.value(`SELECT count(*) FROM t WHERE n = ${n}`);
        await run(holder, "SELECT pg_advisory_unlock(1)");
        await committed;
        expect([history, onMain]).toEqual([history, isSerializable ? "1" : "0"]);
        await client.terminate();
      }
    });
  },
  60_000,
);
