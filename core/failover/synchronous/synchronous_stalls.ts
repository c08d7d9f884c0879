/**
 * Detects standbys that stop flushing, whose WAL senders look healthy until wal_sender_timeout, and
 * required standbys that do not reconnect.
 */

import { requiredNames } from "./synchronous.ts";
import { STALL_TIMEOUT_MS, type SynchronousPrimary, senderOf } from "./synchronous_mode.ts";

type Position = bigint | "disconnected";

export class StallDetector {
  /** The standbys that are behind, and since when they have been at that position. */
  #behind = new Map<string, { readonly position: Position; readonly since: number }>();
  #stalled: readonly string[] = [];
  #taken: readonly string[] = [];

  /** Returns the names of the stalled standbys. */
  update(primary: SynchronousPrimary, now: number): readonly string[] {
    const entries = [...positionsBehind(primary)].map(([name, position]) => {
      const before = this.#behind.get(name);
      return [name, before?.position === position ? before : { position, since: now }] as const;
    });
    this.#behind = new Map(entries);
    // No standby can make progress while the primary is down.
    this.#stalled = entries.flatMap(([name, { since }]) =>
      Math.min(now - since, primary.uptimeMs) >= STALL_TIMEOUT_MS ? name : [],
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

function positionsBehind(primary: SynchronousPrimary): ReadonlyMap<string, Position> {
  const positions = new Map<string, Position>();
  for (const { name, flushLsn } of primary.senders)
    if (flushLsn < primary.lsn) positions.set(name, flushLsn);
  for (const name of requiredNames(primary.setting.active))
    if (senderOf(primary, name) === undefined) positions.set(name, "disconnected");
  return positions;
}
