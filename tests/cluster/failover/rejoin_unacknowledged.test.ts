/** `pgpool rejoin --before-start` on a primary that `synchronous_mode` has replaced. */
import { expect } from "bun:test";
import { readdirSync, readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { primaryOf, withTestCluster } from "../harness/failover_fixture.ts";
import {
  eventually,
  type Pgpool,
  type Postgres,
  runCommand,
  superuser,
  testNeeding,
} from "../harness/harness.ts";
import { failure, rejoin, untilStreaming } from "../harness/rejoin.ts";

const test = await testNeeding("postgres (system)", "dist/pgpool");
const config = { failover_method: "promote", recovery_user: superuser, synchronous_mode: "on" };
const options = { settings: { wal_keep_size: "64MB", wal_log_hints: "on" } };
const deadline = { deadlineMs: 60_000 };

const untilLogged = (pgpool: Pgpool, text: string) =>
  eventually(() => pgpool.log().includes(text), Boolean, deadline);

const untilPromoted = (pgpool: Pgpool, node: number) =>
  eventually(
    () => primaryOf(pgpool),
    (primary) => primary === node,
    deadline,
  );

const boot = (server: Postgres, all: readonly Postgres[]) =>
  rejoin(server.dataDir, all, "--before-start", "--application-name=server0");

/** Stopped WAL senders stand for the time between a commit's local flush and its arrival. */
async function crashDuringCommit(primary: Postgres): Promise<void> {
  // The WAL sender of pgpool's login test may exit before it is signaled.
  const senders = await primary.sql("SELECT pid FROM pg_stat_replication WHERE sync_priority > 0");
  const pids = senders.map(({ pid }) => Number(pid));
  for (const pid of pids) process.kill(pid, "SIGSTOP");
  const commit = primary.sql("CREATE TABLE lost ()").then(
    () => "acknowledged",
    () => "failed",
  );
  const waiting = "SELECT FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
  try {
    await eventually(async () => (await primary.sql(waiting)).length > 0);
  } finally {
    // The postmaster first, because it would restart after the loss of a WAL sender.
    const killed = primary.kill();
    for (const pid of pids) process.kill(pid, "SIGKILL");
    await killed;
  }
  expect(await commit).toBe("failed");
}

test(
  "a primary that crashed during a commit returns after two failovers, and its WAL is saved",
  () =>
    withTestCluster(
      2,
      config,
      async ({ nodes, pgpool }) => {
        const [old, second, third] = nodes as [Postgres, Postgres, Postgres];
        await untilLogged(pgpool, "on timeline 1: server1, server2");
        await crashDuringCommit(old);
        await untilLogged(pgpool, "on timeline 2: server");
        const [next, last] = (await second.isInRecovery()) ? [third, second] : [second, third];
        await next.kill();
        await untilPromoted(pgpool, nodes.indexOf(last));

        const settings = join(old.dataDir, "postgresql.auto.conf");
        const original = readFileSync(settings, "utf8");
        writeFileSync(settings, `${original}synchronous_standby_names = ''\n`);
        expect(await boot(old, nodes)).toMatchObject(failure("does not require"));
        writeFileSync(settings, original);

        const result = await boot(old, nodes);
        expect(result).toMatchObject({ code: 0 });
        const [, fork = "", saved = ""] =
          /WAL after (\S+) is saved in "(.*)"/.exec(result.stderr) ?? [];
        const segment = join(saved, readdirSync(saved).sort()[0] ?? "");
        const dump = await runCommand([old.program("pg_waldump"), "--start", fork, segment]);
        expect(dump.stdout).toContain("desc: COMMIT");
        await old.start();
        await untilStreaming(last, "server0");
        expect(await old.value("SELECT to_regclass('lost')")).toBeNull();
      },
      options,
    ),
  120_000,
);

for (const end of ["kill", "stop"] as const) {
  test(
    `a primary that committed after a restart stays down (${end})`,
    () =>
      withTestCluster(
        1,
        config,
        async ({ nodes, pgpool }) => {
          const [old] = nodes as [Postgres];
          await untilLogged(pgpool, "on timeline 1: server1");
          await old[end]();
          await untilPromoted(pgpool, 1);
          await old.start();
          await old.sql("SET synchronous_commit = local; CREATE TABLE acknowledged ()");
          await old.kill();
          expect(await boot(old, nodes)).toMatchObject(failure("restarted as a primary"));
        },
        options,
      ),
    120_000,
  );
}
