/** A primary that is restored or upgraded, by mistake or with the documented steps. */

import { expect } from "bun:test";
import { existsSync } from "node:fs";
import { join } from "node:path";
import { EtcdMembers } from "../harness/etcd.ts";
import {
  pcp,
  type TestCluster,
  untilStatuses,
  withTestCluster,
} from "../harness/failover_fixture.ts";
import {
  eventually,
  mustRun,
  Postgres,
  Scope,
  superuser,
  testNeeding,
} from "../harness/harness.ts";
import { hba, rejoin, untilStreaming } from "../harness/rejoin.ts";
import { WatchdogCluster } from "../harness/watchdog_cluster.ts";

const systemTest = await testNeeding("postgres (system)", "dist/pgpool");
const etcdTest = await testNeeding("postgres (system)", "dist/pgpool", "etcd");
const builtin = { failover_method: "promote", recovery_user: superuser };
const synchronous = { ...builtin, synchronous_mode: "on" };

const shell = (scope: Scope, { dataDir }: Postgres, script: string) =>
  mustRun(["sh", "-ec", script], { owner: scope.owner, cwd: dataDir });

const rowsOf = (server: Postgres) =>
  server.value("SELECT string_agg(v::text, ',' ORDER BY v) FROM t");

for (const [name, config] of [
  ["session pooling", {}],
  ["transaction pooling in workers", { pool_mode: "transaction", workers: 2 }],
] as const) {
  systemTest(`no statement reaches a primary that restarts from a snapshot, in ${name}`, () =>
    withTestCluster(
      1,
      {
        ...builtin,
        ...config,
        auto_promote: false,
        health_check_period: 0,
        sr_check_period: 0,
        failover_on_backend_error: false,
        failover_on_backend_shutdown: false,
        backend_flag0: "DISALLOW_TO_FAILOVER",
      },
      async ({ nodes, pgpool, scope }) => {
        const [primary, standby] = nodes as [Postgres, Postgres];
        await primary.sql("CREATE TABLE t (v int)");
        await primary.stop();
        await shell(scope, primary, "cp -a . ../snapshot");
        await primary.start();
        await eventually(() => pgpool.sql("INSERT INTO t VALUES (1)"));
        await standby.catchUpWith(primary);

        await primary.kill();
        await shell(scope, primary, "rm -r ./*; cp -a ../snapshot/. .");
        await primary.start();
        const errorOfWrite = () => pgpool.sql("INSERT INTO t VALUES (2)").then(String, String);
        await eventually(errorOfWrite, (error) => /not used as the primary: it lacks/.test(error));
        expect(await rowsOf(primary)).toBeNull();

        await pcp(pgpool, "attach_node", "0");
        await eventually(() => pgpool.sql("INSERT INTO t VALUES (3)"));
        expect(await rowsOf(primary)).toBe("3");
      },
    ),
  );
}

systemTest("a restored primary is replaced although the standby stays connected to it", () =>
  withTestCluster(
    1,
    {
      ...builtin,
      failover_max_lag: -1,
      health_check_max_retries0: 4,
      health_check_retry_delay0: 1,
    },
    async ({ nodes, pgpool, scope }) => {
      const [primary, standby] = nodes as [Postgres, Postgres];
      await standby.sql("ALTER SYSTEM SET wal_retrieve_retry_interval = 100");
      await standby.sql("SELECT pg_reload_conf()");
      await primary.sql("CREATE TABLE t (v int)");
      await primary.stop();
      await shell(scope, primary, "cp -a . ../snapshot");
      await primary.start();
      // A WAL receiver waits for its upstream if it requests a later segment.
      await primary.sql("SELECT pg_switch_wal()");
      await eventually(() => pgpool.sql("INSERT INTO t VALUES (1)"));
      await standby.catchUpWith(primary);

      await primary.kill();
      await shell(scope, primary, "rm -r ./*; cp -a ../snapshot/. .");
      await primary.start();
      await pgpool.logged(/node 1 is promoted/);
      await eventually(() => pgpool.sql("INSERT INTO t VALUES (2)"));
      expect(await rowsOf(standby)).toBe("1,2");
    },
  ),
);

