/**
 * Makes a client's virtual process ID stand for its server process in SQL. A real ID that the client
 * saves would identify another client's statement after the transaction.
 */
import { TokenizedSql } from "../syntax/tokens.ts";

/** Tokens, without `to`. */
type Range = { readonly from: number; readonly to: number };

const PROCESS_VIEWS = /\bpg_(?:locks|stat_activity|stat_ssl)\b/i;

/** False if neither rewrite applies to this statement, whatever its constants are. */
export const mayUseOwnPid = (sql: string): boolean =>
  /pg_backend_pid/i.test(sql) || PROCESS_VIEWS.test(sql);

/**
 * Replaces pg_backend_pid() where it is a result column of a SELECT without FROM. With FROM, the
 * client may compare it with other columns. Undefined if nothing changes.
 */
export function returningPid(
  sql: string,
  pid: number,
  standardStrings: boolean,
): string | undefined {
  const text = new TokenizedSql(sql, standardStrings);
  const calls = statementsOf(text).flatMap((statement) => resultCalls(text, statement));
  // The subquery keeps the column's name, and the call keeps the statement's route.
  const replacement = `(SELECT GREATEST(pg_catalog.pg_backend_pid(), ${pid}) AS pg_backend_pid)`;
  return replaced(text, calls, () => replacement);
}

/** Whether `returningPid` would change the statement. */
export const returnsPid = (sql: string): boolean => returningPid(sql, 0, true) !== undefined;

/** Makes `pid = ID` and `pid <> ID` on pg_locks and the like compare with the server process. */
export function comparingPid(
  sql: string,
  pid: number,
  standardStrings: boolean,
): string | undefined {
  if (!PROCESS_VIEWS.test(sql)) return undefined;
  const text = new TokenizedSql(sql, standardStrings);
  // pgpool itself runs a signal call that selects one ID.
  const isSignal = /pg_(?:cancel|terminate)_backend/i.test(sql);
  const operands = text.tokens.flatMap((_, at): Range[] => {
    if (!text.is(at, "pid")) return [];
    const isUnequal = ["<>", "!="].includes(sourceOf(text, { from: at + 1, to: at + 3 }));
    if (!isUnequal && (isSignal || !text.is(at + 1, "="))) return [];
    const from = at + (isUnequal ? 3 : 2);
    const operand = { from, to: from + 1 };
    const isOwn = [`${pid}`, `'${pid}'`].includes(sourceOf(text, operand));
    return isOwn || text.tokens[from]?.kind === "parameter" ? [operand] : [];
  });
  return replaced(
    text,
    operands,
    (id) => `CASE ${id}::int WHEN ${pid} THEN pg_catalog.pg_backend_pid() ELSE ${id}::int END`,
  );
}

function statementsOf(text: TokenizedSql): readonly Range[] {
  const ends = [...text.tokens.keys()].filter((at) => text.is(at, ";"));
  return [...ends, text.tokens.length].map((to, index) => ({
    from: (ends[index - 1] ?? -1) + 1,
    to,
  }));
}

function resultCalls(text: TokenizedSql, { from, to }: Range): readonly Range[] {
  if (!text.is(from, "select")) return [];
  for (let at = from; at < to; at++) {
    if (text.is(at, "(")) at = text.close(at);
    else if (["from", "into", "union", "intersect", "except"].includes(text.word(at))) return [];
  }
  return text.items(from + 1, to).flatMap((item) => {
    const name =
      item.from + (text.is(item.from, "pg_catalog") && text.is(item.from + 1, ".") ? 2 : 0);
    const call = { from: item.from, to: name + 3 };
    const isCall = ["pg_backend_pid", "(", ")"].every((token, at) => text.is(name + at, token));
    return isCall && isCastOrAlias(text, { from: call.to, to: item.to }) ? [call] : [];
  });
}

function isCastOrAlias(text: TokenizedSql, { from, to }: Range): boolean {
  let at = from;
  while (text.is(at, "::")) at = text.nameEnd(at + 1);
  if (text.is(at, "as")) at++;
  return to - at <= 1;
}

const sourceOf = (text: TokenizedSql, { from, to }: Range): string =>
  text.sql.slice(text.fromOf(from), text.toOf(to - 1));

function replaced(
  text: TokenizedSql,
  ranges: readonly Range[],
  replacementOf: (source: string) => string,
): string | undefined {
  if (ranges.length === 0) return undefined;
  let [result, copied] = ["", 0];
  for (const range of ranges) {
    result += text.sql.slice(copied, text.fromOf(range.from));
    result += ` ${replacementOf(sourceOf(text, range))} `;
    copied = text.toOf(range.to - 1);
  }
  return result + text.sql.slice(copied);
}
