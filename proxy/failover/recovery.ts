/**
 * Executes online recovery: scripts on the database host copy a live node and start the copy, then
 * the node is attached.
 */

import { BackendRefused } from "../../core/auth/client.ts";
import type { Clock, Log } from "../../core/base/ports.ts";
import { type BackendNode, isLive, type NodeId } from "../../core/base/state.ts";
import {
  callSql,
  type HostCommand,
  historySql,
  missingWalBytes,
  planRecovery,
  programSql,
  RecoveryFailed,
  type RecoveryPlan,
  remoteStartCommand,
  stageCommand,
  type WalHistory,
} from "../../core/failover/recovery/recovery.ts";
import { INITIAL_STEP, type NodeRecovery } from "../../core/failover/recovery/recovery_progress.ts";
import { parseLsn } from "../../core/failover/servers/lsn.ts";
import type {
  ClusterControl,
  Quiesced,
  TransitionLock,
} from "../../core/failover/transitions/control.ts";
import type { ClusterEvent } from "../../core/reports/view/events.ts";
import { decodeBackend, errorField } from "../../core/wire/backend.ts";
import { frameOf } from "../../core/wire/frame.ts";
import type { Backend } from "../server/backend.ts";
import { queryRows } from "../server/backend_query.ts";
import {
  type InternalLogin,
  isSerializableStandby,
  type ProbeDeps,
  reasonOf,
  sleep,
  withBackend,
} from "../server/connection.ts";

export type RecoveryOptions = {
  readonly deps: ProbeDeps;
  readonly control: ClusterControl;
  readonly log: Log;
  readonly clock: Clock;
  /**
   * Blocks new clients until `release`. `empty` is true if the existing ones disconnected before
   * the timeout.
   */
  readonly quiesce: (timeoutMs: number) => Promise<Quiesced>;
  readonly onRecovered?: (plan: RecoveryPlan) => void;
};

/**
 * Startup time allowed before recovery_timeout starts counting. Pgpool-II makes 4 attempts, 3 s
 * apart.
 */
const STARTUP_GRACE_MS = 12_000;
const CONNECT_RETRY_MS = 1000;
const CONNECT_TIMEOUT_MS = 3000;

const FAILURES_MAX = 20;

const UNDEFINED_FUNCTION = "42883";

/** Scripts and the wait for clients may take long. Older servers lack some of these settings. */
const disableTimeoutsSql = `SELECT set_config(name, '0', false) FROM pg_settings
  WHERE name IN ('transaction_timeout', 'idle_session_timeout')`;

const REJOIN_HINT = `To recover without scripts, run "pgpool rejoin -D DATADIR URL" on the server's host.`;

const COPYING = "copying the data";
const PROGRESS_POLL_MS = 500;
/** Combined progress of the running base backups; NULL if there are none. */
const backupProgressSql =
  "SELECT sum(backup_streamed) / nullif(sum(backup_total), 0) FROM pg_stat_progress_basebackup";

export class OnlineRecovery {
  readonly #options: RecoveryOptions;
  readonly #stop = new AbortController();
  #progress: NodeRecovery | undefined;
  #failures: readonly ClusterEvent[] = [];

  constructor(options: RecoveryOptions) {
    this.#options = options;
  }

  get isRunning(): boolean {
    return this.#progress !== undefined;
  }

  /** Undefined when no recovery is running. */
  get progress(): NodeRecovery | undefined {
    return this.#progress;
  }

  /** Oldest first. The operator who started a recovery may no longer be waiting for its result. */
  get failures(): readonly ClusterEvent[] {
    return this.#failures;
  }

