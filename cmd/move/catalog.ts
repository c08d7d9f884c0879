/** SQL fragments that the catalog queries of `pgpool move` share. */

export const IN_THIS_DATABASE = "(SELECT oid FROM pg_database WHERE datname = current_database())";

/** Makes both clusters print constants, names and rows alike. */
export const OUTPUT_SETTINGS = {
  // Compiling a catalog query would prolong the pause.
  jit: "off",
  TimeZone: "UTC",
  DateStyle: "ISO",
  IntervalStyle: "postgres",
  extra_float_digits: "3",
  bytea_output: "hex",
  lc_monetary: "C",
  quote_all_identifiers: "off",
  standard_conforming_strings: "on",
};

export const SET_OUTPUT_FORMAT = Object.entries(OUTPUT_SETTINGS)
  .map(([name, value]) => `SET ${name} = '${value}'`)
  .join(";");

/** In hexadecimal, and independent of the server encoding. */
export const sha256 = (text: string): string => `encode(sha256(convert_to(${text},
  CASE getdatabaseencoding() WHEN 'SQL_ASCII' THEN 'SQL_ASCII' ELSE 'UTF8' END)), 'hex')`;

/** Such as `view public.v`. Quoting and the qualification of built-in types vary by version. */
export const OBJECT_NAME = `type || ' ' || replace(replace(identity, '"', ''), 'pg_catalog.', '')`;

/**
 * FROM and WHERE clauses with the columns `class` and `id`. Omits members of extensions, and objects that
 * PostgreSQL creates for others, which vary by version. `withTables` includes identity sequences.
 */
export const userObjects = ({ withTables }: { readonly withTables: boolean }): string => `(
    SELECT tableoid, oid, ${withTables} AND relkind = 'S' FROM pg_class c
      WHERE (relkind IN ('p', 'v', 'm', 'S', 'f', 'i', 'I') OR ${withTables} AND relkind = 'r')
      AND relpersistence <> 't' AND NOT EXISTS (SELECT FROM pg_index WHERE indexrelid = c.oid AND NOT indisvalid)
    UNION ALL SELECT tableoid, oid, false FROM pg_namespace
    UNION ALL SELECT tableoid, oid, false FROM pg_type WHERE typisdefined
    UNION ALL SELECT tableoid, oid, false FROM pg_proc
    UNION ALL SELECT tableoid, oid, false FROM pg_policy
    UNION ALL SELECT tableoid, oid, false FROM pg_trigger WHERE NOT tgisinternal AND tgname <> 'pgpool_move'
    UNION ALL SELECT tableoid, oid, false FROM pg_constraint WHERE contype <> 'n' AND conparentid = 0
  ) candidates (class, id, is_sequence), pg_identify_object(class, id, 0)
  WHERE (id >= 16384 OR class = 'pg_namespace'::regclass AND id = to_regnamespace('public'))
    AND identity !~ '(^| on )(pg_[^.]*|pgpool_move|information_schema)([.]|$)' AND NOT EXISTS (SELECT FROM pg_depend
      WHERE classid = class AND objid = id AND objsubid = 0
        AND (deptype IN ('e', 'P') OR deptype = 'i' AND NOT is_sequence))`;
