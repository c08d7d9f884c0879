/** A slot that an operator drops to free disk space, on the newest PostgreSQL. */
import { expect } from "bun:test";
import { withPgpool } from "../harness/failover_fixture.ts";
import { eventually, Postgres, Scope, superuser, testNeeding } from "../harness/harness.ts";
import { findCondaPostgres } from "../harness/postgres.ts";

const newestTest = await testNeeding("postgres (conda-forge)", "dist/pgpool");

const settings = { wal_keep_size: 0, wal_retrieve_retry_interval: "200ms" };
const config = { failover_method: "promote", recovery_user: superuser };

newestTest("a missing slot is created only if its standby's WAL still exists", async () => {
  await using scope = new Scope();
  const primary = await Postgres.create(scope, { settings, install: await findCondaPostgres() });
  const stale = await primary.createStandby();
  await stale.stop();
  for (let segments = 0; segments < 3; segments++) {
    await primary.sql("SELECT pg_create_restore_point('filler'), pg_switch_wal()");
    await primary.sql("CHECKPOINT");
  }
  const current = await primary.createStandby();
  await current.stop();
  for (const [name, standby] of Object.entries({ stale, current })) {
    standby.configure({ primary_slot_name: name });
    await standby.start();
  }
  await withPgpool(scope, [primary, stale, current], config, async ({ pgpool }) => {
    await eventually(
      async () => pgpool.log(),
      (log) => log.includes('slot "stale"') && log.includes('slot "current"'),
    );
    const slots = "SELECT string_agg(slot_name, ' ') FROM pg_replication_slots";
    expect(await primary.value(slots)).toBe("current");
    expect(pgpool.log()).toMatch(/its standby needs WAL at \S+, which has been removed/);
  });
});
