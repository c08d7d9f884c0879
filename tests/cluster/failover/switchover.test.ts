/** The built-in switchover: under load, with a rollback, and interrupted by the loss of pgpool. */

import { expect } from "bun:test";
import { existsSync } from "node:fs";
import { join } from "node:path";
import { rotatedRows } from "../../runs.ts";
import { EtcdMembers } from "../harness/etcd.ts";
import { makeSynchronous, pcp, untilStatuses, withPgpool } from "../harness/failover_fixture.ts";
import {
  eventually,
  type Pgpool,
  Postgres,
  RawClient,
  Scope,
  superuser,
  testNeeding,
} from "../harness/harness.ts";
import { WatchdogCluster } from "../harness/watchdog_cluster.ts";
import { WriteLoad } from "../harness/write_load.ts";

const pgTest = await testNeeding("postgres", "dist/pgpool");
const etcdTest = await testNeeding("postgres", "dist/pgpool", "etcd");

const config = { failover_method: "promote", recovery_user: superuser };
const hba = ["host all all 127.0.0.1/32 trust", "host replication all 127.0.0.1/32 trust"];
const succeeded = { code: 0, stderr: "" };
const insert = "INSERT INTO acked VALUES (0) RETURNING inet_server_port()";
const longDeadline = { deadlineMs: 60_000 };

async function createPair(scope: Scope) {
  const primary = await Postgres.create(scope, { hba });
  await primary.sql("CREATE TABLE acked (id int)");
  const standby = await primary.createStandby();
  await untilStreaming(primary, 1);
  return [primary, standby] as const;
}

const switchTo = (pgpool: Pgpool, node: number) => pcp(pgpool, "promote_node", String(node), "-s");
const dryRun = (pgpool: Pgpool, node: number) =>
  pcp(pgpool, "promote_node", String(node), "-s", "--dry-run");

const untilStreaming = (primary: Postgres, count: number) =>
  eventually(
    () => primary.sql("SELECT FROM pg_stat_replication WHERE state = 'streaming'"),
    (rows) => rows.length === count,
    longDeadline,
  );

const untilCleanedUp = ({ dataDir }: Postgres) =>
  eventually(() => !existsSync(join(dataDir, "pgpool_switchover")), Boolean, longDeadline);

async function connect(scope: Scope, { tcp }: Pgpool): Promise<RawClient> {
  const client = await RawClient.login(tcp, { user: superuser, database: "test" }, 60_000);
  scope.defer(() => client.destroy());
  return client;
}

async function writerPort(scope: Scope, pgpool: Pgpool): Promise<number> {
  const { rows } = await (await connect(scope, pgpool)).query(insert);
  return Number(rows[0]?.[0]);
}

async function expectNoErrorOrLoss(load: WriteLoad, primary: Postgres): Promise<void> {
  await load.untilAcked(load.acked.length + 20);
  await load.stop();
  expect(load.failures).toEqual([]);
  const ids = (await primary.sql("SELECT id FROM acked")).map(({ id }) => Number(id));
  expect(load.compare(ids)).toEqual({ missing: [], twice: 0 });
}

async function untilReceiving(standby: Postgres, condition: string): Promise<void> {
  const sql = `SELECT FROM pg_stat_wal_receiver WHERE status = 'streaming' AND ${condition}`;
  await eventually(async () => (await standby.sql(sql)).length > 0, Boolean, longDeadline);
}

async function addConninfo(standby: Postgres, keyword: string, value: string): Promise<void> {
  const conninfo = `${await standby.value("SHOW primary_conninfo")} ${keyword}=${value}`;
  await standby.sql(`ALTER SYSTEM SET primary_conninfo = $$${conninfo}$$`);
  await standby.reload();
  await untilReceiving(standby, `conninfo ~ ' ${keyword}='`);
}

/** pgpool does not test a connection that has an sslpassword. */
const skipReplicationProbe = (standby: Postgres) => addConninfo(standby, "sslpassword", "unused");

/** Blocks a switchover after the demotion: the old primary is synchronous but cannot connect. */
async function blockReplicationFrom(primary: Postgres, standby: Postgres): Promise<void> {
  await skipReplicationProbe(standby);
  await makeSynchronous([primary, standby]);
  await standby.setHba(hba.slice(0, 1));
}

pgTest("switching over and back under load causes no error and moves the slots", async () => {
  await using scope = new Scope();
  const [first, second] = await createPair(scope);
  await first.sql("SELECT pg_create_physical_replication_slot('third')");
  const nodes = [first, second, await first.createStandby({ primary_slot_name: "third" })];
  await makeSynchronous(nodes);
  const pooling = { ...config, workers: 2, pool_mode: "transaction" };
  await withPgpool(scope, nodes, pooling, async ({ pgpool }) => {
    const load = new WriteLoad(pgpool, 4, 5);
    scope.defer(() => load.stop());
    for (const [from, to] of [
      [first, second],
      [second, first],
    ] as const) {
      await load.untilAcked(load.acked.length + 20);
      expect(await switchTo(pgpool, nodes.indexOf(to))).toMatchObject(succeeded);
      expect(await from.isInRecovery()).toBe(true);
      await untilStatuses(pgpool, "up up up");
      await untilStreaming(to, 2);
      await untilCleanedUp(from);
      expect(await from.value("SELECT count(*) FROM pg_replication_slots")).toBe("0");
    }
    await expectNoErrorOrLoss(load, first);
    expect(load.takers).toEqual([first.port, second.port, first.port]);
    await second.stop();
    await second.start();
    expect(await second.isInRecovery()).toBe(true);
  });
});

