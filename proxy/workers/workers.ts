/**
 * Multi-process mode. The main process accepts clients, passes each to the worker with the fewest,
 * and broadcasts shared state.
 */

import { setTimeout as delay } from "node:timers/promises";
import type { PoolKey } from "../../core/auth/pool_key.ts";
import { PgpoolError } from "../../core/base/errors.ts";
import type { Log } from "../../core/base/ports.ts";
import type { ClusterState, NodeId } from "../../core/base/state.ts";
import { withTimeoutOr } from "../../core/base/timer.ts";
import type { Config } from "../../core/config/schema.ts";
import { checkLimitsForWorkers, reloadForWorkers } from "../../core/config/workers.ts";
import type { Drained, Quiesced } from "../../core/failover/transitions/control.ts";
import type { DatabaseAction } from "../../core/reports/console/command.ts";
import type { StatementBlock } from "../../core/reports/console/statement_blocks.ts";
import type { ActivityCounters } from "../../core/reports/view/activity.ts";
import { mergedView } from "../../core/reports/view/merged_view.ts";
import type { AdminView, StatementView } from "../../core/reports/view/view.ts";
import type { PoolEffects } from "../../core/sql/analysis/pool_effects.ts";
import type { LoginDeps } from "../auth/startup.ts";
import { adminView } from "../engine/admin.ts";
import { type ClientService, isSocket, type NewClient } from "../engine/client_service.ts";
import { executeDatabaseAction } from "../engine/database_actions.ts";
import type { Engine } from "../engine/engine.ts";
import type { BackendDeps } from "../server/backend.ts";
import type { CancelKey } from "../server/cancel_keys.ts";
import { workerOfPid } from "../server/virtual_pids.ts";
import type { AcceptedSocket } from "../transport/conn.ts";
import { closeDescriptor } from "../transport/kernel/pair.ts";
import { ActiveDrains } from "./active_drains.ts";
import { exportLoadedFiles } from "./loaded_files.ts";
import { Reports } from "./reports.ts";
import type { MainApi, WorkerLoad, WorkerSetup } from "./rpc_api.ts";
import { ShareBalancer } from "./share_balancer.ts";
import { SlotBalancer } from "./slot_balancer.ts";
import { WorkerProcess, type WorkerProgram } from "./worker_process.ts";

export type WorkersOptions = {
  readonly count: number;
  readonly program: WorkerProgram;
  /** The main process's engine. It has no clients and holds the state shared by all workers. */
  readonly engine: Engine;
  readonly processSecret: Uint8Array;
  readonly poolKey: () => PoolKey | undefined;
  /** pool_passwd entries from a connection URL. */
  readonly builtInPasswords: () => string | undefined;
  readonly handlers: Pick<
    MainApi,
    | "connected"
    | "reached"
    | "compareSettings"
    | "suspect"
    | "lost"
    | "disagreed"
    | "checkPrimary"
    | "log"
    | "console"
    | "peerCommand"
  >;
  readonly readsAllStats: (user: string) => boolean;
  /** Passes on a cancel request for a client that no worker has. */
  readonly cancelElsewhere: (key: CancelKey) => Promise<boolean>;
  readonly onPoolEffects: (effects: PoolEffects) => void;
  readonly onDdl: (database: string | undefined) => void;
  readonly log: Log;
};

/** Minimum interval between starts of a worker. */
const RESTART_MS = 1000;
/** Delay before retrying to dispatch a client. */
const RETRY_MS = 10;
const EXIT_TIMEOUT_MS = 2000;
/** Added to a worker's timeout when waiting for its response. */
const RESPONSE_GRACE_MS = 1000;
const RELOAD_TIMEOUT_MS = 8000;
/** Size of each worker's id range for clients without a slot. */
const IDS_PER_WORKER = 10_000_000;

