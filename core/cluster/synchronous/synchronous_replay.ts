/**
 * Tracks how far the recorded standbys have replayed. One that later has less WAL was restored from a
 * backup. Flush positions would not do, because a restarted standby does not report a partial record.
 */

import type { SynchronousPrimary } from "./synchronous_mode.ts";
import { isRecordOf, type SynchronousRecord } from "./synchronous_record.ts";

export class ReplayTracker {
  #last: SynchronousRecord | undefined;

  /** Returns the highest position that all standbys in the record were seen to have replayed. */
  update(primary: SynchronousPrimary, record: SynchronousRecord | undefined): bigint {
    if (record === undefined || !isRecordOf(record, record.primary, primary)) return 0n;
    const before =
      this.#last && isRecordOf(this.#last, record.primary, primary) ? this.#last.lsn : 0n;
    const [lowest = 0n] = record.standbys
      .flatMap((name) => {
        const senders = primary.senders.filter((sender) => sender.name === name);
        return senders.length === 0 ? [0n] : senders.map(({ replayLsn }) => replayLsn);
      })
      .sort((one, other) => Number(one - other));
    this.#last = { ...record, lsn: lowest > before ? lowest : before };
    return this.#last.lsn;
  }
}
