/** A standby whose restore_command or recovery_end_command hangs does not leave the cluster without a primary. */
import { expect } from "bun:test";
import { writeFileSync } from "node:fs";
import { join } from "node:path";
import { pcp, withTestCluster } from "../harness/failover_fixture.ts";
import {
  eventually,
  type Pgpool,
  type Postgres,
  runCommand,
  superuser,
  testNeeding,
} from "../harness/harness.ts";

const test = await testNeeding("postgres (system)", "dist/pgpool");

const config = {
  failover_method: "promote",
  recovery_user: superuser,
  synchronous_mode: "on",
  synchronous_fencing: true,
  search_primary_node_timeout: 0,
};
const deadlineMs = 40_000;
const TIMEOUT_MS = 120_000;

/** The command ends when the file `release` exists or the server is gone. */
async function hang(standby: Postgres, setting: string): Promise<void> {
  const command = "until test -e release; do kill -0 $PPID || exit 1; sleep 0.1; done; exit 1";
  await standby.sql(`ALTER SYSTEM SET ${setting} = '${command}'`);
  await standby.reload();
}

const release = (standby: Postgres) => writeFileSync(join(standby.dataDir, "release"), "");

function clusterTest(
  name: string,
  body: (pgpool: Pgpool, nodes: [Postgres, Postgres, Postgres]) => Promise<void>,
) {
  test(
    name,
    () =>
      withTestCluster(
        2,
        config,
        async ({ nodes, pgpool }) => {
          await pgpool.logged(/timeline 1: server1, server2/, deadlineMs);
          await nodes[0]?.sql("CREATE TABLE acked AS SELECT 1 AS id");
          try {
            await body(pgpool, nodes as [Postgres, Postgres, Postgres]);
          } finally {
            nodes.forEach(release);
          }
        },
        { settings: { wal_keep_size: "64MB" } },
      ),
    TIMEOUT_MS,
  );
}

async function expectWritable(server: Postgres): Promise<void> {
  await server.sql("INSERT INTO acked VALUES (2)");
  expect(await server.value("SELECT sum(id) FROM acked")).toBe("3");
}

clusterTest("a standby that waits for restore_command is passed over", async (pgpool, nodes) => {
  const [first, second, third] = nodes;
  await hang(second, "restore_command");
  await first.kill();
  await pgpool.logged(/node 2 is promoted/, deadlineMs);
  expect(pgpool.log()).not.toContain("promoting node 1");
  await expectWritable(third);
});

clusterTest("a switchover to such a standby is rolled back", async (pgpool, [first, second]) => {
  await hang(second, "restore_command");
  void pcp(pgpool, "promote_node", "1", "-s").catch(() => {});
  await pgpool.logged(/node 0 is promoted/, deadlineMs);
  await pgpool.logged(/replay on node 1 waits for restore_command/, deadlineMs);
  expect(await second.isInRecovery()).toBe(true);
  await expectWritable(first);
});

clusterTest("a stuck candidate is replaced once it is stopped", async (pgpool, nodes) => {
  const [first, second, third] = nodes;
  await hang(second, "recovery_end_command");
  await first.kill();
  await pgpool.logged(/promotion of node 1 is still pending.*stop that server/s, deadlineMs);
  const { stdout } = await runCommand([pgpool.program.path, "doctor", "-f", pgpool.configPath]);
  expect(stdout).toMatch(/promotion of node 1 is still pending\s.*stop that server/);
  expect(await third.isInRecovery()).toBe(true);
  await second.stop("immediate");
  await pgpool.logged(/node 2 is promoted/, deadlineMs);
  await expectWritable(third);
});

clusterTest("a slow promotion commits once it is recorded", async (pgpool, [first, second]) => {
  await hang(second, "recovery_end_command");
  await first.kill();
  await eventually(
    () => second.value("SHOW synchronous_standby_names"),
    (names) => names === "ANY 1 (pgpool_no_standby)",
    { deadlineMs },
  );
  release(second);
  await pgpool.logged(/node 1 is promoted/, deadlineMs);
  await expectWritable(second);
});
