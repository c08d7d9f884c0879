/** Snapshot isolation prevents the divergence that native replication allows. */

import { expect } from "bun:test";
import type { TestCluster } from "../harness/failover_fixture.ts";
import {
  cString,
  eventually,
  frame,
  type Postgres,
  RawClient,
  superuser,
  testNeeding,
} from "../harness/harness.ts";
import { bind, execute, parse, sync } from "../harness/messages.ts";
import { gatherResult } from "../harness/raw_client.ts";
import {
  codesOf,
  run,
  untilWaiting,
  valuesOn,
  withReplicas,
} from "../harness/replicated_fixture.ts";

const snapshotTest = await testNeeding("dist/pgpool", "postgres");
const login = { user: superuser, database: "test" };
const settings = { default_transaction_isolation: "repeatable read", deadlock_timeout: "50ms" };
const mode = (name: string) => ({ backend_clustering_mode: name });

const connect = ({ pgpool }: TestCluster) => RawClient.login(pgpool.tcp, login, 30_000);

/** COMMIT waits on the main node, when the other node has committed, for whoever holds this lock. */
const slowCommit = `
  CREATE FUNCTION wait() RETURNS trigger LANGUAGE plpgsql AS
    'BEGIN PERFORM pg_advisory_xact_lock(1); RETURN NULL; END';
  CREATE CONSTRAINT TRIGGER slow AFTER UPDATE ON t DEFERRABLE INITIALLY DEFERRED
    FOR EACH ROW EXECUTE FUNCTION wait();
`;

snapshotTest(
  "no transaction sees another on one node and not on the other",
  async () => {
    const rows = [
      ["native_replication", ["0", "1"]],
      ["snapshot_isolation", ["1", "1"]],
    ] as const;
    for (const [name, copied] of rows) {
      const body = async (testCluster: TestCluster) => {
        const { nodes, pgpool } = testCluster;
        const [main] = nodes;
        if (main === undefined) throw new Error("no main node");
        await pgpool.sql("CREATE TABLE t (v int)");
        await pgpool.sql("CREATE TABLE copy (v int)");
        await pgpool.sql("INSERT INTO t VALUES (0)");
        await main.sql(slowCommit);
        const holder = await RawClient.login({ host: main.host, port: main.port }, login);
        await holder.rows("SELECT pg_advisory_lock(1)");
        const writer = await connect(testCluster);
        const reader = await connect(testCluster);
        await writer.query("BEGIN");
        await writer.query("UPDATE t SET v = 1");
        writer.send(frame("Q", cString("COMMIT")));
        await eventually(
          async () => await nodes[1]?.value("SELECT v FROM t"),
          (v) => v === "1",
        );
        const copying = reader.query("INSERT INTO copy SELECT v FROM t");
        // Snapshot isolation lets it begin when the commit is over; what did not would be done by then.
        if (name === "native_replication") await copying;
        await holder.rows("SELECT pg_advisory_unlock(1) FROM pg_sleep(1)");
        expect((await copying).tags).toEqual(["INSERT 0 1"]);
        await writer.until("Z");
        expect(await valuesOn(nodes, "SELECT v FROM copy")).toEqual([...copied]);
      };
      await withReplicas(2, mode(name), body, settings);
    }
  },
  120_000,
);

snapshotTest(
  "a function writes on all nodes when READ ONLY has ended with its savepoint",
  async () => {
    const body = async (testCluster: TestCluster) => {
      const client = await connect(testCluster);
      await run(
        client,
        "CREATE TABLE t (v int)",
        "CREATE FUNCTION put(v int) RETURNS int LANGUAGE sql AS 'INSERT INTO t VALUES (v) RETURNING v'",
      );
      const [set, read] = ["SET TRANSACTION READ ONLY", "SELECT count(*) FROM t"];
      const variants = [
        ["SAVEPOINT a", set, read, "ROLLBACK TO a"],
        ["SAVEPOINT a", set, read, "RELEASE a"],
        [`SAVEPOINT a; ${set}; ${read}; RELEASE a`],
        [read, "SAVEPOINT a", "ROLLBACK TO a", set, "ROLLBACK TO a"],
      ];
      for (const [v, variant] of variants.entries())
        await run(client, "BEGIN", ...variant, `SELECT put(${v})`, "COMMIT");
      const texts = ["BEGIN", "SAVEPOINT a", set, read, "RELEASE a", "SELECT put(4)", "COMMIT"];
      client.send(...texts.flatMap((sql) => [parse("", sql), bind(""), execute()]), sync);
      await client.until("Z");
      const values = await valuesOn(testCluster.nodes, "SELECT array_agg(v ORDER BY v) FROM t");
      expect(values).toEqual(["{0,1,2,3,4}", "{0,1,2,3,4}"]);
      await client.terminate();
    };
    await withReplicas(2, mode("snapshot_isolation"), body, settings);
  },
  120_000,
);

