/**
 * Limits how long logins wait for standbys. A hung standby (dropped packets, stopped process) would
 * block every client until a timeout. The first login waits briefly and continues without it; later
 * ones skip it until it responds.
 */
import type { NodeId } from "../../core/base/state.ts";
import type { Backend } from "../server/backend.ts";
import type { ParallelConnect } from "./parallel_connect.ts";

/** How much longer a standby may take than the required node, in milliseconds. */
const EXTRA_WAIT_MS = 500;
const PROBE_EVERY_MS = 1000;

export class SlowStandbys {
  readonly #slow = new Map<NodeId, ReturnType<typeof setInterval>>();
  readonly #isAlive: (node: NodeId) => Promise<boolean>;
  readonly #onChange: (node: NodeId, isSlow: boolean) => void;

  /**
   * `isAlive` probes a node and must enforce a timeout. `onChange` is called when a node is marked
   * or cleared.
   */
  constructor(
    isAlive: (node: NodeId) => Promise<boolean>,
    onChange: (node: NodeId, isSlow: boolean) => void,
  ) {
    this.#isAlive = isAlive;
    this.#onChange = onChange;
  }

  /** Whether logins currently skip this node. */
  isSlow(node: NodeId): boolean {
    return this.#slow.size > 0 && this.#slow.has(node);
  }

  /** Skips the node and probes it until it responds. */
  markSlow(node: NodeId): void {
    if (this.#slow.has(node)) return;
    this.#onChange(node, true);
    let isProbing = false;
    const probe = async () => {
      if (isProbing) return;
      isProbing = true;
      const alive = await this.#isAlive(node);
      isProbing = false;
      if (alive) this.clear(node);
    };
    this.#slow.set(node, setInterval(probe, PROBE_EVERY_MS));
  }

  /** The node responded, or was detached and is now probed by the control plane. */
  clear(node: NodeId): void {
    const timer = this.#slow.get(node);
    if (timer === undefined) return;
    clearInterval(timer);
    this.#slow.delete(node);
    this.#onChange(node, false);
  }

  /** Stops all probes. */
  stop(): void {
    for (const timer of this.#slow.values()) clearInterval(timer);
    this.#slow.clear();
  }

  /**
   * Waits for the standby connections. On timeout, marks the pending nodes slow and aborts them.
   * `mayTimeOut` returns false while the delay is local.
   */
  async awaitConnections(attempts: ParallelConnect, mayTimeOut: () => boolean): Promise<void> {
    if (!(await timesOut(attempts.settled(), mayTimeOut))) return;
    for (const node of attempts.pending) this.markSlow(node);
    attempts.abortPending();
  }

  /**
   * Like `awaitConnections`, for the first internal queries. Timed-out connections are closed and
   * removed from `backends`.
   */
  async awaitResponses<T>(
    responses: Promise<T>,
    backends: (Backend | undefined)[],
    required: NodeId,
  ): Promise<T> {
    if (await timesOut(responses, () => backends[required]?.internalQuery === undefined)) {
      for (const backend of backends) {
        if (backend?.internalQuery === undefined) continue;
        this.markSlow(backend.node);
        backends[backend.node] = undefined;
        backend.close();
      }
    }
    return await responses;
  }
}

async function timesOut(work: Promise<unknown>, mayTimeOut: () => boolean): Promise<boolean> {
  let timer: ReturnType<typeof setInterval> | undefined;
  let halves = 0;
  let checkedAt = performance.now();
  const timeout = new Promise<true>((resolve) => {
    timer = setInterval(() => {
      // After the event loop was blocked, pending input must be read first.
      const wasBlocked = performance.now() - checkedAt > EXTRA_WAIT_MS;
      checkedAt = performance.now();
      halves = wasBlocked || !mayTimeOut() ? 0 : halves + 1;
      if (halves === 2) resolve(true);
    }, EXTRA_WAIT_MS / 2);
  });
  return await Promise.race([work.then(() => false), timeout]).finally(() => clearInterval(timer));
}
