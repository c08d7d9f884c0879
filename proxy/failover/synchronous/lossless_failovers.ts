/** Records a failover that `synchronous_mode` has verified, for `pgpool rejoin` on the old primary. */
import { isLive, type NodeId } from "../../../core/base/state.ts";
import type { PromotionInput } from "../../../core/failover/promotion/promotion_input.ts";
import {
  formatLosslessFailovers,
  LOSSLESS_FAILOVERS,
  losslessFailoversSql,
  losslessRecordOf,
  parseLosslessFailovers,
} from "../../../core/failover/recovery/lossless_failover.ts";
import { parseHistory } from "../../../core/failover/recovery/rejoin.ts";
import { primaryTimelineSql } from "../../../core/failover/servers/timeline.ts";
import { literal } from "../../../core/sql/syntax/quoting.ts";
import type { Backend } from "../../server/backend.ts";
import { queryRows } from "../../server/backend_query.ts";
import { reasonOf } from "../../server/connection.ts";
import type { ServerAccess } from "../promotion/promotion_queries.ts";

/** `input` is that of the decision to promote. Never rejects. */
export async function recordLosslessFailover(
  servers: ServerAccess,
  input: PromotionInput,
  promoted: NodeId,
): Promise<void> {
  const record = losslessRecordOf(input);
  if (record === undefined) return;
  const warn = (node: NodeId) => (error: unknown) =>
    servers.log.write("WARNING", `could not set ${LOSSLESS_FAILOVERS} on node ${node}`, {
      detail: reasonOf(error),
      hint: 'The old primary may need "pgpool rejoin --discard-diverged".',
    });
  const value = await servers
    .withNode(promoted, async (backend) => {
      const [[timeline = "", history = "", earlier = ""] = []] = await queryRows(
        backend,
        `SELECT timeline, pg_catalog.pg_read_file('pg_wal/' || timeline || '.history'),
           (${losslessFailoversSql}) FROM ${primaryTimelineSql} AS timeline`,
      );
      const fork = parseHistory(Number.parseInt(timeline, 16), history).switches.at(-1);
      if (fork?.timeline !== record.timeline) return undefined;
      const failovers = [...parseLosslessFailovers(earlier), { ...record, lsn: fork.lsn }];
      return await setFailovers(backend, formatLosslessFailovers(failovers));
    })
    .catch(warn(promoted));
  if (!value) return;
  // One of the standbys may be the primary when the old one returns.
  const standbys = servers.state().nodes.filter((node) => isLive(node) && node.id !== promoted);
  await Promise.all(
    standbys.map(({ id }) =>
      servers.withNode(id, (backend) => setFailovers(backend, value)).catch(warn(id)),
    ),
  );
}

async function setFailovers(backend: Backend, value: string): Promise<string> {
  // Before PostgreSQL 17, ALTER SYSTEM accepts only custom settings that the session knows.
  await queryRows(backend, `SET ${LOSSLESS_FAILOVERS} = ''`);
  await queryRows(backend, `ALTER SYSTEM SET ${LOSSLESS_FAILOVERS} = ${literal(value)}`);
  return value;
}
