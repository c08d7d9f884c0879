/** Mistakes of an operator, and servers that return without their data. */
import { readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { type Postgres, pause } from "../cluster/harness/harness.ts";
import {
  type Fault,
  type FaultContext,
  killPrimary,
  partition,
  pauseBeyondTimeouts,
  untilExcluded,
  untilReplaced,
} from "./actions.ts";
import {
  emptyDataDirectory,
  replaceDataDirectory,
  runInitdb,
  takeBaseBackup,
} from "./data_directory.ts";
import { poll, requireStandbys, untilNotRecorded } from "./inspection.ts";
import { agreedState, rejoin } from "./repair.ts";
import { hasSlots, hasTwoStandbys, isManaged, type Topology } from "./topologies.ts";

/** A server that diverges by mistake would also corrupt a shared archive. */
const toleratesDivergence = (topology: Topology) => isManaged(topology) && hasSlots(topology);

/** Longer than pgpool needs to sample the WAL positions. */
const SAMPLING_MS = 3000;

export const operatorFaults = {
  "promote-stale-standby": {
    requires: toleratesDivergence,
    async inject(context) {
      const { cluster, workload, primary, standby } = context;
      await partition(context, [primary], [standby]);
      await untilNotRecorded(cluster, standby);
      await workload.untilWritable();
      workload.suspendDirectWrites(standby);
      await standby.promote();
      await pauseBeyondTimeouts(context);
      await cluster.network.unfilter();
      // If pgpool accepted it, the comparison of the rows reports the loss.
      if ((await poll(() => agreedState(cluster), "the pgpools to agree")).primary === standby)
        return;
      await standby.stop();
      await rejoin(cluster, standby, context.log, context.pgpool);
    },
  },
  "misconfigure-standby-kill-primary": {
    // In strict mode, commits wait for the standby that cannot follow.
    requires: (topology) => topology.synchronous === "on" && hasTwoStandbys(topology),
    async inject(context) {
      const path = join(context.standby.dataDir, "postgresql.conf");
      const original = readFileSync(path, "utf8");
      writeFileSync(path, `${original}work_men = 8MB\n`); // makes every reload fail
      await killPrimary(context);
      writeFileSync(path, original);
      await context.standby.reload();
    },
  },
  "drop-slot": {
    requires: hasSlots,
    async inject(context) {
      const { primary, standby } = context;
      const name = await standby.value("SHOW primary_slot_name", "postgres");
      await partition(context, [primary], [standby]);
      await poll(
        () => primary.sql(`SELECT pg_drop_replication_slot('${name}')`, "postgres"),
        "the slot to be inactive",
      );
      await pause(2 * SAMPLING_MS);
      const lsn = await primary.value(
        `SELECT restart_lsn FROM pg_replication_slots WHERE slot_name = '${name}'`,
        "postgres",
      );
      if (lsn !== null) throw new Error(`dropped slot "${name}" retains WAL again`);
    },
  },
  // A point-in-time restore leaves these settings behind, and a primary ignores them.
  "leave-recovery-target": {
    failsPrimary: true,
    async inject(context) {
      const { cluster, primary, log } = context;
      await primary.sql("ALTER SYSTEM SET recovery_target_time = '2020-01-01 UTC'", "postgres");
      await primary.sql("ALTER SYSTEM SET recovery_target_action = promote", "postgres");
      await primary.stop();
      await untilReplaced(context);
      try {
        await rejoin(cluster, primary, log);
      } catch (error) {
        if (!String(error).includes("recovery_target")) throw error;
        removeRecoveryTarget(primary);
        await rejoin(cluster, primary, log);
      }
      const { primary: successor } = await poll(() => agreedState(cluster), "the pgpools to agree");
      await poll(() => requireStandbys(cluster, successor, [primary]), "the old primary to follow");
    },
  },
  "restore-primary": {
    requires: toleratesDivergence,
    async inject(context) {
      const backup = await takeBaseBackup(context.cluster, context.primary);
      await pause(SAMPLING_MS);
      await restartPrimaryFrom(context, backup);
    },
  },
  "empty-primary": {
    requires: toleratesDivergence,
    async inject(context) {
      const { cluster, primary } = context;
      await restartPrimaryFrom(context, await runInitdb(cluster, primary));
      await recreateStandby(context, primary);
    },
  },
  // The only survivor is in the record, but has lost acknowledged commits.
  "restore-standby-kill-others": {
    requires: toleratesDivergence,
    async inject(context) {
      const { cluster, standby } = context;
      const backup = await takeBaseBackup(cluster, standby);
      await pause(SAMPLING_MS);
      await Promise.all(cluster.servers.map((server) => server.kill()));
      replaceDataDirectory(standby, backup);
      await standby.start();
      await pauseBeyondTimeouts(context);
      for (const server of cluster.servers) if (server !== standby) await server.start();
    },
  },
  "empty-standby": {
    async inject(context) {
      await context.standby.kill();
      if (context.rng(2) === 0) await untilExcluded(context, context.standby);
      await recreateStandby(context, context.standby);
    },
  },
} as const satisfies Record<string, Fault>;

/** The restart is fast enough that health checks alone would not start a failover. */
async function restartPrimaryFrom(context: FaultContext, directory: string): Promise<void> {
  const { workload, primary } = context;
  workload.suspendDirectWrites(primary);
  await primary.kill();
  replaceDataDirectory(primary, directory);
  await primary.start();
  await untilReplaced(context);
}

async function recreateStandby({ cluster, log }: FaultContext, server: Postgres): Promise<void> {
  await server.stop();
  emptyDataDirectory(cluster, server);
  await rejoin(cluster, server, log);
}

function removeRecoveryTarget({ dataDir }: Postgres): void {
  const path = join(dataDir, "postgresql.auto.conf");
  writeFileSync(path, readFileSync(path, "utf8").replaceAll(/^recovery_target.*\n/gm, ""));
}