snapshotTest(
  "the first to update wins, on every node; reads of a read-only transaction are balanced",
  async () => {
    const body = async (testCluster: TestCluster) => {
      const { nodes, pgpool } = testCluster;
      await pgpool.sql("CREATE TABLE t (v int)");
      await pgpool.sql("INSERT INTO t VALUES (0)");
      const first = await connect(testCluster);
      const second = await connect(testCluster);
      for (const client of [first, second]) {
        await client.query("BEGIN");
        await client.query("SELECT v FROM t");
      }
      await first.query("UPDATE t SET v = 1");
      second.send(frame("Q", cString("UPDATE t SET v = 2")));
      await first.query("COMMIT");
      const errors = (await second.until("Z")).filter(({ type }) => type === "E");
      expect(errors.map(({ body }) => body.includes("C40001"))).toEqual([true]);
      expect((await second.query("COMMIT")).tags).toEqual(["ROLLBACK"]);
      expect(await valuesOn(nodes, "SELECT v FROM t")).toEqual(["1", "1"]);

      const ports = new Set<string | null | undefined>();
      for (let i = 0; i < 40 && ports.size < 2; i++) {
        const client = await connect(testCluster);
        await client.query("BEGIN READ ONLY");
        const { rows, status } = await client.query("SELECT inet_server_port(), v FROM t");
        expect([rows[0]?.[1], status]).toEqual(["1", "T"]);
        ports.add(rows[0]?.[0]);
        await client.query("COMMIT");
        await client.terminate();
      }
      expect(ports.size).toBe(2);
      expect(pgpool.log()).not.toContain("read committed");
    };
    await withReplicas(2, mode("snapshot_isolation"), body, settings);
  },
  120_000,
);

snapshotTest(
  "a transaction reads one snapshot, its own or an imported one",
  async () => {
    const levels = ["REPEATABLE READ", "REPEATABLE READ, READ ONLY", "SERIALIZABLE"];
    for (const name of ["native_replication", "snapshot_isolation"]) {
      const body = async (testCluster: TestCluster) => {
        const { nodes, pgpool } = testCluster;
        await pgpool.sql("CREATE TABLE t (v int)");
        const client = await connect(testCluster);
        const other = await connect(testCluster);
        for (const each of [client, other]) {
          await each.rows("PREPARE p AS SELECT inet_server_port(), count(*) FROM t");
        }
        const reads = ["SELECT inet_server_port(), count(*) FROM t", "EXECUTE p"];
        for (const level of levels) {
          const seen = new Set<string>();
          await client.rows(`BEGIN ISOLATION LEVEL ${level}`);
          for (let i = 0; i < 12; i++) {
            const { rows } = await client.query(reads[i % 2] ?? "");
            seen.add(name === "native_replication" ? rows.join() : `${rows[0]?.[1]}`);
            if (i === 0) await other.rows("INSERT INTO t VALUES (1)");
          }
          expect([name, level, seen.size]).toEqual([name, level, 1]);
          await client.rows("COMMIT");
        }

        // As pg_dump --jobs does.
        await client.rows("BEGIN ISOLATION LEVEL REPEATABLE READ, READ ONLY");
        const [{ id } = {}] = await client.rows("SELECT pg_export_snapshot() AS id");
        await other.rows("INSERT INTO t VALUES (1)");
        await other.rows("BEGIN ISOLATION LEVEL REPEATABLE READ, READ ONLY");
        const given = await other.query(`SET TRANSACTION SNAPSHOT '${id}'`);
        expect(given.errors).toEqual([]);
        const main = String(nodes[0]?.port);
        for (const sql of [...reads, ...reads]) {
          expect((await other.query(sql)).rows).toEqual([[main, String(levels.length)]]);
        }
        await other.rows("COMMIT");
        await client.rows("COMMIT");
      };
      const config = { ...mode(name), statement_level_load_balance: true };
      await withReplicas(2, config, body, settings);
    }
  },
  120_000,
);

