/** A subscription with a failover slot, on the newest PostgreSQL. */
import { expect } from "bun:test";
import {
  makeSynchronous,
  pcp,
  untilStatuses,
  withDiagnostics,
  withPgpool,
} from "../harness/failover_fixture.ts";
import {
  eventually,
  Postgres,
  runCommand,
  Scope,
  superuser,
  testNeeding,
} from "../harness/harness.ts";
import { ourBinary } from "../harness/pgpool.ts";
import { findCondaPostgres } from "../harness/postgres.ts";
import { hba, rejoin } from "../harness/rejoin.ts";

const newestTest = await testNeeding("postgres (conda-forge)", "dist/pgpool");

const config = {
  failover_method: "promote",
  recovery_user: superuser,
  manage_failover_slots: true,
};
const fastRetries = { wal_retrieve_retry_interval: "200ms", wal_receiver_status_interval: 1 };
const settings = {
  ...fastRetries,
  wal_level: "logical",
  wal_log_hints: "on",
  hot_standby_feedback: "on",
  sync_replication_slots: "on",
  // The standbys inherit this list, which is wrong for both of them.
  synchronized_standby_slots: "s1, s2",
  primary_slot_name: "s0",
};
const deadline = { deadlineMs: 90_000 };
const TABLE_SQL = "CREATE TABLE events (id serial)";
const ROWS_SQL = "SELECT string_agg(id::text, ' ' ORDER BY id) FROM events";

const untilValue = (server: Postgres, sql: string, expected: string | null) =>
  eventually(
    () => server.value(sql),
    (value) => value === expected,
    { ...deadline, what: sql },
  );
const write = (primary: Postgres) => primary.sql("INSERT INTO events DEFAULT VALUES");
const loginTo = ({ host, port }: Postgres) => `host=${host} port=${port} user=${superuser}`;

/** Waits until each copy has advanced past the current WAL position, which requires traffic. */
async function untilSynchronized(primary: Postgres, standbys: readonly Postgres[]) {
  const lsn = await primary.value("SELECT pg_current_wal_lsn()");
  const sql = `SELECT synced AND NOT temporary AND invalidation_reason IS NULL AND confirmed_flush_lsn > '${lsn}'
    FROM pg_replication_slots WHERE slot_name = 'cdc'`;
  const advance = async () => {
    await write(primary);
    await primary.sql("SELECT pg_log_standby_snapshot(), pg_sleep(0.2)");
    return await Promise.all(standbys.map((standby) => standby.value(sql)));
  };
  await eventually(advance, (copies) => copies.every((isReady) => isReady === "t"), {
    ...deadline,
    what: "slot synchronization",
  });
}

async function createServers(scope: Scope) {
  const install = await findCondaPostgres();
  const primary = await Postgres.create(scope, { hba, settings, install });
  const createStandby = (id: number) =>
    primary.createStandby({
      primary_conninfo: `${loginTo(primary)} dbname=postgres application_name=server${id}`,
      primary_slot_name: `s${id}`,
    });
  for (const slot of ["s1", "s2"])
    await primary.sql(`SELECT pg_create_physical_replication_slot('${slot}', true)`);
  const nodes = [primary, await createStandby(1), await createStandby(2)] as const;
  // The harness copies pg_replslot, unlike pg_basebackup.
  for (const standby of nodes.slice(1))
    await standby.sql("SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots");
  await primary.sql(`${TABLE_SQL}; CREATE PUBLICATION events FOR TABLE events`);
  await makeSynchronous(nodes);
  const subscriber = await Postgres.create(scope, { install, settings: fastRetries });
  await subscriber.sql(TABLE_SQL);
  return { nodes, subscriber };
}

newestTest(
  "a subscriber misses no change in switchovers, a failover and a rejoin",
  async () => {
    await using scope = new Scope();
    const { nodes, subscriber } = await createServers(scope);
    const [first, second, third] = nodes;
    await withPgpool(scope, nodes, config, ({ pgpool }) =>
      withDiagnostics([subscriber], async () => {
        await subscriber.sql(`CREATE SUBSCRIPTION cdc
      CONNECTION 'host=127.0.0.1 port=${pgpool.port} user=${superuser} dbname=test'
      PUBLICATION events WITH (failover, copy_data = false)`);
        const verify = async (primary: Postgres, standbySlots: string) => {
          await untilValue(primary, "SHOW synchronized_standby_slots", standbySlots);
          await untilSynchronized(
            primary,
            nodes.filter((node) => node !== primary && node.running),
          );
          await untilValue(subscriber, ROWS_SQL, await primary.value(ROWS_SQL));
        };
        /** Leaves a change that only the next primary's copy of the slot can deliver. */
        const withBacklog = async (primary: Postgres, promote: () => Promise<unknown>) => {
          await subscriber.sql("ALTER SUBSCRIPTION cdc DISABLE");
          await untilValue(subscriber, "SELECT count(pid) FROM pg_stat_subscription", "0");
          await write(primary);
          await promote();
          await subscriber.sql("ALTER SUBSCRIPTION cdc ENABLE");
        };
        const switchOver = async (node: string) => {
          expect(await pcp(pgpool, "promote_node", node, "-s")).toMatchObject({
            code: 0,
            stderr: "",
          });
          await untilStatuses(pgpool, "up up up");
        };
        await verify(first, "s1, s2");

        await withBacklog(first, () => switchOver("1"));
        await verify(second, "s0, s2");
        await untilValue(first, "SHOW synchronized_standby_slots", "");
        expect(pgpool.log()).toContain('dropped superseded failover slot "cdc" on node 0');

        await switchOver("0");
        await verify(first, "s1, s2");

        // rejoin must add the dbname.
        await first.sql(
          `ALTER SYSTEM SET primary_conninfo = '${loginTo(second)} application_name=server0'`,
        );
        await withBacklog(first, async () => {
          await first.kill();
          await untilStatuses(pgpool, "down up up");
        });
        const isPromoted = async () =>
          !(await second.isInRecovery()) || !(await third.isInRecovery());
        await eventually(isPromoted, Boolean, deadline);
        const [promoted, remaining] = (await second.isInRecovery())
          ? [third, "s1"]
          : [second, "s2"];
        await verify(promoted, remaining);

        expect(await rejoin(first.dataDir, [promoted], "--discard-diverged")).toMatchObject({
          code: 0,
        });
        await first.start();
        await verify(promoted, `s0, ${remaining}`);

        await switchOver("0");
        await verify(first, "s1, s2");

        await third.sql("ALTER SYSTEM SET hot_standby_feedback = off");
        await third.reload();
        const { stdout } = await runCommand(
          [ourBinary()?.path ?? "", "doctor", "-f", pgpool.configPath],
          deadline,
        );
        expect(stdout).toContain("node 2 cannot synchronize failover slots");
      }),
    );
  },
  300_000,
);
