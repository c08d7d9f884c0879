/** A server prints a default by the settings of the session that asks. This makes the text valid for other sessions. */

/** The stored form of the default, in a query with pg_attrdef as `d` and the column's pg_type as `t`. */
export const DEFAULT_TREE = "COALESCE(d.adbin, t.typdefaultbin)";

/**
 * An expression for `PrintedWith`. Built-in objects have OIDs below 10000. The expression avoids pg_proc, because some
 * users may not read that catalog. An overloaded function gets no schema in the text, since its key here has one already.
 */
export const printedWithSql =
  "pg_catalog.json_build_object('strings', pg_catalog.current_setting('standard_conforming_strings'), " +
  `'needsPath', ${DEFAULT_TREE}::pg_catalog.text OPERATOR(pg_catalog.~) ':(?:opno|consttype) [0-9]{5}' ` +
  "AND pg_catalog.current_schemas(false) OPERATOR(pg_catalog.<>) '{public}', " +
  "'schemas', (SELECT pg_catalog.json_object_agg(call.number[1]::pg_catalog.regproc, (pg_catalog.pg_identify_object(" +
  "'pg_catalog.pg_proc'::pg_catalog.regclass, call.number[1]::pg_catalog.oid, 0)).schema) " +
  `FROM pg_catalog.regexp_matches(${DEFAULT_TREE}::pg_catalog.text, ':funcid ([0-9]{5,})', 'g') AS call (number)))`;

export type PrintedWith = {
  /** The value of standard_conforming_strings. */
  readonly strings?: string;
  /** The text has a user's operator or type, and the search_path is not the usual one. */
  readonly needsPath?: boolean | null;
  /** The schemas that the text omits, by the names of the functions. Both are quoted where they must be. */
  readonly schemas?: Readonly<Record<string, string>> | null;
};

/** A string; a cast; or a name, with the dot in front of it and the parenthesis behind it. */
const stringOrName = /'(?:[^']|'')*'|::\w+(?: varying)?|\.?(?:"(?:[^"]|"")*"|\w+)\(?/g;

export const forAnySession = (text: string, { strings, schemas }: PrintedWith): string =>
  text.replace(stringOrName, (token) => {
    if (token.startsWith("'") && token.includes("\\"))
      return `E${strings === "off" ? token : token.replaceAll("\\", "\\\\")}`;
    const schema = token.endsWith("(") ? schemas?.[token.slice(0, -1)] : undefined;
    return typeof schema === "string" ? `${schema}.${token}` : token;
  });

/** A date in another DateStyle than ISO. */
const styledDate = /'(?!\d{4}-)\w[^']*\d{4}[^']*'::(?:date|timestamp)/;

/** Whether even the result of `forAnySession` is valid only with the present settings. */
export const dependsOnSettings = (text: string, { needsPath }: PrintedWith): boolean =>
  needsPath === true || styledDate.test(text);
