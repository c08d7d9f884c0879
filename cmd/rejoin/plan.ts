/** Gathers the facts from which core/failover/recovery/rejoin.ts chooses the method. */

import {
  completePlan,
  forkOf,
  planRejoin,
  RejoinFailed,
  type RejoinPlan,
  type Source,
} from "../../core/failover/recovery/rejoin.ts";
import { parseLsn } from "../../core/failover/servers/lsn.ts";
import { type DataDirectory, readDataDirectory, scanWal } from "./data_directory.ts";
import type { Job } from "./job.ts";
import { logicalSlotsOf, scanDatabases } from "./local_data.ts";
import type { Programs } from "./programs.ts";
import { findRewindObstacle } from "./rewind.ts";
import { isRunning, type Server } from "./server.ts";
import { isWalAvailable } from "./wal.ts";
import { findWalEnd } from "./wal_end.ts";
import { isWalPrefix } from "./wal_prefix.ts";

export type Plan = RejoinPlan & { readonly data: DataDirectory };

/** The method that the WAL positions alone call for. It sends no query. */
export async function compareWal(
  programs: Programs,
  data: DataDirectory,
  primary: Source,
): Promise<RejoinPlan> {
  const scan = await scanWal(programs, data, forkOf(data.history, primary.history));
  const mayBeRestored = !data.isStandby && scan.lastRecord === undefined;
  const end = mayBeRestored ? await findWalEnd(programs, data) : undefined;
  return planRejoin(data, primary, { ...scan, end });
}

/** @throws RejoinFailed if the plan would discard data without permission */
export async function makePlan(job: Job, server: Server): Promise<Plan> {
  const { programs, primary, directory } = job;
  const data = await readDataDirectory(programs, directory);
  const byPosition = await compareWal(programs, data, primary);
  const isUnusedCopy = byPosition.isRestored && (await isWalPrefix(job, server, data));
  const byWal: RejoinPlan = isUnusedCopy ? { method: "follow" } : byPosition;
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
  return { ...plan, data };
}

export function requirePermission({ discardsDiverged }: Job, loss: string): void {
  if (discardsDiverged) return;
  throw new RejoinFailed("the data directory may have data that the primary lacks", {
    detail: loss,
    hint: "Save any data that you need, then run the command again with --discard-diverged.",
  });
}