/** Adds a journal, as a pgpool leaves it when it is killed at the end of a switchover. */
const leaveJournal = (scope: Scope, server: Postgres, from: number, chosen: number) =>
  shell(
    scope,
    server,
    `printf 'id=1 from=${from} to=${1 - from} timeline=1\\nprimary=${chosen}\\n' > pgpool_switchover`,
  );

for (const role of ["primary", "standby"]) {
  systemTest(`a switchover journal does not select a server that was restored as a ${role}`, () =>
    withTestCluster(1, { ...builtin, auto_promote: false }, async ({ nodes, pgpool, scope }) => {
      const [primary, standby] = nodes as [Postgres, Postgres];
      await pgpool.sql("CREATE TABLE t (v int)");
      await shell(
        scope,
        primary,
        `${primary.program("pg_basebackup")} -h ${primary.socketDir} -p ${primary.port} -U ${superuser} -c fast -N -D ../backup`,
      );
      await primary.sql("CREATE TABLE wide AS SELECT generate_series(1, 3000)");
      await pgpool.sql("INSERT INTO t VALUES (1)");
      await standby.catchUpWith(primary);

      await primary.kill();
      await pgpool.logged(/no standby is promoted/);
      await shell(scope, primary, "rm -r ./*; cp -a ../backup/. .");
      if (role === "standby") await shell(scope, primary, "touch standby.signal");
      await primary.start();
      await leaveJournal(scope, standby, 1, 0);
      if (role === "standby") await pgpool.logged(/node 0 is not promoted: it lacks the WAL/);
      else {
        // The journal is first read when the search continues in the background.
        await pgpool.logged(/Failover done/);
        pgpool.reload({ auto_promote: true });
        await eventually(() => pgpool.sql("INSERT INTO t VALUES (2)"));
        expect(await rowsOf(standby)).toBe("1,2");
      }
      expect(pgpool.log()).not.toMatch(/set new primary node: 0|promoting node 0/);
    }),
  );
}

systemTest("a restored primary is not used while its timeline cannot be read", () =>
  withTestCluster(
    1,
    {
      ...builtin,
      auto_promote: false,
      sr_check_user: superuser,
      backend_flag0: "DISALLOW_TO_FAILOVER",
    },
    async ({ nodes, pgpool, scope }) => {
      const [primary, standby] = nodes as [Postgres, Postgres];
      await primary.sql("CREATE TABLE t (v int)");
      await primary.stop();
      await shell(scope, primary, "cp -a . ../snapshot");
      await primary.start();
      await eventually(() => pgpool.sql("INSERT INTO t VALUES (1)"));
      await standby.catchUpWith(primary);

      await primary.kill();
      await shell(scope, primary, "rm -r ./*; cp -a ../snapshot/. .");
      const rename = "ALTER FUNCTION pg_walfile_name RENAME TO hidden";
      const single = `${primary.program("postgres")} --single -D .`;
      await shell(
        scope,
        primary,
        `for db in postgres test; do echo '${rename}' | ${single} $db; done`,
      );
      await primary.start();
      const errorOfWrite = () => pgpool.sql("INSERT INTO t VALUES (2)").then(String, String);
      await eventually(errorOfWrite, (error) => /it could not be checked/.test(error));
      expect(await rowsOf(primary)).toBeNull();
    },
  ),
);

