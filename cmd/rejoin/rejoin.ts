/** The steps of `pgpool rejoin`. Every check that needs no change precedes the first change. */
import { existsSync } from "node:fs";
import { join } from "node:path";
import { setTimeout as delay } from "node:timers/promises";
import {
  countOf,
  forkOf,
  fullCopyLoss,
  requireSameCluster,
} from "../../core/failover/recovery/rejoin.ts";
import { checkCopy, copy, removeAbandonedCopy } from "./copy.ts";
import { removeLockFiles } from "./crash_leftovers.ts";
import { CONTROL_FILE } from "./data_directory.ts";
import { saveDivergedWal } from "./diverged_wal.ts";
import { remove } from "./files.ts";
import type { Job } from "./job.ts";
import type { JournalRecord } from "./journal.ts";
import {
  contentsOf,
  hasOwnFiles,
  isEmpty,
  layoutOf,
  removeClusterFiles,
  restoreLinks,
} from "./layout.ts";
import { makePlan, type Plan, requirePermission } from "./plan.ts";
import {
  chooseReplication,
  createSlot,
  DEFAULT_NAME,
  type Replication,
  testReplicationLogin,
  walSenders,
} from "./replication.ts";
import { rewind } from "./rewind.ts";
import { isRunning, Server, serverFailure } from "./server.ts";
import {
  activePromotionSettings,
  requireNoPromotionOption,
  writeStandbyConfig,
} from "./standby_config.ts";
import { requireOwnLocations } from "./tablespaces.ts";
import { archiveRemainingWal } from "./wal.ts";

const POLL_INTERVAL_MS = 200;

/** Resolves to a description of the result. */
export async function rejoin(job: Job): Promise<string> {
  const { programs, primary, directory, overrides } = job;
  const interrupted = await recoverInterruptedRun(job);
  removeAbandonedCopy(directory);
  const hasData = interrupted === undefined && !isEmpty(directory);
  const server = new Server(programs, directory, job.configFile);
  let plan = hasData ? await makePlan(job, server) : undefined;
  if (hasData) await server.requireOwnConfig();
  requireNoPromotionOption(server, primary.major);
  await requireOwnLocations(job);
  const keepsOwnFiles = hasOwnFiles(directory, primary.major);
  const replication = await chooseReplication(programs, primary, server, overrides);
  const { name, slot } = replication;
  await testReplicationLogin(programs, replication);
  if (name === DEFAULT_NAME) {
    job.warn("the standby has no name; set --application-name to its backend_application_name");
  }
  for (const option of server.standbyOptions)
    job.warn(`remove ${option} from the server's command line, where it overrides the new value`);
  if (plan === undefined || plan.method === "copy") await checkCopy(job);
  if (plan !== undefined) {
    if (isRunning(directory) && (await isStreaming(job, server, plan, replication)))
      return `"${name}" is already streaming from ${primary.name}`;
    plan = await stopServer(job, server, plan);
  }
  if (slot !== "") await createSlot(programs, primary, slot);
  if (plan !== undefined && (await repairInPlace(job, server, plan))) {
    await writeStandbyConfig(job, directory, server, replication);
    job.journal.commit();
  } else await copy(job, replication, keepsOwnFiles);
  if (!job.startsServer) return `"${name}" will stream from ${primary.name} when it is started`;
  await startStreaming(job, server, name);
  return `"${name}" is streaming from ${primary.name}`;
}

/** Resolves to the record of a run that left the data unusable, after restoring the server's own files. */
async function recoverInterruptedRun(job: Job): Promise<JournalRecord | undefined> {
  const { directory, journal, primary } = job;
  const record = isRunning(directory) ? undefined : journal.pending();
  if (record === undefined) {
    const path = journal.abandon();
    if (path !== undefined) job.warn(`the files that an interrupted run saved are in "${path}"`);
    return undefined;
  }
  requireSameCluster(record.systemIdentifier, primary);
  job.warn("the previous run did not finish, so a full copy is needed");
  if (record.swap === undefined) journal.restoreFiles(record, primary.major);
  restoreLinks(directory, record);
  await requireOwnLocations(job);
  if (!existsSync(join(directory, CONTROL_FILE))) {
    // These fragments only take the space that the copy needs.
    const layout = layoutOf(directory);
    removeClusterFiles(directory, primary.major);
    restoreLinks(directory, layout);
  }
  return record;
}

