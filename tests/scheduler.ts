/** Runs test files concurrently, and adapts their number to the idle CPU time. */
import { availableParallelism, cpus } from "node:os";

/** More than two cores' worth, because a test often waits for its servers. */
const MIN_RUNNING = 3;
/** Bounds the contention when all waiting files become busy at once. */
const MAX_RUNNING = 6;
/** A further file starts if this many cores were idle during the last interval. */
const IDLE_CORES_MIN = 0.5;
const INTERVAL_MS = 2000;

type Waiter = { readonly isExclusive: boolean; readonly start: () => void };

/** Starts tasks in the order of their submission. */
export class Scheduler {
  readonly #queue: Waiter[] = [];
  #running = 0;
  #hasExclusive = false;

  /** An exclusive task runs alone. */
  async run<T>(task: () => Promise<T>, { isExclusive = false } = {}): Promise<T> {
    await new Promise<void>((start) => {
      this.#queue.push({ isExclusive, start });
      this.#startUpTo(MIN_RUNNING);
    });
    try {
      return await task();
    } finally {
      this.#running--;
      this.#hasExclusive = false;
      this.#startUpTo(MIN_RUNNING);
    }
  }

  /** Call periodically with the average number of idle cores since the last call. */
  adapt(idleCores: number): void {
    if (idleCores >= IDLE_CORES_MIN) this.#startUpTo(Math.min(this.#running + 1, MAX_RUNNING));
  }

  #startUpTo(limit: number): void {
    while (this.#running < limit && !this.#hasExclusive) {
      const [next] = this.#queue;
      if (next === undefined || (next.isExclusive && this.#running > 0)) return;
      this.#queue.shift();
      this.#running++;
      this.#hasExclusive = next.isExclusive;
      next.start();
    }
  }
}

/** The idle time of all cores since boot. */
export const idleMs = (): number => cpus().reduce((sum, { times }) => sum + times.idle, 0);

/** Returns a scheduler that follows this machine's idle time. */
export function startScheduler(): Scheduler {
  const scheduler = new Scheduler();
  // In a container, the idle cores may be those that it cannot use.
  if (availableParallelism() < cpus().length) return scheduler;
  let last = { at: performance.now(), idle: idleMs() };
  setInterval(() => {
    const now = { at: performance.now(), idle: idleMs() };
    scheduler.adapt((now.idle - last.idle) / (now.at - last.at));
    last = now;
  }, INTERVAL_MS).unref();
  return scheduler;
}
