/** The model server's responses to internal queries. */

import {
  primaryPositionSql,
  replayPositionSql,
} from "../../../core/failover/servers/fence_positions.ts";
import { accessCodes } from "../../../proxy/catalog/lookups/catalog_access.ts";
import { catalogValue } from "../../proxy/catalog/fake_catalogs.ts";

const column =
  /\(SELECT pg_catalog\.json_agg\(.*?"char"\[\]\)\)|CASE WHEN .*? END|'='|'-'|pg_catalog\.concat\(pg_catalog\.current_setting.*?read_only'\)\)|\(SELECT pg_catalog\.concat\(pg_catalog\.pg_client_encoding|pg_catalog\.pg_last_wal_replay_lsn|string_agg\(a\.pid.*?int4\[\]/gs;

/** One row, with a column for each question in the text. */
export function catalogRow(sql: string, settings: ReadonlyMap<string, string>): readonly string[] {
  if (sql.startsWith("SELECT pg_catalog.has_table_privilege('public'")) return ["t"];
  if (sql.startsWith("SELECT pg_catalog.bool_and(k.contype")) return ["f"]; // no key is deferrable
  if (sql === primaryPositionSql) return ["0/10", "1", "7", "0/10"];
  if (sql === replayPositionSql) return ["0/10", "1", "7"];
  const ofModel = catalogValue(sql);
  if (ofModel !== undefined) return [ofModel];
  if (sql.includes("saved_")) return [""]; // the search_path around such a query
  const columns = sql.match(column) ?? [];
  return columns.map((column) => {
    if (column.includes("has_function_privilege('public'")) return accessCodes.all;
    if (column.includes("currtid2")) return ""; // no table has changed since the snapshot
    if (column.includes("json_agg")) return "[]"; // the columns of a table: it has none
    if (column.includes("wal")) return "0/10 1"; // no standby lags
    if (column.includes("current_setting")) return settings.get("transaction_isolation") ?? "";
    if (column.includes("pg_client_encoding")) return "UTF8 settings";
    const processes = /\(a\.pid.*'\{(.*)\}'/.exec(column)?.[1];
    if (processes !== undefined) return processes; // all are still there
    if (column === "'='") return "=";
    if (column.endsWith("ELSE 'n' END")) return "n";
    if (/relpersistence \S+ 't'|pg_my_temp_schema/.test(column)) return "-";
    return "e";
  });
}
