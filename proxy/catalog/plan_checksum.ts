/**
 * Detects DDL that may outdate a cached plan. PostgreSQL does not invalidate a plan for the types,
 * enum labels, collations and record fields that it embeds, nor when one object hides another.
 * Dynamic SQL and polymorphic arguments can reach any of them, so every change counts.
 */
import { checksumOf, isPermanentSchema, isUserObject } from "./catalog_filters.ts";

export type Checksum = readonly [count: number, sum: number | null];

export const isPlpgsql = `${isUserObject} AND ${isPermanentSchema("pronamespace")}
  AND prolang = (SELECT oid FROM pg_language WHERE lanname = 'plpgsql')`;

export type PlanChecksum = {
  /** Equal unless plans must be discarded. */
  readonly value: string;
  /** Whether there is anything user-defined that a plan could embed. */
  readonly hasObjects: boolean;
  /** About the number of catalog rows that a read visits. */
  readonly size: number;
};

const objects = [
  // Array and row types change with their element types and columns.
  `pg_type WHERE ${isUserObject} AND typrelid = 0 AND typelem = 0 AND ${isPermanentSchema("typnamespace")}`,
  `pg_enum WHERE (SELECT ${isPermanentSchema("typnamespace")} FROM pg_type WHERE oid = enumtypid)`,
  `pg_cast WHERE ${isUserObject}`,
  `pg_collation WHERE ${isUserObject}`,
  `pg_ts_config WHERE ${isUserObject}`,
  `pg_ts_dict WHERE ${isUserObject}`,
];

/**
 * Only the plans of functions keep column types. A partition has those of its parent. The xmin of
 * pg_class would also change with TRUNCATE. OFFSET forces index lookups, as statistics are often stale.
 */
const columns = `(SELECT ARRAY[count(*), sum(version::text::int8 + name)]
  FROM (SELECT oid, hashtext(concat(relname, relnamespace)) FROM pg_class WHERE ${isUserObject}
      AND relkind IN ('r', 'p', 'v', 'm', 'f', 'c') AND relpersistence <> 't' AND NOT relispartition
      OFFSET 0) AS c (id, name),
    LATERAL (SELECT pg_attribute.xmin FROM pg_attribute WHERE attrelid = id AND attnum > 0 OFFSET 0) AS a (version)
  WHERE EXISTS (SELECT FROM pg_proc WHERE ${isPlpgsql}))`;

const TYPE_ROW_BYTES = 200;

/** An SQL expression: `PlanJson`. The mappings of built-in configurations can be altered too. */
export const planChecksumSql = `json_build_object(
  'objects', ARRAY[${[...objects.map((from) => checksumOf(from)), columns].join(", ")}],
  'mappings', ${checksumOf("pg_ts_config_map")},
  'typeCount', pg_relation_size('pg_type') / ${TYPE_ROW_BYTES})`;

export type PlanJson = {
  readonly objects: readonly Checksum[];
  readonly mappings: Checksum;
  readonly typeCount: number;
};

export function planChecksumOf(json: PlanJson, functions: Checksum): PlanChecksum {
  const checksums = [functions, ...json.objects];
  const count = checksums.reduce((sum, [count]) => sum + count, 0);
  return {
    value: [...checksums, json.mappings].join(),
    hasObjects: count > 0,
    size: count + json.typeCount,
  };
}
