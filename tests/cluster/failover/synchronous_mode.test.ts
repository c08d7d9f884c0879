/** synchronous_mode on real servers, with its record in a file, on the watchdog nodes and in etcd. */

import { expect } from "bun:test";
import { appendFileSync } from "node:fs";
import { rotatedRows } from "../../runs.ts";
import { EtcdMembers } from "../harness/etcd.ts";
import {
  expectAllAcked,
  healthCheckConfig,
  Load,
  pcp,
  untilStatuses,
  withTestCluster,
} from "../harness/failover_fixture.ts";
import {
  eventually,
  mustRun,
  type Pgpool,
  Postgres,
  RawClient,
  Scope,
  superuser,
  testNeeding,
} from "../harness/harness.ts";
import { WatchdogCluster } from "../harness/watchdog_cluster.ts";

const test = await testNeeding("postgres (system)", "dist/pgpool", "etcd");

const config = {
  failover_method: "promote",
  recovery_user: superuser,
  synchronous_mode: "on",
  synchronous_fencing: true,
  promote_at_startup: true,
};
const options = { settings: { wal_keep_size: "64MB" } };
const deadlineMs = 60_000;
const TIMEOUT_MS = 240_000;

const untilSetting = (server: Postgres, expected: string) =>
  eventually(
    () => server.value("SHOW synchronous_standby_names"),
    (value) => value === expected,
    { deadlineMs },
  );

const untilRecorded = (pgpool: Pgpool, timeline: number, standbys: string) =>
  eventually(
    () =>
      pgpool
        .log()
        .match(/synchronous standbys of .*/g)
        ?.at(-1) ?? "",
    (line) => new RegExp(`timeline ${timeline}: ${standbys}$`).test(line),
    { deadlineMs },
  );

test(
  "three servers fail over with one absent, and the last one keeps committing",
  () =>
    withTestCluster(
      2,
      config,
      async ({ nodes, pgpool }) => {
        const [first, second, third] = nodes as [Postgres, Postgres, Postgres];
        await first.sql("CREATE TABLE acked (id int)");
        const load = new Load(pgpool, 1);
        try {
          await untilRecorded(pgpool, 1, "server1, server2");
          await second.kill();
          await untilRecorded(pgpool, 1, "server2");
          await load.untilAcked(load.acked.length + 10);
          await first.kill();
          await untilRecorded(pgpool, 2, "none");
          await load.untilAcked(load.acked.length + 10);
        } finally {
          await load.stop();
        }
        await expectAllAcked(load, third);
        await second.start();
        await untilRecorded(pgpool, 2, "server1");

        // A standby that missed a commit is promoted only by force.
        await second.stop();
        await third.sql("CREATE TABLE alone ()");
        await third.kill();
        await second.start();
        await pcp(pgpool, "attach_node", "1");
        await pgpool.logged(/node 2 had no synchronous standby/, deadlineMs);
        expect(await pcp(pgpool, "promote_node", "1", "--force")).toMatchObject({ code: 0 });
      },
      options,
    ),
  TIMEOUT_MS,
);

/** Starts a transaction on the standby with which the primary's next change conflicts. */
async function blockReplay(scope: Scope, standby: Postgres, sql: string): Promise<void> {
  await eventually(
    () => standby.value("SELECT count(*) FROM pg_class WHERE relname = 'report'"),
    (count) => count === "1",
    { deadlineMs },
  );
  const client = await RawClient.login(standby, { user: superuser, database: "test" });
  scope.defer(() => client.destroy());
  await client.rows(`BEGIN ISOLATION LEVEL REPEATABLE READ; ${sql}`);
}

const untilConflict = (standby: Postgres, event: string) =>
  eventually(
    () => standby.value("SELECT wait_event FROM pg_stat_activity WHERE backend_type = 'startup'"),
    (found) => found === event,
    { deadlineMs },
  );

const conflictOptions = {
  settings: { ...options.settings, max_standby_streaming_delay: "-1", hot_standby_feedback: "off" },
};

test(
  "a configuration error on one standby does not block the promotion of the other",
  () =>
    withTestCluster(
      2,
      config,
      async ({ nodes, pgpool }) => {
        const [first, second] = nodes as [Postgres, Postgres];
        await untilRecorded(pgpool, 1, "server1, server2");
        appendFileSync(String(await second.value("SHOW config_file")), "work_men = 8MB\n");
        await first.kill();
        await pgpool.logged(/node 2 is promoted/, deadlineMs);
      },
      options,
    ),
  TIMEOUT_MS,
);

test(
  "queries that block replay delay neither the promotion nor the commits after it",
  () =>
    withTestCluster(
      2,
      { ...config, synchronous_mode: "strict" },
      async ({ nodes, pgpool, scope }) => {
        const [first, second, third] = nodes as [Postgres, Postgres, Postgres];
        await untilRecorded(pgpool, 1, "server1, server2");
        await first.sql("CREATE TABLE report AS SELECT 1 AS id");
        await blockReplay(scope, second, "SELECT 1");
        await blockReplay(scope, third, "LOCK report IN ACCESS SHARE MODE");
        await first.sql("BEGIN; LOCK report; DELETE FROM report; COMMIT");
        await first.sql("VACUUM report");
        await untilConflict(second, "RecoveryConflictSnapshot");
        await untilConflict(third, "relation");
        await first.kill();
        await untilRecorded(pgpool, 2, "server[12]");
        const client = await RawClient.login(pgpool.tcp, { user: superuser, database: "test" });
        scope.defer(() => client.destroy());
        expect(await client.rows("INSERT INTO report VALUES (2) RETURNING id")).toHaveLength(1);
      },
      conflictOptions,
    ),
  TIMEOUT_MS,
);

