/** Client IDs. Clients of shared pools also get theirs as a process ID, since their server process varies. */
import { randomInt } from "node:crypto";
import type { WorkerShare } from "../../core/config/workers.ts";

/** Above the IDs of real processes, and within 31 bits. */
const FIRST_PID = 1_000_000_000;
const PID_COUNT = 1_000_000_000;
/** As in cancel keys, peers with the same low four bits of peer_id share a range. */
const RANGE_COUNT = 16;
const RANGE_SIZE = PID_COUNT / RANGE_COUNT;

export const isVirtualPid = (pid: number): boolean =>
  pid >= FIRST_PID && pid < FIRST_PID + PID_COUNT;

export const mayBeIssuedBy = (pid: number, peerId: number): boolean =>
  Math.floor((pid - FIRST_PID) / RANGE_SIZE) === peerId % RANGE_COUNT;

/** The index of the worker that issues this ID. */
export const workerOfPid = (pid: number, workerCount: number): number =>
  ((pid - FIRST_PID) % RANGE_SIZE) % workerCount;

export type VirtualPidOptions = {
  readonly share?: WorkerShare | undefined;
  readonly peerId?: number;
  readonly inUse?: () => Iterable<number>;
};

export class VirtualPids {
  readonly #first: number;
  readonly #step: number;
  readonly #size: number;
  readonly #inUse: () => Iterable<number>;
  #next: number;
  /** The IDs of the clients that were connected when the counter last wrapped around. */
  #skipped: ReadonlySet<number> = new Set();

  constructor({ share, peerId = 0, inUse = () => [] }: VirtualPidOptions = {}) {
    this.#first = FIRST_PID + (peerId % RANGE_COUNT) * RANGE_SIZE + (share?.index ?? 0);
    this.#step = share?.count ?? 1;
    this.#size = Math.floor(RANGE_SIZE / this.#step);
    this.#inUse = inUse;
    // Otherwise an ID from another pgpool, or from before a restart, would often match a client here.
    this.#next = randomInt(this.#size);
  }

  next(): number {
    for (;;) {
      this.#next = (this.#next + 1) % this.#size;
      if (this.#next === 0) this.#skipped = new Set(this.#inUse());
      const pid = this.#first + this.#next * this.#step;
      if (!this.#skipped.has(pid)) return pid;
    }
  }
}
