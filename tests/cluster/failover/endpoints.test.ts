/** Addresses that move, lead to several servers, or drop idle connections. */

import { expect } from "bun:test";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { rotatedRows } from "../../runs.ts";
import {
  eventually,
  Pgpool,
  Postgres,
  RawClient,
  repositoryRoot,
  Scope,
  serverPid,
  superuser,
  testNeeding,
} from "../harness/harness.ts";
import { Service } from "../harness/service.ts";

const pgTest = await testNeeding("postgres", "dist/pgpool");
const WRITE = "INSERT INTO t VALUES (1) RETURNING inet_server_port()";
const READ = "SELECT inet_server_port()";

async function connect(scope: Scope, pgpool: Pgpool): Promise<RawClient> {
  const client = await RawClient.login(pgpool.tcp, { user: superuser, database: "test" });
  scope.defer(() => client.destroy());
  return client;
}

const numberIn = ([row]: readonly object[]) => Number(Object.values(row ?? {})[0]);

const untilWritesOn = (server: Postgres, client: RawClient) =>
  eventually(
    () => client.query(WRITE),
    ({ rows }) => Number(rows[0]?.[0]) === server.port,
    { what: "a write on the new primary", deadlineMs: 30_000 },
  );

/** The parameters of samples/kubernetes.yaml, without host names and roles. */
function sampleConfig(): Record<string, string> {
  const text = readFileSync(join(repositoryRoot, "samples/kubernetes.yaml"), "utf8");
  const entries = [...text.matchAll(/PGPOOL_PARAMS_(\w+), value: "?([^" ]+)/g)]
    .map(([, name = "", value = ""]) => [name.toLowerCase(), value] as const)
    .filter(([name]) => !/hostname|_user$/.test(name));
  return { ...Object.fromEntries(entries), health_check_user: superuser };
}

async function primaryWithTable(scope: Scope): Promise<Postgres> {
  const primary = await Postgres.create(scope);
  await primary.sql("CREATE TABLE t (n int)");
  return primary;
}

for (const mode of rotatedRows([
  { pool_mode: "session" },
  { pool_mode: "transaction", workers: 2 },
])) {
  pgTest(
    `the Kubernetes sample survives changes of pods in ${mode.pool_mode} mode`,
    async () => {
      await using scope = new Scope();
      const first = await primaryWithTable(scope);
      const [second, third] = [await first.createStandby(), await first.createStandby()];
      const [rw, ro] = [await Service.create(scope, first), await Service.create(scope, second)];
      const config = {
        ...sampleConfig(),
        ...mode,
        backend_weight0: 0,
        failover_on_backend_error: true,
      };
      const pgpool = await Pgpool.create(scope, { backends: [rw, ro], config });
      await pgpool.untilServing();
      const newClientGets = async (sql: string) => numberIn(await pgpool.sql(sql));
      const untilReadsOn = (...servers: Postgres[]) =>
        eventually(
          () => newClientGets(READ),
          (port) => servers.some((each) => each.port === port),
        );
      await untilReadsOn(second);
      const client = await connect(scope, pgpool);

      // No standby: reads use the primary, and connections are still pooled.
      ro.targets = [];
      await second.stop();
      expect(numberIn(await client.rows(READ))).toBe(first.port);
      const pids = new Set<number>();
      for (let i = 0; i < 10; i++) pids.add(await newClientGets(`SELECT ${serverPid}`));
      expect(pids.size).toBeLessThan(10);

      await second.start();
      ro.targets = [second, third];
      await untilReadsOn(second, third);

      await first.stop();
      await first.start();
      await untilWritesOn(first, client);

      // A switchover that leaves the old primary running.
      const inTransaction = await connect(scope, pgpool);
      for (const sql of ["BEGIN", "INSERT INTO t VALUES (2)"]) await inTransaction.rows(sql);
      await client.rows("SET work_mem = '7MB'");
      await second.promote();
      rw.targets = [second];
      ro.targets = [];
      await untilWritesOn(second, client);
      const open = "SELECT count(*) FROM pg_stat_activity WHERE state = 'idle in transaction'";
      await eventually(
        () => first.value(open),
        (count) => count === "0",
      );
      expect((await inTransaction.query("COMMIT")).errors[0]?.C).toBe("57P01");
      expect(numberIn(await inTransaction.rows(WRITE))).toBe(second.port);
      expect(await newClientGets(WRITE)).toBe(second.port);
      expect(await client.rows("SHOW work_mem")).toEqual([{ work_mem: "7MB" }]);

      // A stale route back to the old primary. Another database forces a new server connection.
      rw.targets = [first];
      if (mode.pool_mode === "session")
        await expect(
          RawClient.login(pgpool.tcp, { user: superuser, database: "template1" }),
        ).rejects.toThrow("older timeline");
      expect(numberIn(await client.rows(WRITE))).toBe(second.port);
    },
    120_000,
  );

  pgTest(
    `a silently dropped idle connection is replaced in ${mode.pool_mode} mode`,
    async () => {
      await using scope = new Scope();
      const primary = await primaryWithTable(scope);
      await primary.sql("CREATE SEQUENCE checks");
      const gateway = await Service.create(scope, primary);
      const config = {
        ...mode,
        workers: 1,
        server_check_delay: 1,
        server_check_query: "SELECT nextval('checks')",
      };
      const pgpool = await Pgpool.create(scope, { backends: [gateway], config });
      await pgpool.untilServing();
      const client = mode.pool_mode === "session" ? undefined : await connect(scope, pgpool);
      const sql = `INSERT INTO t VALUES (1) RETURNING ${serverPid}`;
      const pidAfterIdle = async () => {
        await Bun.sleep(4000); // server_check_delay plus a late tick; there is no condition to wait for
        return numberIn(await (client?.rows(sql) ?? pgpool.sql(sql)));
      };
      const pid = await pidAfterIdle();
      expect(await primary.value("SELECT is_called FROM checks")).toBe("t");
      expect(pgpool.log()).not.toContain("failed its check");
      const state = `SELECT query FROM pg_stat_activity WHERE pid = ${pid} AND state = 'idle'`;
      if (client === undefined)
        await eventually(
          () => primary.sql(state),
          ([row]) => /DISCARD/.test(JSON.stringify(row)),
        );
      gateway.blackhole();
      expect(await pidAfterIdle()).not.toBe(pid);
      expect(await primary.value("SELECT count(*) FROM t")).toBe("2");
    },
    60_000,
  );
}