test(
  "strict mode survives an operator's change and a switchover, waits, and can be turned off",
  () =>
    withTestCluster(
      1,
      { ...config, synchronous_mode: "strict" },
      async ({ nodes, pgpool }) => {
        const [first, second] = nodes as [Postgres, Postgres];
        await untilRecorded(pgpool, 1, "server1");
        await untilSetting(second, 'ANY 1 ("server0")');

        // This session acts as a deposed leader that still holds the lock.
        const deposed = await RawClient.login(first, { user: superuser, database: "test" });
        await deposed.rows("SELECT pg_advisory_lock(x'7067706c'::int, x'73796e63'::int)");
        await first.sql("ALTER SYSTEM SET synchronous_standby_names = ''");
        await pgpool.logged(/1: server1.*1: none.*1: server1/s, deadlineMs);
        await expect(deposed.rows("SELECT pg_reload_conf()")).rejects.toThrow();
        deposed.destroy();

        expect(await pcp(pgpool, "promote_node", "1", "-s")).toMatchObject({ code: 0 });
        await untilRecorded(pgpool, 2, "server0");
        await untilSetting(first, 'ANY 1 ("server1")');
        await first.stop();
        await pgpool.logged(/commits on node 1 wait.*Node 0 does not respond/s, deadlineMs);
        await untilSetting(second, 'FIRST 1 ("server0")');

        pgpool.reload({ synchronous_mode: "off" });
        await untilSetting(second, "");
        await first.start();
        await untilSetting(first, "");
      },
      options,
    ),
  TIMEOUT_MS,
);

test(
  "strict mode does not promote a standby that was restored from an older backup",
  () =>
    withTestCluster(
      1,
      // The standby stays attached, so that only the record can prevent its promotion.
      {
        ...config,
        synchronous_mode: "strict",
        backend_flag1: "DISALLOW_TO_FAILOVER",
        search_primary_node_timeout: 0,
      },
      async ({ nodes, pgpool }) => {
        const [primary, standby] = nodes as [Postgres, Postgres];
        const backup = `${standby.dataDir}.backup`;
        await untilRecorded(pgpool, 1, "server1");
        await primary.sql("CREATE TABLE in_backup ()");
        await standby.stop();
        await mustRun(["cp", "-a", standby.dataDir, backup]);
        await standby.start();
        await primary.sql("SET synchronous_commit = remote_apply; CREATE TABLE acked ()");
        // Each revert takes a round of the loop, so pgpool then has seen the standby's position.
        for (let reverts = 0; reverts < 3; reverts++) {
          await standby.sql("ALTER SYSTEM SET synchronous_standby_names = 'other'");
          await eventually(
            () => standby.value("SELECT count(*) FROM pg_file_settings WHERE setting = 'other'"),
            (count) => count === "0",
            { deadlineMs },
          );
        }
        const logged = pgpool.log().length;
        await standby.stop();
        await eventually(
          () => pgpool.log().slice(logged),
          (log) => /commits on node 0 wait/.test(log),
          { deadlineMs },
        );
        await primary.kill();

        await mustRun(["rm", "-r", standby.dataDir]);
        await mustRun(["mv", backup, standby.dataDir]);
        await standby.start();
        await pgpool.logged(/node 1 may lack acknowledged commits|node 1 is promoted/, deadlineMs);
        expect(await standby.isInRecovery()).toBe(true);
      },
      options,
    ),
  TIMEOUT_MS,
);

for (const store of rotatedRows(["watchdog", "etcd"])) {
  test(
    `with ${store}, another leader's record vetoes or allows a promotion at startup`,
    async () => {
      await using scope = new Scope();
      const primary = await Postgres.create(scope, options);
      const standby = await primary.createStandby();
      const etcd = store === "etcd" ? await EtcdMembers.startQuick(scope) : undefined;
      const cluster = await WatchdogCluster.create(scope, {
        programs: [undefined, undefined, undefined],
        backends: [primary, standby],
        config: {
          ...healthCheckConfig(2),
          ...config,
          ...(etcd && { wd_store: "etcd", wd_etcd_endpoints: etcd.endpoints }),
        },
      });
      const all = [0, 1, 2];
      /** Kills the primary while no pgpool runs, and starts them without the former leader. */
      const restart = async (standbys: string) => {
        const { id, pgpool } = await cluster.untilAgreed();
        await untilRecorded(pgpool, 1, standbys);
        await Promise.all(all.map((each) => cluster.pgpool(each).kill()));
        await primary.kill();
        const others = all.filter((each) => each !== id);
        await cluster.start(others);
        return { former: id, leader: (await cluster.untilAgreed(others)).pgpool };
      };
      await cluster.withDiagnostics(async () => {
        await cluster.start();
        for (const id of all)
          await cluster.pgpool(id).logged(/synchronous with FIRST 1/, deadlineMs);
        await standby.sql("SELECT pg_wal_replay_pause()");
        const { former, leader } = await restart("none");
        await leader.logged(/node 0 had no synchronous standby/, deadlineMs);

        await standby.sql("SELECT pg_wal_replay_resume()");
        await primary.start();
        await untilStatuses(leader, "up up", deadlineMs);
        await cluster.start([former]);
        for (const id of all) await untilStatuses(cluster.pgpool(id), "up up", deadlineMs);
        await untilRecorded((await restart("server1")).leader, 2, "none");
        await standby.sql("CREATE TABLE committed ()");
      });
    },
    TIMEOUT_MS,
  );
}
