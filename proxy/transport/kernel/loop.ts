/**
 * Runs two event loops in one thread. This loop waits for the sockets and for the
 * runtime's loop at the same time, and returns to the runtime when that has events, and at least every 20
 * ms for its timers.
 */
import { drainMicrotasks } from "bun:jsc";
import { hasPendingImmediate } from "../immediate.ts";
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
      setImmediate(this.#turns);
    };
  }

  readonly #turns = (): void => {
    const began = performance.now();
    let now = began;
    let isQuiet = false;
    try {
      while (now - began < TURN_MS && !isQuiet) {
        const happened = this.#poller.turn(this.#patienceMs(now));
        drainMicrotasks();
        now = performance.now();
        if (happened > 0) this.#busyAt = now;
        if (this.#poller.runtimeIsReady() || hasPendingImmediate()) break;
        isQuiet = happened === 0;
      }
    } finally {
      this.#goOn(isQuiet);
    }
  };

  #patienceMs(now: number): number {
    if (hasPendingImmediate()) return 0;
    return now - this.#busyAt > IDLE_AFTER_MS ? IDLE_TURN_MS : TURN_MS;
  }

  #goOn(isQuiet: boolean): void {
    if (isQuiet && this.#poller.subjects === 0) this.#isRunning = false;
    else setImmediate(this.#turns);
  }
}