  #setProgress({ node }: RecoveryPlan, step: string, share?: number): void {
    this.#progress = { node, step, share };
  }

  /** Aborts a running recovery. Scripts are not killed, but no further step starts. */
  stop(): void {
    this.#stop.abort(new RecoveryFailed("process recovery request failed", "pgpool is stopping"));
  }

  /**
   * Recovers a node. Resolves when it is in use again. Rejects with `RecoveryFailed`, and then the node
   * stays down.
   */
  async recover(node: NodeId): Promise<void> {
    if (this.isRunning) {
      const message = "pgpool-II is already processing another recovery request.";
      throw new RecoveryFailed(message, undefined, "FATAL");
    }
    const plan = planRecovery(this.#options.control.state, node);
    this.#setProgress(plan, INITIAL_STEP);
    try {
      this.#options.log.write("LOG", `starting recovering node ${node}`, {
        detail: `from node ${plan.source}`,
      });
      await (plan.stopsClients ? this.#recoverQuiesced(plan) : this.#recoverStreaming(plan));
      this.#options.log.write("LOG", "recovery done", { detail: `node ${node}` });
      this.#options.onRecovered?.(plan);
    } catch (error) {
      const text = `recovery of node ${node} failed`;
      this.#options.log.write("WARNING", text, { detail: reasonOf(error) });
      const failure =
        error instanceof RecoveryFailed
          ? error
          : new RecoveryFailed("process recovery request failed", reasonOf(error));
      const cause = [failure.message, failure.detail].filter(Boolean).join(": ");
      const event = { at: Date.now(), node, text, cause };
      this.#failures = [...this.#failures, event].slice(-FAILURES_MAX);
      throw failure;
    } finally {
      this.#progress = undefined;
    }
  }

  async #recoverStreaming(plan: RecoveryPlan): Promise<void> {
    const { control } = this.#options;
    await this.#withSource(plan, async (source) => {
      await this.#copy(source, plan);
      await this.#startServer(source, plan);
    });
    this.#setProgress(plan, "waiting for the server to start");
    await this.#waitUntilReady(plan);
    const isInUse = () => control.state.nodes.some((node) => node.id === plan.node && isLive(node));
    // The standby may have been attached automatically when it began to stream.
    if (isInUse()) return;
    // The primary may have changed during the copy, and the copy cannot follow the new one.
    if (planRecovery(control.state, plan.node).source !== plan.source) {
      const detail = `node ${plan.source}, from which it was copied, is not the primary any more`;
      throw new RecoveryFailed("process recovery request failed", detail);
    }
    const result = await control.attachNode(plan.node, "online recovery");
    if (result.kind === "refused" && !isInUse())
      throw new RecoveryFailed(result.why, result.detail);
  }

  /**
   * For native replication: the second stage copies the last writes with no clients connected.
   * Clients are drained before transitions are locked, so no session waits for a blocked detach.
   */
  async #recoverQuiesced(plan: RecoveryPlan): Promise<void> {
    const { control, deps, log, quiesce } = this.#options;
    const config = deps.config();
    const { recovery_timeout: seconds } = config;
    let lock: TransitionLock | undefined;
    // Shutdown aborts the work on the source immediately, even while it waits for clients.
    let quiescing: Promise<Quiesced> | undefined;
    let end: WalHistory | undefined;
    try {
      await this.#withSource(plan, async (source) => {
        await queryRows(source, "CHECKPOINT");
        await this.#copy(source, plan);
        this.#setProgress(plan, "waiting for clients to leave");
        log.write("LOG", "waiting for clients to leave, before the 2nd stage", {
          detail: `for up to recovery_timeout (${seconds} seconds); new ones wait meanwhile`,
        });
        quiescing = quiesce(seconds * 1000);
        if (!(await quiescing).empty) {
          const message =
            "node recovery failed, waiting connection closed in the other pgpools timeout";
          throw new RecoveryFailed(message);
        }
        lock = await control.lockTransitions();
        requireLive(control.state.nodes[plan.source]);
        await queryRows(source, "CHECKPOINT");
        end = await this.#historyOf(source);
        this.#setProgress(plan, "copying the last writes");
        await this.#stage(source, plan, "2nd stage", config.recovery_2nd_stage_command);
        await this.#startServer(source, plan);
      });
      this.#setProgress(plan, "waiting for the server to start");
      await this.#waitUntilReady(plan, end);
      const unsafeReason = await (await quiescing)?.verify();
      if (unsafeReason !== undefined) {
        throw new RecoveryFailed(
          "node recovery failed, another pgpool was lost meanwhile",
          unsafeReason,
        );
      }
      const result = await lock?.attach(plan.node);
      if (result?.kind === "refused") throw new RecoveryFailed(result.why, result.detail);
    } finally {
      lock?.release();
      quiescing?.then(
        ({ release }) => release(),
        () => {}, // no client was blocked
      );
    }
  }

  /** The first stage, which copies the data. The source server reports its progress. */
  async #copy(source: Backend, plan: RecoveryPlan): Promise<void> {
    const { recovery_1st_stage_command: script } = this.#options.deps.config();
    this.#setProgress(plan, COPYING);
    const done = new AbortController();
    const watched = this.#watchCopy(plan, AbortSignal.any([this.#stop.signal, done.signal]));
    try {
      await this.#stage(source, plan, "1st stage", script);
    } finally {
      done.abort(new Error("the copy is complete"));
      await watched;
    }
  }

  async #watchCopy(plan: RecoveryPlan, signal: AbortSignal): Promise<void> {
    const login = this.#login(this.#options.deps.config().recovery_database);
    try {
      await withBackend(
        this.#options.deps,
        plan.source,
        login,
        { timeoutMs: 0, signal },
        async (connection) => {
          while (!signal.aborted) {
            const [[share] = []] = await queryRows(connection, backupProgressSql);
            if (share && !signal.aborted)
              this.#setProgress(plan, COPYING, Math.min(1, Number(share)));
            await sleep(PROGRESS_POLL_MS, signal);
          }
        },
      );
    } catch {
      // The copy has ended, or the server is older than 13 and does not report it.
    }
  }

  async #withSource(plan: RecoveryPlan, work: (source: Backend) => Promise<void>): Promise<void> {
    const login = this.#login(this.#options.deps.config().recovery_database);
    let reached = false;
    try {
      // A base backup has no timeout.
      const limit = { timeoutMs: 0, signal: this.#stop.signal };
      await withBackend(this.#options.deps, plan.source, login, limit, async (source) => {
        reached = true;
        await queryRows(source, `SET statement_timeout TO 0; ${disableTimeoutsSql}`);
        await work(source);
      });
    } catch (error) {
      if (reached) throw error;
      this.#options.log.write("WARNING", "could not connect for recovery", {
        detail: reasonOf(error),
      });
      throw new RecoveryFailed(
        `node recovery failed, unable to connect to main node: ${plan.source} `,
        reasonOf(error),
      );
    }
  }

  async #stage(source: Backend, plan: RecoveryPlan, stage: string, script: string): Promise<void> {
    if (script === "") return;
    const { log, deps } = this.#options;
    const command = stageCommand(deps.config(), plan, script);
    log.write("LOG", `executing recovery`, { detail: `starting recovery command: "${script}"` });
    try {
      await this.#run(source, command);
    } catch (error) {
      log.write("WARNING", `the script of the ${stage} failed`, { detail: reasonOf(error) });
      const message = `executing recovery, execution of command failed at "${stage}"`;
      throw new RecoveryFailed(message, `command:"${script}"`);
    }
    log.write("LOG", "executing recovery", { detail: `finishing recovery command: "${script}"` });
  }

  async #startServer(source: Backend, plan: RecoveryPlan): Promise<void> {
    this.#setProgress(plan, "starting the server");
    try {
      await this.#run(source, remoteStartCommand(this.#options.deps.config(), plan));
    } catch (error) {
      const message = `executing remote start failed with error: "${reasonOf(error)}"`;
      throw new RecoveryFailed(message, plan.stopsClients ? undefined : REJOIN_HINT);
    }
  }

  /** Runs a script through pgpool_recovery(), or COPY TO PROGRAM if the function is missing. */
  async #run(source: Backend, command: HostCommand): Promise<void> {
    try {
      await queryRows(source, callSql(command));
    } catch (error) {
      if (codeOf(error) !== UNDEFINED_FUNCTION) throw error;
      const [[directory = ""] = []] = await queryRows(source, "SHOW data_directory");
      await queryRows(source, programSql(command, directory));
    }
  }

  /** Undefined when the user may not read it. Then the copy cannot be checked. */
  async #historyOf(backend: Backend): Promise<WalHistory | undefined> {
    try {
      const [row] = await queryRows(backend, historySql);
      const [standby, system = "", timeline, lsn, branches = ""] = row ?? [];
      return { inRecovery: standby === "t", system, timeline, lsn: parseLsn(lsn), branches };
    } catch (error) {
      if (!(error instanceof BackendRefused) || isSerializableStandby(error)) throw error;
      const message = `could not read the WAL position of node ${backend.node}`;
      this.#options.log.write("WARNING", message, { detail: reasonOf(error) });
      return undefined;
    }
  }

  /**
   * Waits until the recovered server accepts connections. In native replication it must also have ended its
   * recovery, with all WAL of the source up to `end`.
   */
  async #waitUntilReady({ node, stopsClients }: RecoveryPlan, end?: WalHistory): Promise<void> {
    const { deps, clock } = this.#options;
    const { recovery_timeout, recovery_user, backends } = deps.config();
    const deadline = clock() + STARTUP_GRACE_MS + recovery_timeout * 1000;
    const signal = this.#stop.signal;
    let isUp = false;
    for (;;) {
      for (const database of ["postgres", "template1"]) {
        let copy: WalHistory | undefined;
        try {
          const limit = { timeoutMs: CONNECT_TIMEOUT_MS, signal };
          copy = await withBackend(deps, node, this.#login(database), limit, async (backend) =>
            stopsClients ? await this.#historyOf(backend) : undefined,
          );
        } catch {
          signal.throwIfAborted(); // otherwise the server has not started yet
          continue;
        }
        isUp = true;
        if (copy?.inRecovery === true) break;
        if (stopsClients) this.#requireComplete(node, end, copy);
        return;
      }
      if (clock() >= deadline) break;
      await sleep(CONNECT_RETRY_MS, signal);
    }
    if (isUp) {
      const detail = `after ${recovery_timeout} seconds the server of node ${node} is still in recovery: is all of the WAL in the archive?`;
      throw new RecoveryFailed("recovered node is read-only", detail);
    }
    const host = backends[node]?.hostname ?? "";
    throw new RecoveryFailed(
      "recovery is checking if postmaster is started",
      `postmaster on hostname:"${host}" database:"template1" user:"${recovery_user}" failed to start in ${recovery_timeout} second`,
    );
  }

  #requireComplete(node: NodeId, end: WalHistory | undefined, copy: WalHistory | undefined): void {
    const missingBytes = end && copy && missingWalBytes(end, copy);
    if (missingBytes === undefined) {
      const message = `could not verify from its WAL that node ${node} has all writes`;
      this.#options.log.write("LOG", message);
    } else if (missingBytes > 0n) {
      const detail = `the last ${missingBytes} bytes of WAL were not replayed: see recovery_2nd_stage_command`;
      throw new RecoveryFailed(`node ${node} is missing writes`, detail);
    }
  }

  #login(database: string): InternalLogin {
    const { recovery_user: user, recovery_password: password } = this.#options.deps.config();
    return {
      user,
      password,
      database,
      applicationName: "pgpool_recovery",
      parameter: "recovery_user",
    };
  }
}

/** If the source was detached meanwhile, it lacks later writes. */
function requireLive(source: BackendNode | undefined): void {
  if (source !== undefined && isLive(source)) return;
  const detail = `node ${source?.id}, from which it was copied, was detached meanwhile`;
  throw new RecoveryFailed("process recovery request failed", detail);
}

function codeOf(error: unknown): string | undefined {
  if (!(error instanceof BackendRefused)) return undefined;
  const message = decodeBackend(frameOf(error.response));
  return message.kind === "ErrorResponse" ? errorField(message, "C") : undefined;
}