snapshotTest(
  "a transaction that a query string leaves open has the same snapshot on all nodes",
  async () => {
    const body = async (testCluster: TestCluster) => {
      const { nodes, pgpool } = testCluster;
      await pgpool.sql("CREATE TABLE t (v int); CREATE TABLE seen (n bigint)");
      const client = await connect(testCluster);
      const [main, other] = nodes as [Postgres, Postgres];
      const holder = await RawClient.login({ host: main.host, port: main.port }, login);
      const waits = "SELECT pg_advisory_xact_lock(1)";
      for (const text of [`BEGIN; ${waits}`, `BEGIN; COMMIT; BEGIN; ${waits}`]) {
        await holder.rows("SELECT pg_advisory_lock(1)");
        const received = client.rows(text);
        await untilWaiting(main);
        await pgpool.sql("INSERT INTO t VALUES (1)");
        await holder.rows("SELECT pg_advisory_unlock(1)");
        await received;
        await client.rows("INSERT INTO seen SELECT count(*) FROM t");
        await client.rows("COMMIT");
        const sum = "SELECT sum(n) FROM seen";
        expect([text, await other.value(sum)]).toEqual([text, await main.value(sum)]);
      }
    };
    await withReplicas(2, mode("snapshot_isolation"), body, settings);
  },
  120_000,
);

snapshotTest(
  "SET TRANSACTION may follow the statements of a query string that take no snapshot",
  async () => {
    const body = async (testCluster: TestCluster) => {
      const client = await connect(testCluster);
      for (const before of ["SHOW work_mem; SHOW DateStyle", "LISTEN a; NOTIFY a; UNLISTEN a"]) {
        const received = await client.query(
          `BEGIN; ${before}; SET TRANSACTION ISOLATION LEVEL SERIALIZABLE; SELECT 1`,
        );
        expect([before, received.errors, received.status]).toEqual([before, [], "T"]);
        await client.rows("COMMIT");
      }
    };
    await withReplicas(2, mode("snapshot_isolation"), body, settings);
  },
  120_000,
);

snapshotTest(
  "a transaction can commit while a DEFERRABLE one waits for it",
  async () => {
    const body = async (testCluster: TestCluster) => {
      const { nodes, pgpool } = testCluster;
      await pgpool.sql("CREATE TABLE t (v int)");
      const writer = await connect(testCluster);
      const reader = await connect(testCluster);
      const pipelining = await connect(testCluster);
      await writer.rows("BEGIN ISOLATION LEVEL SERIALIZABLE");
      await writer.rows("INSERT INTO t VALUES (1)");
      const begin = "BEGIN ISOLATION LEVEL SERIALIZABLE READ ONLY DEFERRABLE";
      const runs = (sql: string) => [parse("", sql), bind(""), execute()];
      await reader.rows(begin);
      const reading = reader.query("SELECT v FROM t");
      pipelining.send(Buffer.concat([...runs(begin), ...runs("SELECT v FROM t"), sync]));
      const waits = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SafeSnapshot'";
      await eventually(
        () => valuesOn(nodes, waits),
        (counts) => counts.join() === "2,2",
      );
      expect((await writer.query("COMMIT")).tags).toEqual(["COMMIT"]);
      expect(await reading).toMatchObject({ errors: [], status: "T" });
      expect(gatherResult(await pipelining.until("Z"))).toMatchObject({ errors: [], status: "T" });
      for (const client of [reader, pipelining]) await client.rows("COMMIT");
      expect(await reader.rows("SELECT v FROM t")).toEqual([{ v: "1" }]);
      expect(await valuesOn(nodes, "SELECT v FROM t")).toEqual(["1", "1"]);
    };
    await withReplicas(2, mode("snapshot_isolation"), body, settings);
  },
  120_000,
);

snapshotTest(
  "a commit fails that waits for the lock of a transaction without a snapshot",
  async () => {
    const body = async (testCluster: TestCluster) => {
      const { nodes, pgpool } = testCluster;
      await pgpool.sql(`CREATE TABLE parent (id int); CREATE TABLE child (id int);
        CREATE FUNCTION look() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM FROM parent FOR SHARE; RETURN NULL; END';
        CREATE CONSTRAINT TRIGGER late AFTER INSERT ON child INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION look()`);
      const writer = await connect(testCluster);
      const locker = await connect(testCluster);
      await run(writer, "BEGIN", "INSERT INTO child VALUES (1)");
      await run(locker, "BEGIN", "LOCK parent");
      const committing = writer.query("COMMIT");
      await untilWaiting(nodes[1]);
      await run(locker, "INSERT INTO parent VALUES (2)", "COMMIT");
      const result = await committing;
      expect([codesOf(result), result.status]).toEqual([["40P01"], "I"]);
      expect(await valuesOn(nodes, "SELECT count(*) FROM child")).toEqual(["0", "0"]);
      await run(writer, "INSERT INTO child VALUES (2)");
      expect(await valuesOn(nodes, "SELECT id FROM child")).toEqual(["2", "2"]);
    };
    await withReplicas(2, mode("snapshot_isolation"), body, settings);
  },
  120_000,
);
