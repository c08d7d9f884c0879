/**
 * Decides when the catalogs of one database on one server are checked: in the background while it
 * is busy, and otherwise when a client next acquires a connection. Either way, a statement relies
 * on no check that is older than the poll interval.
 */

/** A check covers the activity in this time, which is probably the rest of the same request. */
const COVERED_MS = 250;
/** A tick this soon after a check does not repeat it. */
const RECENT_MS = 500;
/** It exceeds the lifetime of a cached route, whose use is not seen. */
const IDLE_MS = 12_000;
const NEVER = Number.NEGATIVE_INFINITY;

export class PollSchedule {
  /** Whether a tick has skipped a poll since the last check. */
  isSuspended = false;
  #usedAt = NEVER;
  /** The last use or acquire. */
  #activeAt = NEVER;
  #checkedAt = NEVER;
  #coveredUntil = NEVER;
  #resumedAt = NEVER;

  isInUse(now: number): boolean {
    return now - this.#usedAt < IDLE_MS;
  }

  /** A statement depends on the catalogs. */
  onUse(now: number): void {
    this.#usedAt = this.#activeAt = now;
  }

  /**
   * Returns whether the client must check first. Its statements are not known yet, so checks end
   * once one has served only statements like `SELECT 1`.
   */
  onAcquire(now: number): boolean {
    this.#activeAt = now;
    return this.isSuspended && (this.isInUse(now) || this.#usedAt >= this.#resumedAt);
  }

  /** A client has checked. */
  resume(now: number): void {
    this.#resumedAt = now;
    this.#onCheck(now);
  }

  /** A session's own check, or that of a standby, covers the current request. */
  cover(now: number): void {
    this.#coveredUntil = now + COVERED_MS;
  }

  /** Returns whether to poll. `mustPoll`: the next statement may not be preceded by a check. */
  tick(now: number, mustPoll: () => boolean): boolean {
    if (now - this.#checkedAt < RECENT_MS) return false;
    const isBusy = this.isInUse(now) && (this.#activeAt > this.#coveredUntil || mustPoll());
    if (isBusy) this.#onCheck(now);
    else this.isSuspended = true;
    return isBusy;
  }

  #onCheck(now: number): void {
    this.isSuspended = false;
    this.#checkedAt = now;
    this.cover(now);
  }
}
