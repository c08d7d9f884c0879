/** Reads the WAL positions and the timeline history of a primary. */

import type { WritableServer } from "../../../core/failover/primary/acceptance.ts";
import { type History, parseHistory } from "../../../core/failover/recovery/rejoin.ts";
import { parseLsn } from "../../../core/failover/servers/lsn.ts";
import {
  hasRecoveryTargetSql,
  primaryTimelineSql,
  serverIdSql,
} from "../../../core/failover/servers/timeline.ts";
import type { Backend } from "../../server/backend.ts";
import { queryRows } from "../../server/backend_query.ts";

/** A checkpoint record, and the page header that may interrupt it. */
const CHECKPOINT_BYTES_MAX = 160n;

/**
 * The replay position stays where crash recovery or a promotion ended. It is NULL after a clean start,
 * which continues after the shutdown checkpoint. It excludes a partial record, which crash recovery
 * keeps in the WAL before the end-of-recovery checkpoint. That checkpoint is its own redo point.
 */
const walSql = `SELECT system_identifier, ${primaryTimelineSql}, ${serverIdSql},
  pg_catalog.pg_current_wal_flush_lsn(),
  CASE WHEN checkpoint_lsn = redo_lsn AND checkpoint_lsn > replay_lsn THEN checkpoint_lsn ELSE replay_lsn END,
  checkpoint_lsn, CASE WHEN NOT (${hasRecoveryTargetSql}) THEN pg_catalog.pg_last_wal_receive_lsn() END
  FROM pg_catalog.pg_control_system(), pg_catalog.pg_control_checkpoint(),
    pg_catalog.pg_last_wal_replay_lsn() AS replay_lsn`;

/** Rejects on a standby. */
export async function queryWritableServer(backend: Backend): Promise<WritableServer> {
  const [row = []] = await queryRows(backend, walSql);
  const [systemIdentifier = "", timeline = "", serverId, flushed, recovered, checkpoint, received] =
    row;
  return {
    systemIdentifier,
    timeline: Number.parseInt(timeline, 16),
    serverId,
    lsn: parseLsn(flushed),
    startLsn: parseLsn(recovered) ?? (parseLsn(checkpoint) ?? 0n) + CHECKPOINT_BYTES_MAX,
    receivedLsn: parseLsn(received),
  };
}

/** Rejects if the history file is missing, or the user may not read it. */
export async function queryHistory(backend: Backend, timeline: number): Promise<History> {
  const file = `${timeline.toString(16).toUpperCase().padStart(8, "0")}.history`;
  const [row] = await queryRows(backend, `SELECT pg_catalog.pg_read_file('pg_wal/${file}')`);
  return parseHistory(timeline, row?.[0] ?? "");
}
