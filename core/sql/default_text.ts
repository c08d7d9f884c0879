/** A server prints a default by the settings of the session that asks. This makes the text valid for other sessions. */

/** The stored form of the default, in a query with pg_attrdef as `d` and the column's pg_type as `t`. */
export const DEFAULT_TREE = "COALESCE(d.adbin, t.typdefaultbin)";

/** An expression for `PrintedWith`. Only users' objects have OIDs of five digits or more. */
export const printedWithSql =
  "pg_catalog.json_build_object('strings', pg_catalog.current_setting('standard_conforming_strings'), " +
  `'needsPath', ${DEFAULT_TREE}::pg_catalog.text OPERATOR(pg_catalog.~) ':(?:opno|consttype) [0-9]{5}' ` +
  "AND pg_catalog.current_schemas(false) OPERATOR(pg_catalog.<>) '{public}', " +
  "'schemas', (SELECT pg_catalog.json_object_agg(pg_catalog.quote_ident(p.proname), p.pronamespace::pg_catalog.regnamespace) " +
  `FROM pg_catalog.regexp_matches(${DEFAULT_TREE}::pg_catalog.text, ':funcid ([0-9]{5,})', 'g') AS call (number) ` +
  "JOIN pg_catalog.pg_proc AS p ON p.oid OPERATOR(pg_catalog.=) call.number[1]::pg_catalog.oid " +
  "WHERE pg_catalog.pg_function_is_visible(p.oid) AND NOT EXISTS (SELECT 1 FROM pg_catalog.pg_proc AS o " +
  "WHERE o.proname OPERATOR(pg_catalog.=) p.proname AND o.pronamespace OPERATOR(pg_catalog.<>) p.pronamespace " +
  "AND pg_catalog.pg_function_is_visible(o.oid))))";

export type PrintedWith = {
  /** The value of standard_conforming_strings. */
  readonly strings?: string;
  /** The text has a user's operator or type, and the search_path is not the usual one. */
  readonly needsPath?: boolean | null;
  /** The schemas that the text omits, by the names of the functions. Both are quoted where they must be. */
  readonly schemas?: Readonly<Record<string, string>> | null;
};

/** A string; or a name, with the dot in front of it and the parenthesis behind it. */
const stringOrName = /'(?:[^']|'')*'|\.?(?:"(?:[^"]|"")*"|\w+)\(?/g;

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
