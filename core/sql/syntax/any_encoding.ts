/** Keeps internal SQL in ASCII where client_encoding would alter or lack a character. */
import { asDecoded, encodingOf, isAscii, SQL_ASCII, UTF8 } from "../../wire/encodings.ts";
import { encodeText } from "../../wire/text.ts";
import { tokensOf } from "./tokens.ts";

/** Replaces each token that is not ASCII. */
function withTokens(sql: string, replace: (token: string) => string): string {
  if (isAscii(sql)) return sql;
  let [text, copied] = ["", 0];
  for (const { from, to } of tokensOf(sql)) {
    const token = sql.slice(from, to);
    if (isAscii(token)) continue;
    text += sql.slice(copied, from) + replace(token);
    copied = to;
  }
  return text + sql.slice(copied);
}

/**
 * Has the server convert each `nameLiteral` that is not in the session's encoding. Such a name was written with `U&`, or
 * its statement was prepared before the encoding changed.
 */
export const convertNames = (encoding: string, query: string): string =>
  withTokens(query, (constant) => {
    const tagLength = constant.indexOf("$", 1) + 1;
    const name = constant.slice(tagLength, -tagLength);
    const source = encodingOf(name) ?? encoding;
    // The server reports encoding changes late, so a valid UTF-8 name probably came right after the
    // SET. With SQL_ASCII such a name is unmarked and in the database encoding.
    const isUtf8 = (encoding === UTF8 || encoding === SQL_ASCII) && asDecoded(name).isWellFormed();
    if (source === encoding || isUtf8) return constant;
    const hex = Buffer.from(encodeText(name)).toString("hex");
    return `pg_catalog.convert_from(pg_catalog.decode('${hex}', 'hex'), '${source}')::pg_catalog.name`;
  });

const escaped = (text: string, prefix: string): string =>
  text.replace(
    /[^\0-\x7f]/gu,
    (character) => prefix + (character.codePointAt(0) ?? 0).toString(16).padStart(6, "0"),
  );

/** Uses Unicode escapes in quoted names and strings. Before PostgreSQL 13 only a database in UTF8 accepts those. */
export const withUnicodeEscapes = (sql: string): string =>
  withTokens(sql, (token) => {
    if (token.startsWith("E")) return escaped(token, "\\U00");
    const doubled = token.replaceAll("\\", "\\\\");
    return token.startsWith('"') ? `U&${escaped(doubled, "\\+")}` : `E${escaped(doubled, "\\U00")}`;
  });

/** Whether the texts differ at most by `withUnicodeEscapes`. */
export const areSameSql = (a: readonly string[], b: readonly string[]): boolean =>
  a.map(withUnicodeEscapes).join("\0") === b.map(withUnicodeEscapes).join("\0");

/** An SQL expression for the bytes of a text, which no client_encoding changes. */
export const inHex = (text: string): string =>
  `pg_catalog.encode(pg_catalog.convert_to(${text}, pg_catalog.getdatabaseencoding()), 'hex')`;

const IN_HEX = "#";

/** The value of the expression as UTF-8 in hex digits, if the database's encoding meets the condition. */
export const inHexIf = (condition: string, expression: string): string =>
  `(SELECT CASE WHEN pg_catalog.getdatabaseencoding() ${condition} THEN '${IN_HEX}' OPERATOR(pg_catalog.||) ` +
  "pg_catalog.encode(pg_catalog.convert_to(answer, 'UTF8'), 'hex') ELSE answer END " +
  `FROM (SELECT (${expression})::pg_catalog.text AS answer OFFSET 0) AS answers)`;

/**
 * A condition for `inHexIf`: the server converts for this encoding, and Unicode escapes round-trip.
 * Chinese and Japanese encodings have characters without a unique Unicode mapping.
 */
export function allowsEscapes(encoding: string): string {
  const isUtf8 = `OPERATOR(pg_catalog.=) '${UTF8}'`;
  if (encoding === SQL_ASCII) return isUtf8;
  return (
    `${isUtf8} OR pg_catalog.getdatabaseencoding() OPERATOR(pg_catalog.~) '^(LATIN|WIN|KOI8|ISO)' ` +
    "AND pg_catalog.getdatabaseencoding() OPERATOR(pg_catalog.<>) pg_catalog.pg_client_encoding() " +
    "AND pg_catalog.current_setting('server_version_num')::pg_catalog.int4 OPERATOR(pg_catalog.>=) 130000"
  );
}

/** Reads the value of `inHexIf`; undefined when that is not in hex digits. */
export const fromHex = (value: string | null | undefined): string | undefined =>
  value?.startsWith(IN_HEX) ? Buffer.from(value.slice(1), "hex").toString() : undefined;
