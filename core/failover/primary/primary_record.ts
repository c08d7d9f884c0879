/** The format of pgpool_primary, which identifies the last primary across restarts. */

import type { Lineage } from "../../base/state.ts";
import type { PrimaryInfo } from "../promotion/promotion_input.ts";
import { formatLsn, parseLsn } from "../servers/lsn.ts";

type Replication = Pick<
  PrimaryInfo,
  "syncNames" | "synchronousSince" | "asyncCommit" | "duplicateNames"
>;

export type PrimaryRecord = {
  /** `host:port`, because node ids can change between runs. */
  readonly server: string;
  readonly lineage: Lineage;
  /** A lower bound on the end of its WAL; undefined if it could not be read. */
  readonly lsn: bigint | undefined;
  /** With built-in promotion: changes when the server restarts. Not recorded by pgpool 0.5. */
  readonly serverId?: string | undefined;
  /** Recorded only with built-in promotion, and not by pgpool 0.4. */
  readonly replication?: Replication | undefined;
  /** pgpool sampled it until it refused connections, so `lsn` is close to the end of its WAL. */
  readonly wasSeenStopped?: boolean | undefined;
};

/** Older releases ignore unknown fields, but reject another version. */
const VERSION = 1;

export const serverOf = (node: { readonly hostname: string; readonly port: number }): string =>
  `${node.hostname}:${node.port}`;

/** Ignores the WAL position. */
export const isSamePrimary = (one: PrimaryRecord, other: PrimaryRecord | undefined): boolean =>
  one.server === other?.server &&
  one.lineage.systemIdentifier === other.lineage.systemIdentifier &&
  one.lineage.timeline === other.lineage.timeline;

export const differsOnlyInPosition = (
  one: PrimaryRecord,
  other: PrimaryRecord | undefined,
): boolean =>
  other !== undefined &&
  formatPrimaryRecord({ ...one, lsn: other.lsn }) === formatPrimaryRecord(other);

const formatOptionalLsn = (lsn: bigint | undefined) => (lsn === undefined ? null : formatLsn(lsn));

export function formatPrimaryRecord(record: PrimaryRecord): string {
  const { server, lineage, lsn, serverId, replication, wasSeenStopped } = record;
  const fields = {
    version: VERSION,
    server,
    system_identifier: lineage.systemIdentifier,
    timeline: lineage.timeline,
    lsn: formatOptionalLsn(lsn),
    server_id: serverId,
    ...(replication && {
      synchronous_standby_names: replication.syncNames,
      synchronous_since: formatOptionalLsn(replication.synchronousSince),
      async_commit: replication.asyncCommit ?? null,
      duplicate_names: replication.duplicateNames ?? [],
    }),
    ...(wasSeenStopped && { stopped: true }),
  };
  return `${JSON.stringify(fields)}\n`;
}

/** Throws an error that names the invalid field. */
export function parsePrimaryRecord(text: string): PrimaryRecord {
  const fields: Fields = { ...JSON.parse(text) };
  const { version, server, system_identifier: systemIdentifier, timeline } = fields;
  const invalid = (name: string) => invalidField(fields, name);
  if (version !== VERSION) throw invalid("version");
  if (typeof server !== "string") throw invalid("server");
  if (typeof systemIdentifier !== "string") throw invalid("system_identifier");
  if (typeof timeline !== "number" || !Number.isInteger(timeline) || timeline < 1)
    throw invalid("timeline");
  return {
    server,
    lineage: { systemIdentifier, timeline },
    lsn: parseOptionalLsn(fields, "lsn"),
    serverId: typeof fields["server_id"] === "string" ? fields["server_id"] : undefined,
    replication: parseReplication(fields),
    wasSeenStopped: fields["stopped"] === true || undefined,
  };
}

type Fields = Readonly<Record<string, unknown>>;

const invalidField = (fields: Fields, name: string): Error =>
  new Error(`invalid value for "${name}": ${JSON.stringify(fields[name]) ?? "missing"}`);

function parseOptionalLsn(fields: Fields, name: string): bigint | undefined {
  const value = fields[name];
  const lsn = typeof value === "string" ? parseLsn(value) : undefined;
  if (lsn === undefined && value !== null) throw invalidField(fields, name);
  return lsn;
}

function parseReplication(fields: Fields): Replication | undefined {
  const {
    synchronous_standby_names: syncNames,
    async_commit: asyncCommit,
    duplicate_names: duplicateNames,
  } = fields;
  if (syncNames === undefined) return undefined;
  if (typeof syncNames !== "string") throw invalidField(fields, "synchronous_standby_names");
  if (typeof asyncCommit !== "string" && asyncCommit !== null)
    throw invalidField(fields, "async_commit");
  if (!Array.isArray(duplicateNames)) throw invalidField(fields, "duplicate_names");
  return {
    syncNames,
    synchronousSince: parseOptionalLsn(fields, "synchronous_since"),
    asyncCommit: asyncCommit ?? undefined,
    duplicateNames: duplicateNames.map(String),
  };
}
