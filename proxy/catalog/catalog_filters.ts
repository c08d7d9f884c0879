/** SQL fragments for the queries that read the catalogs. They rely on the search_path of catalog_read.ts. */
import { codeCatalogs } from "../../core/reports/isolation/catalog_privileges.ts";

/** The OIDs of the objects that initdb creates end below this. */
export const FIRST_USER_OID = 16384;
export const isUserObject = `oid >= ${FIRST_USER_OID}`;

export const isPermanentSchema = (oid: string): string =>
  `${oid} NOT IN (SELECT oid FROM pg_namespace WHERE nspname ~ '^pg_temp_')`;

/** True for 0, which stands for no relation. */
export const isPermanentRelation = (oid: string): string =>
  `(SELECT relpersistence FROM pg_class WHERE pg_class.oid = ${oid}) IS DISTINCT FROM 't'`;

/** Needs no privilege on the catalog. In a qualified name, `part` 1 is the schema. */
export const nameOfObject = (catalog: string, oid: string, part = 1): string =>
  `(pg_identify_object_as_address('${catalog}'::regclass, ${oid}, 0)).object_names[${part}]`;

const membership = (catalog: string, oid: string): string =>
  `FROM pg_depend WHERE classid = '${catalog}'::regclass AND objid = ${oid} AND deptype = 'e' LIMIT 1`;

/** The name of the extension that owns the object, or NULL. */
export const extensionOf = (catalog: string, oid: string): string =>
  `(SELECT ${nameOfObject("pg_extension", "refobjid")} ${membership(catalog, oid)})`;

export const isInNoExtension = (catalog: string, oid: string): string =>
  `(SELECT refobjid ${membership(catalog, oid)}) IS NULL`;

/** Most user-defined types are enums, which run no code unless they have a cast or an operator. */
const plainEnums = `SELECT oid FROM pg_type WHERE typtype = 'e'
  EXCEPT SELECT unnest(ARRAY[castsource, casttarget]) FROM pg_cast WHERE castfunc <> 0 AND ${isUserObject}
  EXCEPT SELECT unnest(ARRAY[oprleft, oprright]) FROM pg_operator WHERE ${isUserObject}`;

/** A FROM item: the rows of pg_depend for objects of these catalogs that use a type that may run code. */
export const typeDependencies = (...catalogs: readonly string[]): string =>
  `(SELECT pg_depend.xmin, classid, objid, refobjid FROM pg_depend
    WHERE refclassid = 'pg_type'::regclass AND refobjid >= ${FIRST_USER_OID} AND deptype = 'n'
      AND classid IN (${catalogs.map((name) => `'${name}'::regclass`).join(", ")})
      AND refobjid NOT IN (${plainEnums}) OFFSET 0) AS type_dependencies`;

/** The count and the sum of xmin of the rows of `from`. Its first word must name them, unless `row` does. */
export const checksumOf = (from: string, row = from.split(" ")[0]): string =>
  `(SELECT ARRAY[count(*), sum(${row}.xmin::text::int8)] FROM ${from})`;

/** A JSON array with an array for each row. */
export const rowsOf = (columns: string, from: string): string =>
  `ARRAY(SELECT json_build_array(${columns}) FROM ${from})`;

/**
 * Names that are not ASCII share the key "", since a statement may spell them in another encoding.
 * PostgreSQL truncates names at 63 bytes.
 */
export const nameKey = (name: string): string =>
  /^[ -~]+$/.test(name.slice(0, 63)) ? name.slice(0, 63) : "";

/** Precedes each query of a user who may read only `relationCatalogs`, and hides the others. */
export const withoutCode = `WITH ${codeCatalogs
  .map(
    (name) =>
      `${name} AS (SELECT (NULL::pg_catalog.${name}).*, 0::oid AS tableoid, '0'::xid AS xmin WHERE false)`,
  )
  .join(", ")} `;
