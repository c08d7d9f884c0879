/**
 * Learns which INSERTs a pool's clients follow with currval() or lastval() in a later transaction,
 * as PDO's lastInsertId() does. This is per pool because PHP clients often live for one request.
 */

import { GenerationalCache } from "../../util/generational_cache.ts";

/** A single manual call must not slow the pool permanently. */
const ACTIVE_MS = 600_000;
const TABLES_MAX = 10_000;
/** An application that makes such calls shows it within this many INSERTs. */
const TRIAL_COUNT = 100;

export class CurrvalUsage {
  /** Whether any client made such a call recently. */
  isActive = false;
  #calledAt = 0;
  #trials = TRIAL_COUNT;
  /** By table: whether a call has ever followed an INSERT. */
  readonly #isFollowed = new GenerationalCache<boolean>({ countMax: TABLES_MAX });

  /** Whether a transaction that could do without DISCARD SEQUENCES gets one. Each use counts as a trial. */
  takeTrial(): boolean {
    return this.#trials-- > 0;
  }

  /** A call has needed a value that only a discard on acquire can tell from other clients' values. */
  requireDiscards(): void {
    this.#trials = Number.POSITIVE_INFINITY;
  }

  isExpectedAfter(table: string): boolean {
    return this.isActive && this.#isFollowed.get(table) !== false;
  }

  /** `table` is the target of the client's last INSERT. */
  onCall(table: string | undefined, now: number): void {
    this.isActive = true;
    this.#calledAt = now;
    if (table !== undefined) this.#isFollowed.set(table, true);
  }

  onPinExpired(table: string): void {
    if (this.#isFollowed.get(table) === undefined) this.#isFollowed.set(table, false);
  }

  tick(now: number): void {
    if (now - this.#calledAt >= ACTIVE_MS) this.isActive = false;
  }
}
