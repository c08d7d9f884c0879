/** The record of `synchronous_mode`: which standbys have every acknowledged commit of one primary. */

import { z } from "zod";
import type { Lineage } from "../../base/state.ts";
import { formatLsn, parseLsn } from "../servers/lsn.ts";

/** Names are `backend_application_name` in lower case, because addresses can differ between pgpools. */
export type SynchronousRecord = Lineage & {
  readonly primary: string;
  readonly standbys: readonly string[];
  /** Each standby has flushed the WAL up to here, and all later commits waited for it. */
  readonly lsn: bigint;
  /** The standby whose promotion has begun. The primary must keep waiting for its standbys. */
  readonly successor?: string | undefined;
};

const schema = z.object({
  version: z.literal(1),
  primary: z.string(),
  system_identifier: z.string(),
  timeline: z.int(),
  standbys: z.array(z.string()).readonly(),
  lsn: z.string().transform(parseLsn).pipe(z.bigint()),
  successor: z.string().optional(),
});

export function formatSynchronousRecord(record: SynchronousRecord | undefined): string {
  if (record === undefined) return "";
  const { primary, systemIdentifier, timeline, standbys, lsn, successor } = record;
  return JSON.stringify({
    version: 1,
    primary,
    system_identifier: systemIdentifier,
    timeline,
    standbys,
    lsn: formatLsn(lsn),
    successor,
  } satisfies z.input<typeof schema>);
}

/** An invalid record counts as missing, which allows no promotion. */
export function parseSynchronousRecord(text: string): SynchronousRecord | undefined {
  try {
    const { version: _, system_identifier, ...fields } = schema.parse(JSON.parse(text));
    return { ...fields, systemIdentifier: system_identifier };
  } catch {
    return undefined;
  }
}

export const isRecordOf = (record: SynchronousRecord, name: string, lineage: Lineage): boolean =>
  record.primary === name.toLowerCase() &&
  record.systemIdentifier === lineage.systemIdentifier &&
  record.timeline === lineage.timeline;
