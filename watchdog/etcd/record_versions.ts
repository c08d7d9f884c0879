/** Orders the versions of the record of `synchronous_mode`, also across a restore of etcd. */

import { z } from "zod";
import {
  formatSynchronousRecord,
  parseSynchronousRecord,
} from "../../core/failover/synchronous/synchronous_record.ts";

/** The etcd entry, and the format of the file that caches it. */
export const versionSchema = z.object({ value: z.string(), modified: z.int() });
export type RecordVersion = z.infer<typeof versionSchema>;

/** A record that pgpool 0.5 stored has no serial. */
function serialOf(version: RecordVersion | undefined): number | undefined {
  try {
    return z.object({ serial: z.int() }).parse(JSON.parse(version?.value ?? "")).serial;
  } catch {
    return undefined;
  }
}

/** Revisions are only the fallback, because a restored etcd reuses them. */
function precedes(one: RecordVersion, other: RecordVersion): boolean {
  const [serial, otherSerial] = [serialOf(one), serialOf(other)];
  if (serial === undefined || otherSerial === undefined) return one.modified < other.modified;
  return serial < otherSerial;
}

function hasLaterTimeline(one: RecordVersion, other: RecordVersion): boolean {
  const [record, otherRecord] = [one, other].map(({ value }) => parseSynchronousRecord(value));
  if (record === undefined || record.systemIdentifier !== otherRecord?.systemIdentifier)
    return false;
  return record.timeline > otherRecord.timeline;
}

/**
 * A later timeline is never older, because serials can come from a wrong clock. An earlier timeline
 * can be newer, because an operator can accept a restored primary.
 */
export const isOlder = (entry: RecordVersion, known: RecordVersion): boolean =>
  precedes(entry, known) && !hasLaterTimeline(entry, known);

export const isNewer = (entry: RecordVersion, known: RecordVersion): boolean =>
  precedes(known, entry) || hasLaterTimeline(entry, known);

/** The clock orders the record after versions that etcd has lost and this pgpool never saw. */
export function withSerial(text: string, newest: RecordVersion | undefined, now: number): string {
  if (text === "") return text;
  const serial = Math.max(now, (serialOf(newest) ?? 0) + 1);
  return JSON.stringify({ ...JSON.parse(text), serial });
}

/** Replaces an outdated record. It names no standby, because `newest` may be outdated too. */
export function withoutStandbys(newest: RecordVersion): string {
  const record = parseSynchronousRecord(newest.value);
  return formatSynchronousRecord(record && { ...record, standbys: [] });
}
