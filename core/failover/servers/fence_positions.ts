/** The positions that a WAL fence compares, and the queries for them. No query needs a privilege. */

import { parseLsn } from "./lsn.ts";
import {
  primaryTimelineSql,
  standbyTimelineSql,
  systemIdentifierSql,
  type WalPosition,
} from "./timeline.ts";

type ClusterPosition = WalPosition & { readonly systemIdentifier?: string | undefined };

/** `lsn` is the insert position, because an asynchronous commit is acknowledged before its flush. */
export type PrimaryPosition = ClusterPosition & {
  readonly flushedLsn: bigint;
  /** Every completed transaction has a lower ID. */
  readonly xmax: bigint;
  /** Changes whenever a transaction with an ID ends. */
  readonly snapshot: string | undefined;
};

export type ReplayPosition = ClusterPosition & {
  /** The end of every transaction with a lower ID has been replayed. */
  readonly xmin: bigint;
};

type Row = readonly (string | null | undefined)[];

export const snapshotSql = "pg_catalog.txid_current_snapshot()";

/** Returns no row on a standby. */
export const primaryPositionSql =
  `SELECT pg_catalog.pg_current_wal_insert_lsn(), ${primaryTimelineSql}, ` +
  `pg_catalog.txid_snapshot_xmax(${snapshotSql}), pg_catalog.pg_current_wal_flush_lsn(), ` +
  `${snapshotSql}::pg_catalog.text, ${systemIdentifierSql} ` +
  "WHERE NOT pg_catalog.pg_is_in_recovery()";

/** Returns no row on a promoted server. */
export const replayPositionSql =
  `SELECT pg_catalog.pg_last_wal_replay_lsn(), ${standbyTimelineSql}, ` +
  `pg_catalog.txid_snapshot_xmin(${snapshotSql}), ${systemIdentifierSql} ` +
  "WHERE pg_catalog.pg_is_in_recovery()";

export function parsePrimaryPosition(row: Row = []): PrimaryPosition | undefined {
  const [lsn, timeline, xmax] = parseColumns(row);
  const flushedLsn = parseLsn(row[3] ?? undefined);
  if (lsn === undefined || flushedLsn === undefined || xmax === undefined) return undefined;
  const [snapshot, systemIdentifier] = [row[4] ?? undefined, row[5] ?? undefined];
  return { lsn, timeline, flushedLsn, xmax, snapshot, systemIdentifier };
}

/** Keeps the earlier position if nothing has committed since. An open transaction's WAL may stay unflushed for long. */
export function requiredPosition(
  earlier: PrimaryPosition | undefined,
  current: PrimaryPosition,
): PrimaryPosition {
  if (earlier?.snapshot === undefined || earlier.snapshot !== current.snapshot) return current;
  const isSameHistory =
    earlier.systemIdentifier === current.systemIdentifier && earlier.timeline === current.timeline;
  return isSameHistory && earlier.lsn <= current.lsn ? earlier : current;
}

export function parseReplayPosition(row: Row = []): ReplayPosition | undefined {
  const [lsn, timeline, xmin] = parseColumns(row);
  if (lsn === undefined || xmin === undefined) return undefined;
  return { lsn, timeline, xmin, systemIdentifier: row[3] ?? undefined };
}

const parseColumns = ([lsn, timeline, xid]: Row) =>
  [
    parseLsn(lsn ?? undefined),
    Number.parseInt(timeline ?? "0", 16),
    xid ? BigInt(xid) : undefined,
  ] as const;

const WAL_PAGE_SIZE = 8192n;

/** The WAL writer flushes whole pages, so it may stop inside a record, such as a page image. */
const replayableLsn = ({ flushedLsn }: PrimaryPosition): bigint =>
  flushedLsn % WAL_PAGE_SIZE === 0n ? flushedLsn - 4n * WAL_PAGE_SIZE : flushedLsn;

/**
 * Whether a standby on the same timeline shows every commit that the primary had at this position.
 *
 * A quiet primary takes up to 15 seconds to send WAL without a commit, such as that of page pruning.
 * The transaction IDs then prove that the missing WAL has no commit.
 */
export const hasAllCommits = (standby: ReplayPosition, primary: PrimaryPosition): boolean =>
  standby.systemIdentifier === primary.systemIdentifier &&
  (standby.lsn >= primary.lsn ||
    (standby.lsn >= replayableLsn(primary) && standby.xmin >= primary.xmax));
