/**
 * Native replication of a client that repeats one transaction, until its statements hit the query
 * pattern cache.
 */

import { expect } from "bun:test";
import { RawClient, superuser, testNeeding } from "../harness/harness.ts";
import { valuesOn, withReplicas } from "../harness/replicated_fixture.ts";

const knownTest = await testNeeding("dist/pgpool", "postgres");
const login = { user: superuser, database: "test" };

const ROUNDS = 30;
const DUE = "2020-03-04 05:06:07+00";
const insertOf = (n: number, due: string) =>
  `INSERT INTO history (n, word, due, at) VALUES (${n}, '${"é".repeat(n % 3)}', '${due}'::timestamptz, CURRENT_TIMESTAMP)`;

knownTest(
  "all servers store each transaction's timestamp, and each statement is counted",
  async () => {
    await withReplicas(2, {}, async ({ pgpool, nodes }) => {
      await pgpool.sql("CREATE TABLE total AS SELECT 0 AS n");
      await pgpool.sql(
        "CREATE TABLE history (n int, word text, due timestamptz, at timestamptz, added timestamptz)",
      );
      const client = await RawClient.login(pgpool.tcp, login, 30_000);
      await client.rows("SET TimeZone = 'Asia/Kathmandu'");
      await client.rows("SET DateStyle = German");

      // A trigger records when the transaction began on each server.
      const stamp = "'BEGIN INSERT INTO begun VALUES (NEW.n, now()); RETURN NEW; END'";
      for (const node of nodes) {
        await node.sql("CREATE TABLE begun (n int, at timestamptz)");
        await node.sql(`CREATE FUNCTION stamp() RETURNS trigger LANGUAGE plpgsql AS ${stamp}`);
        await node.sql(
          "CREATE TRIGGER s AFTER INSERT ON history FOR EACH ROW EXECUTE FUNCTION stamp()",
        );
      }

      let n = 0;
      const insertInTransaction = async (due = DUE) => {
        await client.rows("BEGIN");
        await client.rows(`UPDATE total SET n = ${++n}`);
        expect(await client.rows("SELECT n FROM total")).toEqual([{ n: String(n) }]);
        await client.rows(insertOf(n, due));
      };
      const repeat = async (times: number, due = DUE) => {
        for (let round = 0; round < times; round++) {
          await insertInTransaction(due);
          await client.rows("COMMIT");
        }
      };
      const expectEqualNodes = async () => {
        const [first, second] = await valuesOn(
          nodes,
          "SELECT json_agg(h ORDER BY n) FROM history h",
        );
        expect(JSON.parse(first ?? "[]")).toHaveLength(n);
        expect(second).toBe(first ?? null);
      };
      const countsWhere = (condition: string) =>
        valuesOn(nodes, `SELECT count(*) FROM history WHERE ${condition}`);
      const lastStatements = async () =>
        (await pgpool.show("pool_pools")).map(({ statement }) => statement);

      const before = await pgpool.show("pool_backend_stats");
      await repeat(ROUNDS - 1);
      await insertInTransaction();
      const last = insertOf(ROUNDS, DUE);
      expect((await lastStatements()).filter((sql) => sql === last)).toHaveLength(2);
      await client.rows("COMMIT");
      expect((await lastStatements()).filter((sql) => sql === "COMMIT")).toHaveLength(2);
      const after = await pgpool.show("pool_backend_stats");
      const grown = (column: string) =>
        nodes.map((_, id) => Number(after[id]?.[column]) - Number(before[id]?.[column]));
      expect(["insert_cnt", "update_cnt", "select_cnt", "other_cnt"].map(grown)).toEqual([
        [ROUNDS, ROUNDS],
        [ROUNDS, ROUNDS],
        [ROUNDS, 0],
        [2 * ROUNDS, 2 * ROUNDS],
      ]);
      await expectEqualNodes();
      const [begun] = await valuesOn(
        nodes,
        "SELECT count(*) FROM history JOIN begun USING (n, at)",
      );
      expect(begun).toBe(String(ROUNDS));

      await repeat(1, "now");
      await expectEqualNodes();
      expect(await countsWhere("due = at")).toEqual(["1", "1"]);

      await repeat(5);
      await pgpool.sql("ALTER TABLE history ALTER added SET DEFAULT now()");
      await repeat(5);
      await expectEqualNodes();
      expect(await countsWhere("added = at")).toEqual(["5", "5"]);

      // The default may also change between the first statements of a transaction and its INSERT.
      await pgpool.sql("ALTER TABLE history ALTER added DROP DEFAULT");
      await repeat(5);
      await client.rows("BEGIN");
      await client.rows(`UPDATE total SET n = ${++n}`);
      await pgpool.sql("ALTER TABLE history ALTER added SET DEFAULT now()");
      await client.rows(insertOf(n, DUE));
      await client.rows("COMMIT");
      await expectEqualNodes();
      expect(await countsWhere("added = at")).toEqual(["6", "6"]);
      await client.terminate();
    });
  },
);
