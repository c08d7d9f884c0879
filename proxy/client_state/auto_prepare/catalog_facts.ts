/** The catalog queries of the plan check. They run with pg_catalog first in search_path. */
import type { TypedColumn } from "../../../core/sql/analysis/embedded_types.ts";
import { normalizeKey } from "../../../core/sql/analysis/plan_conditions.ts";
import type { TableFacts } from "../../../core/sql/analysis/plan_scans.ts";

/** $1 is a JSON array of keys. Each row has one of them, and its value as JSON. */
export type FactsQuery<Value> = {
  readonly lifetimeMs: number;
  sql(serverMajor: number): string;
  parse(json: string): Value;
};

export const FIRST_USER_OID = 16384;
const KEYS = "json_array_elements_text($1::json) AS keys (key)";

/** The key is a JSON array of the schema and the name. OFFSET 0 forces an index lookup per key. */
export const tableFacts: FactsQuery<TableFacts> = {
  lifetimeMs: 2000,
  sql: () => `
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

/** A property of the views, rules, policies or defaults that a relation reaches. */
export type CodeFinding = {
  /** It applies only to statements that evaluate column defaults. */
  readonly isInDefault: boolean;
  /**
   * The planner may evaluate or inline a `foldable_function`. `trigger` includes foreign keys and
   * partitions, which may lead to the triggers of other tables.
   */
  readonly kind: "foldable_function" | "user_function" | "current_query" | "limit" | "trigger";
};

const CURRENT_QUERY_OID = 817;
const catalog = (name: string): string => `'${name}'::regclass`;

/**
 * The key is the relation's OID. pg_depend has no entries for built-in functions, so stored
 * expression trees are searched as text, which also takes no locks.
 */
export const codeFindings: FactsQuery<readonly CodeFinding[]> = {
  lifetimeMs: 10_000,
  sql: () => `
    SELECT key, to_json(ARRAY(
      WITH RECURSIVE reached (class, id, in_default, tree) AS (
        SELECT ${catalog("pg_class")}::oid, key::oid, false, '' COLLATE "C"
        UNION
        SELECT next.* FROM reached, LATERAL (
          SELECT tableoid, oid, false, ev_action::text FROM pg_rewrite
          WHERE class = ${catalog("pg_class")} AND ev_class = id
            AND (SELECT relkind <> 'm' FROM pg_class WHERE oid = id)
          UNION ALL
          SELECT tableoid, oid, false, concat(polqual, polwithcheck) FROM pg_policy
          WHERE class = ${catalog("pg_class")} AND polrelid = id
            AND (SELECT relrowsecurity FROM pg_class WHERE oid = id)
          UNION ALL
          SELECT tableoid, oid, true, adbin::text FROM pg_attrdef
          WHERE class = ${catalog("pg_class")} AND adrelid = id
            AND (SELECT attgenerated = '' FROM pg_attribute WHERE attrelid = id AND attnum = adnum)
          UNION ALL
          SELECT ${catalog("pg_type")}::oid, atttypid, true,
            (SELECT typdefaultbin::text FROM pg_type WHERE oid = atttypid)
          FROM pg_attribute
          WHERE class = ${catalog("pg_class")} AND attrelid = id AND atttypid >= ${FIRST_USER_OID}
          UNION ALL
          SELECT refclassid, refobjid, in_default, '' FROM pg_depend
          WHERE classid = class AND objid = id
            AND (tree <> '' OR class = ${catalog("pg_operator")})
            AND (refclassid IN (${catalog("pg_proc")}, ${catalog("pg_operator")})
              OR refclassid = ${catalog("pg_class")} AND NOT in_default)
        ) next)
      SELECT json_build_object('kind', kind, 'isInDefault', in_default)
      FROM reached, unnest(ARRAY[
        CASE WHEN tree LIKE '%:funcid ${CURRENT_QUERY_OID} %' THEN 'current_query' END,
        CASE WHEN tree LIKE '%:limitCount {%' OR tree LIKE '%:limitOffset {%' THEN 'limit' END,
        CASE class
          WHEN ${catalog("pg_class")} THEN (
            SELECT 'trigger' FROM pg_class WHERE oid = id AND (relhastriggers OR relhassubclass))
          WHEN ${catalog("pg_proc")} THEN (
            SELECT CASE
              WHEN provolatile = 'i' OR lanname = 'sql' AND NOT prosecdef AND proconfig IS NULL
              THEN 'foldable_function' ELSE 'user_function' END
            FROM pg_proc p JOIN pg_language l ON l.oid = prolang
            WHERE p.oid = id AND id >= ${FIRST_USER_OID} AND lanname NOT IN ('c', 'internal'))
        END]) kind
      WHERE kind IS NOT NULL))
    FROM ${KEYS}`,
  parse: JSON.parse,
};

/** The key is the relation's OID. */
export const typedColumns: FactsQuery<readonly TypedColumn[]> = {
  lifetimeMs: 10_000,
  sql: () => `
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

export const INTERVAL_OIDS: readonly number[] = [1186, 1187];

/** Whether a type is based on interval, through domains and arrays. The key is its OID. */
export const intervalTypes: FactsQuery<boolean> = {
  lifetimeMs: 60_000,
  sql: () => `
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

/** Whether any user function may read the text of the query. Reads all of them; the key is ignored. */
export const currentQueryUse: FactsQuery<boolean> = {
  lifetimeMs: 60_000,
  sql: (serverMajor) => `
    SELECT key, to_json(EXISTS (
      SELECT FROM pg_proc
      WHERE oid >= ${FIRST_USER_OID} AND (prosrc ~* 'current_query|pg_stat_activity'
        ${serverMajor < 14 ? "" : `OR prosqlbody::text LIKE '%:funcid ${CURRENT_QUERY_OID} %'`})))
    FROM ${KEYS}`,
  parse: JSON.parse,
};
