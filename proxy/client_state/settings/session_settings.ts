/**
 * Session settings. A pooled connection receives only the differences from the previous client, in
 * one query string.
 */
import { identifierList, isParseNeutral } from "../../../core/sql/analysis/set_values.ts";
import { encodeText } from "../../../core/wire/text.ts";

/** Non-default values by lowercase name. */
export type SessionSettings = {
  /** Equal for equal settings. */
  readonly key: string;
  readonly values: ReadonlyMap<string, string>;
  parseKey?: string;
  hasCustom?: boolean;
};

export const noSettings: SessionSettings = { key: "", values: new Map() };

/** Settings are interned, so equal ones share an object. */
const CACHE_SIZE_MAX = 10_000;
const cache = new Map<string, SessionSettings>();

export function settingsOf(values: ReadonlyMap<string, string>): SessionSettings {
  if (values.size === 0) return noSettings;
  const sorted = [...values].sort(([a], [b]) => (a < b ? -1 : a > b ? 1 : 0));
  const key = JSON.stringify(sorted);
  let settings = cache.get(key);
  if (settings === undefined) {
    settings = { key, values: new Map(sorted) };
    if (cache.size >= CACHE_SIZE_MAX) cache.clear();
    cache.set(key, settings);
  }
  return settings;
}

/** The same as `settingsOf`, but quicker when `likely` has these values. */
export function settingsLike(
  likely: SessionSettings,
  values: ReadonlyMap<string, string>,
): SessionSettings {
  if (likely.values.size !== values.size) return settingsOf(values);
  for (const [name, value] of values)
    if (likely.values.get(name) !== value) return settingsOf(values);
  return likely;
}

/** The settings that may change the meaning or the result of a statement, as a key. */
export function parseKeyOf(settings: SessionSettings): string {
  settings.parseKey ??= JSON.stringify(
    [...settings.values].filter(([name]) => !isParseNeutral(name)),
  );
  return settings.parseKey;
}

/** This setting cannot be applied on a standby, and does not count there. */
export const ISOLATION = "default_transaction_isolation";

/** Set last, since the role's privileges limit what can be set. */
export const AUTHORIZATION = "session_authorization";
export const ROLE = "role";

/** Custom settings, which pg_settings omits. */
export const customNamesOf = (values: ReadonlyMap<string, string>): readonly string[] =>
  [...values.keys()].filter((name) => name.includes("."));

export function hasCustomSettings(settings: SessionSettings): boolean {
  settings.hasCustom ??= customNamesOf(settings.values).length > 0;
  return settings.hasCustom;
}

const startsWithTemp = /^\W*pg_temp/;

/** Whether a CREATE TABLE without a schema makes a temporary table. */
export const createsInTemp = ({ values }: SessionSettings): boolean =>
  startsWithTemp.test(values.get("search_path") ?? "");

export const isRoleSetting = (name: string): boolean => name === ROLE || name === AUTHORIZATION;

export const hasRole = ({ values }: SessionSettings): boolean =>
  values.has(ROLE) || values.has(AUTHORIZATION);

/** On a busy server a shorter timeout may cancel even a trivial statement. */
const SHORT_TIMEOUT_MS = 50;

/** Whether a timeout may cancel internal statements. */
export const hasShortTimeout = ({ values }: SessionSettings): boolean =>
  isShort(values.get("statement_timeout")) || isShort(values.get("transaction_timeout"));

/** The value is raw client input and may be long. Units above a second count as seconds. */
function isShort(timeout: string | undefined): boolean {
  if (timeout === undefined) return false;
  const unit = /(?:us|ms|s|min|h|d)$/.exec(timeout.trimEnd())?.[0] ?? "";
  const unitMs = unit === "us" ? 0.001 : unit === "ms" || unit === "" ? 1 : 1000;
  const ms = Number(timeout.replace(unit, "")) * unitMs;
  return !(ms === 0 || ms >= SHORT_TIMEOUT_MS);
}

/**
 * The statements that change a connection's settings, which must run in one transaction. If
 * `resetsAll`, they also remove settings and a role that `from` does not list.
 */
export function changeStatements(
  from: SessionSettings,
  to: SessionSettings,
  resetsAll = false,
): readonly string[] {
  if (from.key === to.key && !resetsAll) return [];
  const values = resetsAll
    ? [...(hasRole(from) ? [] : ["RESET ROLE"]), "RESET ALL", ...changeValues(noSettings, to)]
    : changeValues(from, to);
  return [...resetRole(from), ...values, ...setRole(to)];
}

