/**
 * Built-in failover: repeated promotions, old primaries that return without a rewind, fencing of a
 * hung primary, and the newest PostgreSQL.
 */

import { describe, expect } from "bun:test";
import { writeFileSync } from "node:fs";
import { join } from "node:path";
import {
  expectAllAcked,
  Load,
  makeSynchronous,
  pcp,
  primaryOf,
  rejoin,
  script,
  statuses,
  type TestCluster,
  untilStatuses,
  withTestCluster,
} from "../harness/failover_fixture.ts";
import {
  eventually,
  findPostgres,
  type Pgpool,
  type Postgres,
  Scope,
  superuser,
  testNeeding,
} from "../harness/harness.ts";

const rewindTest = await testNeeding("postgres (system)", "dist/pgpool");
const newestTest = await testNeeding("postgres (conda-forge)", "dist/pgpool");

/** Waits until another node than `old` is the primary, and gives its number. */
async function untilReplaced(pgpool: Pgpool, old: number): Promise<number> {
  const nextPrimary = await eventually(
    () => primaryOf(pgpool),
    (found) => found !== undefined && found !== old,
    { deadlineMs: 20_000, what: `a primary in the place of node ${old}` },
  );
  return nextPrimary ?? -1;
}

/** A standby that was away when another one was promoted is led to it when it is attached. */
async function leadLatecomer(pgpool: Pgpool, nodes: readonly Postgres[], primary: number) {
  for (const node of nodes) {
    // A commit that only the one that is away may have would forbid the promotion.
    await node.sql("ALTER SYSTEM SET synchronous_standby_names = ''");
    await node.reload();
  }
  // It was said before the first of them was synchronous, too.
  await eventually(
    () =>
      pgpool
        .log()
        .match(/timeline \d+, a?synchronous/g)
        ?.at(-1),
    (last) => last?.endsWith(" asynchronous") === true,
    { deadlineMs: 20_000, what: "pgpool to hear that nobody is synchronous" },
  );
  const away = (primary + 1) % nodes.length;
  await nodes[away]?.kill();
  await eventually(
    () => statuses(pgpool),
    (text) => text.split(" ")[away] === "down",
    { deadlineMs: 20_000, what: `node ${away} to be down` },
  );
  await nodes[primary]?.kill();
  const nextPrimary = await untilReplaced(pgpool, primary);
  await nodes[away]?.start();
  expect(await pcp(pgpool, "attach_node", String(away))).toMatchObject({ stderr: "" });
  await eventually(
    () => nodes[nextPrimary]?.value("SELECT application_name FROM pg_stat_replication"),
    (name) => name === `server${away}`,
    { deadlineMs: 20_000, what: "the latecomer to follow the new primary" },
  );
}

describe("failover_method = promote", () => {
  const { ROUNDS = "3" } = process.env;
  rewindTest(
    `${ROUNDS} rounds of promotion and rewind lose no acknowledged write (ROUNDS=n)`,
    async () => {
      await withTestCluster(
        2,
        { failover_method: "promote" },
        async ({ nodes, pgpool, scope }) => {
          await nodes[0]?.sql("CREATE TABLE acked (id int)");
          await makeSynchronous(nodes);
          await pgpool.logged(/synchronous with ANY 1/);
          const load = new Load(pgpool, 4);
          let primary = 0;
          for (let round = 0; round < Number(ROUNDS); round++) {
            await load.untilAcked(load.acked.length + 50);
            const old = primary;
            await nodes[old]?.kill();
            primary = await untilReplaced(pgpool, old);
            await load.untilAcked(load.acked.length + 50);
            const [server, source] = [nodes[old], nodes[primary]];
            if (server === undefined || source === undefined) throw new Error("no such node");
            await rejoin(server, source, `server${old}`, scope);
            expect(await pcp(pgpool, "attach_node", String(old))).toMatchObject({ stderr: "" });
            await untilStatuses(pgpool, "up up up");
            await eventually(
              () => source.sql("SELECT FROM pg_stat_replication WHERE state = 'streaming'"),
              (rows) => rows.length === 2,
              { deadlineMs: 20_000, what: "both others to follow the new primary" },
            );
            expect(await primaryOf(pgpool)).toBe(primary);
          }
          await load.stop();
          await expectAllAcked(load, nodes[primary]);
          await leadLatecomer(pgpool, nodes, primary);
          expect(pgpool.log()).not.toContain("internal error");
        },
        { settings: { wal_log_hints: "on" } },
      );
    },
    60_000 + Number(ROUNDS) * 20_000,
  );

  newestTest(
    "on PostgreSQL 18 the new primary has the standbys' slots, and an unrewound old primary is rejected",
    async () => {
      const install = await findPostgres("conda-forge");
      const config = { failover_method: "promote" };
      await withTestCluster(
        2,
        config,
        async ({ nodes, pgpool }) => {
          const [primary, ...standbys] = nodes;
          expect(await primary?.value("SHOW server_version_num")).toMatch(/^18/);
          for (const [i, standby] of standbys.entries()) {
            const slot = `of_server${i + 1}`;
            await primary?.sql(`SELECT pg_create_physical_replication_slot('${slot}')`);
            await standby.sql(`ALTER SYSTEM SET primary_slot_name = '${slot}'`);
            await standby.reload();
          }
          await eventually(
            () => primary?.sql("SELECT FROM pg_replication_slots WHERE active"),
            (rows) => rows?.length === 2,
            { what: "the slots to be used" },
          );
          await pgpool.logged(/if node 0 is lost a standby will be promoted/);
          await primary?.kill();
          const nextPrimary = await untilReplaced(pgpool, 0);
          await pgpool.sql("CREATE TABLE afterwards (a int)");
          const active = "SELECT slot_name FROM pg_replication_slots WHERE active";
          await eventually(
            () => nodes[nextPrimary]?.value(active),
            (slot) => slot === `of_server${3 - nextPrimary}`,
            { deadlineMs: 20_000, what: "the other standby to follow by its slot" },
          );

          await primary?.start();
          expect(await pcp(pgpool, "attach_node", "0")).toMatchObject({
            stderr: expect.stringContaining("its server is a separate primary"),
          });
          expect(await statuses(pgpool)).toBe("down up up");
          expect(await primaryOf(pgpool)).toBe(nextPrimary);
          expect(pgpool.status()).toBe("down\nup\nup\n");
        },
        { install },
      );
    },
    90_000,
  );
});

