/**
 * Online recovery in replication modes with three pgpools: all block clients during the second
 * stage and write to the new node afterwards.
 */

import { expect } from "bun:test";
import { rotatedRows } from "../../runs.ts";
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

const recoveryTest = await testNeeding("dist/pgpool", "postgres (system)");

for (const fate of rotatedRows(["stands still", "dies"])) {
  recoveryTest(
    `all pgpools block writes during the copy and write to the node afterwards, although the leader ${fate}`,
    async () => {
      await using scope = new Scope();
      const source = await Postgres.create(scope);
      const joining = await prepareJoining(scope, source);
      const { port, gate, discard } = joining;
      const attaching = new Gate(scope.makeDir("attaching"));
      attaching.shut();
      const cluster = await WatchdogCluster.create(scope, {
        backends: [source, { host: "127.0.0.1", port }],
        config: {
          ...joiningConfig(source, joining),
          wd_lifecheck_method: "external",
          failback_command: script(scope, "failback", attaching.script).path,
        },
        configOf: (id) => ({ wd_priority: 3 - id }),
      });
      await source.sql("CREATE TABLE acked (id int)");
      await cluster.withDiagnostics(async () => {
        await cluster.start();
        const { id: leader } = await cluster.untilAgreed();
        await untilAll(cluster.nodes, "up down");
        const loads = cluster.nodes.map(({ pgpool }) => new Load(pgpool, 2));
        try {
          for (const load of loads) await load.untilAcked(20);
          const writeOn = async (ids: readonly number[]) => {
            for (const id of ids) await loads[id]?.untilAcked(loads[id].acked.length + 20);
          };

          // Whoever recovers dies: the others have nobody to wait for.
          // It is the next to lead: of the third nobody would believe what it has missed.
          const [asker = -1, third = -1] = [0, 1, 2].filter((id) => id !== leader);
          const recover = () => cluster.pgpool(asker).pcp(["recovery_node", "-n", "1"]);
          gate.shut();
          const broken = recover();
          await gate.untilReached();
          if (fate === "dies") {
            // Those who wait at one that is to stop have nobody to wait for.
            expect(await cluster.pgpool(third).stop("smart")).toBe("exit 0");
            await cluster.start([third]);
            await cluster.untilAgreed();
          }
          await cluster.pgpool(asker).kill();
          await writeOn([leader, third]);
          await broken;
          await gate.turnBack();

          await cluster.start([asker]);
          await cluster.untilAgreed();
          await writeOn([asker]);
          if (fate === "stands still") {
            // One that does not answer at the end may have let its clients in.
            const doubtful = recover();
            await gate.untilReached();
            cluster.pgpool(third).signal("SIGSTOP");
            gate.open();
            expect((await doubtful).stderr).toContain("another pgpool was lost meanwhile");
            cluster.pgpool(third).signal("SIGCONT");
            await discard();
            gate.shut();
            await cluster.untilAgreed();
            await writeOn([0, 1, 2]);
            await cluster.pgpool(third).kill();
            await cluster.node(asker).untilView(/LOST/);
          }
          const recovering = recover();
          await gate.untilReached();
          if (fate === "stands still") {
            // One that begins only now hears of it before it lets anybody in.
            const before = loads[third]?.acked.length;
            await cluster.start([third]);
            await cluster.pgpool(third).logged(/recovers a backend.*successfully started/s);
            await cluster.untilAgreed();
            expect(loads[third]?.acked.length).toBe(before);
          }
          const held = await source.value("SELECT count(*) FROM acked");
          // New clients wait, at each of them.
          const waiting = Promise.allSettled(
            cluster.nodes.map(async ({ pgpool }) => {
              const client = await RawClient.login(pgpool.tcp, login, 60_000);
              client.destroy();
            }),
          );
          const late = cluster.pgpool(third);
          const ends = () =>
            late.log().split("online recovery on another pgpool node has finished").length;
          const endsBefore = ends();
          gate.open();
          // All have been asked for the last time whether they hold their clients.
          await attaching.untilReached();
          late.signal("SIGSTOP");
          // A pgpool that is killed between the commits of two nodes leaves them different.
          const leaving = fate === "dies" ? loads[leader]?.stop() : undefined;
          attaching.open();
          expect(await recovering).toMatchObject({ code: 0 });
          // It hears of the end, and its leader does not say yet what has joined.
          if (fate === "dies") await cluster.pgpool(leader).kill();
          else cluster.pgpool(leader).signal("SIGSTOP");
          late.signal("SIGCONT");
          await eventually(ends, (count) => count > endsBefore, { what: "it to hear of the end" });
          if (fate === "dies") {
            await untilAll(
              [asker, third].map((id) => cluster.node(id)),
              "up up",
            );
            await writeOn([asker, third]);
            await cluster.start([leader]);
            await leaving;
            loads[leader] = new Load(cluster.pgpool(leader), 2);
          } else {
            expect((await late.pcp(["node_info", "-n", "1"])).stdout).toContain(" down ");
            cluster.pgpool(leader).signal("SIGCONT");
          }
          expect(Number(held)).toBeGreaterThan(0);
          const met = (await waiting).map(({ status }) => status);
          if (fate === "stands still") expect(met).toEqual(Array(3).fill("fulfilled"));
          await untilAll(cluster.nodes, "up up");
          await writeOn([0, 1, 2]);
        } finally {
          gate.open();
          attaching.open();
          for (const load of loads) await load.stop();
        }
        expect(await contentsAt(port)).toEqual(await contentsAt(source.port));
      });
    },
    120_000,
  );
}
