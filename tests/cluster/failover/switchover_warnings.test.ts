/** What a switchover and its dry run report. */

import { expect } from "bun:test";
import { existsSync, readdirSync, readFileSync } from "node:fs";
import { join } from "node:path";
import { pcp, untilStatuses, withPgpool } from "../harness/failover_fixture.ts";
import {
  eventually,
  everyPostgres,
  Postgres,
  RawClient,
  Scope,
  superuser,
  testNeeding,
} from "../harness/harness.ts";

const pgTest = await testNeeding("postgres", "dist/pgpool");
const newestTest = await testNeeding("postgres (conda-forge)", "dist/pgpool");

const config = { failover_method: "promote", recovery_user: superuser };
const hba = ["host all all 127.0.0.1/32 trust", "host replication all 127.0.0.1/32 trust"];
const settings = { wal_level: "logical" };
const longDeadline = { deadlineMs: 60_000 };

const untilTrue = (server: Postgres, sql: string) =>
  eventually(
    () => server.value(sql),
    (value) => value === "t",
    longDeadline,
  );

const untilStreaming = (standby: Postgres) =>
  untilTrue(standby, "SELECT status = 'streaming' FROM pg_stat_wal_receiver");

const filesOf = ({ dataDir }: Postgres) => [
  ...readdirSync(dataDir).sort(),
  readFileSync(join(dataDir, "postgresql.auto.conf"), "utf8"),
];

pgTest("a dry run and the switchover list what is lost or stranded", async () => {
  await using scope = new Scope();
  const primary = await Postgres.create(scope, { hba, settings });
  await primary.sql("SELECT pg_create_physical_replication_slot('member', true)");
  const standby = await primary.createStandby({ primary_slot_name: "member" });
  await primary.sql("SELECT pg_create_physical_replication_slot('archiver', true)");
  await primary.sql("SELECT pg_create_logical_replication_slot('cdc', 'pgoutput')");
  await primary.sql(
    `CREATE UNLOGGED TABLE "Cart" AS SELECT 1; CREATE UNLOGGED TABLE empty (id serial)`,
  );
  await primary.sql("CREATE UNLOGGED SEQUENCE ticket");
  await primary.sql("ALTER DATABASE template1 ALLOW_CONNECTIONS false");
  await standby.setHba(hba.slice(0, 1));
  await untilStreaming(standby);
  await withPgpool(scope, [primary, standby], config, async ({ pgpool }) => {
    const locker = await RawClient.login(
      { path: primary.socketPath },
      { user: superuser, database: "test" },
    );
    scope.defer(() => locker.destroy());
    await locker.rows(`BEGIN; LOCK "Cart"`);
    const before = filesOf(primary);
    const dryRun = await pcp(pgpool, "promote_node", "1", "-s", "--dry-run");
    expect(dryRun.stderr.trimEnd().split("\n")).toEqual([
      'WARNING:  unlogged tables in database "test" lose their rows: public."Cart"',
      'WARNING:  unlogged sequences in database "test" are reset: public.ticket',
      expect.stringContaining('could not check for unlogged tables in database "template1"'),
      expect.stringContaining('physical replication slot "archiver" is not moved to node 1'),
      expect.stringContaining('logical replication slot "cdc" is not moved to node 1'),
      expect.stringMatching(/node 0 cannot replicate from node 1: .*pg_hba.conf/),
    ]);
    expect(dryRun).toMatchObject({
      code: 0,
      stdout: expect.stringContaining("Dry Run Successful"),
    });
    expect(filesOf(primary)).toEqual(before);
    expect(await locker.rows(`TABLE "Cart"`)).toHaveLength(1);
    await locker.terminate();

    await standby.sql("SELECT pg_wal_replay_pause()");
    const refused = await pcp(pgpool, "promote_node", "1", "-s", "--dry-run");
    expect(refused).toMatchObject({ code: 1, stderr: expect.stringContaining("replay is paused") });
    await standby.sql("SELECT pg_wal_replay_resume()");

    expect(await pcp(pgpool, "promote_node", "1", "-s")).toMatchObject({
      code: 1,
      stderr: expect.stringMatching(/lose their rows: public."Cart".*public.ticket.*--force/s),
    });
    expect(await primary.value(`TABLE "Cart"`)).toBe("1");

    expect(await pcp(pgpool, "promote_node", "1", "-s", "--force")).toMatchObject({
      code: 0,
      stdout: expect.stringContaining("Command Successful"),
      stderr: dryRun.stderr,
    });
    expect(await standby.isInRecovery()).toBe(false);
    expect(pgpool.log()).toContain('switchover to node 1: logical replication slot "cdc"');
  });
});

