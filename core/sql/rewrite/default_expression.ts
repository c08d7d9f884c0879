/**
 * The server deparses defaults using the querying session's settings. This makes them valid in
 * other sessions.
 */

/** The stored form of the default, in a query with pg_attrdef as `d` and the column's pg_type as `t`. */
export const DEFAULT_TREE = "COALESCE(d.adbin, t.typdefaultbin)";

/** The users' objects in these fields of the default, as `used.oid[1]`. Built-in objects have OIDs below 10000. */
const fromUsed = (fields: string): string =>
  `FROM pg_catalog.regexp_matches(${DEFAULT_TREE}::pg_catalog.text, ':${fields} ([0-9]{5,})', 'g') AS used (oid)`;

/** An expression for `DeparseContext`. It avoids pg_proc, because some users may not read that catalog. */
export const deparseContextSql =
  "pg_catalog.json_build_object('strings', pg_catalog.current_setting('standard_conforming_strings'), " +
  `'hasOperator', ${DEFAULT_TREE}::pg_catalog.text OPERATOR(pg_catalog.~) ':opno [0-9]{5}', ` +
  `'types', ARRAY(SELECT pg_catalog.format_type(used.oid[1]::pg_catalog.oid, -1) ${fromUsed("[a-z_]*type(?:id)?")}), ` +
  "'schemas', (SELECT pg_catalog.json_object_agg(used.oid[1]::pg_catalog.regproc, (pg_catalog.pg_identify_object(" +
  `'pg_catalog.pg_proc'::pg_catalog.regclass, used.oid[1]::pg_catalog.oid, 0)).schema) ${fromUsed("funcid")}))`;

export type DeparseContext = {
  /** The value of standard_conforming_strings. */
  readonly strings?: string;
  /** The default has a user's operator. */
  readonly hasOperator?: boolean;
  /** The users' types in the default, also those that the text does not name. */
  readonly types?: readonly string[];
  /**
   * The schemas of users' functions, by their names. Both are quoted where they must be. The name has its schema already when
   * the function is overloaded, or is not in the search_path.
   */
  readonly schemas?: Readonly<Record<string, string>> | null;
};

/** A string, a cast, or a name with its leading dot and trailing parenthesis. */
const stringOrName = /'(?:[^']|'')*'|::\w+(?: varying)?|\.?(?:"(?:[^"]|"")*"|\w+)\(?/g;

export const toPortableSql = (text: string, { strings, schemas }: DeparseContext): string =>
  text.replace(stringOrName, (token) => {
    if (token.startsWith("'") && token.includes("\\"))
      return `E${strings === "off" ? token : token.replaceAll("\\", "\\\\")}`;
    const schema = token.endsWith("(") ? schemas?.[token.slice(0, -1)] : undefined;
    return typeof schema === "string" ? `${schema}.${token}` : token;
  });

/** A date in another DateStyle than ISO. */
const styledDate = /'(?!\d{4}-)\w[^']*\d{4}[^']*'::"?(?:date|timestamp)/;

/** With the IntervalStyle sql_standard one sign is valid for the days and the time. */
const styledInterval = /'-\d+ \d[^']*'::interval/;

/** A collation, or the name of an object as a constant. */
const namedObject = / COLLATE |'::"?reg/;

/**
 * Whether the result of `toPortableSql`, cast to this type, still depends on the current settings.
 */
export function dependsOnSettings(text: string, type: string, context: DeparseContext): boolean {
  if (
    context.hasOperator ||
    [styledDate, styledInterval, namedObject].some((each) => each.test(text))
  )
    return true;
  if (context.types?.some((name) => `${text}::${type}`.includes(`::${name}`))) return true;
  // An overloaded function cannot get its schema, as the text may also call another one of its name.
  return Object.entries(context.schemas ?? {}).some(
    ([name, schema]) => name.startsWith(`${schema}.`) && !text.includes(`${name}(`),
  );
}
