/** Queries one server for the reconciliation loop. */

import type { BackendNode } from "../../../core/base/state.ts";
import type { ObservedServer } from "../../../core/failover/replication/observed_cluster.ts";
import { serversOf } from "../../../core/failover/servers/conninfo.ts";
import type { Backend } from "../../server/backend.ts";
import { queryRows } from "../../server/backend_query.ts";
import { reportOf } from "../promotion/promotion_queries.ts";
import { backendAt } from "../servers/backend_lookup.ts";
import { querySynchronousSetting } from "../synchronous/synchronous_queries.ts";
import { queryLoginVersion } from "./login_queries.ts";
import { querySlotServer } from "./slot_queries.ts";
import { queryConninfo, queryRole } from "./standby_config.ts";

const settingsSql = `SELECT
  CASE WHEN pg_catalog.current_setting('synchronous_commit') NOT IN ('off', 'local')
    THEN pg_catalog.current_setting('synchronous_standby_names') END,
  (SELECT CASE WHEN count(*) = count(sync_state) THEN count(*) FILTER (WHERE sync_state IN ('sync', 'quorum')) END
    FROM pg_catalog.pg_stat_replication),
  pg_catalog.current_setting('is_superuser')::bool
    AND COALESCE(pg_catalog.current_setting('allow_alter_system', true)::bool, true)`;

/** Requires a superuser. */
const promotingSql =
  "SELECT 1 FROM pg_catalog.pg_stat_file('promote', true) WHERE size IS NOT NULL";

export async function observe(
  backend: Backend,
  nodes: readonly BackendNode[],
): Promise<ObservedServer | undefined> {
  const report = await reportOf(backend);
  const [settings] = await queryRows(backend, settingsSql);
  if (report === undefined || settings === undefined) return undefined;
  const { node, systemIdentifier, timeline, inRecovery, source, fencedPrimary } = report;
  const [syncNames = "", syncCount, mayAlterSystem] = settings;
  const server = {
    ...(await querySlotServer(backend)),
    ...{ systemIdentifier, timeline, syncNames },
    syncCount: syncCount === undefined ? undefined : Number(syncCount),
    syncSetting: mayAlterSystem === "t" ? await querySynchronousSetting(backend) : undefined,
    loginVersion: report.mayDisconnect ? await queryLoginVersion(backend) : undefined,
  };
  if (!inRecovery) return { ...server, standby: undefined };
  const conninfo = await queryConninfo(backend);
  if (conninfo === undefined) return undefined; // it was promoted meanwhile
  const mayRecordRole = mayAlterSystem === "t";
  const recorded = mayRecordRole ? await queryRole(backend) : undefined;
  const addresses = serversOf(conninfo);
  const isRecorded = addresses.every(
    ({ host, port }) => host === recorded?.upstream.host && port === recorded.upstream.port,
  );
  const wasCascade = fencedPrimary !== undefined && recorded?.role === "cascade";
  const standby = {
    upstreams: await Promise.all(addresses.map((each) => backendAt(each, node, nodes))),
    role: isRecorded ? recorded?.role : undefined,
    cascadeUpstream: wasCascade ? await backendAt(recorded.upstream, node, nodes) : undefined,
    ...{ mayRecordRole, fencedPrimary },
    isStreaming: source !== undefined,
    lsn: report.lsn,
    isPromoting: mayRecordRole && (await queryRows(backend, promotingSql)).length > 0,
    isReplaying: !report.isDelayed && !report.hasTarget,
    isReplayBlocked: report.isReplayBlocked,
    applicationName: report.applicationName,
  };
  return { ...server, standby };
}