pgTest("unlogged relations block a switchover only if data would be lost", async () => {
  await using scope = new Scope();
  const primary = await Postgres.create(scope, { hba });
  const standby = await primary.createStandby();
  await untilStreaming(standby);
  await primary.sql(`CREATE UNLOGGED TABLE "Job's" (id serial); INSERT INTO "Job's" DEFAULT VALUES;
    DELETE FROM "Job's"; CREATE UNLOGGED TABLE staging (id serial);
    CREATE TABLE unused (LIKE staging INCLUDING ALL);
    CREATE SEQUENCE old_staging_id_seq;
    CREATE FUNCTION unrelated() RETURNS bigint LANGUAGE sql AS $$ SELECT nextval('old_staging_id_seq') $$`);
  await withPgpool(scope, [primary, standby], config, async ({ pgpool }) => {
    const switchOver = () => pcp(pgpool, "promote_node", "1", "-s");
    const nextval = "nextval('staging_id_seq')";
    for (const [kind, definition] of [
      ["TABLE", "(LIKE staging INCLUDING ALL); INSERT INTO dependent DEFAULT VALUES"],
      ["DOMAIN", `int DEFAULT ${nextval}`],
      ["FUNCTION", `() RETURNS bigint LANGUAGE sql AS $$ SELECT ${nextval} $$`],
    ]) {
      await primary.sql(`CREATE ${kind} dependent ${definition}`);
      expect(await switchOver()).toMatchObject({
        code: 1,
        stderr: expect.stringMatching(/"test" are reset: public.staging_id_seq\n.*SET LOGGED/s),
      });
      await primary.sql(`DROP ${kind} dependent`);
    }

    // This row is committed after the first check, while pgpool waits for open transactions.
    const writer = await RawClient.login(pgpool.tcp, { user: superuser, database: "test" });
    scope.defer(() => writer.destroy());
    await writer.rows(`BEGIN; INSERT INTO "Job's" DEFAULT VALUES`);
    const rolledBack = switchOver();
    await pgpool.logged(/Starting switchover/);
    await writer.rows("COMMIT");
    expect((await rolledBack).stderr).toMatch(/lose their rows.*node 0 is the primary.*--force/s);
    expect(await primary.sql(`DELETE FROM "Job's" RETURNING id`)).toHaveLength(1);

    expect(await switchOver()).toMatchObject({ code: 0, stderr: "" });
    expect(await standby.isInRecovery()).toBe(false);
  });
});

pgTest("a detached standby keeps its slot on the old primary", async () => {
  await using scope = new Scope();
  const primary = await Postgres.create(scope, { hba });
  const target = await primary.createStandby();
  await primary.sql("SELECT pg_create_physical_replication_slot('detached', true)");
  const detached = await primary.createStandby({ primary_slot_name: "detached" });
  await untilStreaming(target);
  await withPgpool(scope, [primary, target, detached], config, async ({ pgpool }) => {
    // An empty table needs no --force.
    await primary.sql("CREATE UNLOGGED TABLE empty (id serial)");
    await pcp(pgpool, "detach_node", "2");
    await untilStatuses(pgpool, "up up down");
    const { stderr } = await pcp(pgpool, "promote_node", "1", "-s");
    const isCleanedUp = () => !existsSync(join(primary.dataDir, "pgpool_switchover"));
    await eventually(isCleanedUp, Boolean, longDeadline);
    expect(await primary.value("SELECT slot_name FROM pg_replication_slots")).toBe("detached");
    expect(stderr).toContain('slot "detached" is not moved to node 1');
  });
});

newestTest("a failover slot is reported as ready only if it survives", async () => {
  await using scope = new Scope();
  const install = (await everyPostgres()).find(({ major }) => major >= 17);
  if (install === undefined) throw new Error("failover slots require PostgreSQL 17");
  const primary = await Postgres.create(scope, { hba, settings, install });
  await primary.sql("SELECT pg_create_physical_replication_slot('member', true)");
  const standby = await primary.createStandby({
    primary_conninfo: `host=${primary.host} port=${primary.port} user=${superuser} dbname=postgres`,
    primary_slot_name: "member",
    hot_standby_feedback: "on",
  });
  await untilStreaming(standby);
  const createSlot = (name: string) =>
    primary.sql(
      `SELECT pg_create_logical_replication_slot('${name}', 'pgoutput', failover => true)`,
    );
  await createSlot("ready");
  const synchronize = async () => {
    await primary.sql("SELECT pg_log_standby_snapshot()");
    await primary.sql("SELECT pg_replication_slot_advance('ready', pg_current_wal_lsn())");
    await standby.catchUpWith(primary);
    await standby.sql("SELECT pg_sync_replication_slots()");
    return await standby.value("SELECT NOT temporary FROM pg_replication_slots WHERE synced");
  };
  await eventually(synchronize, (isReady) => isReady === "t", longDeadline);
  await createSlot("unsynced");
  await withPgpool(scope, [primary, standby], config, async ({ pgpool }) => {
    const { stdout } = await pcp(pgpool, "promote_node", "1", "-s", "--json");
    expect(JSON.parse(stdout)).toMatchObject({
      successful: true,
      warnings: [
        expect.stringContaining('failover slot "ready" continues on node 1'),
        expect.stringContaining('failover slot "unsynced" is not ready on node 1'),
        expect.stringContaining("node 0 cannot synchronize failover slots as a standby"),
      ],
    });
    const logicalSlots = `SELECT string_agg(slot_name, ' ' ORDER BY slot_name)
      FROM pg_replication_slots WHERE slot_type = 'logical' AND NOT temporary`;
    expect(await standby.value(logicalSlots)).toBe("ready");
    expect(await primary.value(logicalSlots)).toBe("ready unsynced");
  });
});
