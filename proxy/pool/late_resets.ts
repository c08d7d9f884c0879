/** Puts off the resets of connections (`LateReset`), and sends those alone for which no next request has come. */
import type { Backend } from "../backend/backend.ts";
import { LateReset } from "./late_reset.ts";

/** A reset waits for one or two timers of so many milliseconds. Under load each of them may take 20. */
const PERIOD_MS = 10;
/** Older servers may leave DISCARD ALL uncommitted until the next Sync, so that a rollback would undo it. */
const MAJOR_MIN = 15;

export class LateResets {
  #young: LateReset[] = [];
  #old: LateReset[] = [];
  #isTimed = false;

  /** Replaces `backend.conn` until the reset is done. */
  add(backend: Backend): void {
    this.#young.push(new LateReset(backend));
    if (!this.#isTimed) this.#awaitPeriod();
  }

  #awaitPeriod(): void {
    this.#isTimed = true;
    setTimeout(() => this.#endPeriod(), PERIOD_MS);
  }

  #endPeriod(): void {
    for (const reset of this.#old) reset.sendNow();
    this.#old = this.#young;
    this.#young = [];
    this.#isTimed = false;
    if (this.#old.length > 0) this.#awaitPeriod();
  }
}

/**
 * Whether the server is new enough, no cancel request is on its way that could end the next client's request, and
 * the reset after the client before is done.
 */
export function mayBeResetLate(
  backend: Pick<Backend, "conn" | "major" | "mayBeCancelled">,
): boolean {
  const { conn, major, mayBeCancelled } = backend;
  return major >= MAJOR_MIN && !mayBeCancelled && !(conn instanceof LateReset);
}
