/** Watches one standby for stuck WAL replay. It needs no privileges. */

import { BackendRefused } from "../../../core/auth/client.ts";
import type { StuckReplay } from "../../../core/failover/diagnosis/stuck_replay.ts";
import { hasBacklog, STUCK_REPLAY_MS } from "../../../core/failover/replication/stuck_replay.ts";
import { parseLsn } from "../../../core/failover/servers/lsn.ts";
import type { Backend } from "../../server/backend.ts";
import { queryRows } from "../../server/backend_query.ts";
import { sleep } from "../../server/connection.ts";
import { blockedReplaySql } from "../promotion/promotion_replay.ts";

const POLL_MS = 50;

/** No row for a primary, or for replay that waits on purpose. */
const replaySql = `SELECT pg_catalog.pg_last_wal_receive_lsn(), pg_catalog.pg_last_wal_replay_lsn(),
    (SELECT wait_event FROM pg_catalog.pg_stat_activity WHERE backend_type = 'startup'),
    EXISTS (${blockedReplaySql})
  WHERE CASE WHEN pg_catalog.pg_is_in_recovery() THEN NOT pg_catalog.pg_is_wal_replay_paused() END
    AND COALESCE(pg_catalog.current_setting('recovery_min_apply_delay', true), '0') = '0'`;

/** Returns as soon as replay is idle or advances. Undefined also if the server refuses the query. */
export async function queryStuckReplay(
  backend: Backend,
  signal: AbortSignal,
): Promise<StuckReplay | undefined> {
  const deadline = performance.now() + STUCK_REPLAY_MS;
  let firstLsn: bigint | undefined;
  for (;;) {
    const [[received, replayed, waitEvent, isBlocked] = []] = await queryRows(
      backend,
      replaySql,
    ).catch((error: unknown) => {
      if (error instanceof BackendRefused) return [];
      throw error;
    });
    const [lsn, replayLsn] = [parseLsn(received), parseLsn(replayed)];
    if (lsn === undefined || replayLsn === undefined) return undefined;
    firstLsn ??= replayLsn;
    if (replayLsn !== firstLsn || !hasBacklog({ lsn, replayLsn })) return undefined;
    if (performance.now() >= deadline)
      return { backlogBytes: lsn - replayLsn, waitEvent, isConflict: isBlocked === "t" };
    await sleep(POLL_MS, signal);
  }
}
