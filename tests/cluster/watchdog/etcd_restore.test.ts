/** The record of synchronous_mode after etcd is restored from an older snapshot. */
import { expect } from "bun:test";
import { EtcdMembers } from "../harness/etcd.ts";
import { healthCheckConfig } from "../harness/failover_fixture.ts";
import { eventually, Postgres, Scope, superuser, testNeeding } from "../harness/harness.ts";
import { WatchdogCluster } from "../harness/watchdog_cluster.ts";

const test = await testNeeding("postgres (system)", "dist/pgpool", "etcd");
const deadlineMs = 60_000;

test("a restored record does not promote a standby that was removed since", async () => {
  await using scope = new Scope();
  const primary = await Postgres.create(scope, { settings: { wal_keep_size: "64MB" } });
  const standby = await primary.createStandby();
  const etcd = await EtcdMembers.startQuick(scope);
  const cluster = await WatchdogCluster.create(scope, {
    programs: [undefined, undefined],
    backends: [primary, standby],
    config: {
      ...healthCheckConfig(2),
      failover_method: "promote",
      recovery_user: superuser,
      synchronous_mode: "on",
      synchronous_fencing: true,
      promote_at_startup: true,
      search_primary_node_timeout: 0,
      // The standby stays attached, so that only the record can prevent its promotion.
      backend_flag1: "DISALLOW_TO_FAILOVER",
      wd_store: "etcd",
      wd_etcd_endpoints: etcd.endpoints,
      wd_etcd_lease: 4,
    },
  });
  const untilStored = (standbys: string) =>
    eventually(
      async () => (await etcd.ctl("get", "/pgpool/synchronous")).stdout,
      (text) => text.includes(`"standbys":${standbys}`),
      { deadlineMs },
    );
  await cluster.withDiagnostics(async () => {
    await cluster.start();
    const { id, pgpool: leader } = await cluster.untilAgreed();
    const other = cluster.pgpool(1 - id);
    await untilStored('["server1"]');
    await other.logged(/synchronous with FIRST 1/, deadlineMs);
    const snapshot = await etcd.saveSnapshot();

    // The other pgpool misses the removal of the standby.
    await other.stop();
    await standby.stop();
    await primary.sql("CREATE TABLE acked ()");
    await leader.kill();
    await primary.kill();
    await standby.start();
    await etcd.recreate(snapshot);

    // Only its file tells the former leader that the record is outdated.
    await leader.start();
    await untilStored("[]");
    await leader.stop();
    await other.start();
    await other.logged(/node 0 had no synchronous standby|node 1 is promoted/, deadlineMs);
    expect(await standby.isInRecovery()).toBe(true);

    await primary.start();
    await untilStored('["server1"]');
  });
}, 240_000);
