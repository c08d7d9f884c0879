/**
 * `analyzeCode` for a client's SQL, in bounded time. The queries of a long text are replaced by a
 * short one that uses all their names. If the other statements are still too long, the text counts
 * as unknown code.
 */
import { normalizeLongQuery } from "../syntax/normalize.ts";
import { outlineOf, SqlOutline } from "../syntax/outline.ts";
import { analyzeCode } from "./code_analysis.ts";

/** In characters: about 40 ms of CPU. */
const CODE_LENGTH_MAX = 128 * 1024;
const UNKNOWN_CODE = "PERFORM set_config(unknown_name, '', false); EXECUTE unknown_statement;";
const dollarQuote = /\$(?:[A-Za-z_]\w*)?\$/;
const beforeBody = /\b(?:do|as|plpgsql)\s*$/i;
/** Other statements have no code in their strings. */
const hasCode = /\b(?:do|function|procedure)\b/i;

/** A script may have thousands, each with its own name. */
const savepointCommand = /^\s*(?:savepoint|release|rollback\s+to)\s/i;

/** A statement is scanned several times in a row. */
let last: { readonly sql: string; readonly code: ReturnType<typeof analyzeCode> } | undefined;

export function analyzeStatementCode(sql: string): ReturnType<typeof analyzeCode> {
  if (last?.sql !== sql) last = { sql, code: analyzeCode(abridged(sql, true)) };
  return last.code;
}

function abridged(sql: string, isTopLevel: boolean): string {
  if (sql.length <= CODE_LENGTH_MAX) return sql;
  const outline = outlineOf(sql);
  if (!outline.hasAllNames) return UNKNOWN_CODE;
  const others = outline.hasOnlyQueries ? [] : otherStatements(sql, isTopLevel);
  return others === undefined ? UNKNOWN_CODE : [...others, ...queriesUsing(outline)].join("\n;");
}

/** The distinct statements other than queries; undefined if they are too long. */
function otherStatements(sql: string, isTopLevel: boolean): ReadonlySet<string> | undefined {
  const others = new Set<string>();
  let [from, length] = [0, 0];
  new SqlOutline((kind, end) => {
    if (kind === "other" && length <= CODE_LENGTH_MAX) {
      const text = sql.slice(from, end);
      const statement = isTopLevel && text.length > CODE_LENGTH_MAX ? shortened(text) : text;
      if (!others.has(statement) && !savepointCommand.test(statement)) {
        length += statement.length;
        others.add(statement);
      }
    }
    from = end + 1;
  }).add(sql, true);
  return length <= CODE_LENGTH_MAX ? others : undefined;
}

/** Abridges the body of a DO block or routine, and removes the constants of other statements. */
function shortened(statement: string): string {
  const normalized = normalizeLongQuery(statement, CODE_LENGTH_MAX)?.text;
  if (normalized === undefined || !hasCode.test(normalized)) return normalized ?? statement;
  const { 0: tag, index = 0 } = dollarQuote.exec(statement) ?? { 0: undefined };
  if (tag === undefined || !beforeBody.test(statement.slice(Math.max(0, index - 100), index)))
    return statement;
  const from = index + tag.length;
  const to = statement.indexOf(tag, from);
  if (to < 0) return statement;
  return (
    statement.slice(0, from) + abridged(statement.slice(from, to), false) + statement.slice(to)
  );
}

/** These are scanned with their arguments, in the statements that are kept. */
const needsArguments = /^"?(?:set_config|pg_settings)"?$/;

/** Any name may be a table, and any of them may be the target of a write. */
function queriesUsing({ names, calls }: SqlOutline): readonly string[] {
  const quoted = (all: ReadonlySet<string>) =>
    [...all]
      .filter((name) => !needsArguments.test(name))
      .map((name) => (name.startsWith('"') ? name : `"${name}"`));
  const tables = quoted(names);
  const writing = (verb: string, query: (table: string) => string) =>
    names.has(verb) ? tables.map(query) : [];
  return [
    ...quoted(calls).map((name) => `SELECT ${name}()`),
    ...tables.map((table) => `SELECT FROM ${table}`),
    ...writing("insert", (table) => `INSERT INTO ${table} DEFAULT VALUES`),
    ...writing("update", (table) => `UPDATE ${table} SET`),
    ...writing("delete", (table) => `DELETE FROM ${table}`),
  ];
}
