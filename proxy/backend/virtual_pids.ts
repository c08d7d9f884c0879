/** The process IDs that clients of shared pools get at login, since their server process varies. */
import { randomInt } from "node:crypto";
import type { WorkerShare } from "../../core/config/workers.ts";

/** Above the IDs of real processes, and within 31 bits. */
const FIRST_PID = 1_000_000_000;
const PID_COUNT = 1_000_000_000;

export const isVirtualPid = (pid: number): boolean =>
  pid >= FIRST_PID && pid < FIRST_PID + PID_COUNT;

/** The index of the worker that issues this ID. */
export const workerOfPid = (pid: number, workerCount: number): number =>
  (pid - FIRST_PID) % workerCount;

export class VirtualPids {
  readonly #share: WorkerShare;
  readonly #size: number;
  #next: number;

  constructor(share: WorkerShare = { index: 0, count: 1 }) {
    this.#share = share;
    this.#size = Math.floor(PID_COUNT / share.count);
    // Otherwise an ID from another pgpool, or from before a restart, would often match a client here.
    this.#next = randomInt(this.#size);
  }

  next(): number {
    const { index, count } = this.#share;
    this.#next = (this.#next + 1) % this.#size;
    return FIRST_PID + this.#next * count + index;
  }
}
