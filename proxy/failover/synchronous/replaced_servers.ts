/** Updates the record of `synchronous_mode`, which names servers, when a reload gives those names to others. */

import type { Config } from "../../../core/config/schema.ts";
import { isUsed } from "../../../core/config/schema.ts";
import { serverOf } from "../../../core/failover/primary/primary_record.ts";
import type { RecordStore } from "../../../core/failover/synchronous/record_store.ts";
import { synchronousName } from "../../../core/failover/synchronous/synchronous_mode.ts";
import type { SynchronousRecord } from "../../../core/failover/synchronous/synchronous_record.ts";
import {
  formatSynchronousRecord,
  parseSynchronousRecord,
} from "../../../core/failover/synchronous/synchronous_record.ts";

/** The reconciliation loop writes the record too. */
const ATTEMPTS = 3;

/** A server at a standby's new address has not acknowledged its commits. Rejects if the record is unavailable. */
export async function unrecordReplacedStandbys(
  store: RecordStore,
  before: Config,
  after: Config,
): Promise<void> {
  const addressOf = ({ backends }: Config, name: string) =>
    backends
      .filter((each) => isUsed(each) && synchronousName(each) === name)
      .map(serverOf)
      .join();
  const replaced = after.backends
    .filter(isUsed)
    .map(synchronousName)
    .filter((name) => addressOf(before, name) !== addressOf(after, name));
  if (replaced.length === 0) return;
  await update(store, (record) => ({
    ...record,
    standbys: record.standbys.filter((name) => !replaced.includes(name)),
  }));
}

/** After a move, it would reject a primary with the same system identifier and an older timeline. */
export const discardRecord = (store: RecordStore): Promise<void> => update(store, () => undefined);

async function update(
  store: RecordStore,
  change: (record: SynchronousRecord) => SynchronousRecord | undefined,
): Promise<void> {
  for (let attempt = 1; ; attempt++) {
    const stored = await store.read();
    const record = parseSynchronousRecord(stored.text);
    if (record === undefined) return;
    try {
      return await stored.replace(formatSynchronousRecord(change(record)));
    } catch (error) {
      if (attempt === ATTEMPTS) throw error;
    }
  }
}
