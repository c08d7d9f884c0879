/**
 * Multi-process mode. The main process accepts clients, passes each to the worker with the fewest,
 * and broadcasts shared state.
 */

import type { DatabaseAction } from "../../core/admin/console_command.ts";
import { joinedView } from "../../core/admin/joined_view.ts";
import type { AdminView } from "../../core/admin/view.ts";
import type { PoolKey } from "../../core/auth/pool_key.ts";
import { PgpoolError } from "../../core/base/errors.ts";
import type { Log } from "../../core/base/ports.ts";
import type { ClusterState, NodeId } from "../../core/base/state.ts";
import type { Drained, Quiesced } from "../../core/cluster/control.ts";
import type { Config } from "../../core/config/schema.ts";
import { reloadedFor } from "../../core/config/workers.ts";
import type { KeptConnectionFacts } from "../../core/sql/analysis/kept_connections.ts";
import type { LoginWorld } from "../auth/startup.ts";
import type { BackendWorld } from "../backend/backend.ts";
import type { CancelKey } from "../backend/cancel_keys.ts";
import { adminView } from "../engine/admin.ts";
import { type ClientService, isSocket, type NewClient } from "../engine/client_service.ts";
import { actOnDatabase } from "../engine/database_actions.ts";
import type { Engine } from "../engine/engine.ts";
import type { AcceptedSocket } from "../transport/conn.ts";
import { closeDescriptor } from "../transport/kernel/pair.ts";
import type { MainDuties, WorkerLoad, WorkerSetup } from "./duties.ts";
import { filesInForce } from "./files_in_force.ts";
import { Holds } from "./holds.ts";
import { Reports } from "./reports.ts";
import { SlotOwners } from "./slot_owners.ts";
import { WorkerProcess, type WorkerProgram } from "./worker_process.ts";

export type WorkersOptions = {
  readonly count: number;
  readonly program: WorkerProgram;
  /** The main process's engine. It has no clients and holds the state shared by all workers. */
  readonly engine: Engine;
  readonly processSecret: Uint8Array;
  readonly poolKey: () => PoolKey | undefined;
  /** pool_passwd entries from a connection URL. */
  readonly builtInPasswords?: string | undefined;
  readonly duties: Pick<
    MainDuties,
    "connected" | "suspect" | "lost" | "disagreed" | "log" | "console"
  >;
  readonly readsAllStats: (user: string) => boolean;
  /** Passes on a cancel request for a client that no worker has. */
  readonly cancelElsewhere: (key: CancelKey) => Promise<boolean>;
  readonly onKeptConcerned: (facts: KeptConnectionFacts) => void;
  readonly onRedefined: (database: string | undefined) => void;
  readonly log: Log;
};

/** Minimum interval between starts of a worker. */
const RESTART_MS = 1000;
/** Delay before retrying to dispatch a client. */
const RETRY_MS = 10;
const END_WITHIN_MS = 2000;
/** Added to a worker's timeout when waiting for its response. */
const ANSWER_WITHIN_MS = 1000;
/** Size of each worker's id range for clients without a slot. */
const NUMBERS_EACH = 10_000_000;

export class Workers implements ClientService {
  readonly #options: WorkersOptions;
  readonly #engine: Engine;
  readonly #log: Log;
  /** The last state from the control plane. */
  #state: ClusterState;
  /** By index; undefined while one is being started. */
  readonly #workers: (WorkerProcess | undefined)[] = [];
  readonly #slots: SlotOwners;
  /** Net max_client_conn slots borrowed, per worker. */
  readonly #sharedPlaces: number[];
  readonly #reports: Reports;
  readonly #holds = new Holds();
  /** Quiesce requests for which not all workers have confirmed that they are empty. */
  readonly #unquiet = new Set<object>();
  /** Clients that no worker could take yet. */
  #waiting: AcceptedSocket[] = [];
  #retry: ReturnType<typeof setTimeout> | undefined;
  #phase: "serving" | "emptying" | "closed" = "serving";
  readonly queryCache = undefined;

  constructor(options: WorkersOptions) {
    this.#options = options;
    this.#engine = options.engine;
    this.#log = options.log;
    this.#state = options.engine.state;
    this.#slots = new SlotOwners(this.#engine.slots.all, options.count, this.#engine.clock);
    this.#sharedPlaces = Array.from({ length: options.count }, () => 0);
    this.#reports = new Reports(() => this.#serving);
  }

