/** The reconciliation loop repairs what a standby has missed, and reports what it cannot repair. */
import { expect } from "bun:test";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { makeSynchronous, pcp, untilStatuses, withPgpool } from "../harness/failover_fixture.ts";
import { eventually, Postgres, Scope, superuser, testNeeding } from "../harness/harness.ts";

const pgTest = await testNeeding("postgres", "dist/pgpool");

const config = { failover_method: "promote", recovery_user: superuser };
const hba = [
  "local all all trust",
  "host all all 127.0.0.1/32 trust",
  "host replication all 127.0.0.1/32 trust",
];
const deadline = { deadlineMs: 60_000 };

const untilValue = (server: Postgres, sql: string, expected: unknown) =>
  eventually(
    () => server.value(sql),
    (value) => value === `${expected}`,
    deadline,
  );
const untilBehind = (standby: Postgres, { port }: Postgres) =>
  untilValue(
    standby,
    "SELECT max(sender_port) FROM pg_stat_wal_receiver WHERE status = 'streaming'",
    port,
  );
const untilRole = ({ dataDir }: Postgres, role: string) =>
  eventually(
    () =>
      readFileSync(join(dataDir, "postgresql.auto.conf"), "utf8").includes(
        `upstream_role = '${role}`,
      ),
    Boolean,
    deadline,
  );
const slotsSql =
  "SELECT concat(string_agg(slot_name, ' ' ORDER BY slot_name)) FROM pg_replication_slots";

pgTest(
  "a standby that missed a switchover finds the primary and its slot, also after pgpool restarts",
  async () => {
    await using scope = new Scope();
    const first = await Postgres.create(scope, { hba, settings: { wal_keep_size: "64MB" } });
    const second = await first.createStandby();
    for (const name of ["away", "archiver"])
      await first.sql(`SELECT pg_create_physical_replication_slot('${name}')`);
    const away = await first.createStandby({ primary_slot_name: "away" });
    await makeSynchronous([first, second, away]);
    await withPgpool(scope, [first, second, away], config, async ({ pgpool }) => {
      await untilRole(away, "primary");
      await away.stop();
      await untilStatuses(pgpool, "up up down");
      expect(await pcp(pgpool, "promote_node", "1", "-s")).toMatchObject({ code: 0 });
      await untilStatuses(pgpool, "up up down");
      expect(await second.value(slotsSql)).toBe("away");

      // Without pgpool it becomes indistinguishable from a cascade, except for its recorded role.
      await pgpool.stop();
      await away.start();
      await untilBehind(away, first);
      await away.catchUpWith(second);
      await pgpool.start();
      await untilBehind(away, second);
      await untilStatuses(pgpool, "up up up");
      await untilValue(first, slotsSql, "archiver");

      await first.stop();
      await second.sql("CREATE TABLE committed ()");
      await away.stop();
      await pgpool.logged(
        /commits on node 1 wait for a synchronous standby.*Node 2 does not respond/s,
        60_000,
      );
      await away.start();
      await pgpool.logged(/resolved: commits on node 1 wait/, 60_000);
    });
  },
);

pgTest("a deliberate cascade survives a failover", async () => {
  await using scope = new Scope();
  const primary = await Postgres.create(scope, { hba });
  const [next, relay, leaf] = [
    await primary.createStandby(),
    await primary.createStandby(),
    await primary.createStandby(),
  ];
  await leaf.sql(
    `ALTER SYSTEM SET primary_conninfo = 'host=${relay.host} port=${relay.port} user=${superuser} application_name=server3'`,
  );
  await leaf.reload();
  await untilBehind(leaf, relay);
  await withPgpool(scope, [primary, next, relay, leaf], config, async ({ pgpool }) => {
    await untilRole(leaf, "cascade");
    await primary.stop(); // a clean stop leaves all standbys equal, so node 1 is promoted
    await untilBehind(relay, next);
    await untilStatuses(pgpool, "down up up up");
    await next.sql("CREATE TABLE replicated ()");
    await leaf.catchUpWith(next);
    await untilBehind(leaf, relay);
    expect(pgpool.log()).not.toContain("node 3 follows");
  });
});