etcdTest("a pgpool that is not the leader also refuses a restored primary", async () => {
  await using scope = new Scope();
  const primary = await Postgres.create(scope, { hba });
  await primary.sql("CREATE TABLE t (v int)");
  await primary.stop();
  await shell(scope, primary, "cp -a . ../snapshot");
  await primary.start();
  await primary.sql("INSERT INTO t VALUES (1)");
  const backends = [primary, await primary.createStandby()];
  const { endpoints } = await EtcdMembers.startQuick(scope);
  const cluster = await WatchdogCluster.create(scope, {
    backends,
    config: {
      ...builtin,
      wd_store: "etcd",
      wd_etcd_endpoints: endpoints,
      // Longer than a running leader needs to accept or refuse the server.
      wd_etcd_lease: 20,
      health_check_period: 0,
      failover_on_backend_shutdown: false,
    },
  });
  await cluster.withDiagnostics(async () => {
    await cluster.start();
    const { id } = await cluster.untilAgreed();
    const [leader, other] = [cluster.pgpool(id), cluster.pgpool((id + 1) % 3)];
    await other.logged(/if node 0 is lost/);
    leader.signalAll("SIGSTOP");
    try {
      await primary.kill();
      await shell(scope, primary, "rm -r ./*; cp -a ../snapshot/. .");
      await primary.start();
      // It fails, or waits until another leader has promoted the standby.
      await other.sql("INSERT INTO t VALUES (2)").catch(() => undefined);
      expect(await rowsOf(primary)).toBeNull();
    } finally {
      leader.signalAll("SIGCONT");
    }
    await eventually(() => other.sql("INSERT INTO t VALUES (3)"));
    expect(await rowsOf(backends[1] as Postgres)).toMatch(/^1,(2,)?3$/);
    expect(await rowsOf(primary)).toBeNull();
  });
});

/** Three pgpools that do not detach the primary. Its snapshot lacks a row that the standby has. */
async function createWithSnapshot(scope: Scope) {
  const primary = await Postgres.create(scope, { hba });
  await primary.sql("CREATE TABLE t (v int)");
  await primary.stop();
  await shell(scope, primary, "cp -a . ../snapshot");
  await primary.start();
  await primary.sql("INSERT INTO t VALUES (1)");
  const cluster = await WatchdogCluster.create(scope, {
    backends: [primary, await primary.createStandby()],
    config: {
      ...builtin,
      auto_promote: false,
      health_check_period: 0,
      failover_on_backend_error: false,
      failover_on_backend_shutdown: false,
      backend_flag0: "DISALLOW_TO_FAILOVER",
    },
  });
  return { primary, cluster };
}

systemTest("a pgpool that joins while the primary is down refuses it once restored", async () => {
  await using scope = new Scope();
  const { primary, cluster } = await createWithSnapshot(scope);
  await cluster.withDiagnostics(async () => {
    await cluster.start();
    const other = cluster.pgpool(((await cluster.untilAgreed()).id + 1) % 3);
    await eventually(() => existsSync(join(other.dir, "pgpool_primary")));
    await other.stop();
    await primary.kill();
    await other.start();
    await other.logged(/could not query the role of DB node id: 0/);
    await shell(scope, primary, "rm -r ./*; cp -a ../snapshot/. .");
    await primary.start();
    const errorOfWrite = () => other.sql("INSERT INTO t VALUES (2)").then(String, String);
    expect(await errorOfWrite()).toMatch(/not used as the primary/);
    expect(await rowsOf(primary)).toBeNull();
  });
});

systemTest("a pgpool that is not the leader uses a primary that the leader accepts", async () => {
  await using scope = new Scope();
  const { primary, cluster } = await createWithSnapshot(scope);
  await cluster.withDiagnostics(async () => {
    await cluster.start();
    const { id } = await cluster.untilAgreed();
    const [leader, other] = [cluster.pgpool(id), cluster.pgpool((id + 1) % 3)];
    await eventually(() => existsSync(join(other.dir, "pgpool_primary")));
    await primary.kill();
    await shell(scope, primary, "rm -r ./*; cp -a ../snapshot/. .");
    await primary.start();
    await other.logged(/node 0 is not used as the primary/);
    await pcp(leader, "attach_node", "0");
    await eventually(() => other.sql("INSERT INTO t VALUES (2)"));
    expect(await rowsOf(primary)).toBe("2");
  });
});

