/**
 * Finds statements that embed part of a type's definition when they are parsed. PostgreSQL does not
 * parse them again after ALTER TYPE or ALTER DOMAIN, and no guard fails.
 */

import { stringsOf } from "../syntax/parse_time.ts";

/** A column of a user-defined type. The other fields also cover arrays and domains of such types. */
export type TypedColumn = {
  readonly name: string;
  /** The column has no default of its own, so its domain's applies. */
  readonly usesDomainDefault: boolean;
  readonly isComposite: boolean;
  readonly enumLabels: readonly string[];
};

/** `columns` are those of the relations that the statement names. Errs toward true. */
export function embedsType(
  sql: string,
  isInsert: boolean,
  columns: readonly TypedColumn[],
): boolean {
  const strings = stringsOf(sql);
  const hasLabel = (label: string) =>
    strings.some((text) => text === label || (text.startsWith("{") && text.includes(label)));
  const words = new Set(sql.toLowerCase().match(/[\w$]+/g));
  const getsDefault = (name: string) =>
    words.has("default") || (isInsert && !insertedWords(sql).has(name.toLowerCase()));
  return columns.some(
    ({ name, usesDomainDefault, isComposite, enumLabels }) =>
      isComposite || enumLabels.some(hasLabel) || (usesDomainDefault && getsDefault(name)),
  );
}

/** The words in the column list of an INSERT that starts the statement. */
const insertedWords = (sql: string): ReadonlySet<string> =>
  new Set(
    /^[^(]*\binsert\b[^(]*\(([^()']*)\)\s*values\b/i
      .exec(sql)?.[1]
      ?.toLowerCase()
      .match(/[\w$]+/g),
  );
