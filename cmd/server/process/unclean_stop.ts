/**
 * Detects an unclean stop in native replication, which may leave a transaction committed on only some nodes.
 * Each process keeps a marker in work_dir while it serves clients. The pid file cannot be used for this:
 * systemd and a reboot remove it.
 */
import { closeSync, fsyncSync, openSync, readdirSync, renameSync, rmSync } from "node:fs";
import { join } from "node:path";
import type { Log } from "../../../core/base/ports.ts";
import { replicates } from "../../../core/base/state.ts";
import type { ConfigMessage } from "../../../core/config/conf_file.ts";
import { type Config, isUsed } from "../../../core/config/schema.ts";
import { fileProblem } from "../../cli/file_problem.ts";
import { readPidFile } from "../../cli/pid_file.ts";
import { replaceFile } from "./status_store.ts";

/** A stale marker gets this name, so that a process with the same pid cannot overwrite it. */
const UNRESOLVED = "pgpool_unclean_stop";

/** Logs an unresolved unclean stop and creates the marker. Call the result after a clean stop. */
export function trackUncleanStop(config: Config, workDir: string, log: Log): () => void {
  if (!replicates({ mode: config.backend_clustering_mode })) return () => {};
  const marker = join(workDir, `pgpool_running.${process.pid}`);
  const attempt = (action: () => void) => {
    try {
      action();
    } catch (error) {
      log.write("WARNING", `could not update "${marker}": ${fileProblem(marker, error).reason}`, {
        detail: "pgpool uses this file to detect an unclean stop.",
        hint: "Set work_dir to a persistent directory that pgpool can write to.",
      });
    }
  };
  attempt(() => {
    for (const stale of staleMarkers(workDir)) renameSync(stale, join(workDir, UNRESOLVED));
  });
  attempt(() => {
    const warning = uncleanStopWarning(config, staleMarkers(workDir));
    if (warning !== undefined) log.write("WARNING", warning.message, warning);
    replaceFile(marker, `${process.pid}\0`, 0o600);
    syncDirectory(workDir);
  });
  return () => attempt(() => rmSync(marker, { force: true }));
}

/** The files that record unresolved unclean stops. Removing them clears the warning. */
export function staleMarkers(workDir: string): readonly string[] {
  const isStale = (name: string) => {
    if (!/^pgpool_running\.\d+$/.test(name)) return name === UNRESOLVED;
    try {
      const found = readPidFile(join(workDir, name));
      // In a container every start has the same pid.
      return found.kind === "stale" || (found.kind === "running" && found.pid === process.pid);
    } catch {
      return false; // another user's pgpool shares the directory
    }
  };
  return readdirSync(workDir)
    .filter(isStale)
    .map((name) => join(workDir, name));
}

export function uncleanStopWarning(
  config: Config,
  markers: readonly string[],
): ConfigMessage | undefined {
  if (markers.length === 0 || config.backends.filter(isUsed).length < 2) return undefined;
  return {
    severity: "WARNING",
    message: "pgpool was not shut down cleanly, so the data on the nodes may differ",
    detail: "A transaction may have been committed on only some nodes.",
    hint: `Run "pgpool doctor --compare", which clears this warning if the nodes match. To dismiss it without a comparison, remove ${markers.join(", ")}.`,
  };
}

/** The marker must survive a power failure. */
function syncDirectory(path: string): void {
  const directory = openSync(path, "r");
  try {
    fsyncSync(directory);
  } finally {
    closeSync(directory);
  }
}
