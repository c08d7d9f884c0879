/** The settings of a server session, as an immutable value. */
import { isParseNeutral } from "../../core/sql/analysis/set_values.ts";
import { GenerationalCache } from "../util/generational_cache.ts";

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
const cache = new GenerationalCache<SessionSettings>({ countMax: CACHE_SIZE_MAX });

export function settingsOf(values: ReadonlyMap<string, string>): SessionSettings {
  if (values.size === 0) return noSettings;
  const sorted = [...values].sort(([a], [b]) => (a < b ? -1 : a > b ? 1 : 0));
  const key = JSON.stringify(sorted);
  let settings = cache.get(key);
  if (settings === undefined) {
    settings = { key, values: new Map(sorted) };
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
