/** Parses parameter values and formats them for SHOW. */

import { ConfigError } from "../base/errors.ts";
import { anchoredPattern } from "../base/posix_regex.ts";
import {
  ambiguousNumberWarning,
  formatRange,
  formatWithUnit,
  parseInteger,
  parseReal,
  unitHint,
} from "./number.ts";
import type { EnumParam, ListParam, NumberParam, ParamDef, Value } from "./parameters/param.ts";

/** An accepted value, with warnings. */
type ParsedValue = { readonly value: Value; readonly warnings: readonly ValueWarning[] };
export type ValueWarning = { readonly message: string; readonly detail?: string };

/** @throws ConfigError with the message of Pgpool-II. `name` is the name in the file, with its index. */
export function parseValue(name: string, row: ParamDef, text: string): ParsedValue {
  switch (row.type) {
    case "bool":
      return { value: parseBool(name, text), warnings: [] };
    case "int":
    case "long":
    case "real":
      return parseNumber(name, row, text);
    case "string":
      return { value: text, warnings: [] };
    case "enum":
      return { value: parseEnum(name, row, text), warnings: [] };
    case "list":
      return parseList(name, row, text);
  }
}

/** The default value of a parameter. */
export function initialValue(name: string, row: ParamDef): Value {
  return row.type === "list" ? parseList(name, row, row.initial).value : row.initial;
}

/** For an invalid value. Only pgpool.conf removes double quotes; elsewhere they are part of the value. */
export const doubleQuotesHint = (text: string): string | undefined =>
  /^".*"$/.test(text.trim()) ? "Remove the double quotes around the value." : undefined;

const invalid = (name: string, text: string, hint?: string): ConfigError =>
  new ConfigError(`invalid value for parameter "${name}": "${text}"`, {
    hint: doubleQuotesHint(text) ?? hint,
  });

const TRUE_WORDS = ["on", "true", "yes", "1"];
const FALSE_WORDS = ["off", "false", "no", "0"];

/**
 * Accepts any unique prefix of a Boolean keyword; otherwise returns undefined. `enabled` and
 * `disabled` occur in files written for Pgpool-II, which treats any unknown word as on.
 */
export function tryParseBool(text: string): boolean | undefined {
  const word = text.trim().toLowerCase();
  const begins = (words: readonly string[]) =>
    word !== "" && word !== "o" && words.some((whole) => whole.startsWith(word));
  if (begins(TRUE_WORDS) || /^enabled?$/.test(word)) return true;
  if (begins(FALSE_WORDS) || /^disabled?$/.test(word)) return false;
  return undefined;
}

/** @throws ConfigError */
export function parseBool(name: string, text: string): boolean {
  const value = tryParseBool(text);
  if (value === undefined) throw invalid(name, text, "Available values: on, off.");
  return value;
}

function parseNumber(name: string, row: NumberParam, text: string): ParsedValue {
  if (row.auto && text.trim().toLowerCase() === "auto") return { value: 0, warnings: [] };
  const parsed = row.type === "real" ? parseReal(text, row) : parseInteger(text, row);
  if (parsed.ok) {
    const detail =
      row.type === "real"
        ? undefined
        : ambiguousNumberWarning(text, row, parsed.isRounded === true);
    const message = `value "${text}" of parameter "${name}" is read as ${parsed.value}`;
    return { value: parsed.value, warnings: detail === undefined ? [] : [{ message, detail }] };
  }
  switch (parsed.reason) {
    case "malformed":
      throw invalid(name, text);
    case "unit":
      throw invalid(name, text, row.unit === undefined ? undefined : unitHint(row.unit));
    case "overflow":
      throw invalid(name, text, "Value exceeds allowed range.");
    case "range": {
      const value = row.type === "real" ? parsed.value.toFixed(6) : parsed.value;
      throw new ConfigError(
        `${value} is outside the valid range for parameter "${name}" ${formatRange(row)}`,
      );
    }
  }
}

function parseEnum(name: string, row: EnumParam, text: string): string {
  const word = text.trim().toLowerCase();
  const value = row.values.find((candidate) => candidate.toLowerCase() === word);
  const resolved = value ?? row.aliases?.[word];
  if (resolved !== undefined) return resolved;
  const listed = (row.listed ?? row.values).filter((candidate) => candidate !== "");
  throw invalid(name, text, `Available values: ${listed.join(", ")}.`);
}

function parseList(name: string, row: ListParam, text: string): ParsedValue {
  // In a list of whole statements `\;` is not a separator, and `\'` is a quote.
  const statements = row.regex === true && row.separator === ";";
  const pieces = statements ? text.split(/(?<!\\);/) : text.split(row.separator);
  const items = pieces
    .map((piece) => (statements ? piece.replaceAll("\\'", "'") : piece).trim())
    .filter((piece) => piece !== "");
  if (row.values !== undefined)
    return { value: checkAllowed(name, row.values, items), warnings: [] };
  if (row.regex !== true) return { value: items, warnings: [] };
  const bad = items.filter((item) => anchoredPattern(item) === undefined);
  const warnings = bad.map((item) => ({
    message: `unable to add regex pattern for "${name}", invalid pattern: "${anchored(item)}"`,
  }));
  return { value: items.filter((item) => !bad.includes(item)), warnings };
}

/** The anchored pattern, for the warning message. */
const anchored = (item: string): string =>
  `${item.startsWith("^") ? "" : "^"}${item}${item.endsWith("$") ? "" : "$"}`;

/**
 * Validates `log_destination`, the only list with fixed values, using its specific error messages.
 */
function checkAllowed(name: string, known: readonly string[], items: readonly string[]): Value {
  const unknown = items.find((item) => !known.includes(item));
  if (unknown !== undefined) {
    const detail = `unknown destination :${unknown}`;
    throw new ConfigError(`invalid configuration for "${name}"`, { detail });
  }
  if (items.length === 0) throw new ConfigError(`invalid value "" for ${name}`);
  return items;
}

/** The text for PGPOOL SHOW. For lists the caller has the original text. */
export function formatValue(row: ParamDef, value: Value): string {
  if (row.secret === true) return "*****";
  if (typeof value === "boolean") return value ? "on" : "off";
  if (typeof value === "string") return value;
  if (typeof value === "number") return formatNumber(row, value);
  return value.join(row.type === "list" ? row.separator : ",");
}

function formatNumber(row: ParamDef, value: number): string {
  if (row.type === "real") return `${formatG(value)}${value === 0 ? "" : (row.unit ?? "")}`;
  if (row.type !== "int" && row.type !== "long") return String(value);
  if (row.auto && value === 0) return "auto";
  if (row.shown === "octal") return value.toString(8).padStart(4, "0");
  return row.unit === undefined || row.perNode !== undefined
    ? String(value)
    : formatWithUnit(value, row.unit);
}

/** The format `%g` of C: six significant digits, no trailing zeros. */
function formatG(value: number): string {
  const [mantissa = "", exponent] = value.toPrecision(6).split("e");
  const short = mantissa.includes(".") ? mantissa.replace(/\.?0+$/, "") : mantissa;
  if (exponent === undefined) return short;
  return `${short}e${exponent[0]}${exponent.slice(1).padStart(2, "0")}`;
}
