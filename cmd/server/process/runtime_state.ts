/**
 * The server publishes its state in a file beside the pid file. `reload`, `check` and `doctor` read it, so
 * they need no PCP password.
 */
import { readFileSync, renameSync, rmSync, writeFileSync } from "node:fs";
import { setTimeout as delay } from "node:timers/promises";
import { z } from "zod";
import { type ClusterState, isLive, settledPrimaryOrMain } from "../../../core/base/state.ts";
import type { Config } from "../../../core/config/schema.ts";
import {
  type StatementBlock,
  statementBlockSchema,
} from "../../../core/reports/console/statement_blocks.ts";
import type { StatusStore } from "../../../proxy/failover/controller.ts";
import { CommandFailure } from "../../cli/failure.ts";
import { isAlive, readPidFile } from "../../cli/pid_file.ts";
import { errorDetails } from "./control.ts";
import { OperatorDetaches } from "./operator_detaches.ts";

const runtimeState = z.object({
  pid: z.int(),
  files: z.object({
    hbaFile: z.string(),
    pcpFile: z.string(),
    keyFile: z.string().optional(),
    /** The rules that replace `hbaFile`. */
    builtInHba: z.string().optional(),
  }),
  /** In effect since the start; pgpool.conf may have changed. */
  listen: z.object({
    listen_addresses: z.array(z.string()).readonly(),
    unix_socket_directories: z.array(z.string()).readonly(),
    port: z.int(),
    pcp_port: z.int(),
    http_port: z.int(),
  }),
  detached: z.array(
    z.object({
      id: z.int(),
      hostname: z.string(),
      port: z.int(),
      byOperator: z.boolean(),
    }),
  ),
  acceptsWrites: z.boolean(),
  /** The custom settings that clients read. */
  comparedSettings: z.array(z.string()).readonly().optional(),
  /** The standbys that are not known to replicate the primary. */
  unverified: z.array(z.object({ id: z.int(), hostname: z.string(), port: z.int() })).optional(),
  /** Absent without a watchdog. */
  hasQuorum: z.boolean().optional(),

  reloadCount: z.int(),
  /** The changes that the last reload could not apply. */
  unapplied: z.array(z.string()).readonly(),
  blocks: z.array(statementBlockSchema).readonly(),
  reloadError: z.object({ detail: z.string(), hint: z.string().optional() }).optional(),
});
export type RuntimeState = z.infer<typeof runtimeState>;

const statePath = (pidFile: string): string => `${pidFile}.state`;

export class RuntimeStateFile {
  readonly #pidFile: string;
  readonly #operatorDetaches: OperatorDetaches;
  #state: RuntimeState;
  #written = "";

  constructor(
    pidFile: string,
    files: RuntimeState["files"],
    config: Config,
    detachStore: StatusStore,
  ) {
    this.#pidFile = pidFile;
    this.#operatorDetaches = new OperatorDetaches(detachStore);
    // The schema drops all other options and parameters, which may contain passwords.
    this.#state = runtimeState.parse({
      pid: process.pid,
      files,
      listen: config,
      detached: [],
      acceptsWrites: false,
      reloadCount: 0,
      unapplied: [],
      blocks: [],
    });
  }

  get current(): RuntimeState {
    return this.#state;
  }

  recordCluster(cluster: ClusterState): void {
    const detached = cluster.nodes
      .filter((node) => node.status !== "unused" && !isLive(node))
      .map((node) => {
        const { id, hostname, port } = node;
        return { id, hostname, port, byOperator: this.#operatorDetaches.has(node) };
      });
    this.#update({
      detached,
      acceptsWrites: settledPrimaryOrMain(cluster) !== undefined,
      comparedSettings: cluster.comparedSettings,
      unverified: cluster.nodes
        .filter((node) => node.isUnverified && isLive(node))
        .map(({ id, hostname, port }) => ({ id, hostname, port })),
    });
  }

  recordQuorum(hasQuorum: boolean): void {
    this.#update({ hasQuorum });
  }

  recordUnapplied(unapplied: readonly string[]): void {
    this.#update({ unapplied });
  }

  recordBlocks(blocks: readonly StatementBlock[]): void {
    this.#update({ blocks });
  }

  recordReload(error: Error | undefined): void {
    const reloadCount = this.#state.reloadCount + 1;
    this.#update({ reloadCount, reloadError: error && errorDetails(error) });
  }

  remove(): void {
    try {
      if (readRuntimeState(this.#pidFile, process.pid)) rmSync(statePath(this.#pidFile));
    } catch {
      // Readers ignore the file of a process that has exited.
    }
  }

  #update(changes: Partial<RuntimeState>): void {
    this.#state = { ...this.#state, ...changes };
    const text = JSON.stringify(this.#state);
    if (this.#pidFile === "" || text === this.#written) return;
    const path = statePath(this.#pidFile);
    try {
      // Two processes run during an upgrade. The one in the pid file owns the state file.
      const owner = readPidFile(this.#pidFile);
      if (owner.kind !== "running" || owner.pid !== process.pid) return;
      if (changes.detached !== undefined)
        this.#operatorDetaches.save(changes.detached.filter((node) => node.byOperator));
      // No fsync: it would delay a failover, and the file is useless after a crash.
      rmSync(`${path}.new`, { force: true });
      writeFileSync(`${path}.new`, text, { flag: "wx", mode: 0o600 });
      renameSync(`${path}.new`, path);
      this.#written = text;
    } catch {
      this.#written = "";
      this.remove(); // no state is better than a stale one
    }
  }
}

/** Undefined while the server is starting, or if it could not write the file. */
export function readRuntimeState(pidFile: string, pid: number): RuntimeState | undefined {
  try {
    const state = runtimeState.parse(JSON.parse(readFileSync(statePath(pidFile), "utf8")));
    return state.pid === pid ? state : undefined;
  } catch {
    return undefined;
  }
}

const RELOAD_TIMEOUT_MS = 30_000;
const POLL_MS = 20;

/** Waits for the first reload after `before`. @throws CommandFailure unless it succeeds */
export async function confirmReload(pidFile: string, before: RuntimeState): Promise<RuntimeState> {
  const deadline = performance.now() + RELOAD_TIMEOUT_MS;
  while (isAlive(before.pid) && performance.now() < deadline) {
    await delay(POLL_MS);
    const state = readRuntimeState(pidFile, before.pid);
    if (state === undefined) break;
    if (state.reloadCount === before.reloadCount) continue;
    if (state.reloadError === undefined) return state;
    throw new CommandFailure("reload failed", { ...state.reloadError, exitCode: 1 });
  }
  throw new CommandFailure(`pgpool (pid ${before.pid}) did not confirm the reload`, {
    hint: "See the pgpool log for the result.",
    exitCode: 1,
  });
}
