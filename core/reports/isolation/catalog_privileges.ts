/** The privileges that pgpool needs to read stored code, and what the log and `pgpool doctor` say if one is missing. */
import { printableLine } from "../../base/printable.ts";
import { quoteName } from "../../sql/syntax/quoting.ts";

/** The catalogs that describe relations, and the others that the model needs. */
export const relationCatalogs = [
  "pg_class",
  "pg_namespace",
  "pg_depend",
  "pg_rewrite",
  "pg_inherits",
];
export const codeCatalogs = "attrdef cast constraint operator policy proc trigger type"
  .split(" ")
  .map((name) => `pg_${name}`);

const modelObjects = [
  ...relationCatalogs,
  ...codeCatalogs,
  "pg_get_function_identity_arguments(oid)",
  "pg_identify_object_as_address(oid, oid, integer)",
  "txid_current_snapshot()",
];

/** All users share the version of the catalogs, so it includes this one only if PUBLIC may read it. */
const ENUM_LABELS = "pg_enum";

const features: readonly (readonly [objects: readonly string[], consequence: string])[] = [
  [
    modelObjects,
    "In transaction pooling, each statement that uses a table or function is followed by a query for session state, and a client that may have run unreadable code is pinned.",
  ],
  [
    "attribute collation enum extension language ts_config ts_config_map ts_dict"
      .split(" ")
      .map((name) => `pg_${name}`),
    "Pooled connections can keep old types and plans after a migration.",
  ],
  [["pg_get_functiondef(oid)"], "Views and function calls are not load balanced."],
  [
    [ENUM_LABELS],
    "auto_prepare may skip statements, and changes of enum labels that bypass pgpool are not detected.",
  ],
];

const isFunction = (object: string): boolean => object.endsWith(")");

/** NULL for an object that the server lacks. */
function isGranted(object: string, role: string): string {
  const grantee = object === ENUM_LABELS ? "'public'" : role;
  return isFunction(object)
    ? `has_function_privilege(${grantee}, to_regprocedure('pg_catalog.${object}'), 'EXECUTE')`
    : `has_table_privilege(${grantee}, to_regclass('pg_catalog.${object}'), 'SELECT')`;
}

export type MissingPrivileges = {
  readonly role: string;
  /** The names of catalogs, and the signatures of functions. */
  readonly objects: readonly string[];
};

/** An SQL expression: `MissingPrivileges` as JSON. `role` is an SQL expression too. */
export function missingPrivilegesSql(role: string): string {
  const missing = [...new Set(features.flatMap(([objects]) => objects))].map(
    (object) => `CASE WHEN NOT ${isGranted(object, role)} THEN '${object}' END`,
  );
  return `json_build_object('role', ${role}, 'objects', array_remove(ARRAY[${missing.join(", ")}], NULL))`;
}

export const preventsScan = ({ objects }: MissingPrivileges): boolean =>
  objects.some((object) => modelObjects.includes(object));

export const lacksEnumLabels = ({ objects }: MissingPrivileges): boolean =>
  objects.includes(ENUM_LABELS);

export function describeMissing(
  { role, objects }: MissingPrivileges,
  database: string,
): { readonly message: string; readonly detail: string; readonly hint: string } {
  const clauseOf = (object: string) =>
    isFunction(object) ? "EXECUTE ON FUNCTION" : "SELECT ON TABLE";
  const granteeOf = (object: string) => (object === ENUM_LABELS ? "PUBLIC" : quoteName(role));
  const grants = objects.map(
    (object) => `GRANT ${clauseOf(object)} pg_catalog.${object} TO ${granteeOf(object)};`,
  );
  const affected = features.filter(([needed]) => needed.some((each) => objects.includes(each)));
  return {
    message: printableLine(
      `user "${role}" lacks privileges on ${objects.join(", ")} in database "${database}"`,
    ),
    detail: affected.map(([, consequence]) => consequence).join(" "),
    hint: printableLine(`Run in that database as a superuser: ${grants.join(" ")}`),
  };
}
