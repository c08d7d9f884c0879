/** The catalog queries of the plan check. They run with pg_catalog first in search_path. */
import type { TypedColumn } from "../../../core/sql/analysis/embedded_types.ts";
import { normalizeKey } from "../../../core/sql/analysis/plan_conditions.ts";
import type { TableFacts } from "../../../core/sql/analysis/plan_scans.ts";
import { type ColumnType, limitedTypes } from "../../../core/sql/analysis/value_limits.ts";
import { FIRST_USER_OID } from "../../catalog/catalog_filters.ts";

/** $1 is a JSON array of keys. Each row has one of them, and its value as JSON. */
export type FactsQuery<Value> = {
  readonly lifetimeMs: number;
  readonly sql: string;
  parse(json: string): Value;
};

const KEYS = "json_array_elements_text($1::json) AS keys (key)";

/** The key is a JSON array of the schema and the name. OFFSET 0 forces an index lookup per key. */
export const tableFacts: FactsQuery<TableFacts> = {
  lifetimeMs: 2000,
  sql: `
    SELECT key, json_build_object(
      'pages', pg_relation_size(c.oid) / current_setting('block_size')::int,
      'analyzedPages', c.relpages,
      'analyzedRows', c.reltuples,
      'indexes', ARRAY(
        SELECT json_build_object(
          'name', ic.relname,
          'method', (SELECT amname FROM pg_am WHERE oid = ic.relam),
          'isUnique', i.indisunique AND i.indisvalid,
          'isPartial', i.indpred IS NOT NULL,
          'keys', ARRAY(
            SELECT pg_get_indexdef(i.indexrelid, n, false)
            FROM generate_series(1, i.indnkeyatts) n))
        FROM pg_index i, LATERAL (
          SELECT relname, relam FROM pg_class WHERE oid = i.indexrelid OFFSET 0) ic
        WHERE i.indrelid = c.oid),
      'columns', ARRAY(
        SELECT json_build_object(
          'name', attname,
          'nullFraction', null_frac,
          'distinct', n_distinct,
          'topFrequency', coalesce(most_common_freqs[1], 0))
        FROM pg_stats
        WHERE schemaname = (key::json ->> 0)::name AND tablename = c.relname AND NOT inherited))
    FROM ${KEYS}, LATERAL (
      SELECT oid, relname, relpages, reltuples FROM pg_class
      WHERE relname = (key::json ->> 1)::name
        AND relnamespace = (SELECT oid FROM pg_namespace WHERE nspname = (key::json ->> 0)::name)
      OFFSET 0) c`,
  parse(json) {
    const table: TableFacts = JSON.parse(json);
    const indexes = table.indexes.map((each) => ({ ...each, keys: each.keys.map(normalizeKey) }));
    return { ...table, indexes };
  },
};

/** The key is the relation's OID. */
export const typedColumns: FactsQuery<readonly TypedColumn[]> = {
  lifetimeMs: 10_000,
  sql: `
    SELECT key, to_json(ARRAY(
      SELECT (
        WITH RECURSIVE base (id, kind) AS (
          SELECT oid, typtype FROM pg_type WHERE oid = atttypid
          UNION
          SELECT next.* FROM base, LATERAL (
            SELECT oid, typtype FROM pg_type WHERE oid = (
              SELECT CASE typtype WHEN 'd' THEN typbasetype ELSE typelem END
              FROM pg_type WHERE oid = id) OFFSET 0) next)
        SELECT json_build_object(
          'name', attname,
          'usesDomainDefault', NOT atthasdef AND bool_or(kind = 'd' AND id = atttypid),
          'isComposite', bool_or(kind = 'c'),
          'enumLabels', ARRAY(
            SELECT enumlabel FROM pg_enum WHERE enumtypid = ANY (ARRAY(SELECT id FROM base))))
        FROM base)
      FROM pg_attribute WHERE attrelid = key::oid AND attnum > 0 AND atttypid >= ${FIRST_USER_OID}))
    FROM ${KEYS}`,
  parse: JSON.parse,
};

/** The columns whose type may limit their values. The key is the relation's OID. */
export const limitedColumns: FactsQuery<readonly ColumnType[]> = {
  lifetimeMs: 10_000,
  sql: `
    SELECT key, to_json(ARRAY(
      SELECT json_build_object('name', attname, 'type', base::int8, 'modifier', greatest(atttypmod, typtypmod))
      FROM pg_attribute, LATERAL (
        SELECT coalesce(nullif(typbasetype, 0), oid) AS base, typtypmod
        FROM pg_type WHERE oid = atttypid OFFSET 0) t
      WHERE attrelid = key::oid AND attnum > 0 AND base IN (${Object.values(limitedTypes)})))
    FROM ${KEYS}`,
  parse: JSON.parse,
};

export const INTERVAL_OIDS: readonly number[] = [1186, 1187];

/** Whether a type is based on interval, through domains and arrays. The key is its OID. */
export const intervalTypes: FactsQuery<boolean> = {
  lifetimeMs: 60_000,
  sql: `
    SELECT key, to_json(EXISTS (
      WITH RECURSIVE base (id) AS (
        SELECT key::oid
        UNION
        SELECT (SELECT CASE typtype WHEN 'd' THEN typbasetype ELSE typelem END
          FROM pg_type WHERE oid = id)
        FROM base)
      SELECT FROM base WHERE id IN (${INTERVAL_OIDS})))
    FROM ${KEYS}`,
  parse: JSON.parse,
};
