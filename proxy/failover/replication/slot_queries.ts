/** Reads a server's replication slots, and makes the changes of `manage_failover_slots`. */

import {
  parseSlotNames,
  type Slot,
  type SlotServer,
  type SlotSyncSettings,
} from "../../../core/failover/replication/slots.ts";
import { parseConninfo } from "../../../core/failover/servers/conninfo.ts";
import { literal } from "../../../core/sql/syntax/quoting.ts";
import type { Backend } from "../../server/backend.ts";
import { queryRows } from "../../server/backend_query.ts";
import { alterSystem } from "./standby_config.ts";

const FAILOVER_SLOTS_MAJOR = 17;

const SETTINGS_SQL = `SELECT pg_catalog.current_setting('primary_slot_name'),
  pg_catalog.pg_size_bytes(pg_catalog.current_setting('max_wal_size'))`;

const SYNC_SETTINGS_SQL = `SELECT pg_catalog.current_setting('sync_replication_slots'),
  pg_catalog.current_setting('hot_standby_feedback'),
  pg_catalog.current_setting('wal_level'),
  pg_catalog.current_setting('synchronized_standby_slots'),
  CASE WHEN pg_catalog.pg_is_in_recovery() AND pg_catalog.pg_has_role('pg_read_all_settings', 'USAGE')
    THEN pg_catalog.current_setting('primary_conninfo') END`;

export async function querySlotServer(backend: Backend): Promise<SlotServer> {
  const [[slotName = "", maxWalBytes] = []] = await queryRows(backend, SETTINGS_SQL);
  return {
    node: backend.node,
    slotName,
    slots: await querySlots(backend),
    maxWalBytes: Number(maxWalBytes),
    slotSync: backend.major >= FAILOVER_SLOTS_MAJOR ? await querySyncSettings(backend) : undefined,
  };
}

async function querySlots(backend: Backend): Promise<readonly Slot[]> {
  const rows = await queryRows(
    backend,
    `SELECT slot_name, slot_type, active, temporary,
       CASE WHEN pg_catalog.pg_is_in_recovery() THEN pg_catalog.pg_last_wal_replay_lsn()
         ELSE pg_catalog.pg_current_wal_lsn() END - restart_lsn
       ${backend.major >= FAILOVER_SLOTS_MAJOR ? ", failover, synced, invalidation_reason" : ""}
     FROM pg_catalog.pg_replication_slots ORDER BY 1`,
  );
  return rows.map(([name = "", type, active, temporary, retained, failover, synced, reason]) => ({
    name,
    isPhysical: type === "physical",
    isActive: active === "t",
    isTemporary: temporary === "t",
    retainedBytes: Number(retained ?? 0),
    isFailover: failover === "t",
    isSynced: synced === "t",
    invalidationReason: reason,
  }));
}

async function querySyncSettings(backend: Backend): Promise<SlotSyncSettings> {
  const [row = []] = await queryRows(backend, SYNC_SETTINGS_SQL);
  const [enabled, feedback, walLevel, standbySlots = "", conninfo] = row;
  return {
    isEnabled: enabled === "on",
    hasFeedback: feedback === "on",
    hasLogicalWal: walLevel === "logical",
    lacksDbname: conninfo !== undefined && !parseConninfo(conninfo)?.get("dbname"),
    standbySlots: parseSlotNames(standbySlots),
  };
}

/** Whether `lsn` precedes the server's oldest WAL segment. */
export async function hasRemovedWal(backend: Backend, lsn: string): Promise<boolean> {
  const [[isRemoved] = []] = await queryRows(
    backend,
    `SELECT ${literal(lsn)}::pg_catalog.pg_lsn - '0/0'::pg_catalog.pg_lsn < min(
       ('x' || substr(name, 9, 8))::bit(32)::bigint::numeric * 4294967296
       + ('x' || substr(name, 17, 8))::bit(32)::bigint
         * pg_catalog.pg_size_bytes(pg_catalog.current_setting('wal_segment_size')))
     FROM pg_catalog.pg_ls_waldir() WHERE name ~ '^[0-9A-F]{24}$'`,
  );
  return isRemoved === "t";
}

export const setStandbySlots = (backend: Backend, names: readonly string[]): Promise<void> =>
  alterSystem(backend, "synchronized_standby_slots", names.join(", "));

/** Resolves to false if the list is already empty, or the server is a primary. */
export async function clearStandbySlots(backend: Backend): Promise<boolean> {
  const listed = await queryRows(
    backend,
    `SELECT 1 WHERE pg_catalog.pg_is_in_recovery()
       AND pg_catalog.current_setting('synchronized_standby_slots', true) <> ''`,
  );
  if (listed.length > 0) await setStandbySlots(backend, []);
  return listed.length > 0;
}

/** Resolves to false if the server was promoted or the slot has changed since it was observed. */
export async function dropSupersededSlot(backend: Backend, name: string): Promise<boolean> {
  const dropped = await queryRows(
    backend,
    `SELECT pg_catalog.pg_drop_replication_slot(slot_name) FROM pg_catalog.pg_replication_slots
     WHERE slot_name = ${literal(name)} AND failover AND NOT synced AND NOT active
       AND pg_catalog.pg_is_in_recovery()`,
  );
  return dropped.length > 0;
}
