/**
 * Online recovery in replication modes with three pgpools on etcd. A write through any of them
 * during the copy would be missing on the new node.
 */

import { expect } from "bun:test";
import { EtcdMembers } from "../harness/etcd.ts";
import { Load, script } from "../harness/failover_fixture.ts";
import { eventually, Postgres, RawClient, Scope, testNeeding } from "../harness/harness.ts";
import {
  contentsAt,
  Gate,
  joiningConfig,
  login,
  prepareJoining,
  untilAll,
} from "../harness/joining_node.ts";
import { WatchdogCluster } from "../harness/watchdog_cluster.ts";

const recoveryTest = await testNeeding("dist/pgpool", "postgres (system)", "etcd");

recoveryTest(
  "all pgpools block writes during the copy and write to the node afterwards, whichever dies",
  async () => {
    await using scope = new Scope();
    const source = await Postgres.create(scope);
    const joining = await prepareJoining(scope, source);
    const { port, gate, discard } = joining;
    const attaching = new Gate(scope.makeDir("attaching"));
    attaching.shut();
    const etcd = await EtcdMembers.startQuick(scope);
    const cluster = await WatchdogCluster.create(scope, {
      backends: [source, { host: "127.0.0.1", port }],
      config: {
        ...joiningConfig(source, joining),
        wd_store: "etcd",
        wd_etcd_endpoints: etcd.endpoints,
        // A pgpool that loses its place while etcd elects a leader rightly makes the recovery fail.
        wd_etcd_lease: 9,
        failback_command: script(scope, "failback", attaching.script).path,
      },
    });
    await source.sql("CREATE TABLE acked (id int)");
    await cluster.withDiagnostics(async () => {
      await cluster.start();
      const { id: leader } = await cluster.untilAgreed();
      const [asker = -1, third = -1] = [0, 1, 2].filter((id) => id !== leader);
      await untilAll(cluster.nodes, "up down");
      const loads = cluster.nodes.map(({ pgpool }) => new Load(pgpool, 2));
      const writeOn = async (ids: readonly number[]) => {
        for (const id of ids) await loads[id]?.untilAcked(loads[id].acked.length + 20);
      };
      const recover = () => cluster.pgpool(asker).pcp(["recovery_node", "-n", "1"]);
      const count = async () => Number(await source.value("SELECT count(*) FROM acked"));
      try {
        await writeOn([0, 1, 2]);

        // Whoever recovers dies, and nobody is held for ever.
        gate.shut();
        const broken = recover();
        await gate.untilReached();
        await cluster.pgpool(asker).kill();
        await writeOn([leader, third]);
        await broken;
        await gate.turnBack();
        await cluster.start([asker]);
        await cluster.untilAgreed();
        await writeOn([asker]);

        // One that is lost meanwhile may have let its clients in, as far as the others know.
        const doubtful = recover();
        await gate.untilReached();
        await cluster.pgpool(third).kill();
        await cluster.node(asker).untilView(/LOST/);
        gate.open();
        expect((await doubtful).stderr).toContain("another pgpool was lost meanwhile");
        await discard();
        gate.shut();
        await writeOn([asker, leader]);

        const recovering = recover();
        await gate.untilReached();
        const held = await count();
        expect(held).toBeGreaterThan(0);
        // One that begins only now holds its clients before it lets any in; and etcd loses a member.
        await etcd.kill(0);
        await cluster.start([third]);
        await cluster.untilAgreed();
        const waiting = Promise.allSettled(
          cluster.nodes.map(async ({ pgpool }) => {
            const client = await RawClient.login(pgpool.tcp, login, 60_000);
            client.destroy();
          }),
        );
        expect(await count()).toBe(held);
        gate.open();
        // All have said for the last time that they hold their clients.
        await attaching.untilReached();
        expect(await count()).toBe(held);
        // A pgpool that is killed between the commits of two nodes leaves them different.
        const leaving = loads[leader]?.stop();
        attaching.open();
        expect(await recovering).toMatchObject({ code: 0 });
        // Whoever has attached it is gone before all have heard of it, perhaps.
        await cluster.pgpool(leader).kill();
        await untilAll(
          [asker, third].map((id) => cluster.node(id)),
          "up up",
        );
        await writeOn([asker, third]);
        await cluster.start([leader]);
        await leaving;
        loads[leader] = new Load(cluster.pgpool(leader), 2);
        await waiting;
        await untilAll(cluster.nodes, "up up");
        await writeOn([0, 1, 2]);
      } finally {
        gate.open();
        attaching.open();
        for (const load of loads) await load.stop();
      }
      await eventually(
        async () => [await contentsAt(port), await contentsAt(source.port)],
        ([joined, first]) => Bun.deepEquals(joined, first),
        { what: "both servers to have the same rows" },
      );
    });
  },
  240_000,
);
