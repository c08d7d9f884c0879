/** The catalog queries of the plan check. They run with pg_catalog first in search_path. */
import type { TypedColumn } from "../../core/sql/analysis/embedded_types.ts";
import { exactAccessMethods, type InexactIndex } from "../../core/sql/analysis/exact_plans.ts";
import type { IndexFacts } from "../../core/sql/analysis/plan_choices.ts";
import { namesInIndex } from "../../core/sql/analysis/plan_conditions.ts";
import { type ColumnType, limitedTypes } from "../../core/sql/analysis/value_limits.ts";
import type { RelationName } from "../../core/sql/syntax/parse_tree.ts";
import { FIRST_USER_OID } from "../catalog/catalog_filters.ts";

/** $1 is a JSON array of keys. Each row has one of them, and its value as JSON. */
export type FactsQuery<Value> = {
  readonly lifetimeMs: number;
  readonly sql: string;
  parse(json: string): Value;
};

const KEYS = "json_array_elements_text($1::json) AS keys (key)";

/** The key of a table, or of one of its columns. */
export const keyOfTable = ({ schema, name }: RelationName, ...column: string[]): string =>
  JSON.stringify([schema, name, ...column]);

/** OFFSET 0 forces an index lookup per key. */
const TABLES = `${KEYS}, LATERAL (
  SELECT oid, relpages, reltoastrelid FROM pg_class
  WHERE relname = (key::json ->> 1)::name
    AND relnamespace = (SELECT oid FROM pg_namespace WHERE nspname = (key::json ->> 0)::name)
  OFFSET 0) c`;

/** Includes TOAST and uncommitted rows. Omits locked tables, for which pg_relation_size() would wait. */
export const TABLE_SIZES_SQL = `
  SELECT key, (pg_relation_size(c.oid) + coalesce(pg_relation_size(nullif(reltoastrelid, 0)), 0)) / 8192, relpages
  FROM ${TABLES}
  WHERE c.oid <> ALL (ARRAY(
    SELECT relation FROM pg_locks
    WHERE mode = 'AccessExclusiveLock' AND locktype = 'relation'
      AND database = (SELECT oid FROM pg_database WHERE datname = current_database())))`;

export const tableIndexes: FactsQuery<readonly IndexFacts[]> = {
  lifetimeMs: 10_000,
  sql: `
    SELECT key, to_json(ARRAY(
      SELECT json_build_object(
        'name', (SELECT relname FROM pg_class WHERE oid = indexrelid),
        'uniqueKeys', CASE WHEN indisunique THEN indnkeyatts ELSE 0 END,
        'definition', pg_get_indexdef(indexrelid))
      FROM pg_index WHERE indrelid = c.oid AND indisvalid))
    FROM ${TABLES}`,
  parse(json) {
    const indexes: readonly (IndexFacts & { definition: string })[] = JSON.parse(json);
    return indexes.map(({ name, uniqueKeys, definition }) => {
      return { name, uniqueKeys, names: namesInIndex(definition) };
    });
  },
};

const EXACT_METHODS = Object.values(exactAccessMethods).join();

/** Includes invalid indexes, which may be about to become valid. */
export const inexactIndexes: FactsQuery<readonly InexactIndex[]> = {
  lifetimeMs: 10_000,
  sql: `
    SELECT key, to_json(ARRAY(
      SELECT json_build_object('name', relname, 'isOrderingOnly',
        (SELECT bool_and(amoppurpose = 'o') FROM pg_amop WHERE amopmethod = relam) IS TRUE)
      FROM pg_index, LATERAL (SELECT relname, relam FROM pg_class WHERE oid = indexrelid OFFSET 0) i
      WHERE indrelid = c.oid AND relam NOT IN (${EXACT_METHODS})))
    FROM ${TABLES}`,
  parse: JSON.parse,
};

/**
 * The names of the operators that an inexact index could serve, even if none exists yet. B-tree
 * comparisons are omitted, since nearly all statements have one. The key is ignored.
 */
export const inexactOperators: FactsQuery<readonly string[]> = {
  lifetimeMs: 10_000,
  sql: `
    SELECT key, to_json(ARRAY(
      SELECT DISTINCT (SELECT oprname FROM pg_operator WHERE oid = member.amopopr)
      FROM pg_amop member
      WHERE amopmethod NOT IN (${EXACT_METHODS}) AND NOT EXISTS (
        SELECT FROM pg_amop WHERE amopopr = member.amopopr AND amopmethod = ${exactAccessMethods.btree})))
    FROM ${KEYS}`,
  parse: JSON.parse,
};

/** The most common value of a column, alone and as an array. Null if pg_stats shows none. */
export const commonValues: FactsQuery<{ readonly value: string; readonly array: string } | null> = {
  lifetimeMs: 10_000,
  sql: `
    SELECT key, coalesce((
      SELECT json_build_object('value', common[1], 'array', common[1:1]::text)
      FROM pg_stats, CAST(most_common_vals::text AS text[]) AS common
      WHERE schemaname = (key::json ->> 0)::name AND tablename = (key::json ->> 1)::name
        AND attname = (key::json ->> 2)::name AND NOT inherited AND common[1] IS NOT NULL), 'null')
    FROM ${KEYS}`,
  parse: JSON.parse,
};

/** A type's name for a cast. The key is its OID. */
export const typeNames: FactsQuery<string> = {
  lifetimeMs: 60_000,
  sql: `SELECT key, to_json(format_type(key::oid, -1)) FROM ${KEYS}`,
  parse: JSON.parse,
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
