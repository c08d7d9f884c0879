/** WAL positions with their timelines. After a promotion, the same LSN can name different records on different servers. */
import { parseLsn } from "./lsn.ts";

export type WalPosition = { readonly lsn: bigint; readonly timeline: number };

/** Identifies a running server, because one address can lead to several. Independent of the session's settings. */
export const serverIdSql =
  "pg_catalog.encode(pg_catalog.timestamptz_send(pg_catalog.pg_postmaster_start_time()), 'hex')";

/** Some managed services do not allow this. */
export const systemIdentifierSql = "(pg_catalog.pg_control_system()).system_identifier";

/** In hexadecimal. Fails on a standby. */
export const primaryTimelineSql =
  "pg_catalog.substr(pg_catalog.pg_walfile_name(pg_catalog.pg_current_wal_lsn()), 1, 8)";

/**
 * In hexadecimal. This is a lower bound: received_tli is NULL without pg_read_all_stats, and the control file
 * can show the previous timeline until the next restartpoint.
 */
export const standbyTimelineSql =
  "pg_catalog.to_hex(GREATEST((pg_catalog.pg_stat_get_wal_receiver()).received_tli, " +
  "(pg_catalog.pg_control_recovery()).min_recovery_end_timeline))";

/** A standby's replay position if replay is waiting for more WAL, else NULL. Requires pg_read_all_stats. */
export const idleReplayLsnSql = `(SELECT pg_catalog.pg_last_wal_replay_lsn() FROM pg_catalog.pg_stat_activity
  WHERE backend_type = 'startup' AND wait_event ~ '^Recovery(Wal|Retrieve)')`;

const targetSettings = ["", "_lsn", "_name", "_time", "_xid"].map(
  (suffix) => `pg_catalog.current_setting('recovery_target${suffix}')`,
);

export const hasRecoveryTargetSql = `pg_catalog.concat(${targetSettings}) <> ''`;

/** Parses an LSN followed by a space and a timeline. */
export function parseWalPosition(text: string | null | undefined): WalPosition | undefined {
  const [first, second = ""] = text?.split(" ") ?? [];
  const [lsn, timeline] = [parseLsn(first), Number.parseInt(second, 16)];
  return lsn !== undefined && timeline > 0 ? { lsn, timeline } : undefined;
}

/** A diverged standby can be at one of the primary's LSNs by chance, but not at several in a row. */
const MATCHES_REQUIRED = 3;
/** A WAL switch moves every timeline to a multiple of this, so a match there proves nothing. */
const SEGMENT_SIZE_MIN = 1_048_576n;

/**
 * Decides whether one standby follows the primary's timeline. An unprivileged role sees a timeline switch minutes
 * late, so a standby also qualifies by repeatedly reporting exactly an LSN that the primary has reported.
 */
export class TimelineCheck {
  #timeline = 0;
  #matches = 0;
  #lastMatch = 0n;

  follows(standby: WalPosition, primary: WalPosition): boolean {
    if (this.#timeline !== primary.timeline) {
      this.#timeline = primary.timeline;
      this.#matches = 0;
      this.#lastMatch = 0n;
    }
    const { lsn, timeline } = standby;
    if (timeline > primary.timeline) this.#matches = 0;
    else if (timeline === primary.timeline) this.#matches = MATCHES_REQUIRED;
    else if (lsn === primary.lsn && lsn > this.#lastMatch && lsn % SEGMENT_SIZE_MIN !== 0n) {
      this.#lastMatch = lsn;
      this.#matches++;
    }
    return this.#matches >= MATCHES_REQUIRED;
  }
}