pgTest("a switchover succeeds only if synchronous standbys can connect to the target", async () => {
  await using scope = new Scope();
  const [first, second] = await createPair(scope);
  const third = await first.createStandby();
  const nodes = [first, second, third];
  await first.sql(
    `SET password_encryption = 'scram-sha-256'; ALTER ROLE ${superuser} PASSWORD $$a'b\\ c$$`,
  );
  await addConninfo(third, "password", String.raw`'a\'b\\ c'`);
  await makeSynchronous(nodes);
  await second.setHba(hba.slice(0, 1));
  await withPgpool(scope, nodes, config, async ({ pgpool }) => {
    const refusal = await switchTo(pgpool, 1);
    expect(refusal.stderr).toMatch(/commits would block: .*pg_hba.conf/);
    expect(await dryRun(pgpool, 1)).toMatchObject({ code: 1, stderr: refusal.stderr });
    expect(await writerPort(scope, pgpool)).toBe(first.port);

    // Node 2 passes the probe with its password, but is not a synchronous standby of node 1.
    await second.setHba(hba.with(1, "host replication all 127.0.0.1/32 scram-sha-256"));
    await addConninfo(third, "application_name", "unlisted");
    expect((await switchTo(pgpool, 1)).stderr).toMatch(
      /node 1 is the primary, but commits may .* has warnings about this switchover/s,
    );
  });
});

pgTest("losing pgpool or the target after the demotion restores the old primary", async () => {
  await using scope = new Scope();
  const [primary, standby] = await createPair(scope);
  await blockReplicationFrom(primary, standby);
  await withPgpool(scope, [primary, standby], config, async ({ pgpool }) => {
    const interrupted = switchTo(pgpool, 1);
    await eventually(() => primary.isInRecovery(), Boolean, longDeadline);
    await pgpool.kill();
    await interrupted;
    await pgpool.start();
    await eventually(
      () => writerPort(scope, pgpool),
      (port) => port === primary.port,
      longDeadline,
    );
    await untilCleanedUp(primary);
    await untilReceiving(standby, "received_tli = 2");

    await primary.sql("ALTER SYSTEM RESET synchronous_standby_names");
    await primary.reload();
    const failed = switchTo(pgpool, 1);
    await eventually(() => primary.isInRecovery(), Boolean, longDeadline);
    await standby.kill();
    expect((await failed).stderr).toMatch(/switchover to node 1 failed: .*node 0 is the primary/);
    expect(await writerPort(scope, pgpool)).toBe(primary.port);
  });
});

for (const [store, test] of rotatedRows([
  ["watchdog", pgTest],
  ["etcd", etcdTest],
])) {
  test(`${store}: all pgpools drain, and the next leader rolls back an interrupted switchover`, async () => {
    await using scope = new Scope();
    const [first, second] = await createPair(scope);
    const etcd = store === "etcd" && {
      wd_store: store,
      wd_etcd_endpoints: (await EtcdMembers.startQuick(scope)).endpoints,
    };
    const names = { backend_application_name0: "server0", backend_application_name1: "server1" };
    const cluster = await WatchdogCluster.create(scope, {
      backends: [first, second],
      config: { ...config, ...names, ...etcd },
    });
    await cluster.withDiagnostics(async () => {
      await cluster.start();
      const leader = await cluster.untilAgreed();
      const pgpool = cluster.nodes.find((node) => node !== leader)?.pgpool;
      if (pgpool === undefined) throw new Error("the cluster has only one pgpool");
      const load = new WriteLoad(pgpool, 4, 5);
      scope.defer(() => load.stop());
      await load.untilAcked(20);
      const [open, observer] = [await connect(scope, pgpool), await connect(scope, pgpool)];
      await open.rows(`BEGIN; ${insert}`);
      const switched = switchTo(pgpool, 1);
      const isDraining = async () =>
        (await observer.rows("SHOW pool_nodes")).some(({ status }) => status === "down");
      await eventually(isDraining, Boolean, longDeadline);
      await open.rows("COMMIT");
      expect(await switched).toMatchObject(succeeded);
      await expectNoErrorOrLoss(load, second);
      expect(await second.value("SELECT count(*) FROM acked WHERE id = 0")).toBe("1");
      await untilStatuses(pgpool, "up up");

      await blockReplicationFrom(second, first);
      const interrupted = switchTo(leader.pgpool, 0);
      await eventually(() => second.isInRecovery(), Boolean, longDeadline);
      await leader.pgpool.kill();
      await interrupted;
      await eventually(
        () => writerPort(scope, pgpool),
        (port) => port === second.port,
        longDeadline,
      );
      expect(await first.isInRecovery()).toBe(true);
    });
  });
}

pgTest("a switchover is refused until the primary has archived its WAL", async () => {
  await using scope = new Scope();
  const settings = { archive_mode: "on", archive_command: "" };
  const primary = await Postgres.create(scope, { hba, settings });
  await withPgpool(scope, [primary, await primary.createStandby()], config, async ({ pgpool }) => {
    await untilStreaming(primary, 1);
    for (const { stderr } of await Promise.all([dryRun(pgpool, 1), switchTo(pgpool, 1)]))
      expect(stderr).toContain("node 0 did not archive its WAL");
    expect(await primary.isInRecovery()).toBe(false);
    await primary.sql("ALTER SYSTEM SET archive_command = 'true'");
    await primary.reload();
    expect(await switchTo(pgpool, 1)).toMatchObject(succeeded);
  });
});
