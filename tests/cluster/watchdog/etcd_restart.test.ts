/** Recovery after all pgpools were stopped, or etcd was unavailable. */
import { expect } from "bun:test";
import { EtcdMembers } from "../harness/etcd.ts";
import { primaryOf, untilStatuses } from "../harness/failover_fixture.ts";
import { eventually, MockPostgres, Scope, testNeeding } from "../harness/harness.ts";
import { WatchdogCluster } from "../harness/watchdog_cluster.ts";

const clusterTest = await testNeeding("dist/pgpool", "etcd");

clusterTest(
  "a server stays detached, and another primary is found",
  async () => {
    await using scope = new Scope();
    let primary = 0;
    const serverOf = (id: number) =>
      MockPostgres.create(scope, {
        onQuery: async (session, sql) => {
          if (!sql.includes("pg_is_in_recovery")) return "as usual";
          session.response(id === primary ? "f" : "t");
          return "done";
        },
      });
    const backends = await Promise.all([0, 1, 2].map(serverOf));
    const etcd = await EtcdMembers.startQuick(scope);
    const cluster = await WatchdogCluster.create(scope, {
      backends,
      programs: [undefined, undefined],
      config: {
        wd_store: "etcd",
        wd_etcd_endpoints: etcd.endpoints,
        // Otherwise the regular check would find the primary later.
        sr_check_period: 0,
      },
    });
    await cluster.withDiagnostics(async () => {
      await cluster.start();
      await cluster.untilAgreed();
      const [first, second] = [cluster.pgpool(0), cluster.pgpool(1)];
      expect(await primaryOf(first)).toBe(0);
      expect(await first.pcp(["detach_node", "-n", "2"])).toMatchObject({ code: 0 });
      for (const pgpool of [first, second]) await untilStatuses(pgpool, "up up down");
      await Promise.all([first.stop(), second.stop()]);

      primary = 1;
      await second.start();
      expect(await primaryOf(second)).toBe(1);
      await untilStatuses(second, "up up down");
      await first.start();
      await cluster.untilAgreed();
      expect(await primaryOf(first)).toBe(1);
    });
  },
  150_000,
);

clusterTest(
  "a server that failed during an etcd outage is detached afterward",
  async () => {
    await using scope = new Scope();
    const [first, second] = [await MockPostgres.create(scope), await MockPostgres.create(scope)];
    const etcd = await EtcdMembers.startQuick(scope);
    const cluster = await WatchdogCluster.create(scope, {
      backends: [first, second],
      programs: [undefined, undefined],
      config: {
        backend_clustering_mode: "raw",
        wd_store: "etcd",
        wd_etcd_endpoints: etcd.endpoints,
        wd_etcd_lease: 4,
        enable_consensus_with_half_votes: true,
      },
    });
    await cluster.withDiagnostics(async () => {
      await cluster.start();
      await cluster.untilAgreed();
      // A peer's vote would hide a missing vote from the leader.
      await cluster.pgpool(1).stop();
      const pgpool = cluster.pgpool(0);
      for (const id of [0, 1]) await etcd.kill(id);
      await eventually(
        () => pgpool.log(),
        (log) => log.includes("to [NETWORK ISOLATION]"),
        { deadlineMs: 30_000, what: "the lease to expire" },
      );
      second.close();
      await untilStatuses(pgpool, "up quarantine");
      etcd.launch(0);
      await untilStatuses(pgpool, "up down", 40_000);
    });
  },
  150_000,
);
