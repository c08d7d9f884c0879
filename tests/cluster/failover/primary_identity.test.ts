/** Which writable server pgpool accepts as the primary. */

import { expect } from "bun:test";
import { renameSync, rmSync } from "node:fs";
import { pcp, primaryOf, untilStatuses, withTestCluster } from "../harness/failover_fixture.ts";
import { eventually, mustRun, type Postgres, superuser, testNeeding } from "../harness/harness.ts";
import { failure, rejoin } from "../harness/rejoin.ts";

const pgTest = await testNeeding("postgres", "dist/pgpool");
const systemTest = await testNeeding("postgres (system)", "dist/pgpool");
const WRITE = "CREATE TABLE written ()";

pgTest("a former primary is not used after a restart until an operator attaches it", () =>
  withTestCluster(
    1,
    { backend_flag0: "DISALLOW_TO_FAILOVER", search_primary_node_timeout: 1 },
    async ({ nodes, pgpool }) => {
      await nodes[1]?.promote();
      await pgpool.logged(/set new primary node: 1/);
      await nodes[1]?.kill();
      await pgpool.logged(/node 0 is not used as the primary.*pcp_attach_node -n 0/s);
      await pgpool.logged(/Failover done/);
      await expect(pgpool.sql(WRITE)).rejects.toThrow();

      await pgpool.kill();
      await pgpool.start();
      await expect(pgpool.sql(WRITE)).rejects.toThrow();

      await eventually(() => pcp(pgpool, "attach_node", "0"));
      await eventually(() => pgpool.sql(WRITE));
      await pgpool.stop();
      await pgpool.start();
      await eventually(() => pgpool.sql("DROP TABLE written"));
    },
  ),
);

pgTest("a node that was promoted while detached replaces the running primary", () =>
  withTestCluster(1, { failover_method: "external" }, async ({ nodes: [, standby], pgpool }) => {
    // Without a WAL receiver it is not reattached as a standby.
    await standby?.sql("ALTER SYSTEM SET primary_conninfo = ''");
    await standby?.stop();
    await untilStatuses(pgpool, "up down");
    await standby?.start();
    await standby?.promote();
    await untilStatuses(pgpool, "down up");
    expect(await primaryOf(pgpool)).toBe(1);
  }),
);

const builtin = { failover_method: "promote", recovery_user: superuser };

systemTest("a promoted stale standby is used only after an operator attaches it", () =>
  withTestCluster(2, builtin, async ({ nodes, pgpool }) => {
    const [primary, standby, other] = nodes as [Postgres, Postgres, Postgres];
    await standby.sql("ALTER SYSTEM SET primary_conninfo = ''");
    await standby.reload();
    await eventually(
      () => standby.sql("SELECT FROM pg_stat_wal_receiver"),
      (rows) => rows.length === 0,
    );
    await pgpool.sql(WRITE);
    await standby.promote();
    await pgpool.logged(/node 1 is not used as the primary: it lacks the WAL/);
    await untilStatuses(pgpool, "up down up");
    await other.catchUpWith(primary);
    await pgpool.sql("SELECT FROM written");

    // The refused server does not block repairs.
    await other.sql("ALTER SYSTEM SET primary_slot_name = 'other'");
    await other.reload();
    await pgpool.logged(/created replication slot "other" on node 0/);

    await other.stop();
    await untilStatuses(pgpool, "up down down");
    await primary.kill();
    await pgpool.logged(/no standby is promoted/);
    await eventually(() => pcp(pgpool, "attach_node", "1"));
    await eventually(() => pgpool.sql(WRITE));
  }),
);

systemTest("a primary that restarts from a snapshot is replaced, even after writing more WAL", () =>
  withTestCluster(1, builtin, async ({ nodes, pgpool }) => {
    const [primary, standby] = nodes as [Postgres, Postgres];
    const snapshot = `${primary.dataDir}.snapshot`;
    await pgpool.stop();
    await primary.stop("fast");
    await mustRun(["cp", "-a", primary.dataDir, snapshot]);
    await primary.start();
    await primary.sql(WRITE);
    await standby.catchUpWith(primary);
    await pgpool.start();
    await pgpool.logged(/if node 0 is lost/);

    // pgpool never sees the primary down, and the standby receives none of the new WAL.
    pgpool.signalAll("SIGSTOP");
    try {
      await standby.sql("ALTER SYSTEM SET primary_conninfo = ''");
      await standby.reload();
      await primary.kill();
      rmSync(primary.dataDir, { recursive: true });
      renameSync(snapshot, primary.dataDir);
      const check = await rejoin(primary.dataDir, nodes, "--before-start", "-t1");
      expect(check).toMatchObject(failure("must not start: it lacks the WAL"));
      await primary.start();
      await primary.sql("CREATE TABLE filler AS SELECT generate_series(1, 20000)");
    } finally {
      pgpool.signalAll("SIGCONT");
    }
    await pgpool.logged(/node 0 is not used as the primary: it lacks the WAL/);
    await pgpool.logged(/set new primary node: 1/);
    await pgpool.sql("DROP TABLE written");
  }),
);

systemTest("a primary that starts after pgpool is attached", () =>
  withTestCluster(1, builtin, async ({ nodes: [primary], pgpool }) => {
    await pgpool.stop();
    await primary?.kill();
    await pgpool.start();
    await untilStatuses(pgpool, "down up");
    await primary?.start();
    await untilStatuses(pgpool, "up up");
    await eventually(() => pgpool.sql(WRITE));
  }),
);
