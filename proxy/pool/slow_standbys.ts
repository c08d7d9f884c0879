/**
 * Limits how long a log-in waits for standbys. A standby that neither answers nor refuses (dropped
 * packets, a stopped process) would hold up every client until a time limit. So the first log-in
 * that notices waits a moment and then goes on without it, and later ones do not wait at all, until
 * the standby answers again.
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
   * `isAlive` asks a node whether it takes connections, within a limit of its own. `note` hears when
   * a node is begun or no longer to be passed over.
   */
  constructor(
    isAlive: (node: NodeId) => Promise<boolean>,
    note: (node: NodeId, isDoubtful: boolean) => void,
  ) {
    this.#isAlive = isAlive;
    this.#note = note;
  }

  /** Whether log-ins skip this node for now. */
  isDoubtful(node: NodeId): boolean {
    return this.#doubtful.size > 0 && this.#doubtful.has(node);
  }

  /** The node has delayed a log-in for too long. It is checked repeatedly until it answers. */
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

  /** The node has answered, or was detached, after which the control plane checks it. */
  trust(node: NodeId): void {
    const timer = this.#doubtful.get(node);
    if (timer === undefined) return;
    clearInterval(timer);
    this.#doubtful.delete(node);
    this.#note(node, false);
  }

  /** Ends all checks. */
  stop(): void {
    for (const timer of this.#doubtful.values()) clearInterval(timer);
    this.#doubtful.clear();
  }

  /**
   * Waits for the connections besides that to the required node. When it takes too long, and `mayGiveUp`
   * returns that this process is not the cause, the slow nodes become doubtful and their connections are
   * given up.
   */
  async for(opening: Opening, mayGiveUp: () => boolean): Promise<void> {
    if (!(await isLate(opening.settled(), mayGiveUp))) return;
    for (const node of opening.pending) this.doubt(node);
    opening.abandonRest();
  }

  /**
   * The same for pgpool's first queries on the new connections. A connection that is given up is closed, which ends its
   * query, and is removed from `backends`.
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
      // After a pause of this process the received data must be read first.
      const stoodStill = performance.now() - lookedAt > EXTRA_WAIT_MS;
      lookedAt = performance.now();
      halves = stoodStill || !mayGiveUp() ? 0 : halves + 1;
      if (halves === 2) resolve(true);
    }, EXTRA_WAIT_MS / 2);
  });
  return await Promise.race([work.then(() => false), late]).finally(() => clearInterval(timer));
}
