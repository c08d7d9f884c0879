/** The time allowed for a restart of the primary, when the pgpools vote on its failure. */
import { expect } from "bun:test";
import { EtcdMembers } from "../harness/etcd.ts";
import { healthCheckConfig } from "../harness/failover_fixture.ts";
import { Postgres, RawClient, Scope, superuser, testNeeding } from "../harness/harness.ts";
import { WatchdogCluster } from "../harness/watchdog_cluster.ts";

const test = await testNeeding("postgres", "dist/pgpool", "etcd");
const deadlineMs = 60_000;

test("the time in quarantine counts toward the restart delay", async () => {
  await using scope = new Scope();
  const primary = await Postgres.create(scope);
  const cluster = await WatchdogCluster.create(scope, {
    programs: [undefined, undefined],
    backends: [primary, await primary.createStandby()],
    config: {
      ...healthCheckConfig(2),
      failover_method: "promote",
      recovery_user: superuser,
      health_check_max_retries: 6,
      wd_store: "etcd",
      wd_etcd_endpoints: (await EtcdMembers.startQuick(scope)).endpoints,
    },
  });
  await cluster.withDiagnostics(async () => {
    await cluster.start();
    const { pgpool: leader } = await cluster.untilAgreed();
    // The follower's vote then comes well after the leader's delay.
    leader.reload({ health_check_max_retries: 2 });
    await leader.logged(/if node 0 is lost a standby will be promoted/, deadlineMs);
    await primary.stop("immediate");
    // A client's failed connection quarantines the primary before the next sample.
    const client = await RawClient.login(leader.tcp, { user: superuser, database: "test" }).catch(
      () => undefined,
    );
    scope.defer(() => client?.destroy());
    void client?.rows("CREATE TABLE written ()").catch(() => {});
    await leader.logged(/Starting quarantine.*node 1 is promoted/s, deadlineMs);
    expect(leader.log()).not.toContain("may be restarting");
  });
}, 150_000);
