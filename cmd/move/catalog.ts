/** SQL fragments that the catalog queries of `pgpool move` share. */

export const IN_THIS_DATABASE = "(SELECT oid FROM pg_database WHERE datname = current_database())";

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
