/** Parses and formats numeric parameters: C notation with an optional unit. */

import { INT_MAX, type NumberParam, type Unit } from "./parameters/param.ts";

type ParsedNumber =
  /** `isRounded`: the text has a fraction, which was rounded. */
  | { readonly ok: true; readonly value: number; readonly isRounded?: boolean }
  | { readonly ok: false; readonly reason: "malformed" | "unit" | "overflow" }
  | { readonly ok: false; readonly reason: "range"; readonly value: number };

/** Largest first. A fractional value is rounded to a multiple of the next smaller unit. */
const TIME_UNITS = [
  ["d", 86_400_000_000],
  ["h", 3_600_000_000],
  ["min", 60_000_000],
  ["s", 1_000_000],
  ["ms", 1_000],
  ["us", 1],
] as const;
const SIZE_UNITS = [
  ["TB", 1024 ** 4],
  ["GB", 1024 ** 3],
  ["MB", 1024 ** 2],
  ["kB", 1024],
  ["B", 1],
] as const;

const unitsOf = (base: Unit): readonly (readonly [string, number])[] =>
  base === "B" || base === "kB" ? SIZE_UNITS : TIME_UNITS;

const sizeOf = (base: Unit): number => unitsOf(base).find(([name]) => name === base)?.[1] ?? 1;

/** The hint of an error about a parameter that takes a unit. */
export function unitHint(base: Unit): string {
  return unitsOf(base) === SIZE_UNITS
    ? 'Valid units for this parameter are "B", "kB", "MB", "GB", and "TB".'
    : 'Valid units for this parameter are "us", "ms", "s", "min", "h", and "d".';
}

/** As in C's strtol with base 0: hexadecimal, octal after a leading 0, else decimal. */
const C_INTEGER = /^\s*([-+]?)(0[xX][0-9a-fA-F]+|0[0-7]*|[1-9][0-9]*)/;
const C_FLOAT = /^\s*[-+]?(?:[0-9]+\.?[0-9]*|\.[0-9]+)(?:[eE][-+]?[0-9]+)?/;
const C_REAL = /^[-+]?(?:0[xX][0-9a-fA-F]+|(?:[0-9]+(?:\.[0-9]*)?|\.[0-9]+)(?:[eE][-+]?[0-9]+)?)$/;

/** Accepts `1_000`, as SQL does since PostgreSQL 16. */
const withoutUnderscores = (text: string): string => text.replace(/(?<=[0-9])_(?=[0-9])/g, "");

/** Parses an `int` or `long`, converts it to the base unit, and rounds half to even. */
export function parseInteger(text: string, row: NumberParam): ParsedNumber {
  const number = leadingNumber(withoutUnderscores(text));
  if (number === undefined) return { ok: false, reason: "malformed" };
  const unit = number.rest.trim();
  let exactValue = number.value;
  let value = exactValue;
  if (unit !== "") {
    const converted = row.unit === undefined ? undefined : toBase(value, unit, row.unit);
    if (converted === undefined) return { ok: false, reason: "unit" };
    ({ exact: exactValue, rounded: value } = converted);
  }
  value = roundHalfEven(value);
  const limit = row.type === "long" ? Number.MAX_SAFE_INTEGER : INT_MAX;
  if (value > limit || value < -limit - 1) return { ok: false, reason: "overflow" };
  const parsed = inRange(value, row);
  const isRounded = Math.abs(value - exactValue) > 1e-9 * Math.abs(exactValue);
  return parsed.ok && isRounded ? { ...parsed, isRounded } : parsed;
}

