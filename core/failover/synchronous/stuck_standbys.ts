/**
 * Detects standbys that stop flushing, whose WAL senders look healthy until wal_sender_timeout, and
 * required standbys that do not reconnect.
 */

import { requiredNames } from "./synchronous.ts";
import { STUCK_TIMEOUT_MS, type SynchronousPrimary, senderOf } from "./synchronous_mode.ts";

type Position = bigint | "disconnected";

export class StuckStandbyDetector {
  /** The standbys that are behind, and since when they have been at that position. */
  #behind = new Map<string, { readonly position: Position; readonly since: number }>();
  #stuck: readonly string[] = [];
  #taken: readonly string[] = [];

  /** Returns the names of the stuck standbys. */
  update(primary: SynchronousPrimary, now: number): readonly string[] {
    const entries = [...positionsBehind(primary)].map(([name, position]) => {
      const before = this.#behind.get(name);
      return [name, before?.position === position ? before : { position, since: now }] as const;
    });
    this.#behind = new Map(entries);
    // No standby can make progress while the primary is down.
    this.#stuck = entries.flatMap(([name, { since }]) =>
      Math.min(now - since, primary.uptimeMs) >= STUCK_TIMEOUT_MS ? name : [],
    );
    this.#taken = this.#taken.filter((name) => this.#stuck.includes(name));
    return this.#stuck;
  }

  /** Returns the standbys that have become stuck since the previous call. */
  takeNew(): readonly string[] {
    const names = this.#stuck.filter((name) => !this.#taken.includes(name));
    this.#taken = this.#stuck;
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