async function isStreaming(
  { programs, primary }: Job,
  server: Server,
  { data }: Plan,
  { name, isCurrent }: Replication,
): Promise<boolean> {
  const isOnTimeline = forkOf(data.history, primary.history) === undefined;
  // Other standbys may have the default name too.
  if (!isOnTimeline || !isCurrent || name === DEFAULT_NAME) return false;
  if ((await activePromotionSettings(server, primary.major)).length > 0) return false;
  return (await walSenders(programs, primary, name)).length > 0;
}

/** Resolves to the final plan, since the server may have committed more or have been promoted. */
async function stopServer(job: Job, server: Server, { data }: Plan): Promise<Plan> {
  if (isRunning(job.directory)) {
    job.progress.show("stopping the server", undefined);
    // A shutdown checkpoint would remove WAL that pg_rewind needs.
    await server.stop(job.discardsDiverged && !data.isStandby ? "immediate" : "fast");
  }
  await removeLockFiles(job.directory, await server.setting("unix_socket_directories"));
  const plan = await makePlan(job, server);
  const unarchived = await archiveRemainingWal(job, server, plan.data);
  if (unarchived > 0) discard(job, `It has ${countOf(unarchived, "unarchived WAL segment")}.`);
  return plan;
}

function discard(job: Job, loss: string): void {
  requirePermission(job, loss);
  job.warn(`discarding data that the primary may lack. ${loss}`);
}

/** Resolves to false if a full copy is needed. */
async function repairInPlace(job: Job, server: Server, plan: Plan): Promise<boolean> {
  if (plan.loss !== undefined) discard(job, plan.loss);
  else if (plan.mayHaveCommits) job.warn("discarding commits that were never acknowledged");
  if (plan.mayHaveCommits) saveDivergedWal(job, plan.data);
  if (plan.method === "copy") return false;
  if (plan.method === "follow") {
    // An old primary's slots have no consumers, and would retain WAL forever.
    const slots = join(job.directory, "pg_replslot");
    if (!plan.data.isStandby) for (const name of contentsOf(slots)) remove(join(slots, name));
    return true;
  }
  const failure = await rewind(job, server, plan.data);
  if (failure === undefined) return true;
  if (failure.isDamaged) job.warn(`a full copy is needed, because ${failure.reason}`);
  else discard(job, fullCopyLoss(failure.reason));
  return false;
}

async function startStreaming(job: Job, server: Server, name: string): Promise<void> {
  const { programs, primary, directory, progress, logFile, timeoutSeconds } = job;
  const deadline = performance.now() + timeoutSeconds * 1000;
  const before = await walSenders(programs, primary, name);
  progress.show(`starting the server, with its output in ${logFile}`, undefined);
  await server.start(logFile, timeoutSeconds, job.overrides.port);
  if (server.hasSystemdUnit) {
    job.warn(
      'the server runs outside its systemd unit, so "systemctl stop" will not stop it; stop it with pg_ctl and start the unit, or use --no-start',
    );
  }
  progress.show("waiting for the standby to catch up", undefined);
  while ((await walSenders(programs, primary, name)).every((pid) => before.includes(pid))) {
    if (!isRunning(directory)) throw serverFailure("the server has exited", logFile);
    if (performance.now() >= deadline) {
      throw serverFailure(`the server is not streaming after ${timeoutSeconds} seconds`, logFile);
    }
    await delay(POLL_INTERVAL_MS);
  }
}
