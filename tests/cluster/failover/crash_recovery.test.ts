/** Servers that have every commit after a crash or a power loss are used again. */

import { expect } from "bun:test";
import { withTestCluster } from "../harness/failover_fixture.ts";
import { eventually, Postgres, Scope, superuser, testNeeding } from "../harness/harness.ts";
import { failure, hba, rejoin } from "../harness/rejoin.ts";

const systemTest = await testNeeding("postgres (system)", "dist/pgpool");

systemTest("a primary that crashed in a large WAL record is used again", () =>
  withTestCluster(
    1,
    { failover_method: "promote", recovery_user: superuser, auto_promote: false },
    async ({ nodes, pgpool }) => {
      const [primary, standby] = nodes as [Postgres, Postgres];
      await pgpool.sql("CREATE TABLE t (v int)");
      await standby.catchUpWith(primary);
      // Paused replay does not show where the record begins.
      await standby.sql("SELECT pg_wal_replay_pause()");
      // The WAL writer flushes only the complete pages of a record that no commit follows.
      const writePartialRecord = async () => {
        await primary.sql(
          "SELECT pg_logical_emit_message(false, 'x', repeat('x', 2000000)), pg_sleep(1.5)",
        );
        return await standby.value("SELECT ((pg_last_wal_receive_lsn() - '0/0') % 8192)::text");
      };
      await eventually(writePartialRecord, (offset) => offset === "0");
      await primary.kill();
      await pgpool.logged(/no standby is promoted/);

      const guard = await rejoin(primary.dataDir, nodes, "--before-start", "--timeout=1");
      expect(guard).toMatchObject({ code: 0 });
      await primary.start();
      await eventually(() => pgpool.sql("INSERT INTO t VALUES (1)"));
      expect(pgpool.log()).not.toContain("is not used as the primary");
    },
  ),
);

systemTest("a site boots after a failover although the old primary has not rejoined", async () => {
  await using scope = new Scope();
  const old = await Postgres.create(scope, { hba });
  const [promoted, standby] = [await old.createStandby(), await old.createStandby()];
  await promoted.catchUpWith(old);
  await old.stop();
  await promoted.sql("SELECT pg_promote()");
  await standby.sql(
    `ALTER SYSTEM SET primary_conninfo = 'host=127.0.0.1 port=${promoted.port} user=${superuser}'`,
  );
  await standby.sql("SELECT pg_reload_conf()");
  await promoted.sql("CREATE TABLE t AS SELECT 1 AS v");
  await standby.catchUpWith(promoted);
  await promoted.kill();
  await standby.kill();

  await standby.start();
  const boot = async (server: Postgres) => {
    const hosts = [old, promoted, standby];
    const guard = await rejoin(server.dataDir, hosts, "--before-start", "--timeout=120");
    expect(guard).toMatchObject({ code: 0 });
    await server.start();
  };
  await Promise.all([boot(old), boot(promoted)]);
  expect(await promoted.value("SELECT pg_is_in_recovery()::text")).toBe("false");
  await old.catchUpWith(promoted);
  expect(await old.value("SELECT v::text FROM t WHERE pg_is_in_recovery()")).toBe("1");
});

systemTest("a primary follows a promotion that waited for the same standby", async () => {
  await using scope = new Scope();
  const old = await Postgres.create(scope, { hba });
  const [promoted, last] = [await old.createStandby(), await old.createStandby()];
  for (const standby of [promoted, last]) await standby.catchUpWith(old);
  for (const server of [old, promoted, last]) await server.stop();
  await promoted.start();

  const guard = rejoin(old.dataDir, [old, promoted, last], "--before-start", "--timeout=60");
  const announcements = "SELECT FROM pg_stat_activity WHERE wait_event = 'PgSleep'";
  await eventually(async () => (await promoted.sql(announcements)).length > 0);
  last.configure({ log_connections: "on" });
  await last.start();
  await eventually(() => last.log().includes("application_name=psql"));
  await promoted.sql("SELECT pg_promote()");

  expect(await guard).toMatchObject({ code: 0 });
  await old.start();
  expect(await old.isInRecovery()).toBe(true);
});

systemTest("a slow standby is a witness only if it has run since the primary stopped", async () => {
  await using scope = new Scope();
  const old = await Postgres.create(scope, { hba });
  const [slow, missing] = [await old.createStandby(), await old.createStandby()];
  const guard = () => rejoin(old.dataDir, [old, slow, missing], "--before-start", "--timeout=1");
  slow.configure({ post_auth_delay: 1 });
  await slow.reload();
  await missing.stop();
  await old.stop();
  expect(await guard()).toMatchObject({ code: 0 });

  await old.start();
  await old.stop();
  await slow.stop();
  await slow.start();
  expect(await guard()).toMatchObject(failure("too few standbys"));
});
