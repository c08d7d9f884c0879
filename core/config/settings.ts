/** Parsed settings by parameter name: the input to Config and the baseline for a reload. */

import { ConfigError } from "../base/errors.ts";
import { isCustomName } from "../base/setting_names.ts";
import {
  ConfigFileError,
  type ConfigLocation,
  type ConfigMessage,
  contextOf,
  type Setting,
} from "./conf_file.ts";
import { parseBackendFlag } from "./flag.ts";
import { type Context, INDEX_MAX, type ParamDef, type Value } from "./parameters/param.ts";
import { findParam, type ParamName, params } from "./parameters/params.ts";
import { isPoolModeList, parsePoolModes } from "./pool_modes.ts";
import { isRedirectList, parseRedirects } from "./redirect.ts";
import { initialValue, parseValue, type ValueWarning } from "./value.ts";

export type SettingEntry = {
  readonly value: Value;
  readonly text: string;
  readonly location: ConfigLocation;
};

/** Keyed by indexed name (`backend_port0`). Unset parameters are absent. */
export type Settings = ReadonlyMap<string, SettingEntry>;

/** The parameter, and the index, to which a name refers. */
export type Target = {
  readonly name: ParamName;
  readonly row: ParamDef;
  readonly index: number | undefined;
};

const PER_NODE = Object.entries(params)
  .filter(([, row]) => "perNode" in row)
  .map(([name]) => name as ParamName)
  .sort((a, b) => b.length - a.length);

/**
 * Finds the parameter for a name with its index. Undefined when there is none.
 *
 * @throws ConfigError when the name of an indexed parameter is followed by anything but a valid index
 */
export function targetOf(name: string): Target | undefined {
  const row = findParam(name);
  if (row !== undefined && (row.perNode === undefined || row.indexFree)) {
    return { name: name as ParamName, row, index: undefined };
  }
  const base = PER_NODE.find((candidate) => name.startsWith(candidate));
  if (base === undefined) return undefined;
  return perNodeTarget(base, name);
}

function perNodeTarget(base: ParamName, name: string): Target {
  const row: ParamDef = params[base];
  const digits = name.slice(base.length);
  if (digits === "") throw new ConfigError(`parameter "${name}" expects the index value`);
  if (!/^[0-9]+$/.test(digits)) {
    throw new ConfigError(`invalid index value for parameter "${name}" `, {
      detail: "index part contains the invalid non digit character",
    });
  }
  const index = Number(digits);
  const max = INDEX_MAX[row.perNode ?? "backend"];
  if (index > max) {
    const text = `${digits} index outside the valid range for parameter "${name}" (0 .. ${max})`;
    throw new ConfigError(text);
  }
  return { name: base, row, index };
}

/** The canonical name, so that `backend_port00` equals `backend_port0`. */
export const keyOf = (target: Target): string =>
  target.index === undefined ? target.name : `${target.name}${target.index}`;

/** The value of a parameter, or its default. */
export function settingValue(settings: Settings, key: string, name: ParamName): Value {
  const entry = settings.get(key);
  if (entry !== undefined) return entry.value;
  const row: ParamDef = params[name];
  // An unindexed value is the default for all nodes, regardless of its position in the file.
  const indexFree = row.indexFree === true ? settings.get(name) : undefined;
  return indexFree?.value ?? initialValue(name, row);
}

/** A parsed line: the parameter, its value, and messages about it. */
export type Assignment = {
  readonly target: Target;
  readonly entry: SettingEntry;
  readonly messages: readonly ConfigMessage[];
};

/**
 * Parses and validates one line in isolation.
 *
 * @throws ConfigFileError
 */
export function readSetting(setting: Setting): Assignment | "unknown" {
  const { name, value: text, file, line } = setting;
  try {
    const target = targetOf(name);
    if (target === undefined) return "unknown";
    const { value, warnings } = parseValue(name, target.row, text);
    if (target.name === "backend_flag") parseBackendFlag(name, text);
    if (isRedirectList(target.name)) parseRedirects(target.name, text);
    if (isPoolModeList(target.name)) parsePoolModes(target.name, text);
    if (target.name === "custom_setting_list") checkCustomSettings(name, text);
    const messages = [...warnings, ...characterWarnings(name, text)].map((warning) => ({
      severity: "WARNING" as const,
      ...warning,
      context: contextOf(setting),
    }));
    return { target, entry: { value, text, location: { file, line } }, messages };
  } catch (error) {
    if (!(error instanceof ConfigError)) throw error;
    const { message, detail, hint } = error;
    throw new ConfigFileError(message, { file, line, parameter: name }, { detail, hint });
  }
}

function checkCustomSettings(parameter: string, text: string): void {
  const names = text.split(",").map((name) => name.trim().toLowerCase());
  const invalid = names.find((name) => name !== "" && !isCustomName(name));
  if (invalid === undefined) return;
  throw new ConfigError(`invalid custom setting name "${invalid}" in parameter "${parameter}"`, {
    hint: "Specify complete names such as app.tenant, separated by commas.",
  });
}

/**
 * Warns about characters unlikely in a host name or path: invisible ones from pasted text, or bytes
 * in a legacy code page (see conf_text.ts).
 */
function characterWarnings(name: string, text: string): readonly ValueWarning[] {
  const subject = `the value of parameter "${name}"`;
  if (!text.isWellFormed()) {
    return [{ message: `${subject} is not UTF-8`, detail: "Save the file as UTF-8." }];
  }
  const match = /(?![ \t\u200d])[\p{Cc}\p{Cf}\p{Zs}]/u.exec(text); // U+200D joins emoji
  if (match === null) return [];
  const code = match[0].charCodeAt(0).toString(16).toUpperCase().padStart(4, "0");
  return [
    {
      message: `${subject} contains an invisible character`,
      detail: `Found U+${code} at position ${match.index + 1}.`,
    },
  ];
}

/** Whether a parameter of this context can change now. */
export function takesEffect(context: Context, moment: "start" | "reload"): boolean {
  return moment === "start" || context !== "restart";
}
