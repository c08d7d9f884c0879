/** Gathers the facts from which core/failover/recovery/rejoin.ts chooses the method. */

import {
  completePlan,
  forkOf,
  planRejoin,
  RejoinFailed,
  type RejoinPlan,
  type Source,
  type WalScan,
  withAcknowledgments,
} from "../../core/failover/recovery/rejoin.ts";
import { parseLsn } from "../../core/failover/servers/lsn.ts";
import { type DataDirectory, readDataDirectory, scanWal } from "./data_directory.ts";
import { findAcknowledgmentRisk } from "./diverged_wal.ts";
import type { Job } from "./job.ts";
import { logicalSlotsOf, scanDatabases } from "./local_data.ts";
import type { Programs } from "./programs.ts";
import { findRewindObstacle } from "./rewind.ts";
import { isRunning, type Server } from "./server.ts";
import { isWalAvailable } from "./wal.ts";
import { findWalEnd } from "./wal_end.ts";
import { isWalPrefix } from "./wal_prefix.ts";

export type Plan = RejoinPlan & {
  readonly data: DataDirectory;
  /** Its WAL after the fork may have commits, acknowledged or not. */
  readonly mayHaveCommits: boolean;
};

/** The method that the WAL positions alone call for. It sends no query. */
export async function compareWal(
  programs: Programs,
  data: DataDirectory,
  primary: Source,
): Promise<RejoinPlan & { readonly scan: WalScan }> {
  const scan = await scanWal(programs, data, forkOf(data.history, primary.history));
  const mayBeRestored = !data.isStandby && scan.lastRecord === undefined;
  const end = mayBeRestored ? await findWalEnd(programs, data) : undefined;
  return { ...planRejoin(data, primary, { ...scan, end }), scan };
}

/** @throws RejoinFailed if the plan would discard data without permission */
export async function makePlan(job: Job, server: Server): Promise<Plan> {
  const { programs, primary, directory } = job;
  const data = await readDataDirectory(programs, directory);
  const byPosition = await compareWal(programs, data, primary);
  const byWal = await examineWal(job, server, data, byPosition);
  // Queried after the control file was read, because a running standby advances.
  const [[position, slots = ""] = []] = await programs.query(
    primary.conninfo,
    `SELECT pg_catalog.pg_current_wal_lsn(), pg_catalog.string_agg(slot_name, ',')
     FROM pg_catalog.pg_replication_slots`,
  );
  const isOnTimeline = forkOf(data.history, primary.history) === undefined;
  const { unloggedRelations, unknownFiles } = scanDatabases(directory, primary.major);
  // Crash recovery empties unlogged relations anyway.
  const keepsUnlogged = !data.isStandby && (data.isShutDown || isRunning(directory));
  const plan = completePlan(byWal, {
    isStandby: data.isStandby,
    isBackup: data.isBackup,
    isAhead: isOnTimeline && data.minRecoveryPoint > (parseLsn(position) ?? 0n),
    isWalAvailable: byWal.method === "copy" || (await isWalAvailable(job, server, data)),
    rewindObstacle: byWal.method === "rewind" ? await findRewindObstacle(job, data) : undefined,
    unloggedRelations: keepsUnlogged ? unloggedRelations : 0,
    logicalSlots: logicalSlotsOf(directory).filter((name) => !slots.split(",").includes(name)),
    unknownFiles,
  });
  if (plan.loss !== undefined) requirePermission(job, plan.loss);
  return { ...plan, data, mayHaveCommits: byPosition.loss !== undefined };
}

/** Relaxes the plan if the WAL that seems to be at risk has nothing of value. */
async function examineWal(
  job: Job,
  server: Server,
  data: DataDirectory,
  plan: RejoinPlan & { readonly scan: WalScan },
): Promise<RejoinPlan> {
  if (plan.isRestored) return (await isWalPrefix(job, server, data)) ? { method: "follow" } : plan;
  const fork = forkOf(data.history, job.primary.history);
  // A standby cannot tell whether the old primary kept waiting for its synchronous standbys.
  if (plan.commits === undefined || fork === undefined || data.isStandby) return plan;
  const risk = await findAcknowledgmentRisk(job, server, data, fork, plan.scan);
  return withAcknowledgments(plan, risk);
}

export function requirePermission({ discardsDiverged }: Job, loss: string): void {
  if (discardsDiverged) return;
  throw new RejoinFailed("the data directory may have data that the primary lacks", {
    detail: loss,
    hint: "Save any data that you need, then run the command again with --discard-diverged.",
  });
}
