/**
 * Distributes the num_init_children slots among workers. A worker with waiting clients gets free
 * slots from others, or their next released slot if its clients have waited longer.
 */
import type { Clock } from "../../core/base/ports.ts";
import type { Slot, SlotRecord } from "../pool/slots/slots.ts";
import type { WorkerProcess } from "./worker_process.ts";

type Worker = Pick<WorkerProcess, "load" | "calls">;
type Workers = readonly (Worker | undefined)[];

/**
 * How long a client waits before a slot is moved from another worker. A moved slot may need a new
 * connection, which takes about as long.
 */
const REBALANCE_DELAY_MS = 20;
/** Beyond this difference in wait time, another worker hands over its next released slot. */
const MAX_WAIT_SKEW_MS = 1000;

export class SlotBalancer {
  readonly #all: readonly SlotRecord[];
  /** The index of the worker for each slot. */
  readonly #owners: number[];
  readonly #clock: Clock;
  #isBalancing = false;
  /** A worker's load changed during a transfer. */
  #isOutdated = false;
  /** Workers with a pending request for their next spare slot. */
  readonly #requested = new Set<Worker>();
  #timer: ReturnType<typeof setTimeout> | undefined;

  constructor(all: readonly Slot[], workerCount: number, clock: Clock) {
    this.#clock = clock;
    this.#all = all.map(({ index, pid, startedAt }) => ({ index, pid, startedAt }));
    this.#owners = all.map(({ index }) => index % workerCount);
  }

  /** The slots for a new worker. */
  of(worker: number): readonly SlotRecord[] {
    return this.#all.filter(({ index }) => this.#owners[index] === worker);
  }

  /** Must be called when the load of a worker has changed. */
  balance(workers: Workers): void {
    this.#isOutdated = this.#isBalancing;
    if (this.#isBalancing) return;
    const starved = longestWaiting(workers);
    if (starved === undefined) return;
    const waitedMs = this.#clock() - (workers[starved]?.load.waitingSince ?? 0);
    if (waitedMs < REBALANCE_DELAY_MS) {
      clearTimeout(this.#timer);
      this.#timer = setTimeout(() => this.balance(workers), REBALANCE_DELAY_MS - waitedMs);
      return;
    }
    const free = workers.map((worker) => worker?.load.freeSlots ?? 0);
    const most = Math.max(...free);
    if (most === 0) this.#requestSlots(workers, starved);
    else void this.#rebalance(workers, starved, free.indexOf(most), Math.ceil(most / 2));
  }

  async #rebalance(
    workers: Workers,
    starved: number,
    from: number,
    countMax: number,
  ): Promise<void> {
    this.#isBalancing = true;
    const waiting = workers[starved]?.load.waiting ?? 0;
    await this.move(workers, from, starved, Math.min(waiting, countMax));
    this.#isBalancing = false;
    if (this.#isOutdated) this.balance(workers);
  }

  /** Moves at most `count` free slots. False when there were none. */
  async move(workers: Workers, from: number, to: number, count: number): Promise<boolean> {
    try {
      const slots = (await workers[from]?.calls.call("giveSlots", [count])) ?? [];
      this.#assign(workers, slots, to);
      return slots.length > 0;
    } catch {
      return false; // The source worker exited; its replacement inherits the slots.
    }
  }

  /** If the worker has exited, its replacement gets the slots. */
  #assign(workers: Workers, slots: readonly SlotRecord[], to: number): void {
    for (const { index } of slots) this.#owners[index] = to;
    if (slots.length > 0) workers[to]?.calls.notify("takeSlots", slots);
  }

  #requestSlots(workers: Workers, starved: number): void {
    const since = workers[starved]?.load.waitingSince ?? Number.POSITIVE_INFINITY;
    const now = this.#clock();
    for (const [at, worker] of workers.entries()) {
      if (worker === undefined || at === starved || this.#requested.has(worker)) continue;
      if (Math.min(worker.load.waitingSince, now) > since + MAX_WAIT_SKEW_MS)
        void this.#awaitSlot(workers, worker, at);
    }
  }

  /** The slot goes to whoever needs it by then. */
  async #awaitSlot(workers: Workers, worker: Worker, from: number): Promise<void> {
    this.#requested.add(worker);
    try {
      const slot = await worker.calls.call("giveNextFreeSlot", []);
      this.#assign(workers, [slot], longestWaiting(workers) ?? from);
    } catch {
      // The worker exited; its replacement inherits the slot.
    }
    this.#requested.delete(worker);
  }
}

/** The worker without a free slot whose client has waited longest. */
function longestWaiting(workers: Workers): number | undefined {
  let found: number | undefined;
  let longest = Number.POSITIVE_INFINITY;
  for (const [at, worker] of workers.entries()) {
    if (worker === undefined || worker.load.freeSlots > 0) continue;
    if (worker.load.waitingSince >= longest) continue;
    found = at;
    longest = worker.load.waitingSince;
  }
  return found;
}
