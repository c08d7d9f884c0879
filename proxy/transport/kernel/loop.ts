/**
 * Runs two event loops in one thread. This loop waits for the sockets and for the
 * runtime's loop at the same time, and returns to the runtime when that has events, and at least every 20
 * ms for its timers.
 */

import { drainMicrotasks } from "bun:jsc";
import { hasPendingImmediate } from "../immediate.ts";
import { nextDeadline } from "../precise_timer.ts";
import type { EpollPoller } from "./epoll.ts";

/** Maximum delay of the runtime's timers under load. */
const TURN_MS = 20;
/** The same when there is no traffic for some time, as waking up has a cost too. */
const IDLE_TURN_MS = 50;
const IDLE_AFTER_MS = 1000;

export class SocketLoop {
  readonly #poller: EpollPoller;
  #isRunning = false;
  #busyAt = 0;

  constructor(poller: EpollPoller) {
    this.#poller = poller;
    poller.onWork = () => {
      if (this.#isRunning) return;
      this.#isRunning = true;
      setImmediate(this.#run);
    };
  }

  readonly #run = (): void => {
    const startedAt = performance.now();
    let now = startedAt;
    let isQuiet = false;
    try {
      while (now - startedAt < TURN_MS && !isQuiet) {
        const eventCount = this.#poller.turn(this.#pollTimeoutMs(now));
        drainMicrotasks();
        now = performance.now();
        if (eventCount > 0) this.#busyAt = now;
        if (this.#poller.runtimeIsReady() || hasPendingImmediate() || now >= nextDeadline()) break;
        isQuiet = eventCount === 0;
      }
    } finally {
      this.#scheduleNext(isQuiet);
    }
  };

  #pollTimeoutMs(now: number): number {
    if (hasPendingImmediate()) return 0;
    const turnMs = now - this.#busyAt > IDLE_AFTER_MS ? IDLE_TURN_MS : TURN_MS;
    return Math.max(0, Math.min(turnMs, Math.ceil(nextDeadline() - now)));
  }

  #scheduleNext(isQuiet: boolean): void {
    if (isQuiet && this.#poller.handleCount === 0) this.#isRunning = false;
    else setImmediate(this.#run);
  }
}
