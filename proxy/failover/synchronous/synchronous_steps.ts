/** Executes the steps of `synchronous_mode` on the primary. I/O is injected, so the simulation runs this code. */
import type { RecordStore } from "../../../core/failover/synchronous/record_store.ts";
import {
  nextSynchronousStep,
  type SynchronousGoal,
  type SynchronousPrimary,
} from "../../../core/failover/synchronous/synchronous_mode.ts";
import {
  formatSynchronousRecord,
  parseSynchronousRecord,
  type SynchronousRecord,
} from "../../../core/failover/synchronous/synchronous_record.ts";

/** `lock`, `observe` and `set` use one session, which ends when another one acquires the lock. */
export type SynchronousPorts = {
  readonly store: RecordStore;
  readonly lock: () => Promise<void>;
  readonly observe: () => Promise<SynchronousPrimary>;
  readonly set: (setting: string | undefined) => Promise<void>;
  readonly pause: () => Promise<void>;
  readonly isCurrent: () => boolean;
  readonly onRecord: (record: SynchronousRecord | undefined) => void;
};

/** The next round continues. */
const STEPS_MAX = 12;

export async function runSynchronousSteps(
  goal: SynchronousGoal,
  ports: SynchronousPorts,
): Promise<void> {
  await ports.lock();
  let requiredSince: bigint | undefined;
  for (let steps = 0; steps < STEPS_MAX; steps++) {
    // In this order, the observation proves that the lock was held during the read.
    const stored = await ports.store.read();
    const primary = await ports.observe();
    const record = parseSynchronousRecord(stored.text);
    const step = nextSynchronousStep({ ...goal, primary, record, requiredSince });
    if (step.kind === "done" || step.kind === "wait" || !ports.isCurrent()) return;
    requiredSince = step.kind === "catch_up" ? step.requiredSince : undefined;
    if (step.kind !== "catch_up") {
      // Even an unchanged record is written, which makes a previous leader's delayed write fail.
      await stored.replace(formatSynchronousRecord(step.record));
      ports.onRecord(step.record);
    }
    if (step.kind === "set") await ports.set(step.setting);
    if (step.kind !== "record") await ports.pause();
  }
}