/** Like `changeStatements`, with the new role's privileges. RESET ALL needs none. */
export const changeAsRoleSql = (from: SessionSettings, to: SessionSettings): string =>
  [...resetRole(from), "RESET ALL", ...setRole(to), ...changeValues(noSettings, to)].join("; ");

const userResets = ["RESET SESSION AUTHORIZATION", "RESET ROLE"];
export const RESET_USER = userResets.join("; ");

const resetRole = (from: SessionSettings): readonly string[] => [
  ...(from.values.has(ISOLATION) ? [SET_READ_COMMITTED] : []),
  ...(hasRole(from) ? userResets : []),
];

/** A SET statement or a set_config() call. */
type Setter = Readonly<{ name: string; value: string; sql: string; isCall: boolean }>;

const setterCache = new WeakMap<SessionSettings, readonly Setter[]>();

function settersOf(settings: SessionSettings): readonly Setter[] {
  let setters = setterCache.get(settings);
  if (setters === undefined) {
    setters = [...settings.values].filter(([name]) => !isRoleSetting(name)).map(setterOf);
    setterCache.set(settings, setters);
  }
  return setters;
}

function setterOf([name, value]: readonly [string, string]): Setter {
  const list = commonSettings.has(name) ? argumentsOfSet(name, value) : undefined;
  const isCall = list === undefined;
  const sql = isCall ? setConfigSql(name, valueSql(name, value)) : `SET ${name} TO ${list}`;
  return { name, value, sql, isCall };
}

function changeValues(from: SessionSettings, to: SessionSettings): readonly string[] {
  const statements: string[] = [];
  const calls: string[] = [];
  for (const name of from.values.keys()) {
    if (to.values.has(name) || isRoleSetting(name)) continue;
    if (commonSettings.has(name)) statements.push(`RESET ${name}`);
    else calls.push(setConfigSql(name, "NULL"));
  }
  for (const { name, value, sql, isCall } of settersOf(to))
    if (from.values.get(name) !== value) (isCall ? calls : statements).push(sql);
  if (calls.length > 0) statements.push(`SELECT ${calls.join(", ")}`);
  return statements;
}

/**
 * Clients mostly differ in these settings. They are changed by SET, which the server does not plan. Others may have so
 * many values that each SET would push an entry out of pg_stat_statements.
 */
const commonSettings: ReadonlySet<string> = new Set([
  "application_name",
  "client_encoding",
  "client_min_messages",
  "datestyle",
  "extra_float_digits",
  "intervalstyle",
  "search_path",
  "timezone",
]);

/** Undefined if SET would format the value differently. */
function argumentsOfSet(name: string, value: string): string | undefined {
  if (name !== "search_path") return literal(value);
  const names = value.split(", ");
  return identifierList(names) === value ? names.map(literal).join(", ") : undefined;
}

const setRole = ({ values }: SessionSettings): readonly string[] =>
  [AUTHORIZATION, ROLE].flatMap((name) => {
    const value = values.get(name);
    return value === undefined ? [] : [`SELECT ${setConfigSql(name, literal(value))}`];
  });

/**
 * Must come first in the query string, because a standby runs no statement while `serializable` is the
 * default.
 */
export const SET_READ_COMMITTED = "SET TRANSACTION ISOLATION LEVEL READ COMMITTED";

/** A standby keeps its own value, since it runs no statement while `serializable` is the default. */
const valueSql = (name: string, value: string): string =>
  name === ISOLATION && value === "serializable"
    ? `CASE WHEN pg_catalog.pg_is_in_recovery() THEN NULL ELSE ${literal(value)} END`
    : literal(value);

const setConfigSql = (name: string, value: string): string =>
  `pg_catalog.set_config(${literal(name)}, ${value}, false)`;

/** Has the same meaning with any client_encoding and any standard_conforming_strings. Values are bytes in the server's encoding. */
export function literal(text: string): string {
  const escaped = text.replace(/['\\]|[^ -~]+/gu, (found) => {
    if (found === "'" || found === "\\") return found + found;
    return Buffer.from(encodeText(found)).toString("hex").replace(/../g, "\\x$&");
  });
  return `E'${escaped}'`;
}