export class Workers implements ClientService {
  readonly #options: WorkersOptions;
  readonly #engine: Engine;
  readonly #log: Log;
  /** The last state from the control plane. */
  #state: ClusterState;
  /** By index; undefined while one is being started. */
  readonly #workers: (WorkerProcess | undefined)[] = [];
  readonly #slots: SlotBalancer;
  readonly #shares: ShareBalancer;
  /** Net max_client_conn slots borrowed, per worker. */
  readonly #borrowedClientSlots: number[];
  readonly #reports: Reports;
  readonly #drains = new ActiveDrains();
  /** Quiesce requests for which not all workers have confirmed that they are empty. */
  readonly #pendingQuiesces = new Set<object>();
  /** Clients that no worker could take yet. */
  #waiting: AcceptedSocket[] = [];
  #retry: ReturnType<typeof setTimeout> | undefined;
  #phase: "serving" | "draining" | "closed" = "serving";
  readonly queryCache = undefined;

  constructor(options: WorkersOptions) {
    this.#options = options;
    this.#engine = options.engine;
    this.#log = options.log;
    this.#state = options.engine.cluster.draining.published;
    this.#slots = new SlotBalancer(this.#engine.slots.all, options.count, this.#engine.clock);
    this.#shares = new ShareBalancer(
      options.count,
      (index, loans) => this.#workers[index]?.calls.call("exchangeShares", [loans]),
      () => performance.now(),
    );
    this.#borrowedClientSlots = Array.from({ length: options.count }, () => 0);
    this.#reports = new Reports(() => this.#serving);
  }

  get #serving(): readonly WorkerProcess[] {
    return this.#workers.filter((worker) => worker !== undefined);
  }

  #broadcast(work: (calls: WorkerProcess["calls"]) => void): void {
    for (const { calls } of this.#serving) work(calls);
  }

  // ---------------------------------------------------------------- processes

  /** Rejects when one of them does not start. */
  async start(): Promise<void> {
    const { count } = this.#options;
    try {
      await Promise.all(Array.from({ length: count }, (_, index) => this.#start(index)));
    } catch (error) {
      const detail = error instanceof Error ? error.message : String(error);
      throw new PgpoolError("could not start a worker", { detail });
    }
    const pids = this.#serving.map(({ pid }) => pid).join(", ");
    this.#log.write("LOG", `${count} workers serve clients: processes ${pids}`);
  }

  async #start(index: number): Promise<void> {
    const engine = this.#engine;
    const startedAt = performance.now();
    const worker: WorkerProcess = await WorkerProcess.start(this.#options.program, {
      handlers: this.#handlersFor(index),
      onReturned: (clients) => {
        for (const client of clients) this.#dispatch(client);
      },
      respond: async ({ user, ...request }) => ({
        ...(await this.#reports.collectFor(worker, request)),
        health: engine.state.nodes.map(({ id }) => engine.cluster.control.healthOf(id)),
        readsAllStats: this.#options.readsAllStats(user),
      }),
    });
    const { config } = engine;
    const state = this.#state;
    const { login, cluster } = engine;
    const setup: WorkerSetup = {
      part: { index, count: this.#options.count },
      config,
      files: exportLoadedFiles(engine),
      state,
      blocks: engine.blocks.list,
      slots: this.#slots.of(index),
      borrowedClientSlots: this.#borrowedClientSlots[index] ?? 0,
      clockOffsetMs: engine.timeOfDay() - engine.clock(),
      firstNumber: engine.pid + config.num_init_children + index * IDS_PER_WORKER,
      processSecret: this.#options.processSecret,
      poolKey: this.#options.poolKey(),
      builtInPasswords: this.#options.builtInPasswords(),
    };
    try {
      worker.load = await worker.calls.call("begin", [setup]);
    } catch (error) {
      const { isClosed } = worker.calls;
      worker.kill();
      const exitReason = await worker.exited;
      throw isClosed ? new Error(exitReason) : error;
    }
    // No new worker is needed during shutdown.
    if (this.#phase !== "serving") return worker.calls.end();
    // Send changes made while it was starting.
    if (engine.config !== config || engine.login !== login)
      worker.calls.notify(
        "reconfigure",
        engine.config,
        exportLoadedFiles(engine),
        this.#options.builtInPasswords(),
        engine.cluster === cluster ? undefined : this.#state,
      );
    if (this.#state !== state) worker.calls.notify("publish", this.#state);
    const { list: blocks } = engine.blocks;
    if (blocks !== setup.blocks) worker.calls.notify("setBlocks", blocks);
    this.#replayGate(worker);
    this.#drains.applyTo(worker);
    const late = this.#slots.of(index).filter((slot) => !setup.slots.includes(slot));
    if (late.length > 0) worker.calls.notify("takeSlots", late);
    const loans = this.#shares.loansOf(index);
    if (loans.length > 0) worker.calls.notify("exchangeShares", loans);
    this.#workers[index] = worker;
    void worker.exited.then((exitReason) => this.#onExit(index, worker, { exitReason, startedAt }));
    this.#dispatchWaiting();
    this.#slots.balance(this.#workers); // clients of other workers may wait for its slots
  }

  #onExit(
    index: number,
    worker: WorkerProcess,
    { exitReason, startedAt }: { readonly exitReason: string; readonly startedAt: number },
  ): void {
    this.#workers[index] = undefined;
    this.#reports.onWorkerExit(worker);
    if (this.#phase === "closed") return;
    const successor = this.#phase === "serving" ? " A replacement worker is starting." : "";
    this.#log.write("WARNING", `worker ${index} (process ${worker.pid}) exited: ${exitReason}`, {
      detail: `Its clients have lost their connections.${successor}`,
    });
    if (this.#phase === "serving")
      void this.#replace(index, startedAt + RESTART_MS - performance.now());
  }

  async #replace(index: number, delayMs: number): Promise<void> {
    await delay(Math.max(0, delayMs));
    if (this.#phase !== "serving") return;
    try {
      await this.#start(index);
      const pid = this.#workers[index]?.pid;
      this.#log.write("LOG", `worker ${index} is process ${pid} now`);
    } catch (error) {
      const detail = error instanceof Error ? error.message : String(error);
      this.#log.write("WARNING", `worker ${index} does not start`, { detail });
      void this.#replace(index, RESTART_MS);
    }
  }

  /** Databases that an operator has paused or disabled. */
  #replayGate({ calls }: WorkerProcess): void {
    const { gate } = this.#engine;
    const repeat = (action: DatabaseAction, name: string | undefined) =>
      calls.call("act", [action, name]).catch(() => {});
    for (const name of gate.named) if (gate.isDisabled(name)) void repeat("disable", name);
    for (const name of gate.pausedByName) void repeat("pause", name);
    if (gate.isPaused(undefined)) void repeat("pause", undefined);
  }

  #handlersFor(index: number): MainApi {
    const others = (work: (calls: WorkerProcess["calls"]) => void) => {
      for (const [at, worker] of this.#workers.entries()) {
        if (at !== index && worker !== undefined) work(worker.calls);
      }
    };
    // The requester has searched its own clients, and a worker that has exited has none.
    const ownerOf = (pid: number) => {
      const at = workerOfPid(pid, this.#options.count);
      return at === index ? undefined : this.#workers[at]?.calls;
    };
    return {
      ...this.#options.handlers,
      loadChanged: (load) => this.#loadChanged(index, load),
      reportCounters: (counts) => {
        const worker = this.#workers[index];
        if (worker !== undefined) this.#reports.recordCounts(worker, counts);
      },
      cancel: (key) => this.cancel(key, index),
      roleOfClient: async (address) =>
        await ownerOf(address.pid)
          ?.call("roleOfClient", [address])
          .catch(() => undefined),
      signalClient: async (address, role, signal) =>
        (await ownerOf(address.pid)
          ?.call("signalClient", [address, role, signal])
          .catch(() => false)) === true,
      invalidatePools: (effects) => {
        others((calls) => calls.notify("invalidatePools", effects));
        this.#options.onPoolEffects(effects);
      },
      onDdl: (databases) => {
        others((calls) => calls.notify("onDdl", databases));
        for (const database of databases) this.#options.onDdl(database);
      },
      loginEnded: (origin, succeeded) =>
        others((calls) => calls.notify("loginEnded", origin, succeeded)),
      findSlot: () =>
        this.#findInOthers(index, (_, from) => this.#slots.move(this.#workers, from, index, 1)),
      borrowClientSlot: () =>
        this.#findInOthers(index, async ({ calls }, from) => {
          if (!(await calls.call("lendClientSlot", []))) return false;
          this.#borrowedClientSlots[from] = (this.#borrowedClientSlots[from] ?? 0) - 1;
          this.#borrowedClientSlots[index] = (this.#borrowedClientSlots[index] ?? 0) + 1;
          return true;
        }),
      requestShares: (keys) => this.#shares.request(index, keys),
      areAllSlotsLongLived: async () => {
        const isFree = async ({ calls }: WorkerProcess) =>
          !(await calls.call("areAllSlotsLongLived", []));
        return !(await this.#findInOthers(index, isFree));
      },
    };
  }

  /**
   * Whether `check` succeeds for any other worker. If one has exited, retries all once its
   * replacement is up.
   */
  async #findInOthers(
    index: number,
    check: (worker: WorkerProcess, at: number) => Promise<boolean>,
  ): Promise<boolean> {
    const requester = this.#workers[index];
    const isDown = (worker: WorkerProcess | undefined) => worker?.calls.isClosed !== false;
    for (;;) {
      const queried = [...this.#workers];
      for (const [at, worker] of queried.entries()) {
        if (this.#workers[index] !== requester) return false; // the requester exited
        if (at === index || worker === undefined) continue;
        if (await check(worker, at).catch(() => false)) return true;
      }
      const down = [...queried.keys()].filter((at) => isDown(queried[at]));
      if (down.length === 0 || this.#phase !== "serving") return false;
      while (down.every((at) => isDown(this.#workers[at])) && this.#phase === "serving") {
        await delay(RETRY_MS);
      }
    }
  }

  #loadChanged(index: number, load: WorkerLoad): void {
    const worker = this.#workers[index];
    if (worker === undefined) return;
    worker.load = load;
    this.#slots.balance(this.#workers);
  }

  // ---------------------------------------------------------------- clients

  accept(client: NewClient): void {
    if (!isSocket(client)) throw new Error("workers require a transport with raw sockets");
    this.#dispatch(client);
  }

  #dispatch(client: AcceptedSocket): void {
    const workers = [...this.#serving].sort(
      (a, b) =>
        Number(a.isUnresponsive) - Number(b.isUnresponsive) || a.clientCount - b.clientCount,
    );
    for (const worker of workers) {
      try {
        worker.sendClient(client);
        return;
      } catch {
        // The worker exited or its socket is full. Try the next.
      }
    }
    if (this.#phase !== "serving" && workers.length === 0) {
      closeDescriptor(client.descriptor);
      return;
    }
    this.#waiting.push(client);
    this.#retry ??= setTimeout(() => this.#dispatchWaiting(), RETRY_MS);
  }

  #dispatchWaiting(): void {
    clearTimeout(this.#retry);
    this.#retry = undefined;
    for (const client of this.#waiting.splice(0)) this.#dispatch(client);
  }

  /** Passes a cancel request on. False when no process has the client. `from` has checked already. */
  async cancel(key: CancelKey, from?: number): Promise<boolean> {
    const others = this.#workers.filter((_, index) => index !== from);
    const queried = others.flatMap((worker) => worker?.calls.call("cancel", [key]) ?? []);
    return (await isAnyTrue(queried)) || (await this.#options.cancelElsewhere(key));
  }

  get clientCount(): number {
    return this.#serving.reduce((sum, worker) => sum + worker.clientCount, 0);
  }

  /**
   * Load reports lag by milliseconds, so this stays nonzero until all workers confirm that they are
   * empty.
   */
  get busyCount(): number {
    const reported = this.#serving.reduce(
      (sum, { load }) => sum + load.busy,
      this.#engine.busyCount,
    );
    return Math.max(reported, this.#pendingQuiesces.size);
  }

  get gate(): ClientService["gate"] {
    return this.#engine.gate;
  }

  get isBlocked(): boolean {
    return this.#engine.slots.isBlocked;
  }

  // ---------------------------------------------------------------- changes

  publish(state: ClusterState): void {
    this.#state = state;
    this.#engine.publish(state);
    this.#broadcast((calls) => calls.notify("publish", state));
  }

  checkReload(config: Config): void {
    checkLimitsForWorkers(this.#options.count, config);
  }

  reconfigure(
    config: Config,
    login: LoginDeps,
    backendDeps: BackendDeps,
    moved?: ClusterState,
  ): void {
    const isReload = login !== this.#engine.login && backendDeps.tlsBeforeRenewal === undefined;
    const reloaded = reloadForWorkers(this.#options.count, config, this.#engine.config);
    if (isReload && reloaded.warning !== undefined) this.#log.write("WARNING", reloaded.warning);
    this.#engine.reconfigure(reloaded.config, login, backendDeps, moved);
    const files = exportLoadedFiles(this.#engine);
    const passwords = this.#options.builtInPasswords();
    this.#broadcast((calls) =>
      calls.notify("reconfigure", reloaded.config, files, passwords, moved),
    );
  }

  /** Calls are handled in order, so any response confirms the earlier ones. */
  async confirmReload(): Promise<void> {
    const confirmations = this.#serving.map(async ({ calls, pid }) => {
      // A replacement starts with the new configuration.
      const response = calls.call("ping", []).catch(() => {});
      if ((await withTimeoutOr<unknown>(response, RELOAD_TIMEOUT_MS, "late")) !== "late") return;
      throw new PgpoolError(`worker process ${pid} has not applied the new configuration`, {
        detail: "It does not respond. The other processes have applied it.",
      });
    });
    await Promise.all(confirmations);
  }

  startCold(): void {
    this.#broadcast((calls) => calls.notify("startCold"));
  }

  /** Workers have no query cache, and their read_consistency relies only on WAL positions. */
  beginExternalWrites(): () => void {
    return () => {};
  }

  onExternalDdl(database: string | undefined): void {
    this.#broadcast((calls) => calls.notify("onDdl", [database]));
  }

  invalidatePools(effects: PoolEffects): void {
    this.#broadcast((calls) => calls.notify("invalidatePools", effects));
  }

  async drain(nodes: readonly NodeId[], timeoutMs: number): Promise<Drained> {
    const local = this.#engine.cluster.draining.drain(nodes, timeoutMs);
    const all = await this.#drains.add(
      this.#serving,
      ({ calls }) => calls.call("drain", [nodes, timeoutMs]),
      timeoutMs + RESPONSE_GRACE_MS,
    );
    const { empty, release } = await local;
    return {
      empty: empty && all.empty,
      release: () => {
        release();
        all.release();
      },
    };
  }

  async quiesce(timeoutMs: number, signal?: AbortSignal): Promise<Quiesced> {
    // The engine of this process waits for clients of the old process during an upgrade.
    const local = this.#engine.cluster.draining.quiesce(timeoutMs, signal);
    const request = {};
    this.#pendingQuiesces.add(request);
    const all = await this.#drains.add(this.#serving, ({ calls }) =>
      calls.call("quiesce", [timeoutMs], signal),
    );
    if (all.empty) this.#pendingQuiesces.delete(request);
    const { empty, verify, release } = await local;
    return {
      empty: empty && all.empty,
      verify,
      release: () => {
        this.#pendingQuiesces.delete(request);
        release();
        all.release();
      },
    };
  }

  // ---------------------------------------------------------------- admin commands

  async refresh(): Promise<void> {
    await this.#reports.refresh();
  }

  activity(): Promise<readonly ActivityCounters[]> {
    return Promise.all(this.#serving.map(({ calls }) => calls.call("activity", [])));
  }

  view(): AdminView {
    return mergedView(adminView(this.#engine), this.#reports.all);
  }

  statements(): Promise<readonly StatementView[]> {
    return this.#reports.statements();
  }

  async resetStatements(): Promise<void> {
    this.#broadcast((calls) => calls.notify("resetStatements"));
    await this.#reports.confirmStatementsReset();
  }

  async setBlocks(blocks: readonly StatementBlock[]): Promise<void> {
    this.#engine.setBlocks(blocks);
    const all = Promise.allSettled(
      this.#serving.map(({ calls }) => calls.call("setBlocks", [blocks])),
    );
    // A hung worker reads the list when it continues.
    await withTimeoutOr(all, RESPONSE_GRACE_MS, []);
  }

  /** This process has no clients, but checks whether the action is possible. */
  async act(
    action: DatabaseAction,
    database: string | undefined,
    signal: AbortSignal,
  ): Promise<void> {
    await executeDatabaseAction(this.#engine, action, database, signal);
    const all = this.#serving.map(({ calls }) =>
      // An exited worker has no clients.
      calls.call("act", [action, database], signal).catch(() => {}),
    );
    await Promise.all(all);
  }

  async pauseBlockers(database: string | undefined): Promise<readonly string[]> {
    const all = this.#serving.map(({ calls, pid }) =>
      withTimeoutOr(
        calls.call("pauseBlockers", [database]).catch(() => []),
        RESPONSE_GRACE_MS,
        [`worker process ${pid}: no response`],
      ),
    );
    return (await Promise.all(all)).flat();
  }

  async killClient(id: number): Promise<boolean> {
    return await isAnyTrue(this.#serving.map(({ calls }) => calls.call("killClient", [id])));
  }

  // ---------------------------------------------------------------- shutdown

  rejectWaiting(): void {
    this.#broadcast((calls) => calls.notify("rejectWaiting"));
  }

  terminateAll(): void {
    for (const worker of this.#serving) worker.terminateAll();
  }

  async untilEmpty(): Promise<void> {
    if (this.#phase === "serving") this.#phase = "draining";
    // Workers refuse the clients that reach them after this call.
    while (this.#waiting.length > 0) await delay(RETRY_MS);
    const all = this.#serving.map(({ calls }) => calls.call("untilEmpty", []).catch(() => {}));
    await Promise.all([...all, this.#engine.untilEmpty()]);
  }

  async close(): Promise<void> {
    this.#phase = "closed";
    clearTimeout(this.#retry);
    for (const { descriptor } of this.#waiting.splice(0)) closeDescriptor(descriptor);
    const remaining = this.#serving;
    for (const { calls } of remaining) calls.end();
    const late = setTimeout(() => {
      for (const worker of remaining) worker.kill();
    }, EXIT_TIMEOUT_MS);
    await Promise.all(remaining.map(({ exited }) => exited));
    clearTimeout(late);
  }
}

/**
 * Resolves at the first true, so that a hung worker delays no one else. A rejection counts as
 * false.
 */
function isAnyTrue(responses: readonly Promise<boolean>[]): Promise<boolean> {
  return new Promise((resolve) => {
    const settled = responses.map(async (response) => (await response) && resolve(true));
    void Promise.allSettled(settled).then(() => resolve(false));
  });
}
