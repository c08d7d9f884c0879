/** A node command that is sent to a standby pgpool takes effect, or fails and names the leader. */

import { expect } from "bun:test";
import { rotatedRows } from "../../runs.ts";
import { EtcdMembers } from "../harness/etcd.ts";
import { pcp, primaryOf, statuses } from "../harness/failover_fixture.ts";
import { eventually, Postgres, Scope, superuser, testNeeding } from "../harness/harness.ts";
import { WatchdogCluster } from "../harness/watchdog_cluster.ts";

const clusterTest = await testNeeding("postgres", "dist/pgpool", "etcd");

for (const store of rotatedRows(["watchdog", "etcd"]))
  clusterTest(
    `the leader's result reaches the operator, with ${store}`,
    async () => {
      await using scope = new Scope();
      const [primary, foreign] = [await Postgres.create(scope), await Postgres.create(scope)];
      await foreign.stop();
      const etcd = store === "etcd" && (await EtcdMembers.startQuick(scope));
      const cluster = await WatchdogCluster.create(scope, {
        backends: [primary, foreign],
        config: {
          failover_method: "promote",
          recovery_user: superuser,
          health_check_max_retries: 0,
          failback_command: "sleep 0.5", // lets the peers see an attach that is not final
          ...(etcd && { wd_store: "etcd", wd_etcd_endpoints: etcd.endpoints }),
        },
      });
      await cluster.withDiagnostics(async () => {
        await cluster.start();
        const { id, pgpool: leader } = await cluster.untilAgreed();
        const other = cluster.pgpool((id + 1) % 3);
        const run = (...words: string[]) => other.pcp(words);
        const address = `the leader ${leader.host}:${leader.port}`;
        await eventually(
          () => statuses(other),
          (found) => found === "up down",
        );
        await foreign.start();

        const refused = await run("attach_node", "-n", "1");
        expect(refused.stderr).toContain("is a separate primary: rewind or rebuild it first");
        expect(refused.stderr).toContain(address);
        expect((await run("promote_node", "--force", "-n", "1")).stderr).toContain(address);

        // As after pg_upgrade, only the operator's word makes the other cluster's server the primary.
        await primary.stop();
        await leader.logged(
          /Failover done. shutdown host \S+\(\d+\) ===[\s\S]*no standby is promoted/,
        );
        await pcp(other, "attach_node", "1");
        for (const { pgpool } of cluster.nodes)
          await eventually(
            () => primaryOf(pgpool),
            (node) => node === 1,
          );
        await other.sql("CREATE TABLE t ()");
      });
    },
    120_000,
  );
