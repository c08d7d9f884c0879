/** Deadlocks that span several nodes, which no server can see. */

import { expect } from "bun:test";
import { type TestCluster, untilStatuses } from "../harness/failover_fixture.ts";
import {
  bind,
  cString,
  eventually,
  execute,
  frame,
  gatherResult,
  Pgpool,
  Postgres,
  parse,
  type QueryResult,
  RawClient,
  Scope,
  sync,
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

const deadlockTest = await testNeeding("dist/pgpool", "postgres");
const table = "CREATE TABLE t (n int PRIMARY KEY, v int); INSERT INTO t VALUES (1, 1)";
const contents = "SELECT string_agg(n || ':' || v, ' ' ORDER BY n) FROM t";

async function extended(client: RawClient, sql: string): Promise<QueryResult> {
  client.send(parse("", sql), bind(""), execute(), sync);
  return gatherResult(await client.until("Z"));
}

deadlockTest(
  "a reader that writes after another client's LOCK fails, even for an unprivileged user",
  async () => {
    await using scope = new Scope();
    const nodes = await Promise.all([Postgres.create(scope), Postgres.create(scope)]);
    for (const node of nodes) {
      await node.createRole("alice", "secret");
      await node.setHba(["host all alice 127.0.0.1/32 scram-sha-256", "host all all all trust"]);
    }
    const pgpool = await Pgpool.create(scope, {
      backends: nodes,
      passwd: ["alice:TEXTsecret"],
      config: { backend_clustering_mode: "native_replication", backend_weight0: 0 },
    });
    await pgpool.untilServing();
    const alice = { user: "alice", password: "secret", database: "test" };
    const reader = await RawClient.login(pgpool.tcp, alice, 20_000);
    const locker = await RawClient.login(pgpool.tcp, alice, 20_000);
    await run(locker, table);

    for (const send of [
      (sql: string) => reader.query(sql),
      (sql: string) => extended(reader, sql),
    ]) {
      await run(reader, "BEGIN", "TABLE t");
      await run(locker, "BEGIN");
      const locked = run(locker, "LOCK t", "UPDATE t SET v = v + 1", "COMMIT");
      await untilWaiting(nodes[1]);
      const { errors, status } = await send("UPDATE t SET v = extract(day FROM clock_timestamp())");
      expect([errors.map(({ C, M }) => `${C} ${M}`), status]).toEqual([
        ["40P01 deadlock detected"],
        "E",
      ]);
      expect(errors[0]?.D?.replaceAll(/ess \d+/g, "ess N").split("\n")).toEqual([
        "Process N on node 0 is blocked by process N.",
        "Process N on node 1 is blocked by process N.",
      ]);
      await locked;
      await run(reader, "ROLLBACK");
    }
    expect(await valuesOn(nodes, contents)).toEqual(["1:3", "1:3"]);
    expect(pgpool.log()).toContain("WARNING:  deadlock detected");

    // The next cancel has its own error again.
    await run(reader, "SET statement_timeout = 10");
    expect(codesOf(await reader.query("SELECT pg_sleep(60)"))).toEqual(["57014"]);
  },
  120_000,
);

deadlockTest(
  "clients that wait on two nodes without a cycle are left alone",
  async () => {
    await withReplicas(
      2,
      { backend_weight0: 0 },
      async ({ pgpool, nodes }) => {
        const [reader, locker, writer] = [
          await connect(pgpool.tcp),
          await connect(pgpool.tcp),
          await connect(pgpool.tcp),
        ];
        await run(reader, table, "BEGIN", "TABLE t");
        const locked = run(locker, "BEGIN", "LOCK t", "COMMIT");
        await untilWaiting(nodes[1]);
        const written = run(writer, "UPDATE t SET v = 2");
        const searchIsOver = /\[(\d+)\].*pg_blocking_pids[\s\S]*\[\1\].*disconnection/;
        await eventually(
          () => nodes[0]?.log() ?? "",
          (log) => searchIsOver.test(log),
        );
        await run(reader, "COMMIT");
        await Promise.all([locked, written]);
        expect(await valuesOn(nodes, contents)).toEqual(["1:2", "1:2"]);
      },
      { log_statement: "all", log_disconnections: "on", log_line_prefix: "[%p] " },
    );
  },
  120_000,
);

deadlockTest(
  "a write that was overtaken on the next main node fails, and the nodes stay identical",
  async () => {
    await withReplicas(3, {}, async ({ pgpool, nodes }) => {
      const [main, second, third] = nodes as [Postgres, Postgres, Postgres];
      await pgpool.sql(table);
      const [first, next] = [await connect(pgpool.tcp), await connect(pgpool.tcp)];
      const delay = await connect(second);
      await run(delay, "SELECT pg_advisory_lock(1)");
      const slow = first.query(
        "UPDATE t SET v = v + 10 WHERE pg_advisory_xact_lock_shared(1) IS NOT NULL",
      );
      await untilWaiting(second);
      await eventually(
        () => third.value("SELECT xmax FROM t"),
        (locker) => locker !== "0",
      );
      const overtaking = next.query("UPDATE t SET v = v * 2");
      await untilWaiting(main);
      await main.kill();
      await untilStatuses(pgpool, "down up up");
      await untilWaiting(third);
      await run(delay, "SELECT pg_advisory_unlock(1)");
      expect([codesOf(await slow), codesOf(await overtaking)]).toEqual([["40P01"], []]);
      await run(first, "UPDATE t SET v = v + 10");
      expect(await valuesOn([second, third], contents)).toEqual(["1:12", "1:12"]);
    });
  },
  120_000,
);

/** Two clients copy the same key, and each of them is first on another node. */
async function crossCopies({ pgpool, nodes }: TestCluster, sql: string): Promise<RawClient[]> {
  const delays = await Promise.all(nodes.map((node) => connect(node)));
  const clients: RawClient[] = [];
  for (const [id, delay] of delays.entries()) {
    await run(delay, `SELECT pg_advisory_lock(${id})`);
    const client = await connect(pgpool.tcp);
    client.send(frame("Q", cString(sql)));
    await client.until("G");
    client.send(frame("d", Buffer.from(`2\t${id}\n`)));
    clients.push(client);
  }
  const copied = "SELECT count(*) FROM pg_locks WHERE locktype = 'transactionid'";
  await eventually(
    () => valuesOn(nodes, copied),
    (counts) => counts.join() === "1,1",
  );
  for (const delay of delays) await delay.terminate();
  return clients;
}

deadlockTest(
  "of two COPYs that have won the same key on different nodes, one fails unless it commits itself",
  async () => {
    await withReplicas(2, {}, async (testCluster) => {
      const { pgpool, nodes } = testCluster;
      // A row waits on the node on which the advisory lock with its value is held.
      await pgpool.sql(`${table};
        CREATE FUNCTION delayed() RETURNS trigger LANGUAGE plpgsql AS
          'BEGIN PERFORM pg_advisory_xact_lock_shared(NEW.v); RETURN NEW; END';
        CREATE TRIGGER delayed BEFORE INSERT ON t FOR EACH ROW EXECUTE FUNCTION delayed()`);
      for (const sql of ["COPY t FROM STDIN", "BEGIN; COPY t FROM STDIN; COMMIT"]) {
        const outcomes = (await crossCopies(testCluster, sql)).map(async (client) => {
          client.send(frame("c"));
          const codes = codesOf(gatherResult(await client.until("Z")));
          await run(client, "COMMIT");
          return codes;
        });
        expect(await Promise.all(outcomes)).toEqual([["40P01"], []]);
        expect(await valuesOn(nodes, contents)).toEqual(["1:1 2:1", "1:1 2:1"]);
        await pgpool.sql("DELETE FROM t WHERE n = 2");
      }

      const clients = await crossCopies(testCluster, "COPY t FROM STDIN; COMMIT");
      await eventually(
        () => pgpool.log(),
        (log) => log.includes("No statement is canceled"),
        { deadlineMs: 20_000 },
      );
      for (const client of clients) client.destroy();
    });
  },
  120_000,
);

deadlockTest(
  "a COPY that fails on another node than the main one has the error of that node, unless that is FATAL",
  async () => {
    await withReplicas(2, {}, async ({ pgpool, nodes }) => {
      await pgpool.sql(table);
      const other = nodes[1] as Postgres;
      await other.sql("ALTER TABLE t ADD CHECK (v < 2)");
      const client = await connect(pgpool.tcp);
      client.send(frame("Q", cString("COPY t FROM STDIN")));
      await client.until("G");
      client.send(frame("d", Buffer.from("2\t2\n")));
      expect(codesOf(gatherResult(await client.until("Z")))).toEqual(["23514"]);

      const locker = await connect(other);
      await run(locker, "BEGIN", "LOCK t");
      await run(client, "SET lock_timeout = 100");
      expect(codesOf(await client.query("COPY t FROM STDIN"))).toEqual(["55P03"]);
      await run(locker, "COMMIT");
      expect(await valuesOn(nodes, contents)).toEqual(["1:1", "1:1"]);

      client.send(frame("Q", cString("COPY t FROM STDIN")));
      await client.until("G");
      await other.stop("fast");
      client.send(frame("c"));
      const { errors } = gatherResult(await client.until("Z"));
      expect(errors.filter(({ S }) => S !== "ERROR")).toEqual([]);
    });
  },
  120_000,
);
