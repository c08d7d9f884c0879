/** Building blocks for the table of PgBouncer settings. */

import { ConfigError } from "../../base/errors.ts";
import type { ParamName } from "../parameters/params.ts";
import { doubleQuotesHint, tryParseBool } from "../value.ts";

export type Parameters = { readonly [name in ParamName]?: string };

export type RuleContext = {
  /** False if the value is PgBouncer's default because the file has none. */
  readonly isSet: boolean;
  /** The normalized value of another setting, or its default. */
  readonly get: (name: string) => string;
  /** Reports how pgpool differs. */
  readonly warn: (difference: string) => void;
  /** Fails the conversion. */
  readonly refuse: (cause: string, hint: string) => void;
};

export type Convert = (value: string, context: RuleContext) => Parameters;

export type Rule = {
  /** An array lists the values of an enum. */
  readonly type: "text" | "path" | "list" | "int" | "flag" | "seconds" | readonly string[];
  /** PgBouncer's default. */
  readonly initial: string;
  readonly convert: Convert;
};

export const rule = (type: Rule["type"], initial: string, convert: Convert): Rule => ({
  type,
  initial,
  convert,
});

export const to =
  (parameter: ParamName): Convert =>
  (value) => ({ [parameter]: value });

/** Rounds up, so that a short timeout does not become 0, which disables it. */
export const toWhole =
  (unit: "s" | "ms", parameter: ParamName): Convert =>
  (value, { warn }) => {
    const exact = Math.round(Number(value) * 1e6) / (unit === "s" ? 1e6 : 1e3);
    const whole = Math.ceil(exact);
    if (whole !== exact) warn(`rounded up to ${whole} ${unit}`);
    return { [parameter]: String(whole) };
  };

/** No counterpart. `equivalent` lists the values with which pgpool behaves the same. */
export const reported =
  (difference: string, ...equivalent: readonly string[]): Convert =>
  (value, { warn }) => {
    if (!equivalent.includes(value)) warn(`not converted; ${difference}`);
    return {};
  };

export const noParameter: Convert = () => ({});

/** @throws ConfigError */
export function normalize(name: string, { type }: Rule, text: string): string {
  const invalid = (expected: string): never => {
    throw new ConfigError(`invalid value for "${name}": "${text}"`, {
      hint:
        doubleQuotesHint(text) ??
        `Specify ${expected}.${/[;#]/.test(text) ? " A comment needs its own line." : ""}`,
    });
  };
  switch (type) {
    case "text":
    case "path":
      return text;
    case "list":
      return (text.match(/[^\s,]+/g) ?? []).join(",");
    case "int":
      return String(parseCInteger(text) ?? invalid("an integer"));
    case "flag":
      return (parseCInteger(text) ?? tryParseBool(text) ?? invalid("0 or 1")) ? "on" : "off";
    case "seconds":
      return Number(text) >= 0 ? String(Number(text)) : invalid("a number of seconds");
    default:
      return type.find((each) => each === text.toLowerCase()) ?? invalid(type.join(", "));
  }
}

/** As strtol with base 0, where a leading 0 means octal. */
function parseCInteger(text: string): number | undefined {
  if (/^0[0-7]*$/.test(text)) return Number.parseInt(text, 8);
  return /^(?:0x[\da-f]+|[-+]?[1-9]\d*)$/i.test(text) ? Number(text) : undefined;
}
