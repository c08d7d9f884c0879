/** Queries one server for the reconciliation loop. */
import type { BackendNode } from "../../core/base/state.ts";
import { serversOf } from "../../core/cluster/conninfo.ts";
import type { ObservedServer, ObservedSlot } from "../../core/cluster/observed_cluster.ts";
import type { Backend } from "../backend/backend.ts";
import { queryRows } from "../backend/backend_query.ts";
import { backendAt } from "./backend_lookup.ts";
import { reportOf } from "./promotion_queries.ts";
import { queryConninfo, queryRole } from "./standby_config.ts";

const settingsSql = `SELECT pg_catalog.current_setting('primary_slot_name'),
  pg_catalog.pg_size_bytes(pg_catalog.current_setting('max_wal_size')),
  CASE WHEN pg_catalog.current_setting('synchronous_commit') NOT IN ('off', 'local')
    THEN pg_catalog.current_setting('synchronous_standby_names') END,
  (SELECT CASE WHEN count(*) = count(sync_state) THEN count(*) FILTER (WHERE sync_state IN ('sync', 'quorum')) END
    FROM pg_catalog.pg_stat_replication),
  pg_catalog.current_setting('is_superuser')::bool
    AND COALESCE(pg_catalog.current_setting('allow_alter_system', true)::bool, true),
  pg_catalog.current_setting('sync_replication_slots', true)::bool`;

/** The columns `failover` and `synced` exist since PostgreSQL 17. */
const slotsSql = `SELECT slot_name, slot_type = 'physical', active,
  CASE WHEN pg_catalog.pg_is_in_recovery() THEN pg_catalog.pg_last_wal_replay_lsn()
    ELSE pg_catalog.pg_current_wal_lsn() END - restart_lsn,
  pg_catalog.to_jsonb(slot) ->> 'failover', pg_catalog.to_jsonb(slot) ->> 'synced'
  FROM pg_catalog.pg_replication_slots AS slot`;

export async function observe(
  backend: Backend,
  nodes: readonly BackendNode[],
): Promise<ObservedServer | undefined> {
  const report = await reportOf(backend);
  const [settings] = await queryRows(backend, settingsSql);
  if (report === undefined || settings === undefined) return undefined;
  const { node, systemIdentifier, timeline, inRecovery, source, fencedPrimary } = report;
  const [slotName = "", maxWalBytes, syncNames = "", syncCount, mayAlterSystem, syncsSlots] =
    settings;
  const server = {
    ...{ node, systemIdentifier, timeline, slotName, syncNames },
    slots: (await queryRows(backend, slotsSql)).map(slotOf),
    maxWalBytes: Number(maxWalBytes),
    syncCount: syncCount === undefined ? undefined : Number(syncCount),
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
    syncsSlots: syncsSlots === "t",
  };
  return { ...server, standby };
}

const slotOf = ([name = "", physical, active, retained, failover, synced]: readonly (
  | string
  | undefined
)[]): ObservedSlot => ({
  name,
  isPhysical: physical === "t",
  isActive: active === "t",
  retainedBytes: Number(retained ?? 0),
  isFailover: failover === "true",
  isSynced: synced === "true",
});
