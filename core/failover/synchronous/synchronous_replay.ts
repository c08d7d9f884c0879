/**
 * Tracks how far the recorded standbys have replayed. One that later has less WAL was restored from a
 * backup. Flush positions would not do, because a restarted standby does not report a partial record.
 */

import type { Lineage } from "../../base/state.ts";
import type { SynchronousPrimary } from "./synchronous_mode.ts";
import type { SynchronousRecord } from "./synchronous_record.ts";

const isSame = (one: Lineage | undefined, other: Lineage): boolean =>
  one?.systemIdentifier === other.systemIdentifier && one.timeline === other.timeline;

export class ReplayTracker {
  #lineage: Lineage | undefined;
  /** The highest position of each standby, by name. */
  readonly #replayed = new Map<string, bigint>();

  sample(primary: SynchronousPrimary): void {
    const { systemIdentifier, timeline, senders } = primary;
    if (!isSame(this.#lineage, primary)) this.#replayed.clear();
    this.#lineage = { systemIdentifier, timeline };
    for (const { name, replayLsn } of senders) {
      // A second WAL receiver may have the same name.
      const isLowest = senders.every(
        (other) => other.name !== name || other.replayLsn >= replayLsn,
      );
      const before = this.#replayed.get(name) ?? 0n;
      const isClusterRestored = primary.lsn < before;
      if (isLowest && (replayLsn > before || isClusterRestored))
        this.#replayed.set(name, replayLsn);
    }
  }

  /** The highest position that all standbys in the record were seen to have replayed. */
  replayedBy(record: SynchronousRecord | undefined): bigint {
    if (record === undefined || !isSame(this.#lineage, record)) return 0n;
    const positions = record.standbys.map((name) => this.#replayed.get(name) ?? 0n);
    return positions.sort((one, other) => Number(one - other))[0] ?? 0n;
  }
}