rewindTest(
  "standbys whose default is serializable are promoted and repointed to the new primary",
  () =>
    withTestCluster(2, { failover_method: "promote" }, async ({ nodes, pgpool }) => {
      await pgpool.logged(/if node 0 is lost a standby will be promoted/);
      await nodes[0]?.sql("ALTER ROLE ALL SET default_transaction_isolation = serializable");
      const refuses = (node: Postgres) =>
        node.sql("SELECT 1").then(
          () => false,
          () => true,
        );
      await eventually(
        () => Promise.all(nodes.slice(1).map(refuses)),
        (all) => all.every(Boolean),
      );
      await nodes[0]?.kill();
      const nextPrimary = await untilReplaced(pgpool, 0);
      await eventually(
        () => nodes[nextPrimary]?.value("SELECT count(*) FROM pg_stat_replication"),
        (count) => count === "1",
      );
    }),
  90_000,
);

rewindTest(
  "a standby that has stopped at a recovery target is not promoted",
  () =>
    withTestCluster(
      2,
      { failover_method: "promote" },
      async ({ nodes: [primary, limited, other], pgpool }) => {
        if (!primary || !limited || !other) throw new Error("a server is missing");
        limited.configure({ recovery_target_name: "here", recovery_target_action: "pause" });
        await limited.stop();
        await limited.start();
        await pcp(pgpool, "attach_node", "1");
        await pgpool.logged(/if node 0 is lost a standby will be promoted/);
        await primary.sql("SELECT pg_create_restore_point('here')");
        await primary.sql("CREATE TABLE later ()");
        await other.catchUpWith(primary);
        const end = await primary.value("SELECT pg_current_wal_flush_lsn()");
        const received = `SELECT pg_last_wal_receive_lsn() >= '${end}'`;
        await eventually(
          () => limited.value(received),
          (done) => done === "t",
        );
        await primary.kill();
        expect(await untilReplaced(pgpool, 0)).toBe(2);
      },
    ),
  90_000,
);

describe("a cascading standby", () => {
  rewindTest(
    "does not block promotion, however it names its upstream",
    async () => {
      const settings = { cluster_name: "two words" }; // they are not quoted in the walreceiver's conninfo
      await withTestCluster(
        2,
        { failover_method: "promote" },
        async ({ nodes, pgpool }) => {
          const [primary, standby, cascaded] = nodes;
          const source = `host=localhost port=${standby?.port} user=postgres`;
          await cascaded?.sql(`ALTER SYSTEM SET primary_conninfo = '${source}'`);
          await cascaded?.reload();
          await eventually(
            () => standby?.sql("SELECT FROM pg_stat_replication WHERE state = 'streaming'"),
            (rows) => rows?.length === 1,
            { deadlineMs: 20_000, what: "one standby to stream from the other" },
          );
          await pgpool.logged(/if node 0 is lost a standby will be promoted/);
          await primary?.kill();
          expect(await untilReplaced(pgpool, 0)).toBe(1);
        },
        { settings },
      );
    },
    60_000,
  );
});

