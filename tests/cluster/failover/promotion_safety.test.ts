/** Built-in promotion: the candidate, the lag limit, restarts, shutdowns, forced promotion and fencing. */

import { expect } from "bun:test";
import { existsSync, rmSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { rotatedRows } from "../../runs.ts";
import {
  expectAllAcked,
  Load,
  makeSynchronous,
  pcp,
  primaryOf,
  untilStatuses,
  withTestCluster,
} from "../harness/failover_fixture.ts";
import {
  eventually,
  mustRun,
  type Pgpool,
  type Postgres,
  RawClient,
  superuser,
  testNeeding,
} from "../harness/harness.ts";
import { cancelRequest } from "../harness/raw_peer.ts";

const test = await testNeeding("postgres (system)", "dist/pgpool");
const deadlineMs = 40_000;
const fencing = { failover_method: "promote", synchronous_fencing: true };

const untilPrimary = (pgpool: Pgpool, node: number) =>
  eventually(
    () => primaryOf(pgpool),
    (found) => found === node,
    { deadlineMs },
  );

const untilStreaming = (primary: Postgres | undefined, count: number) =>
  eventually(
    () => primary?.sql("SELECT FROM pg_stat_replication WHERE state = 'streaming'"),
    (rows) => rows?.length === count,
    { deadlineMs },
  );

async function setHost(standby: Postgres | undefined, host: string): Promise<void> {
  const conninfo = await standby?.value("SHOW primary_conninfo");
  await standby?.sql(`ALTER SYSTEM SET primary_conninfo = $$${conninfo} host=${host}$$`);
  await standby?.reload();
}

test("a client's failed connection during a restart causes no promotion", async () => {
  const config = { failover_method: "promote", health_check_max_retries: 100 };
  await withTestCluster(1, config, async ({ nodes: [primary, standby], pgpool }) => {
    await primary?.sql("CREATE TABLE acked (id int)");
    await primary?.stop();
    const load = new Load(pgpool, 1);
    try {
      await pgpool.logged(/node 0 may be restarting/, deadlineMs);
      await primary?.start();
      await load.untilAcked(1);
    } finally {
      await load.stop();
    }
    expect(await standby?.isInRecovery()).toBe(true);
  });
}, 120_000);

for (const failover_method of rotatedRows(["promote", "external"])) {
  test(`${failover_method}: old and new sessions wait for a late promotion`, async () => {
    const config = {
      failover_method,
      failover_max_lag: -1,
      health_check_max_retries: 9,
      pool_mode: "transaction",
      read_consistency: "strict",
    };
    await withTestCluster(1, config, async ({ nodes: [primary, standby], pgpool, scope }) => {
      const connect = async () => {
        const login = { user: superuser, database: "test" };
        const client = await RawClient.login(pgpool.tcp, login, deadlineMs);
        scope.defer(() => client.destroy());
        return client;
      };
      const [active, idle] = [await connect(), await connect()];
      if (failover_method === "promote") await pgpool.logged(/a standby will be promoted/);
      await primary?.kill();
      // This write detaches the primary. It fails if it is sent on a lost connection.
      const detaching = active.query("CREATE TABLE detaching ()");
      await pgpool.logged(/Failover done/i, deadlineMs);
      await Promise.all([
        detaching,
        idle.rows("CREATE TABLE by_old ()"),
        connect().then((client) => client.rows("CREATE TABLE by_new ()")),
        failover_method === "external" && standby?.promote(),
      ]);
      expect(await standby?.sql("TABLE by_old UNION TABLE by_new")).toEqual([]);
    });
  }, 120_000);
}

test("a standby beyond failover_max_lag is promoted only by force", async () => {
  await withTestCluster(
    1,
    { failover_method: "promote" },
    async ({ nodes: [primary, standby], pgpool }) => {
      expect((await pcp(pgpool, "promote_node", "1", "--force")).stderr).toContain(
        "node 0 is the primary",
      );
      await setHost(standby, "/nonexistent");
      await untilStreaming(primary, 0);
      await primary?.sql("SELECT pg_logical_emit_message(true, '', repeat('x', 3000000))");
      // The log line proves a later sample. The new setting does not cover the earlier commit.
      await primary?.sql("ALTER SYSTEM SET synchronous_standby_names = 'server1'");
      await primary?.reload();
      await pgpool.logged(/synchronous with server1/, deadlineMs);
      await primary?.kill();
      await pgpool.logged(/exceeds failover_max_lag/, deadlineMs);
      expect(await standby?.isInRecovery()).toBe(true);
      expect(await pcp(pgpool, "promote_node", "1", "--force")).toMatchObject({
        code: 0,
        stderr: "",
      });
      expect(await primaryOf(pgpool)).toBe(1);
      await pgpool.sql("CREATE TABLE forced ()");
    },
  );
}, 120_000);

test("synchronous fencing replaces a hung primary and loses no write", async () => {
  await withTestCluster(2, { ...fencing, health_check_timeout0: 3 }, async ({ nodes, pgpool }) => {
    const [old] = nodes;
    await old?.sql("CREATE TABLE acked (id int)");
    await makeSynchronous(nodes);
    await pgpool.logged(/synchronous with ANY 1/, deadlineMs);
    const load = new Load(pgpool, 2);
    try {
      await load.untilAcked(20);
      old?.suspend();
      await pgpool.logged(/node \d is promoted/, deadlineMs);
      await load.untilAcked(load.acked.length + 20);
    } finally {
      old?.continue();
      await load.stop();
    }
    await expectAllAcked(load, nodes[(await primaryOf(pgpool)) ?? -1]);
    await untilStreaming(old, 0);
  });
}, 120_000);

test("a restarted pgpool reverts or completes an interrupted fence", async () => {
  await withTestCluster(2, fencing, async ({ nodes, pgpool }) => {
    const [old, first] = nodes;
    await makeSynchronous(nodes);
    await pgpool.kill();
    await setHost(first, "/pgpool_fenced/node0");
    await untilStreaming(old, 1);
    await pgpool.start();
    await untilStreaming(old, 2);

    // A detached primary that still runs is not replaced.
    await pcp(pgpool, "detach_node", "0");
    await untilStatuses(pgpool, "down up up");
    await pgpool.kill();
    await old?.kill();
    await setHost(first, "/pgpool_fenced/node0");
    await pgpool.start();
    const promoted = Number((await pgpool.logged(/node (\d) is promoted/, deadlineMs))[1]);
    await untilPrimary(pgpool, promoted);
    await untilStreaming(nodes[promoted], 1);
  });
}, 120_000);

test("a commit whose wait for a standby is canceled is not acknowledged", async () => {
  const config = { ...fencing, pool_mode: "transaction" };
  await withTestCluster(0, config, async ({ nodes: [primary], pgpool, scope }) => {
    await primary?.sql("ALTER SYSTEM SET synchronous_standby_names = 'absent'");
    await primary?.reload();
    await pgpool.logged(/synchronous with absent/, deadlineMs);
    // The checkpointer enables the wait.
    await primary?.sql("CHECKPOINT");
    const client = await RawClient.login(
      pgpool.tcp,
      { user: superuser, database: "test" },
      deadlineMs,
    );
    scope.defer(() => client.destroy());
    const cancel =
      "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
    const [outcome] = await Promise.all([
      client.rows("CREATE TABLE t ()").then(() => "acknowledged", String),
      eventually(
        () => primary?.sql(cancel),
        (rows) => rows?.length === 1,
        { deadlineMs },
      ),
    ]);
    expect(outcome).toContain("the wait for synchronous replication was canceled");
  });
}, 120_000);

for (const mode of rotatedRows(["session", "transaction"], 1)) {
  test(`${mode} pooling never cancels a commit that waits for a standby`, async () => {
    const config = { ...fencing, pool_mode: mode };
    await withTestCluster(0, config, async ({ nodes: [primary], pgpool, scope }) => {
      if (primary === undefined) throw new Error("no such node");
      await primary.sql("CREATE TABLE t (a int)");
      await primary.sql("ALTER DATABASE test SET client_min_messages = error");
      await primary.sql("ALTER SYSTEM SET synchronous_standby_names = 'absent'");
      await primary.reload();
      await pgpool.logged(/synchronous with absent/, deadlineMs);
      // The checkpointer enables the wait.
      await primary.sql("CHECKPOINT");
      const start = async (sql: string, waitEvent: string) => {
        const client = await RawClient.connect(pgpool.tcp, deadlineMs);
        scope.defer(() => client.destroy());
        const { key } = await client.login({ user: superuser, database: "test" });
        if (key === undefined) throw new Error("there is no cancel key");
        const outcome = client.rows(sql).then(() => "acknowledged", String);
        const waiting = `SELECT pid FROM pg_stat_activity WHERE wait_event = '${waitEvent}' AND query = '${sql}'`;
        const [row] = await eventually(
          () => primary.sql(waiting),
          (rows) => rows.length === 1,
          { deadlineMs },
        );
        const cancel = async () => {
          const request = await RawClient.connect(pgpool.tcp, deadlineMs);
          request.send(cancelRequest(key.pid, key.secret));
          await request.closed();
        };
        const untilWithheld = () =>
          pgpool.logged(new RegExp(`Process ${row?.["pid"]} may be waiting`), deadlineMs);
        return { client, outcome, cancel, untilWithheld };
      };

      const running = await start("INSERT INTO t VALUES (0); SELECT pg_sleep(60)", "PgSleep");
      await running.cancel();
      expect(await running.outcome).toContain("canceling statement due to user request");

      const canceled = await start("INSERT INTO t VALUES (1)", "SyncRep");
      await canceled.cancel();
      expect(await canceled.outcome).toContain("its commit cannot be canceled");

      pgpool.reload({ query_timeout: 3 });
      await eventually(
        async () =>
          Object.values((await running.client.rows("PGPOOL SHOW query_timeout"))[0] ?? {}),
        ([value]) => value?.startsWith("3") === true,
      );
      const timedOut = await start("INSERT INTO t VALUES (2)", "SyncRep");
      const abandoned = await start("INSERT INTO t VALUES (3)", "SyncRep");
      abandoned.client.destroy();
      await Promise.all([timedOut.untilWithheld(), abandoned.untilWithheld()]);
      expect(await timedOut.outcome).toContain("timeout");
      expect(await primary.value("SELECT count(*) FROM t")).toBe("0");

      await primary.sql("ALTER SYSTEM RESET synchronous_standby_names");
      await primary.reload();
      await eventually(
        () => primary.value("SELECT count(*) FROM t"),
        (count) => count === "3",
        { deadlineMs },
      );
    });
  }, 120_000);
}

test("a pgpool that starts after the failure promotes the current standby, once it is allowed to", async () => {
  const config = { ...fencing, promote_at_startup: true, backend_failover_priority1: 5 };
  await withTestCluster(2, config, async ({ nodes, pgpool }) => {
    const [old, delayed, current] = nodes;
    await delayed?.sql("ALTER SYSTEM SET recovery_min_apply_delay = '8h'");
    await makeSynchronous(nodes);
    await pgpool.logged(/synchronous with ANY 1/, deadlineMs);
    pgpool.reload({ auto_promote: false });
    await pgpool.logged(/automatic failover is suspended/, deadlineMs);
    await pgpool.kill();
    await old?.sql("CREATE TABLE acked AS SELECT 1 AS id");
    // A clean shutdown leaves both standbys with the same WAL.
    await old?.stop();
    await pgpool.start();
    await pgpool.logged(/no standby is promoted\n.*is suspended/, deadlineMs);
    expect(await current?.isInRecovery()).toBe(true);
    pgpool.reload({ auto_promote: true });
    await pgpool.logged(/automatic failover is resumed/, deadlineMs);
    await untilPrimary(pgpool, 2);
    expect(await current?.sql("TABLE acked")).toEqual([{ id: "1" }]);
  });
}, 120_000);

test("pgpool waits for an asynchronous primary that failed while pgpool was stopped", async () => {
  const config = { failover_method: "promote", promote_at_startup: true };
  await withTestCluster(1, config, async ({ nodes: [primary, standby], pgpool }) => {
    await pgpool.logged(/a standby will be promoted/, deadlineMs);
    await pgpool.kill();
    await primary?.stop();
    await pgpool.start();
    await pgpool.logged(/failover_max_lag cannot be checked/, deadlineMs);
    await primary?.start();
    await untilPrimary(pgpool, 0);
    expect(await standby?.isInRecovery()).toBe(true);
  });
}, 120_000);

test("a primary in shutdown is replaced only after its last session has ended", async () => {
  const config = { failover_method: "promote", search_primary_node_timeout: 0 };
  const settings = { archive_mode: "on", archive_command: "while [ -e hung ]; do sleep 0.1; done" };
  await withTestCluster(
    1,
    config,
    async ({ nodes: [primary, standby], pgpool, scope }) => {
      if (primary === undefined) throw new Error("no primary");
      const hung = join(primary.dataDir, "hung");
      writeFileSync(hung, "");
      await pgpool.logged(/a standby will be promoted/, deadlineMs);
      const login = { user: superuser, database: "test" };
      const client = await RawClient.login({ path: primary.socketPath }, login, deadlineMs);
      scope.defer(() => client.destroy());
      const stop = [
        primary.program("pg_ctl"),
        "-W",
        "-D",
        primary.dataDir,
        "-m",
        "smart",
        "stop",
      ] as const;
      try {
        await mustRun(stop, { owner: scope.owner });
        await pgpool.logged(/could not confirm that node 0 is down.*shutting down/, deadlineMs);
        await client.rows("CREATE TABLE late AS SELECT 1 AS id");
        await client.terminate();
        await untilPrimary(pgpool, 1);
        expect(existsSync(join(primary.dataDir, "postmaster.pid"))).toBe(true);
        expect(await standby?.sql("TABLE late")).toEqual([{ id: "1" }]);
      } finally {
        rmSync(hung);
      }
    },
    { settings },
  );
}, 120_000);
