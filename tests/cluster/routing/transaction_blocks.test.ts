/** Transactions and their locks with a standby, and a standby that stops responding. */

import { describe, expect, test } from "bun:test";
import { rotatedRows } from "../../runs.ts";
import { eventually, type RawClient } from "../harness/harness.ts";
import { maintenanceFixture } from "../harness/maintenance_fixture.ts";
import { bind, describeStatement, execute, flush, parse, sync } from "../harness/messages.ts";
import { gatherResult } from "../harness/raw_client.ts";

const withFixture = maintenanceFixture();
const read = "SELECT current_setting('port')";
const portOf = async (client: RawClient) => Number((await client.query(read)).rows[0]?.[0]);

/** A login can skip a slow standby. */
const connectTo = (port: number, connect: () => Promise<RawClient>) =>
  eventually(async () => {
    const client = await connect();
    const found = await portOf(client);
    if (found === port) return client;
    client.destroy();
    throw new Error(`the client reads from port ${found}`);
  });

describe.each(rotatedRows(["session", "transaction"]))("%s pooling", (pool_mode) => {
  const config = { pool_mode, backend_weight0: 0 };
  const readOnly = { ...config, load_balance_transactions: "read_only" };
  const setReadOnly = "SET TRANSACTION READ ONLY";
  const setDefault = "SET SESSION CHARACTERISTICS AS TRANSACTION";
  const blocks = [
    ["primary", "BEGIN"],
    ["primary", "BEGIN", "COMMIT AND CHAIN"],
    ["primary", "BEGIN", "SAVEPOINT a", "ROLLBACK TO a"],
    ["primary", "BEGIN", "SET LOCAL work_mem = '5MB'", setReadOnly],

    ["primary", "BEGIN ISOLATION LEVEL SERIALIZABLE", setReadOnly],
    ["standby", "BEGIN READ ONLY"],
    ["standby", "BEGIN", setReadOnly],
    ["standby", "BEGIN", setReadOnly, "SET LOCAL work_mem = '5MB'"],
    ["standby", "BEGIN", "SET TRANSACTION ISOLATION LEVEL READ COMMITTED, READ ONLY"],
    ["primary", "BEGIN", "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ, READ ONLY"],
    ["primary", "BEGIN READ ONLY", "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ"],
    ["standby", `${setDefault} READ ONLY`, "BEGIN"],
    ["primary", "BEGIN READ WRITE"],
    ["primary", "RESET default_transaction_read_only", "BEGIN"],
  ] as const;

  test(
    "a block that has locked a table on the primary cannot deadlock unnoticed with a migration",
    withFixture({ ...config, load_balance_transactions: "all" }, async (fixture) => {
      const { primary, standby, connect } = fixture;
      const client = await connectTo(standby.port, connect);
      await client.rows(`CREATE TABLE locked_${pool_mode} AS SELECT 1`);
      await standby.catchUpWith(primary);
      // Repeated requests take the fast path.
      for (const protocol of ["query", "query", "query", "extended", "extended"] as const) {
        await client[protocol]("BEGIN");
        expect((await client[protocol](`SELECT now() FROM locked_${pool_mode}`)).errors).toEqual(
          [],
        );
        expect((await client[protocol](read)).rows).toEqual([[`${primary.port}`]]);
        await client[protocol]("COMMIT");
        // Reads use the primary until pgpool has seen the new table.
        await eventually(async () => {
          await client[protocol]("BEGIN");
          await client[protocol]("SELECT now()");
          const { rows } = await client[protocol](read);
          await client[protocol]("COMMIT");
          return rows[0]?.[0] === `${standby.port}`;
        });
      }
    }),
  );

  test(
    "load_balance_transactions = read_only balances only read-only blocks",
    withFixture(readOnly, async (fixture) => {
      const { primary, standby, connect, user } = fixture;
      const client = await connectTo(standby.port, connect);
      const open = `SELECT count(*) FROM pg_stat_activity WHERE usename = '${user}' AND state = 'idle in transaction'`;
      for (const protocol of ["query", "extended"] as const) {
        for (const [role, ...statements] of blocks) {
          const what = `${protocol}: ${statements.join("; ")}`;
          for (const sql of statements)
            expect(await client[protocol](sql), what).toMatchObject({ errors: [], notices: [] });
          expect((await client[protocol](read)).rows, what).toEqual([[`${fixture[role].port}`]]);
          expect(await standby.value(open), what).toBe(role === "standby" ? "1" : "0");
          expect(await client[protocol]("COMMIT"), what).toMatchObject({
            notices: [],
            status: "I",
          });
          expect(await portOf(client), what).toBe(standby.port);
        }
      }
      await client.rows("BEGIN");
      expect(await client.rows(`PGPOOL EXPLAIN ROUTE ${read}`)).toMatchObject([
        { reason: "read_write_transaction", rule: "load_balance_transactions = read_only" },
      ]);
      await client.rows(setReadOnly);
      expect(await client.rows(`PGPOOL EXPLAIN ROUTE ${read}`)).toMatchObject([
        { role: "standby" },
      ]);
      await client.rows("COMMIT; BEGIN");
      expect(await portOf(client)).toBe(primary.port);
      for (const sql of ["COMMIT", "BEGIN", "SET work_mem = '7MB'", "COMMIT"])
        await client.rows(sql);
      expect((await client.query("SELECT current_setting('work_mem')")).rows).toEqual([["7MB"]]);

      const parameters = { default_transaction_read_only: "on" };
      const reporter = await connectTo(standby.port, () => connect({ parameters }));
      await reporter.rows("BEGIN");
      expect(await portOf(reporter)).toBe(standby.port);
    }),
  );

  test(
    "a client never waits for its own lock on the standby",
    withFixture(config, async ({ primary, standby, connect, user: table }) => {
      await primary.sql(`
        CREATE FUNCTION ${table}_lock() RETURNS int LANGUAGE plpgsql AS 'BEGIN LOCK ${table}; RETURN 1; END';
        CREATE TABLE ${table}_log (n int DEFAULT ${table}_lock());
        GRANT ALL ON ${table}_log TO ${table}`);
      // A commit flushes the WAL record of a lock.
      const replay = async () => {
        await primary.sql(`COMMENT ON FUNCTION ${table}_lock IS 'flush'`);
        await standby.catchUpWith(primary);
      };
      const select = `SELECT count(*) FROM ${table}`;
      const client = await connectTo(standby.port, connect);
      const request = async (...messages: Buffer[]) => {
        client.send(...messages, sync);
        return gatherResult(await client.until("Z"));
      };
      const prepares = [
        () => request(parse("s", select)),
        () => client.query(`PREPARE s AS ${select}`),
      ];
      const uses = [
        () => request(bind("s"), execute()),
        () => request(describeStatement("s")),
        () => client.query("EXECUTE s"),
      ];
      const locks = [
        `TRUNCATE ${table}`,
        `SELECT ${table}_lock()`,
        `INSERT INTO ${table}_log DEFAULT VALUES`,
      ];
      for (const lock of locks) {
        for (const prepare of prepares) {
          for (const use of [...uses, ...prepares]) {
            await replay();
            expect((await prepare()).errors).toEqual([]);
            for (const sql of ["BEGIN", lock]) await client.rows(sql);
            await replay();
            const codes = (await use()).errors.map(({ C }) => C);
            expect(codes, `${lock}: ${prepare}, ${use}`).toEqual(
              uses.includes(use) ? [] : ["42P05"],
            );
            for (const sql of ["ROLLBACK", "DEALLOCATE s"]) await client.rows(sql);
          }
        }
      }

      // An implicit transaction holds its locks until the Sync.
      await replay();
      await request(parse("s", select));
      client.send(parse("", `TRUNCATE ${table}`), bind(""), execute(), flush);
      await client.until("C");
      await replay();
      expect((await request(bind("s"), execute())).rows).toEqual([["0"]]);

      await client.rows("BEGIN READ ONLY");
      expect(await portOf(client)).toBe(standby.port);
      await client.rows(`LOCK ${table}`);
      await replay();
      expect((await client.query(select)).rows).toEqual([["0"]]);
    }),
  );

  const neverDetached = {
    ...config,
    workers: pool_mode === "transaction" ? 2 : 1,
    backend_flag0: "DISALLOW_TO_FAILOVER",
    backend_flag1: "DISALLOW_TO_FAILOVER",
    health_check_period: 1,
    health_check_timeout: 2,
    health_check_max_retries: 0,
  };

  test(
    "a standby that cannot be detached gets no reads while it fails health checks",
    withFixture(neverDetached, async ({ primary, standby, pgpool, connect, user }) => {
      const clients = [
        await connectTo(standby.port, connect),
        await connectTo(standby.port, connect),
      ];
      const backends = await standby.sql(
        `SELECT pid FROM pg_stat_activity WHERE usename = '${user}'`,
      );
      const signalBackends = (signal: NodeJS.Signals) => {
        for (const { pid } of backends) process.kill(Number(pid), signal);
      };
      standby.suspend();
      try {
        signalBackends("SIGSTOP");
        expect(await Promise.all(clients.map(portOf))).toEqual([primary.port, primary.port]);
        const late = await connect();
        expect(await portOf(late)).toBe(primary.port);
        expect((await late.rows("SHOW pool_nodes"))[1]).toMatchObject({ status: "up" });
      } finally {
        standby.continue();
        signalBackends("SIGCONT");
      }
      await connectTo(standby.port, connect);
      if (pool_mode === "transaction")
        for (const client of clients)
          await eventually(async () => (await portOf(client)) === standby.port);
      expect(pgpool.log().match(/hot_standby_feedback is off on node 1/g)).toHaveLength(1);
    }),
  );
});