describe("fence_command", () => {
  rewindTest(
    "lets a hung primary be replaced once it succeeds, and the last node is reattached automatically",
    async () => {
      await using own = new Scope();
      own.chownToOwner(own.dir);
      const [gate, target] = [join(own.dir, "gate"), join(own.dir, "target")];
      const fence = script(own, "fence", `[ -e '${gate}' ] && kill -9 "$(cat '${target}')"`);
      const config = {
        failover_method: "promote",
        health_check_timeout0: 1,
        fence_command: `${fence.path} %d %h %p %m`,
      };
      await withTestCluster(1, config, async ({ nodes, pgpool }) => {
        const [primary, standby] = nodes;
        if (primary === undefined) throw new Error("no primary");
        await primary.sql("CREATE TABLE acked (id int)");
        await makeSynchronous(nodes);
        await pgpool.logged(/synchronous with ANY 1/);
        const load = new Load(pgpool, 4);
        await load.untilAcked(100);
        writeFileSync(target, String(primary.pid));
        primary.suspend();
        await pgpool.logged(/fence_command did not succeed for node 0/, 20_000);
        expect(fence.calls()).toStartWith(`0 127.0.0.1 ${primary.port} 1\n`);
        expect(await standby?.isInRecovery()).toBe(true);
        writeFileSync(gate, "");
        expect(await untilReplaced(pgpool, 0)).toBe(1);
        // Alone, the heir has no standby to be synchronous with.
        await standby?.sql("ALTER SYSTEM SET synchronous_standby_names = ''");
        await standby?.reload();
        await load.untilAcked(load.acked.length + 50);
        await load.stop();
        await expectAllAcked(load, standby);
        await primary.kill(); // what its postmaster has left

        await standby?.kill();
        await pgpool.logged(/failover: set new main node: -1/);
        await standby?.start();
        await pgpool.logged(/the primary is reachable again: node 1/);
        await pgpool.untilServing();
        expect(await statuses(pgpool)).toBe("down up");
        expect(await primaryOf(pgpool)).toBe(1);
      });
    },
    60_000,
  );
});

describe("a standby that is detached but running", () => {
  const config = { failover_method: "promote", health_check_test: true };

  /** Leaves node 1 down after a failed health check, with at least as much WAL as node 2. */
  async function detachStandby({ nodes, pgpool }: TestCluster): Promise<void> {
    await pgpool.logged(/if node 0 is lost a standby will be promoted/);
    const request = join(pgpool.dir, "backend_down_request");
    writeFileSync(request, "1\tdown\n");
    await untilStatuses(pgpool, "up down up");
    writeFileSync(request, "");
    await follow(nodes[2], undefined);
  }

  async function follow(standby: Postgres | undefined, source: Postgres | undefined) {
    const conninfo = source ? `host=127.0.0.1 port=${source.port} user=${superuser}` : "";
    await standby?.sql(`ALTER SYSTEM SET primary_conninfo = '${conninfo}'`);
    await standby?.reload();
    await eventually(
      () => standby?.value("SELECT coalesce(max(sender_port), 0) FROM pg_stat_wal_receiver"),
      (port) => Number(port) === (source?.port ?? 0),
    );
  }

  rewindTest("is promoted if it is the best candidate", () =>
    withTestCluster(2, config, async (testCluster) => {
      const { nodes, pgpool } = testCluster;
      await detachStandby(testCluster);
      await nodes[0]?.kill();
      expect(await untilReplaced(pgpool, 0)).toBe(1);
      await pgpool.sql("CREATE TABLE written (a int)");
    }),
  );

  rewindTest("prevents a second promotion, and is attached once the standbys follow it", () =>
    withTestCluster(2, config, async (testCluster) => {
      const { nodes, pgpool } = testCluster;
      await detachStandby(testCluster);
      await nodes[1]?.promote();
      await nodes[0]?.kill();
      await pgpool.logged(/node 1 is already a primary/);
      expect(await nodes[2]?.value("SELECT pg_is_in_recovery()")).toBe("t");
      await follow(nodes[2], nodes[1]);
      expect(await untilReplaced(pgpool, 0)).toBe(1);
    }),
  );
});

rewindTest("a switchover that cannot promote leaves the primary attached", () =>
  withTestCluster(
    1,
    { health_check_period: 0, failover_on_backend_error: false },
    async ({ nodes, pgpool }) => {
      const switchover = async () => (await pcp(pgpool, "promote_node", "1", "-s")).stderr;
      expect(await switchover()).toContain("needs failover_command");
      await nodes[1]?.kill();
      pgpool.reload({ failover_command: "true" });
      await eventually(switchover, (error) => error.includes("node 1, which is unreachable"));
      expect(pgpool.log()).not.toContain("Starting degeneration");
    },
  ),
);

rewindTest("a switchover fails if failover_command promotes nothing", () =>
  withTestCluster(
    1,
    { failover_command: "false", search_primary_node_timeout: 1 },
    async ({ pgpool }) => {
      const { stderr } = await pcp(pgpool, "promote_node", "1", "-s");
      expect(stderr).toContain("has not promoted node 1: there is no primary");
    },
  ),
);

rewindTest("timeouts beyond the range of a timer do not fail health checks", () =>
  withTestCluster(
    0,
    { health_check_timeout: 2_147_484, authentication_timeout: 2_147_484 },
    async ({ pgpool }) => {
      const [stats] = await eventually(
        () => pgpool.show("pool_health_check_stats"),
        ([{ success_count } = {}]) => Number(success_count) > 0,
      );
      expect(stats).toMatchObject({ fail_count: "0" });
      expect(await pcp(pgpool, "node_info", "0")).toMatchObject({ code: 0 });
    },
  ),
);
