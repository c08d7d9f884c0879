/**
 * Extracts custom setting names such as `app.tenant` from function source, since neither
 * pg_settings nor the client's SQL shows them.
 */
import { settingName } from "../../../core/sql/analysis/tree_scan.ts";
import { EQUALS } from "../../cache/catalog_names.ts";
import { literal } from "../settings/session_settings.ts";
import { isUserFunction } from "./source_patterns.ts";

const NAMES_MAX = 200;

const part = "[a-z_][a-z0-9_$]*";
const customName = new RegExp(String.raw`^${part}(?:\.${part})+$`);
/** Quotes are doubled inside a string literal. Captures the name, whose parts may be quoted. */
const assignment = String.raw`(?:\mset_config\s*\(\s*E?'+|\mset\s+(?:session\s+)?)("?${part}(?:"?\."?${part})+)`;

/** An SQL expression: the space-separated names. Scans all source, which may take a second. */
export const namesInFunctionsSql = `(SELECT pg_catalog.string_agg(name, ' ') FROM (
  SELECT DISTINCT found[1] AS name
  FROM pg_catalog.pg_proc AS function, pg_catalog.regexp_matches(prosrc, ${literal(assignment)}, 'gi') AS found
  WHERE ${isUserFunction} ORDER BY name LIMIT ${NAMES_MAX}) AS names)`;

/** Parses the result of `namesInFunctionsSql` and adds the custom names from `inTrees`. */
export function parseNames(
  column: string | undefined,
  inTrees: readonly string[],
): readonly string[] {
  const inSource = (column ?? "").replaceAll('"', "").split(" ");
  const names = new Set([...inSource, ...inTrees].map(settingName));
  return [...names].filter((name) => customName.test(name)).slice(0, NAMES_MAX);
}

/**
 * An SQL expression: an object with those of the settings that differ from what a RESET would give. `listed` is a
 * relation like pg_settings, whose settings are left out. The expression resets the others until the query ends.
 */
export const changedSql = (names: readonly string[], listed: string): string => `(
  SELECT pg_catalog.json_object_agg(name, value)
  FROM (SELECT name, pg_catalog.current_setting(name, true) AS value
    FROM pg_catalog.unnest(ARRAY[${names.map(literal).join(", ")}]) AS name OFFSET 0) AS suspected
  WHERE CASE WHEN value IS NULL OR value ${EQUALS} '' THEN false
    WHEN name ${EQUALS} ANY (SELECT pg_catalog.lower(name COLLATE pg_catalog."C") FROM ${listed}) THEN false
    ELSE value OPERATOR(pg_catalog.<>) pg_catalog.set_config(name, NULL, true) END)`;
