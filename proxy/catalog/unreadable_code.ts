/**
 * Finds the statements that may run code that a user may not read. It relies on pg_depend, which every
 * user of a shared pool can read, and which lists the objects of the other catalogs.
 */

import { isCustomName } from "../../core/base/setting_names.ts";
import type { MissingPrivileges } from "../../core/reports/isolation/catalog_privileges.ts";
import { extensionOf, FIRST_USER_OID, nameKey, nameOfObject, rowsOf } from "./catalog_filters.ts";
import { type CatalogRead, queryJson } from "./catalog_read.ts";
import { SETTINGS_MAX, type SettingName } from "./code_properties.ts";
import { readPermittedCode } from "./code_version.ts";
import { isTableFree } from "./trusted_functions.ts";

/** What may run an object's code. A write also runs what a read does. */
type RunBy = "read" | "write" | "any_statement";

export type UnreadableCode = {
  readonly runBy: ReadonlySet<RunBy>;
  /** The `nameKey`s of the functions that may be or reach such code. */
  readonly functions: ReadonlySet<string>;
};

export const allUnreadable: UnreadableCode = {
  runBy: new Set(["any_statement"]),
  functions: new Set(),
};

const regclasses = (catalogs: readonly string[]): string =>
  `ANY ('{${catalogs.join(",")}}'::regclass[])`;

/** The catalogs with parse trees, each with a condition on pg_depend that selects the objects that may have one. */
const treeCatalogs = Object.entries({
  ...{ pg_rewrite: "true", pg_policy: "true", pg_attrdef: "true", pg_constraint: "true" },
  pg_trigger: "deptype = 'a'", // not those of foreign keys
  pg_type: "refclassid = 'pg_namespace'::regclass", // not row types and arrays
});

const runBy = `CASE WHEN classid = ${regclasses(["pg_rewrite", "pg_policy"])} THEN 'read'
  WHEN classid = ${regclasses(["pg_operator", "pg_cast"])} OR classid = 'pg_constraint'::regclass AND EXISTS (
    SELECT FROM pg_depend WHERE classid = d.classid AND objid = d.objid AND refclassid = 'pg_type'::regclass AND deptype = 'a')
  THEN 'any_statement' ELSE 'write' END`;

/** Otherwise the operators or views of any extension would pin all clients. A view owns its rule. */
const isOfExtension = `EXISTS (SELECT FROM pg_depend AS own WHERE own.classid = d.classid AND own.objid = d.objid
  AND (own.deptype = 'e' OR own.deptype = 'i' AND EXISTS (SELECT FROM pg_depend
    WHERE classid = own.refclassid AND objid = own.refobjid AND deptype = 'e')))`;

function unreadableSql(denied: readonly string[]): string {
  const hasTree = treeCatalogs
    .filter(([name]) => denied.includes(name))
    .map(([name, condition]) => `classid = '${name}'::regclass AND ${condition}`);
  const callers = [...treeCatalogs.map(([name]) => name), "pg_operator", "pg_cast"];
  const isCall = `refclassid = 'pg_proc'::regclass AND classid = ${regclasses(callers)} AND ${denied.includes("pg_proc")}`;
  const matching = (condition: string) =>
    `pg_depend AS d WHERE objid >= ${FIRST_USER_OID} AND (${condition}) AND NOT ${isOfExtension}`;
  return `SELECT json_build_object(
    'unreadableTrees', ARRAY(SELECT DISTINCT ${runBy} FROM ${matching(hasTree.join(" OR ") || "false")}),
    'calls', ${rowsOf(`${runBy}, refobjid::int8`, matching(isCall))},
    'functions', ${rowsOf(
      `id::int8, ${nameOfObject("pg_proc", "id", 2)}, ${extensionOf("pg_proc", "id")}`,
      `(SELECT DISTINCT objid FROM pg_depend
        WHERE classid = 'pg_proc'::regclass AND objid >= ${FIRST_USER_OID}) AS functions (id)`,
    )})`;
}

type UnreadableJson = {
  readonly unreadableTrees: readonly RunBy[];
  readonly calls: readonly (readonly [RunBy, oid: number])[];
  /** The name is null after a concurrent DROP. */
  readonly functions: readonly (readonly [number, name: string | null, extension: string | null])[];
};

/** Replaces the check for changes. `settings` are those of the readable code. */
export function* readWithout(
  missing: MissingPrivileges,
): CatalogRead<{ readonly settings: readonly SettingName[]; readonly unreadable: UnreadableCode }> {
  const { ofSources, ofTrees } = yield* readPermittedCode(missing);
  const settings = [...ofSources.settings, ...ofTrees.settings];
  // Without a model, it is unknown which statements reach the code that creates untracked state.
  if (ofTrees.hasUntrackedState || new Set(settings.filter(isCustomName)).size > SETTINGS_MAX)
    return { settings, unreadable: allUnreadable };
  const denied = [...missing.objects, ...(ofSources.hasUntrackedState ? ["pg_proc"] : [])];
  return { settings, unreadable: yield* readUnreadable(denied) };
}

function* readUnreadable(denied: readonly string[]): CatalogRead<UnreadableCode> {
  const json = yield* queryJson<UnreadableJson>(unreadableSql(denied));
  const names = new Map<number, string>();
  for (const [oid, name, extension] of json.functions)
    if (name !== null && !isTableFree(name, extension)) names.set(oid, nameKey(name));
  const calls = json.calls.filter(([, oid]) => names.has(oid)).map(([runBy]) => runBy);
  const runBy = new Set([...json.unreadableTrees, ...calls]);
  const affectsFunctions = runBy.size > 0 || denied.includes("pg_proc");
  return { runBy, functions: new Set(affectsFunctions ? names.values() : []) };
}
