/**
 * Detects an unclean stop in native replication, which may leave a transaction committed on only some nodes.
 * Each process keeps a marker in work_dir while it serves clients. The pid file cannot be used for this:
 * systemd and a reboot remove it.
 */
import {
  appendFileSync,
  closeSync,
  existsSync,
  fsyncSync,
  openSync,
  readdirSync,
  readFileSync,
  renameSync,
  rmSync,
} from "node:fs";
import { join } from "node:path";
import type { Log } from "../../../core/base/ports.ts";
import { replicates } from "../../../core/base/state.ts";
import type { ConfigMessage } from "../../../core/config/conf_file.ts";
import { type Config, isUsed } from "../../../core/config/schema.ts";
import { haveCommonSource, type NodeCopy } from "../../../core/failover/recovery/divergence.ts";
import { fileProblem } from "../../cli/file_problem.ts";
import { readPidFile } from "../../cli/pid_file.ts";
import { replaceFile } from "./status_store.ts";

/** A stale marker gets this name, so that a process with the same pid cannot overwrite it. */
const UNRESOLVED = "pgpool_unclean_stop";

const POLL_INTERVAL_MS = 1000;

type UncleanStopDeps = {
  readonly config: () => Config;
  readonly workDir: string;
  readonly log: Log;
  readonly setMayHaveDiverged: (mayHaveDiverged: boolean) => void;
};

/**
 * Polls work_dir, because `pgpool doctor` resolves an unclean stop from another process, and the other
 * process of an upgrade can be killed at any time.
 */
export class UncleanStopTracker {
  readonly #deps: UncleanStopDeps;
  readonly #marker: string;
  readonly #unresolved: string;
  #timer: ReturnType<typeof setInterval> | undefined;
  #isUnresolved = false;
  #hasLoggedError = false;

  constructor(deps: UncleanStopDeps) {
    this.#deps = deps;
    this.#marker = join(deps.workDir, `pgpool_running.${process.pid}`);
    this.#unresolved = join(deps.workDir, UNRESOLVED);
  }

  /** Call this before serving clients. */
  start(): void {
    if (!replicates({ mode: this.#deps.config().backend_clustering_mode })) return;
    this.#refresh();
    this.#attempt(() => {
      replaceFile(this.#marker, `${process.pid}\0`, 0o600);
      syncDirectory(this.#deps.workDir);
    });
    this.#timer = setInterval(() => this.#refresh(), POLL_INTERVAL_MS).unref();
  }

  stop({ isClean }: { readonly isClean: boolean }): void {
    if (this.#timer === undefined) return;
    clearInterval(this.#timer);
    if (isClean) this.#attempt(() => rmSync(this.#marker, { force: true }));
  }

  /** The record survives a restart, and the next unclean stop overwrites it. */
  recordRecovery({ node, source }: NodeCopy): void {
    if (this.#timer === undefined || !existsSync(this.#unresolved)) return;
    this.#attempt(() => {
      appendFileSync(this.#unresolved, `\nrecovered ${node} from ${source}\n`);
      const lines = readFileSync(this.#unresolved, "utf8").matchAll(
        /^recovered (\d+) from (\d+)$/gm,
      );
      const copies = [...lines].map(([, to, from]) => ({ node: Number(to), source: Number(from) }));
      const nodes = this.#deps
        .config()
        .backends.filter(isUsed)
        .map(({ id }) => id);
      if (haveCommonSource(nodes, copies)) rmSync(this.#unresolved);
    });
    this.#refresh();
  }

  #refresh(): void {
    const { config, workDir, log, setMayHaveDiverged } = this.#deps;
    this.#attempt(() => {
      const markers = staleMarkers(workDir)
        .filter((path) => path !== this.#marker || this.#timer === undefined)
        .map((path) => this.#preserve(path));
      const warning = uncleanStopWarning(config(), [...new Set(markers)]);
      if (this.#isUnresolved === (warning !== undefined)) return;
      this.#isUnresolved = warning !== undefined;
      setMayHaveDiverged(this.#isUnresolved);
      if (warning !== undefined) log.write("WARNING", warning.message, warning);
      else log.write("LOG", "the unclean stop is resolved, so reads can use all nodes again");
    });
  }

  /** Renames a stale marker if possible, and returns its path. */
  #preserve(path: string): string {
    if (path !== this.#unresolved) this.#attempt(() => renameSync(path, this.#unresolved));
    return existsSync(path) ? path : this.#unresolved;
  }

  #attempt(action: () => void): void {
    try {
      action();
    } catch (error) {
      if (this.#hasLoggedError) return;
      this.#hasLoggedError = true;
      const { reason } = fileProblem(this.#marker, error);
      this.#deps.log.write("WARNING", `could not update "${this.#marker}": ${reason}`, {
        detail: "pgpool uses this file to detect an unclean stop.",
        hint: "Set work_dir to a persistent directory that pgpool can write to.",
      });
    }
  }
}

/** The files that record unresolved unclean stops. Removing them resumes load balancing. */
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
    detail:
      "A transaction may have been committed on only some nodes. Reads use the main node until this is resolved.",
    hint: `Run "pgpool doctor --compare", which resolves it if the nodes match, or rebuild all other nodes with pcp_recovery_node. To accept any differences, remove ${markers.join(", ")}.`,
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
