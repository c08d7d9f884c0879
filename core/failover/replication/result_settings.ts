/**
 * The settings that affect query results. Configuration files are not replicated, so a standby can
 * have other values than the primary. Settings that are not listed, such as memory limits, may differ.
 */

/** By name. An undefined setting has no entry. */
export type SettingValues = ReadonlyMap<string, string>;

export type SettingDifference = {
  readonly name: string;
  /** Undefined if the standby does not define it. */
  readonly value: string | undefined;
  readonly primaryValue: string | undefined;
};

const BUILT_IN = [
  "TimeZone",
  "timezone_abbreviations",
  "DateStyle",
  "IntervalStyle",
  "extra_float_digits",
  "bytea_output",
  "xmlbinary",
  "xmloption",
  "client_encoding",
  "lc_messages",
  "lc_monetary",
  "lc_numeric",
  "lc_time",
  "search_path",
  "default_text_search_config",
  "standard_conforming_strings",
  "backslash_quote",
  "array_nulls",
  "transform_null_equals",
  "quote_all_identifiers",
  "row_security",
  "lo_compat_privileges",
  "gin_fuzzy_search_limit",
];

/** With their defaults, because a server defines them only once it has loaded the library. */
const OF_EXTENSIONS: SettingValues = new Map([
  ["pg_trgm.similarity_threshold", "0.3"],
  ["pg_trgm.word_similarity_threshold", "0.6"],
  ["pg_trgm.strict_word_similarity_threshold", "0.5"],
  ["pg_bigm.similarity_limit", "0.3"],
  ["pg_bigm.enable_recheck", "on"],
  ["hnsw.ef_search", "40"],
  ["hnsw.iterative_scan", "off"],
  ["hnsw.max_scan_tuples", "20000"],
  ["hnsw.scan_mem_multiplier", "1"],
  ["ivfflat.probes", "1"],
  ["ivfflat.iterative_scan", "off"],
  ["ivfflat.max_probes", "32768"],
  ["isn.weak", "off"],
  ["plpgsql.variable_conflict", "error"],
  ["plpgsql.check_asserts", "on"],
  ["postgis.gdal_enabled_drivers", "DISABLE_ALL"],
  ["postgis.enable_outdb_rasters", "off"],
  ["orafce.nls_date_format", ""],
  ["orafce.timezone", "GMT"],
  ["anon.transparent_dynamic_masking", "off"],
]);

/** Any read may depend on these. A custom setting affects only the statements that read it. */
export const RESULT_SETTINGS: readonly string[] = [...BUILT_IN, ...OF_EXTENSIONS.keys()];

export const isResultSetting = (name: string): boolean => RESULT_SETTINGS.includes(name);

const UTC_ALIAS = /^(?:etc\/)?(?:utc|uct|gmt(?:[+-]?0)?|greenwich|universal|zulu)$/;

function canonicalLocale(value: string): string {
  const locale = value.toLowerCase().replace(/\.utf-?8/, "");
  return locale === "posix" ? "c" : locale;
}

/** Until the library is loaded, a value appears as it is spelled in the file. */
function canonicalExtensionValue(value: string): string {
  if (/^(?:on|true|yes)$/i.test(value)) return "1";
  if (/^(?:off|false|no)$/i.test(value)) return "0";
  return value === "" || Number.isNaN(Number(value)) ? value.toLowerCase() : String(Number(value));
}

/** Equal for values that give the same results. */
function canonical(name: string, values: SettingValues): string | undefined {
  const value = values.get(name) ?? OF_EXTENSIONS.get(name);
  if (value === undefined) return undefined;
  if (OF_EXTENSIONS.has(name)) return canonicalExtensionValue(value);
  switch (name) {
    case "TimeZone":
      return value.toLowerCase().replace(UTC_ALIAS, "utc");
    case "lc_messages":
      return /^(?:c$|en_|english|$)/.test(canonicalLocale(value)) ? "c" : canonicalLocale(value);
    case "lc_monetary":
    case "lc_numeric":
    case "lc_time":
      return canonicalLocale(value);
    case "search_path":
      return (
        value
          .match(/(?:"[^"]*")+|[^\s,]+/g)
          ?.map(unquote)
          .join() ?? ""
      );
    case "default_text_search_config":
      return value.replace(/^pg_catalog\./, "");
    case "extra_float_digits":
      // Since PostgreSQL 12, every positive value selects the shortest precise format.
      return Number(value) > 0 && Number(values.get(VERSION)) >= 120_000 ? "1" : value;
    default:
      return value;
  }
}

const unquote = (name: string): string =>
  name.startsWith('"') ? name.slice(1, -1) : name.toLowerCase();

const VERSION = "server_version_num";

/** What `differingSettings` needs, besides custom settings. */
export const QUERIED_SETTINGS: readonly string[] = [...RESULT_SETTINGS, VERSION];

export const differingSettings = (
  standby: SettingValues,
  primary: SettingValues,
  customNames: readonly string[],
): readonly SettingDifference[] =>
  [...new Set([...RESULT_SETTINGS, ...customNames])]
    .filter((name) => canonical(name, standby) !== canonical(name, primary))
    .map((name) => ({ name, value: standby.get(name), primaryValue: primary.get(name) }));

const SECRET_NAME = /secret|pass|key|token|salt/i;

/** Omits the values of a setting that may hold a secret. */
export function describeDifference(server: string, difference: SettingDifference): string {
  const { name, value, primaryValue } = difference;
  if (SECRET_NAME.test(name)) return `${name} on ${server} differs from the primary's`;
  const quote = (text: string | undefined) => (text === undefined ? "not set" : `"${text}"`);
  return `${name} is ${quote(value)} on ${server}, but ${quote(primaryValue)} on the primary`;
}

export const effectOfDifference = ({ name }: SettingDifference): string =>
  isResultSetting(name)
    ? "The standby gets no load-balanced reads, because their results could differ."
    : "Statements that may read this setting use the primary.";

export const DIFFERENCE_HINT = "Set the same value on both servers, and reload PostgreSQL.";
