/** Verifies that a detached standby streams the current primary's WAL, and not an old primary's. */

import type { NodeId } from "../../../core/base/state.ts";
import { primaryTimelineSql } from "../../../core/failover/servers/timeline.ts";
import { queryRows } from "../../server/backend_query.ts";
import { type ProbeDeps, withBackend } from "../../server/connection.ts";
import { promotionLogin } from "../promotion/promotion_queries.ts";

const TIMEOUT_MS = 3000;

const primarySql = `SELECT system_identifier, ('x' || ${primaryTimelineSql})::bit(32)::int
  FROM pg_catalog.pg_control_system()`;
const standbySql = `SELECT system_identifier, received_tli
  FROM pg_catalog.pg_control_system(), pg_catalog.pg_stat_wal_receiver WHERE status = 'streaming'`;

export async function followsPrimary(
  deps: ProbeDeps,
  node: NodeId,
  primary: NodeId,
  signal: AbortSignal,
): Promise<boolean> {
  const limit = { timeoutMs: TIMEOUT_MS, signal };
  const lineage = (id: NodeId, sql: string) =>
    withBackend(deps, id, promotionLogin(deps.config()), limit, async (backend) =>
      (await queryRows(backend, sql))[0]?.join(),
    ).catch(() => undefined);
  const received = await lineage(node, standbySql);
  return received !== undefined && received === (await lineage(primary, primarySql));
}
