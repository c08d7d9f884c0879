/** Groups settings by how a cached plan can embed them. */
import { parserSettings, roleSettings } from "../../core/sql/analysis/code_analysis.ts";
import { isTransactionMode } from "../../core/sql/analysis/tree_scan.ts";

/** A bit mask of `settingClass` values. */
export type SettingClasses = number;

export const settingClass = {
  none: 0,
  /** Affects the input or output of values, such as TimeZone. */
  format: 1,
  /** A custom setting or the role, which identify a tenant in row security. */
  tenant: 2,
  /** Such a setting has a session-level value. */
  sessionTenant: 4,
  /** Any other built-in setting. */
  other: 8,
  /** The role, which is also a tenant setting. */
  role: 16,
  all: 31,
} as const;

const formatSettings: ReadonlySet<string> = new Set([
  ...parserSettings,
  ...["lc_numeric", "lc_time", "extra_float_digits", "bytea_output", "xmlbinary"],
  "default_text_search_config",
]);

/** A computed name, given as undefined, may be in any class. */
export function settingClassOf(name: string | undefined): SettingClasses {
  if (name === undefined) return settingClass.all & ~settingClass.sessionTenant;
  if (roleSettings.has(name)) return settingClass.tenant | settingClass.role;
  if (name.includes(".")) return settingClass.tenant;
  if (name === "application_name" || name.endsWith("_timeout") || isTransactionMode(name))
    return settingClass.none;
  // Plans contain strings in the server's encoding.
  const isFormat = formatSettings.has(name) && name !== "client_encoding";
  return isFormat ? settingClass.format : settingClass.other;
}

export function sessionClassOf(name: string | undefined): SettingClasses {
  const classes = settingClassOf(name);
  return classes & settingClass.tenant ? classes | settingClass.sessionTenant : classes;
}

type Settings = { readonly values: ReadonlyMap<string, string> };

/** The classes of the settings whose values differ. */
export function differingClasses(a: Settings, b: Settings): SettingClasses {
  let classes: SettingClasses = settingClass.none;
  for (const [name, value] of a.values)
    if (b.values.get(name) !== value) classes |= sessionClassOf(name);
  for (const name of b.values.keys()) if (!a.values.has(name)) classes |= sessionClassOf(name);
  return classes;
}
