/** Detects standbys that stop flushing. Their WAL senders look healthy until wal_sender_timeout. */

import type { SynchronousPrimary } from "./synchronous_mode.ts";

const STALL_TIMEOUT_MS = 5000;

export class StallDetector {
  /** The standbys that are behind, and since when they have been at that position. */
  #behind = new Map<string, { readonly flushLsn: bigint; readonly since: number }>();
  #stalled: readonly string[] = [];
  #taken: readonly string[] = [];

  /** Returns the names of the stalled standbys. */
  update(
    { senders, lsn }: Pick<SynchronousPrimary, "senders" | "lsn">,
    now: number,
  ): readonly string[] {
    const entries = senders
      .filter(({ flushLsn }) => flushLsn < lsn)
      .map(({ name, flushLsn }) => {
        const before = this.#behind.get(name);
        return [name, before?.flushLsn === flushLsn ? before : { flushLsn, since: now }] as const;
      });
    this.#behind = new Map(entries);
    this.#stalled = entries.flatMap(([name, { since }]) =>
      now - since >= STALL_TIMEOUT_MS ? name : [],
    );
    this.#taken = this.#taken.filter((name) => this.#stalled.includes(name));
    return this.#stalled;
  }

  /** Returns the standbys that have stalled since the previous call. */
  takeNew(): readonly string[] {
    const names = this.#stalled.filter((name) => !this.#taken.includes(name));
    this.#taken = this.#stalled;
    return names;
  }
}