/** Runs the steps of the manual around `replace`, then checks that failover works again. */
async function replacePrimary(
  { nodes, pgpool, scope }: TestCluster,
  replace: (primary: Postgres) => Promise<unknown>,
): Promise<Postgres> {
  const [primary, standby] = nodes as [Postgres, Postgres];
  await pgpool.logged(/synchronous standbys of "server0" on timeline 1: server1/);
  await pgpool.sql("INSERT INTO t VALUES (2)");
  await standby.stop();
  await primary.stop();
  await pgpool.logged(/no standby is promoted/);
  await replace(primary);
  await primary.start();
  await pgpool.logged(/node 0 is not used as the primary/);
  await pcp(pgpool, "attach_node", "0");
  await eventually(() => pgpool.sql("INSERT INTO t VALUES (3)"));

  await shell(scope, standby, "rm -r ./*");
  const rebuilt = await rejoin(standby.dataDir, [pgpool], `--port=${standby.port}`);
  expect(rebuilt).toMatchObject({ code: 0 });
  const logLength = pgpool.log().length;
  await standby.start();
  await untilStreaming(primary, "server1");
  await untilStatuses(pgpool, "up up");
  await eventually(
    () => pgpool.log().slice(logLength),
    (log) => /synchronous standbys of "server0" on timeline \d: server1/.test(log),
  );
  await primary.kill();
  await pgpool.logged(/node 1 is promoted/);
  return standby;
}

systemTest("a primary is used after pg_upgrade once an operator attaches it", () =>
  withTestCluster(1, synchronous, async (cluster) => {
    await cluster.pgpool.sql("CREATE TABLE t AS SELECT 1 AS v");
    // A server from a template has small segments.
    const [size] = await cluster.pgpool.sql("SHOW wal_segment_size");
    const segmentMb = Number.parseInt(`${size?.["wal_segment_size"]}`, 10);
    const promoted = await replacePrimary(cluster, ({ install: { bin }, dataDir, port }) =>
      shell(
        cluster.scope,
        cluster.nodes[0] as Postgres,
        `cd ..; mkdir upgrade; ${bin}/initdb -D new -U ${superuser} -E UTF8 --no-locale --no-sync --wal-segsize=${segmentMb}
         ${bin}/pg_upgrade -b ${bin} -B ${bin} -d ${dataDir} -D new -U ${superuser} -p ${port} -P ${port} -s "$PWD/upgrade" --link -O '-c fsync=off'
         cp ${dataDir}/*.conf new; rm -r ${dataDir}; mv new ${dataDir}`,
      ),
    );
    expect(await rowsOf(promoted)).toBe("1,2,3");
  }),
);

systemTest("a primary is used after a point-in-time restore once an operator attaches it", () =>
  withTestCluster(1, synchronous, async (cluster) => {
    const { nodes, pgpool, scope } = cluster;
    const primary = nodes[0] as Postgres;
    const backup = `${primary.program("pg_basebackup")} -h ${primary.socketDir} -p ${primary.port}`;
    await shell(scope, primary, `${backup} -U ${superuser} -c fast -N -D ../backup`);
    await pgpool.sql("CREATE TABLE t AS SELECT 1 AS v");
    await primary.sql("SELECT pg_create_restore_point('target')");
    const promoted = await replacePrimary(cluster, async () => {
      await shell(
        scope,
        primary,
        "mv pg_wal ../archive; rm -r ./*; cp -a ../backup/. .; touch recovery.signal",
      );
      primary.configure({
        restore_command: "cp ../archive/%f %p",
        recovery_target_name: "target",
        recovery_target_action: "promote",
      });
    });
    expect(await rowsOf(promoted)).toBe("1,3");
  }),
);
