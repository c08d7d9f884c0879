/**
 * Limits how long logins wait for standbys. A hung standby (dropped packets, stopped process) would
 * block every client until a timeout. The first login waits briefly and continues without it; later
 * ones skip it until it responds.
 */
import type { NodeId } from "../../core/base/state.ts";
import type { Backend } from "../backend/backend.ts";
import type { Opening } from "./opening.ts";

/** How much longer a standby may take than the required node, in milliseconds. */
const EXTRA_WAIT_MS = 500;
const PROBE_EVERY_MS = 1000;

export class SlowStandbys {
  readonly #doubtful = new Map<NodeId, ReturnType<typeof setInterval>>();
  readonly #isAlive: (node: NodeId) => Promise<boolean>;
  readonly #note: (node: NodeId, isDoubtful: boolean) => void;

  /**
   * `isAlive` probes a node and must enforce a timeout. `onChange` is called when a node is marked
   * or cleared.
   */
  constructor(
    isAlive: (node: NodeId) => Promise<boolean>,
    note: (node: NodeId, isDoubtful: boolean) => void,
  ) {
    this.#isAlive = isAlive;
    this.#note = note;
  }

  /** Whether logins currently skip this node. */
  isDoubtful(node: NodeId): boolean {
    return this.#doubtful.size > 0 && this.#doubtful.has(node);
  }

  /** Skips the node and probes it until it responds. */
  doubt(node: NodeId): void {
    if (this.#doubtful.has(node)) return;
    this.#note(node, true);
    let asking = false;
    const ask = async () => {
      if (asking) return;
      asking = true;
      const alive = await this.#isAlive(node);
      asking = false;
      if (alive) this.trust(node);
    };
    this.#doubtful.set(node, setInterval(ask, PROBE_EVERY_MS));
  }

  /** The node responded, or was detached and is now probed by the control plane. */
  trust(node: NodeId): void {
    const timer = this.#doubtful.get(node);
    if (timer === undefined) return;
    clearInterval(timer);
    this.#doubtful.delete(node);
    this.#note(node, false);
  }

  /** Stops all probes. */
  stop(): void {
    for (const timer of this.#doubtful.values()) clearInterval(timer);
    this.#doubtful.clear();
  }

  /**
   * Waits for the standby connections. On timeout, marks the pending nodes slow and aborts them.
   * `mayTimeOut` returns false while the delay is local.
   */
  async for(opening: Opening, mayGiveUp: () => boolean): Promise<void> {
    if (!(await isLate(opening.settled(), mayGiveUp))) return;
    for (const node of opening.pending) this.doubt(node);
    opening.abandonRest();
  }

  /**
   * Like `awaitConnections`, for the first internal queries. Timed-out connections are closed and
   * removed from `backends`.
   */
  async forAnswers<T>(
    answers: Promise<T>,
    backends: (Backend | undefined)[],
    required: NodeId,
  ): Promise<T> {
    if (await isLate(answers, () => backends[required]?.ownQuery === undefined)) {
      for (const backend of backends) {
        if (backend?.ownQuery === undefined) continue;
        this.doubt(backend.node);
        backends[backend.node] = undefined;
        backend.close();
      }
    }
    return await answers;
  }
}

async function isLate(work: Promise<unknown>, mayGiveUp: () => boolean): Promise<boolean> {
  let timer: ReturnType<typeof setInterval> | undefined;
  let halves = 0;
  let lookedAt = performance.now();
  const late = new Promise<true>((resolve) => {
    timer = setInterval(() => {
      // After an event loop stall, pending input must be read first.
      const stoodStill = performance.now() - lookedAt > EXTRA_WAIT_MS;
      lookedAt = performance.now();
      halves = stoodStill || !mayGiveUp() ? 0 : halves + 1;
      if (halves === 2) resolve(true);
    }, EXTRA_WAIT_MS / 2);
  });
  return await Promise.race([work.then(() => false), late]).finally(() => clearInterval(timer));
}