pgTest(
  "without sr_check_period, writes leave a standby behind the primary's address",
  async () => {
    await using scope = new Scope();
    const primary = await primaryWithTable(scope);
    const standby = await primary.createStandby();
    const rw = await Service.create(scope, primary);
    const config = {
      backend_clustering_mode: "raw",
      pool_mode: "transaction",
      sr_check_period: 0,
      workers: 1,
    };
    const pgpool = await Pgpool.create(scope, { backends: [rw], config });
    const client = await connect(scope, pgpool);
    rw.targets = [standby];
    await primary.stop();
    await eventually(
      () => client.query(WRITE),
      ({ errors }) => errors[0]?.C === "25006",
    );
    await primary.start();
    rw.targets = [primary];
    await untilWritesOn(primary, client);
  },
  60_000,
);

pgTest(
  "a statement that waits for an internal query continues when the server is replaced",
  async () => {
    await using scope = new Scope();
    const [first, second] = [await primaryWithTable(scope), await primaryWithTable(scope)];
    const rw = await Service.create(scope, first);
    const config = { backend_clustering_mode: "raw", pool_mode: "transaction", workers: 1 };
    const pgpool = await Pgpool.create(scope, { backends: [rw], config });
    const client = await connect(scope, pgpool);
    await RawClient.session(first, { user: superuser, database: "test" }, async (locker) => {
      // The first write is followed by a probe, which reads this view.
      await locker.rows("BEGIN; LOCK pg_catalog.pg_cursors");
      await client.rows(WRITE);
      await eventually(
        async () => (await first.value("SELECT count(*) FROM pg_locks WHERE NOT granted")) === "1",
      );
      const waiting = client.rows(READ);
      await pgpool.sql("SHOW pool_version"); // pgpool has read the statement by then
      rw.targets = [second];
      // Another pool opens a connection, which reveals the new server.
      await RawClient.session(pgpool.tcp, { user: superuser, database: "postgres" }, (other) =>
        other.rows(READ),
      );
      expect(numberIn(await waiting)).toBe(second.port);
    });
  },
  60_000,
);
