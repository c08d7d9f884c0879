/** Reads the WAL positions and the timeline history of a primary. */

import type { WritableServer } from "../../../core/cluster/primary/acceptance.ts";
import { type History, parseHistory } from "../../../core/cluster/recovery/rejoin.ts";
import { parseLsn } from "../../../core/cluster/servers/lsn.ts";
import { primaryTimelineSql, serverIdSql } from "../../../core/cluster/servers/timeline.ts";
import type { Backend } from "../../backend/backend.ts";
import { queryRows } from "../../backend/backend_query.ts";

/** A checkpoint record, and the page header that may interrupt it. */
const CHECKPOINT_BYTES_MAX = 160n;

/**
 * The replay position stays where crash recovery or a promotion ended. It is NULL after a clean start,
 * which continues after the shutdown checkpoint.
 */
const walSql = `SELECT system_identifier, ${primaryTimelineSql}, ${serverIdSql},
  pg_catalog.pg_current_wal_flush_lsn(), pg_catalog.pg_last_wal_replay_lsn(),
  (pg_catalog.pg_control_checkpoint()).checkpoint_lsn FROM pg_catalog.pg_control_system()`;

/** Rejects on a standby. */
export async function queryWritableServer(backend: Backend): Promise<WritableServer> {
  const [row = []] = await queryRows(backend, walSql);
  const [systemIdentifier = "", timeline = "", serverId, flushed, replayed, checkpoint] = row;
  return {
    systemIdentifier,
    timeline: Number.parseInt(timeline, 16),
    serverId,
    lsn: parseLsn(flushed),
    startLsn: parseLsn(replayed) ?? (parseLsn(checkpoint) ?? 0n) + CHECKPOINT_BYTES_MAX,
  };
}

/** Rejects if the history file is missing, or the user may not read it. */
export async function queryHistory(backend: Backend, timeline: number): Promise<History> {
  const file = `${timeline.toString(16).toUpperCase().padStart(8, "0")}.history`;
  const [row] = await queryRows(backend, `SELECT pg_catalog.pg_read_file('pg_wal/${file}')`);
  return parseHistory(timeline, row?.[0] ?? "");
}