/** Reads a `real`. Pgpool-II reads a word as 0 and `1,5` as 1; here both are errors. */
export function parseReal(
  text: string,
  row: Pick<NumberParam, "min" | "max" | "unit">,
): ParsedNumber {
  const number = withoutUnderscores(text.trim());
  const [, amount, unit] = /^([0-9]*\.?[0-9]+)\s*([a-zA-Z]+)$/.exec(number) ?? [];
  if (row.unit !== undefined && unit !== undefined) {
    const converted = toBase(Number(amount), unit, row.unit);
    return converted === undefined ? { ok: false, reason: "unit" } : inRange(converted.exact, row);
  }
  if (!C_REAL.test(number)) return { ok: false, reason: "malformed" };
  const [, sign, magnitude] = /^([-+]?)(.*)$/.exec(number) ?? [];
  return inRange(0 + (sign === "-" ? -Number(magnitude) : Number(magnitude)), row);
}

/** Warns about a number that may not parse as intended, such as one with a leading 0. */
export function ambiguousNumberWarning(
  text: string,
  row: NumberParam,
  isRounded: boolean,
): string | undefined {
  const number = text.trim();
  if (/^[0-9]{1,3}\.[0-9]{3}$/.test(number)) {
    return "A period is a decimal point. Write one thousand as 1000 or 1_000.";
  }
  if (isRounded)
    return `The value is rounded to a whole number${row.unit === undefined ? "" : ` of ${row.unit}`}.`;
  if (row.written === "octal") {
    return /^[1-7][0-7]{2}$/.test(number)
      ? `An octal number begins with 0, as 0${number}.`
      : undefined;
  }
  const digits = /^0([0-7]+)(?![0-9.])/.exec(number)?.[1] ?? "0";
  const differs = Number.parseInt(digits, 8) !== Number(digits);
  return differs ? "A number that begins with 0 is octal." : undefined;
}

function inRange(value: number, row: Pick<NumberParam, "min" | "max">): ParsedNumber {
  const ok = value >= row.min && value <= (row.max ?? Number.MAX_SAFE_INTEGER);
  return ok ? { ok, value } : { ok, reason: "range", value };
}

function leadingNumber(text: string): { value: number; rest: string } | undefined {
  const integer = C_INTEGER.exec(text);
  if (integer !== null && !/^[.eE]/.test(text.slice(integer[0].length))) {
    const [all, sign, digits = ""] = integer;
    const magnitude = /^0[0-7]/.test(digits) ? Number.parseInt(digits, 8) : Number(digits);
    // `0 +` turns a negative zero into 0.
    return { value: 0 + (sign === "-" ? -magnitude : magnitude), rest: text.slice(all.length) };
  }
  const float = C_FLOAT.exec(text);
  if (float === null) return undefined;
  return { value: 0 + Number(float[0]), rest: text.slice(float[0].length) };
}

function toBase(
  value: number,
  unit: string,
  base: Unit,
): { readonly exact: number; readonly rounded: number } | undefined {
  const units = unitsOf(base);
  const index = units.findIndex(([name]) => name === unit);
  const size = units[index]?.[1];
  if (size === undefined) return undefined;
  const next = units[index + 1]?.[1];
  const smallest = value * size;
  const rounded = next === undefined ? smallest : roundHalfEven(smallest / next) * next;
  return { exact: smallest / sizeOf(base), rounded: rounded / sizeOf(base) };
}

function roundHalfEven(value: number): number {
  const floor = Math.floor(value);
  const half = value - floor;
  if (half !== 0.5) return 0 + Math.round(value);
  return floor % 2 === 0 ? floor : floor + 1;
}

/** The value in the largest unit without a fraction: `5min`, `64MB`. Values up to 0 have no unit. */
export function formatWithUnit(value: number, base: Unit): string {
  if (value <= 0) return String(value);
  const smallest = value * sizeOf(base);
  const [name, size] = unitsOf(base).find(([, size]) => smallest % size === 0) ?? [base, 1];
  return `${smallest / size}${name}`;
}

/** The allowed range, for error messages. */
export function formatRange(row: NumberParam): string {
  if (row.type === "real") return `(${row.min.toFixed(6)} .. ${(row.max ?? INT_MAX).toFixed(6)})`;
  const max = row.max ?? (row.type === "long" ? "9223372036854775807" : INT_MAX);
  return `(${row.min} .. ${max})`;
}
