/**
 * Detects literals whose value depends on when PostgreSQL parses them. A prepared statement or a
 * cached result keeps that value. The literal's type is unknown here, so all rules err toward true.
 */
import { CodeTokens } from "./code_tokens.ts";

/** Date input ignores case, and splits fields at digits and punctuation: 'NOW()', 'today10:00'. */
const relativeTime = /(?<![a-z])(?:now|today|tomorrow|yesterday)(?![a-z])/i;
/** Arrays, ranges and composite values can quote any part of an element. */
const elementQuoting = /["\\]/g;
/** Escapes and continuation lines can spell any word. Also matches a comment after a string. */
const mayBeObscured = /\\|u&'|'\s*--|'\s+'|[a-z]"+[a-z]/i;
/** `stringsOf` does not decode these. */
const numericEscape = /\\[\dbfxu]|u&'/i;
const stringStart = /'|\$\D/;
/** Longer SQL is not tokenized. */
const LENGTH_MAX = 64 * 1024;

export const mayHaveStrings = (sql: string): boolean => stringStart.test(sql);

/** Whether date input may read this value as relative to the current time. */
export const isRelativeTime = (value: string): boolean =>
  relativeTime.test(value) || relativeTime.test(value.replace(elementQuoting, ""));

/** Whether the SQL may have a literal such as 'now' or 'today'. */
export const hasRelativeTime = (sql: string): boolean =>
  mayHaveStrings(sql) &&
  (relativeTime.test(sql) || mayBeObscured.test(sql)) &&
  someString(sql, isRelativeTime);

const timeOfDay = /\d:\d/;
const date = /\d[-/.]\d+[-/.]\d/;

/** Without a date, a `timetz` gets the UTC offset that its time zone has today. */
const dependsOnClock = (value: string): boolean =>
  isRelativeTime(value) || (timeOfDay.test(value) && !date.test(value));

/** Whether a new Parse may give a literal another value, although no setting has changed. */
export const mayDependOnClock = (sql: string): boolean => someString(sql, dependsOnClock);

/** Such as '0' or '30 days'. */
const plainQuantity = /^\d{1,5}(?: ?[a-z]+)?$/i;
/** transform_null_equals applies to it. */
const equalsNull = /=[\s(]*null\b|\bnull[\s)]*=/i;

/** Dates, intervals and money have digits. array_nulls affects NULL, and standard_conforming_strings a backslash. */
const dependsOnSettings = (value: string): boolean =>
  /[\d\\]|null/i.test(value) && !plainQuantity.test(value);

/** Like `mayDependOnClock`, but also after the server has reloaded its configuration. */
export const mayDependOnParseTime = (sql: string): boolean =>
  equalsNull.test(sql) ||
  someString(sql, (value) => dependsOnClock(value) || dependsOnSettings(value));

/** Also true if the strings are unknown. */
function someString(sql: string, matches: (value: string) => boolean): boolean {
  if (!mayHaveStrings(sql)) return false;
  if (sql.length > LENGTH_MAX) return true;
  return literalsOf(sql).some(({ text, value }) => numericEscape.test(text) || matches(value));
}

/** The values of the string literals, with standard_conforming_strings on and off. */
export const stringsOf = (sql: string): readonly string[] =>
  literalsOf(sql).map(({ value }) => value);

const literalsOf = (sql: string): readonly { text: string; value: string }[] =>
  (sql.includes("\\") ? [true, false] : [true]).flatMap((standardStrings) => {
    const tokens = new CodeTokens(sql, standardStrings);
    return Array.from({ length: tokens.length }, (_, at) => {
      const value = tokens.string(at);
      return value === undefined ? [] : { text: tokens.text(at), value };
    }).flat();
  });
