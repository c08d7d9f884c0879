/** Derives the value of a SET from its SQL, where possible. */
import type { Constant } from "../syntax/parse_tree.ts";
import { quoteName } from "../syntax/quoting.ts";

/** SET quotes each argument of these settings as a name. */
export const identifierListSettings: ReadonlySet<string> = new Set([
  "search_path",
  "temp_tablespaces",
]);

/**
 * The equivalent set_config() value. Undefined if only the server knows it or its canonical
 * spelling matters: clients share prepared statements only if their settings are spelled
 * identically.
 */
export function assignedValue(name: string, args: readonly Constant[]): string | undefined {
  if (identifierListSettings.has(name)) {
    const names = args.flatMap((each) => (each.kind === "string" ? [each.value] : []));
    return names.length === args.length ? identifierList(names) : undefined;
  }
  return name === "role" || isParseNeutral(name) ? absoluteArgument(name, args) : undefined;
}

/** The results depend on the previous value and on search_path. */
const relativeSettings: ReadonlySet<string> = new Set(["datestyle", "default_text_search_config"]);

/** The single constant argument of a SET, unless its result depends on the session. */
export function absoluteArgument(name: string, args: readonly Constant[]): string | undefined {
  const [only] = args;
  if (args.length !== 1 || only === undefined || only.kind === "other") return undefined;
  const value = String(only.value);
  return isSafeAscii(value) && !relativeSettings.has(name) ? value : undefined;
}

/** Whether a setting cannot change what the text of a statement means. */
export const isParseNeutral = (name: string): boolean =>
  name === "application_name" || name.endsWith("_timeout") || name.includes(".");

/** Whether a value is the same with each client_encoding and each standard_conforming_strings. */
export const isSafeAscii = (value: string): boolean => !/[^ -~]|\\/.test(value);

/** The names as SET joins them. Undefined when the version of the server decides on their quotes. */
export function identifierList(names: readonly string[]): string | undefined {
  if (names.length === 0 || names.some((name) => !isSafeAscii(name) || keyWords.has(name)))
    return undefined;
  return names.map((name) => (/^[a-z_][a-z0-9_]*$/.test(name) ? name : quoteName(name))).join(", ");
}

/** The key words that PostgreSQL 18 quotes as names. Earlier versions have fewer. */
const keyWords: ReadonlySet<string> = new Set(
  `all analyse analyze and any array as asc asymmetric authorization between bigint binary bit boolean both case
  cast char character check coalesce collate collation column concurrently constraint create cross
  current_catalog current_date current_role current_schema current_time current_timestamp current_user dec
  decimal default deferrable desc distinct do else end except exists extract false fetch float for foreign
  freeze from full grant greatest group grouping having ilike in initially inner inout int integer intersect
  interval into is isnull join json json_array json_arrayagg json_exists json_object json_objectagg json_query
  json_scalar json_serialize json_table json_value lateral leading least left like limit localtime
  localtimestamp merge_action national natural nchar none normalize not notnull null nullif numeric offset on
  only or order out outer overlaps overlay placing position precision primary real references returning right
  row select session_user setof similar smallint some substring symmetric system_user table tablesample then
  time timestamp to trailing treat trim true union unique user using values varchar variadic verbose when
  where window with xmlattributes xmlconcat xmlelement xmlexists xmlforest xmlnamespaces xmlparse xmlpi
  xmlroot xmlserialize xmltable`.split(/\s+/),
);