  get #serving(): readonly WorkerProcess[] {
    return this.#workers.filter((worker) => worker !== undefined);
  }

  #tellAll(work: (calls: WorkerProcess["calls"]) => void): void {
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
      throw new PgpoolError("a worker does not start", { detail });
    }
    const pids = this.#serving.map(({ pid }) => pid).join(", ");
    this.#log.write("LOG", `${count} workers serve clients: processes ${pids}`);
  }

  async #start(index: number): Promise<void> {
    const engine = this.#engine;
    const startedAt = performance.now();
    const worker: WorkerProcess = await WorkerProcess.start(this.#options.program, {
      duties: this.#dutiesFor(index),
      onReturned: (clients) => {
        for (const client of clients) this.#give(client);
      },
      answer: async ({ report, detail, user }) => ({
        reports: await this.#reports.with(worker, report, detail),
        health: engine.state.nodes.map(({ id }) => engine.control.healthOf(id)),
        readsAllStats: this.#options.readsAllStats(user),
      }),
    });
    const { config } = engine;
    const state = this.#state;
    const setup: WorkerSetup = {
      part: { index, count: this.#options.count },
      config,
      files: filesInForce(engine),
      state,
      slots: this.#slots.of(index),
      sharedPlaces: this.#sharedPlaces[index] ?? 0,
      clockBehindMs: engine.timeOfDay() - engine.clock(),
      firstNumber: engine.pid + config.num_init_children + index * NUMBERS_EACH,
      processSecret: this.#options.processSecret,
      poolKey: this.#options.poolKey(),
      builtInPasswords: this.#options.builtInPasswords,
    };
    try {
      worker.load = await worker.calls.ask("begin", [setup]);
    } catch (error) {
      const { hasGone } = worker.calls;
      worker.kill();
      const how = await worker.ended;
      throw hasGone ? new Error(how) : error;
    }
    // No new worker is needed during shutdown.
    if (this.#phase !== "serving") return worker.calls.end();
    // Send changes made while it was starting.
    if (engine.config !== config)
      worker.calls.tell("reconfigure", engine.config, filesInForce(engine));
    if (this.#state !== state) worker.calls.tell("publish", this.#state);
    this.#repeatGate(worker);
    this.#holds.repeatFor(worker);
    const late = this.#slots.of(index).filter((slot) => !setup.slots.includes(slot));
    if (late.length > 0) worker.calls.tell("takeSlots", late);
    this.#workers[index] = worker;
    void worker.ended.then((how) => this.#hasEnded(index, worker, { how, startedAt }));
    this.#giveWaiting();
    this.#slots.balance(this.#workers); // clients of other workers may wait for its slots
  }

  #hasEnded(
    index: number,
    worker: WorkerProcess,
    { how, startedAt }: { readonly how: string; readonly startedAt: number },
  ): void {
    this.#workers[index] = undefined;
    this.#reports.forget(worker);
    if (this.#phase === "closed") return;
    const successor = this.#phase === "serving" ? " Another worker takes its place." : "";
    this.#log.write("WARNING", `worker ${index} (process ${worker.pid}) has ended: ${how}`, {
      detail: `Its clients have lost their connections.${successor}`,
    });
    if (this.#phase === "serving")
      void this.#replace(index, startedAt + RESTART_MS - performance.now());
  }

  async #replace(index: number, delayMs: number): Promise<void> {
    await new Promise((resolve) => setTimeout(resolve, Math.max(0, delayMs)));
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
  #repeatGate({ calls }: WorkerProcess): void {
    const { gate } = this.#engine;
    const repeat = (action: DatabaseAction, name: string | undefined) =>
      calls.ask("act", [action, name]).catch(() => {});
    for (const name of gate.named) if (gate.isDisabled(name)) void repeat("disable", name);
    for (const name of gate.pausedByName) void repeat("pause", name);
    if (gate.isPaused(undefined)) void repeat("pause", undefined);
  }

  #dutiesFor(index: number): MainDuties {
    const others = (work: (calls: WorkerProcess["calls"]) => void) => {
      for (const [at, worker] of this.#workers.entries()) {
        if (at !== index && worker !== undefined) work(worker.calls);
      }
    };
    return {
      ...this.#options.duties,
      loadChanged: (load) => this.#loadChanged(index, load),
      counted: (counts) => {
        const worker = this.#workers[index];
        if (worker !== undefined) this.#reports.noteCounts(worker, counts);
      },
      cancel: (key) => this.cancel(key, index),
      keptConcerned: (facts) => {
        others((calls) => calls.tell("keptConcerned", facts));
        this.#options.onKeptConcerned(facts);
      },
      redefined: (databases) => {
        others((calls) => calls.tell("redefined", databases));
        for (const database of databases) this.#options.onRedefined(database);
      },
      loginEnded: (origin, isRight) => others((calls) => calls.tell("loginEnded", origin, isRight)),
      findSlot: () =>
        this.#findAt(index, (_, from) => this.#slots.move(this.#workers, from, index, 1)),
      findSharedPlace: () =>
        this.#findAt(index, async ({ calls }, from) => {
          if (!(await calls.ask("giveSharedPlace", []))) return false;
          this.#sharedPlaces[from] = (this.#sharedPlaces[from] ?? 0) - 1;
          this.#sharedPlaces[index] = (this.#sharedPlaces[index] ?? 0) + 1;
          return true;
        }),
      areSlotsHeldForGood: async () => {
        const isFree = async ({ calls }: WorkerProcess) =>
          !(await calls.ask("areSlotsHeldForGood", []));
        return !(await this.#findAt(index, isFree));
      },
    };
  }

  /**
   * Whether `check` succeeds for any other worker. If one has exited, retries all once its
   * replacement is up.
   */
  async #findAt(
    index: number,
    look: (worker: WorkerProcess, at: number) => Promise<boolean>,
  ): Promise<boolean> {
    const asking = this.#workers[index];
    const isAway = (worker: WorkerProcess | undefined) => worker?.calls.hasGone !== false;
    for (;;) {
      const asked = [...this.#workers];
      for (const [at, worker] of asked.entries()) {
        if (this.#workers[index] !== asking) return false; // the requester exited
        if (at === index || worker === undefined) continue;
        if (await look(worker, at).catch(() => false)) return true;
      }
      const away = [...asked.keys()].filter((at) => isAway(asked[at]));
      if (away.length === 0 || this.#phase !== "serving") return false;
      while (away.every((at) => isAway(this.#workers[at])) && this.#phase === "serving") {
        await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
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
    if (!isSocket(client)) throw new Error("workers need the descriptors of their clients");
    this.#give(client);
  }

  #give(client: AcceptedSocket): void {
    const workers = [...this.#serving].sort(
      (a, b) => Number(a.isLate) - Number(b.isLate) || a.clientCount - b.clientCount,
    );
    for (const worker of workers) {
      try {
        worker.give(client);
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
    this.#retry ??= setTimeout(() => this.#giveWaiting(), RETRY_MS);
  }

  #giveWaiting(): void {
    clearTimeout(this.#retry);
    this.#retry = undefined;
    for (const client of this.#waiting.splice(0)) this.#give(client);
  }

  /** Passes a cancel request on. False when no process has the client. `from` has checked already. */
  async cancel(key: CancelKey, from?: number): Promise<boolean> {
    const others = this.#workers.filter((_, index) => index !== from);
    const asked = others.flatMap((worker) => worker?.calls.ask("cancel", [key]) ?? []);
    return (await isAnyTrue(asked)) || (await this.#options.cancelElsewhere(key));
  }

  get clientCount(): number {
    return this.#serving.reduce((sum, worker) => sum + worker.clientCount, 0);
  }

  /**
   * Load reports lag by milliseconds, so this stays nonzero until all workers confirm that they are
   * empty.
   */
  get busyCount(): number {
    const told = this.#serving.reduce((sum, { load }) => sum + load.busy, this.#engine.busyCount);
    return Math.max(told, this.#unquiet.size);
  }

  get gate(): ClientService["gate"] {
    return this.#engine.gate;
  }

  get isShut(): boolean {
    return this.#engine.slots.isShut;
  }

  // ---------------------------------------------------------------- changes

  publish(state: ClusterState): void {
    this.#state = state;
    this.#engine.publish(state);
    this.#tellAll((calls) => calls.tell("publish", state));
  }

  reconfigure(config: Config, login: LoginWorld, backendWorld: BackendWorld): void {
    const isReload = login !== this.#engine.login;
    const reloaded = reloadedFor(this.#options.count, config, this.#engine.config);
    if (isReload && reloaded.remark !== undefined) this.#log.write("WARNING", reloaded.remark);
    this.#engine.reconfigure(reloaded.config, login, backendWorld);
    const files = filesInForce(this.#engine);
    this.#tellAll((calls) => calls.tell("reconfigure", reloaded.config, files));
  }

  startCold(): void {
    this.#tellAll((calls) => calls.tell("startCold"));
  }

  /** Workers have neither a query cache nor read_consistency. */
  doubtWrites(): () => void {
    return () => {};
  }

  redefinedElsewhere(database: string | undefined): void {
    this.#tellAll((calls) => calls.tell("redefined", [database]));
  }

  adjustKept(facts: KeptConnectionFacts): void {
    this.#tellAll((calls) => calls.tell("keptConcerned", facts));
  }

  async drain(nodes: readonly NodeId[], timeoutMs: number): Promise<Drained> {
    const own = this.#engine.draining.drain(nodes, timeoutMs);
    const all = await this.#holds.add(
      this.#serving,
      ({ calls }) => calls.ask("drain", [nodes, timeoutMs]),
      timeoutMs + ANSWER_WITHIN_MS,
    );
    const { empty, release } = await own;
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
    const own = this.#engine.draining.quiesce(timeoutMs, signal);
    const request = {};
    this.#unquiet.add(request);
    const all = await this.#holds.add(this.#serving, ({ calls }) =>
      calls.ask("quiesce", [timeoutMs], signal),
    );
    if (all.empty) this.#unquiet.delete(request);
    const { empty, doubt, release } = await own;
    return {
      empty: empty && all.empty,
      doubt,
      release: () => {
        this.#unquiet.delete(request);
        release();
        all.release();
      },
    };
  }

  // ---------------------------------------------------------------- admin commands

  async refresh(): Promise<void> {
    await this.#reports.refresh();
  }

  view(): AdminView {
    return joinedView(adminView(this.#engine), this.#reports.all);
  }

  /** This process has no clients, but checks whether the action is possible. */
  async act(
    action: DatabaseAction,
    database: string | undefined,
    signal: AbortSignal,
  ): Promise<void> {
    await actOnDatabase(this.#engine, action, database, signal);
    const all = this.#serving.map(({ calls }) =>
      // An exited worker has no clients.
      calls.ask("act", [action, database], signal).catch(() => {}),
    );
    await Promise.all(all);
  }

  async killClient(pid: number): Promise<boolean> {
    return await isAnyTrue(this.#serving.map(({ calls }) => calls.ask("killClient", [pid])));
  }

  // ---------------------------------------------------------------- shutdown

  turnAway(): void {
    this.#tellAll((calls) => calls.tell("turnAway"));
  }

  terminateAll(): void {
    for (const worker of this.#serving) worker.terminateAll();
  }

  async untilEmpty(): Promise<void> {
    if (this.#phase === "serving") this.#phase = "emptying";
    // Workers refuse the clients that reach them after this call.
    while (this.#waiting.length > 0) await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
    const all = this.#serving.map(({ calls }) => calls.ask("untilEmpty", []).catch(() => {}));
    await Promise.all([...all, this.#engine.untilEmpty()]);
  }

  async close(): Promise<void> {
    this.#phase = "closed";
    clearTimeout(this.#retry);
    for (const { descriptor } of this.#waiting.splice(0)) closeDescriptor(descriptor);
    const left = this.#serving;
    for (const { calls } of left) calls.end();
    const late = setTimeout(() => {
      for (const worker of left) worker.kill();
    }, END_WITHIN_MS);
    await Promise.all(left.map(({ ended }) => ended));
    clearTimeout(late);
  }
}

/**
 * Resolves at the first true, so that a hung worker delays no one else. A rejection counts as
 * false.
 */
function isAnyTrue(answers: readonly Promise<boolean>[]): Promise<boolean> {
  return new Promise((resolve) => {
    const heard = answers.map(async (answer) => (await answer) && resolve(true));
    void Promise.allSettled(heard).then(() => resolve(false));
  });
}
