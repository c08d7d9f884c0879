/** Repeated crashes, and power cuts of the whole site. */
import { type Postgres, pause } from "../cluster/harness/harness.ts";
import { holdRecovery } from "../cluster/harness/slow_recovery.ts";
import { type Fault, type FaultContext, killPrimary } from "./actions.ts";
import { poll } from "./inspection.ts";
import { rejoin } from "./repair.ts";

const CRASHES = 3;
const BOOT_SPREAD_MS = 3000;

export const crashFaults = {
  // The last crash is final, and may come before the standbys have reconnected.
  "crash-primary-repeatedly": {
    failsPrimary: true,
    async inject(context) {
      const { workload, primary, standbys, rng } = context;
      const observedBefore = new Set(workload.observedIds);
      await withDefaultRetryInterval(standbys, async () => {
        for (let crash = 0; crash < CRASHES; crash++) {
          await crashProcess(primary);
          await pause(rng(4000));
        }
        await killPrimary(context);
      });
      // PostgreSQL's crash recovery makes the commits visible that were waiting for a standby.
      for (const id of workload.observedIds.difference(observedBefore))
        workload.observedIds.delete(id);
    },
  },
  "crash-standby-repeatedly": {
    async inject({ standby, rng }) {
      for (let crash = 0; crash < CRASHES; crash++) {
        await crashProcess(standby);
        await pause(rng(2000));
      }
    },
  },
  "crash-leader-repeatedly": {
    async inject({ cluster: { watchdog } }) {
      for (let crash = 0; crash < CRASHES; crash++) {
        const { pgpool } = await watchdog.untilAgreed();
        await pgpool.kill();
        await pgpool.start();
      }
    },
  },
  "power-cut": { inject: (context) => cutPower(context, () => context.primary.start()) },
  "power-cut-slow-recovery": {
    inject: (context) =>
      cutPower(context, async (others) => {
        const { primary, rng } = context;
        const release = await holdRecovery(primary);
        const delay = others.then(() => pause(promotionDelayMs(context) + rng(4000)));
        await Promise.all([primary.start(), delay.finally(release)]);
      }),
  },
  // Only `rejoin --before-start` can keep a replaced server from starting as a primary.
  "power-cut-late-primary": {
    inject: (context) =>
      cutPower(context, async (others) => {
        const { cluster, primary, rng, log } = context;
        await others;
        await pause(cluster.detectionMs + rng(promotionDelayMs(context) - cluster.detectionMs));
        await rejoin(cluster, primary, log);
      }),
  },
} as const satisfies Record<string, Fault>;

/** An upper bound: at startup, the time allowed for a restart follows the health check's retries. */
const promotionDelayMs = ({ cluster }: FaultContext): number => 2 * cluster.detectionMs + 5000;

/** Kills every process at once, and starts them in random order. `others` resolves once the rest is up. */
async function cutPower(
  { cluster, workload, standbys, rng }: FaultContext,
  startPrimary: (others: Promise<unknown>) => Promise<void>,
): Promise<void> {
  const { servers, pgpools, etcd } = cluster;
  const members = etcd === undefined ? [] : [0, 1, 2];
  await Promise.all([
    ...[...pgpools, ...servers].map((each) => each.kill()),
    ...members.map((id) => etcd?.kill(id)),
  ]);
  // A server that boots late is detached first.
  const spreadMs = BOOT_SPREAD_MS + rng(2) * (cluster.detectionMs + BOOT_SPREAD_MS);
  const boot = (start: () => unknown, limitMs = spreadMs) => pause(rng(limitMs)).then(start);
  const others = Promise.all([
    ...[...pgpools, ...standbys].map((each) => boot(() => each.start())),
    ...members.map((id) => boot(() => etcd?.launch(id))),
  ]);
  await Promise.all([others, boot(() => startPrimary(others), BOOT_SPREAD_MS)]);
  await workload.untilWritable();
  const inRecovery = await Promise.all(servers.map((server) => server.isInRecovery()));
  if (inRecovery.filter((each) => !each).length > 1)
    throw new Error("the power cut ended with two primaries");
}

/** As the OOM killer does. Resolves when PostgreSQL has restarted itself. */
async function crashProcess(server: Postgres): Promise<void> {
  const writerOtherThan = (known: number) =>
    poll(async () => {
      const pid = await server.value(
        `SELECT pid FROM pg_stat_activity WHERE backend_type = 'background writer' AND pid <> ${known}`,
        "postgres",
      );
      if (pid === null) throw new Error("found none");
      return Number(pid);
    }, "a new background writer");
  const pid = await writerOtherThan(0);
  process.kill(pid, "SIGKILL");
  await writerOtherThan(pid);
}

/** By default a standby reconnects only every five seconds. */
async function withDefaultRetryInterval(
  standbys: readonly Postgres[],
  body: () => Promise<void>,
): Promise<void> {
  const set = async (value: string) => {
    for (const standby of standbys) {
      await standby.sql(`ALTER SYSTEM SET wal_retrieve_retry_interval = ${value}`, "postgres");
      await standby.reload();
    }
  };
  await set("'5s'");
  await body();
  await set("DEFAULT");
}
