/**
 * Commands that pgpool answers, such as SHOW pool_nodes, within a query string of several statements. When
 * the string also has statements for the servers, each of these commands is replaced by a SELECT that
 * returns pgpool's answer, and the servers run the whole string. So the client gets all answers in order,
 * and all statements run in one transaction.
 */

import type { StatementFacts } from "../sql/analysis/facts.ts";
import { statementRanges } from "../sql/syntax/query_string.ts";
import { literal, quoteName } from "../sql/syntax/quoting.ts";
import { isPoolShow } from "../sql/syntax/statement.ts";
import { isLongerThan } from "../wire/encodings.ts";
import { type AdminAnswer, encodeAnswer } from "./answer.ts";
import type { Table } from "./table.ts";

/** One statement of the query string. */
export type TextPart = {
  readonly sql: string;
  readonly facts: StatementFacts;
  /** Whether pgpool answers it. */
  readonly isOwn: boolean;
};

/** The longest query string that is searched for such commands. */
const TEXT_LENGTH_MAX = 1024 * 1024;
const names = /pgpool|pool_/i;

/** Whether pgpool answers the statement: SHOW pool_nodes and the like, or a PGPOOL command. */
export const isAnsweredByPgpool = ({ statement, multiStatement }: StatementFacts): boolean =>
  statement.kind === "pgpool" || (!multiStatement && isPoolShow(statement));

/** A quick test for every statement, before `partsToAnswer` looks closer. */
export const mayHoldOwn = ({ statement, multiStatement }: StatementFacts): boolean =>
  multiStatement || statement.kind === "unparsable" || statement.kind === "pgpool";

/**
 * The statements of the query string if there are several and pgpool answers one of them; else undefined.
 */
export function partsToAnswer(
  sql: string,
  { statement }: StatementFacts,
  reader: { readonly standardStrings: boolean; facts(sql: string): StatementFacts },
): readonly TextPart[] | undefined {
  if (isLongerThan(sql, TEXT_LENGTH_MAX) || !names.test(sql)) return undefined;
  // EXPLAIN ROUTE explains the whole rest of the query string.
  if (statement.kind === "pgpool" && statement.command.kind === "explain_route") return undefined;
  const ranges = statementRanges(sql, reader.standardStrings);
  if (ranges.length < 2) return undefined;
  const parts = ranges.map(({ from, to }) => {
    const text = sql.slice(from, to).trim();
    const facts = reader.facts(text);
    return { sql: text, facts, isOwn: isAnsweredByPgpool(facts) };
  });
  return parts.some(({ isOwn }) => isOwn) ? parts : undefined;
}

/**
 * For a query string without statements for the servers: the answers up to the first error, without
 * ReadyForQuery.
 */
export function answersAlone(
  answers: readonly (AdminAnswer | undefined)[],
): Uint8Array | undefined {
  const told: Uint8Array[] = [];
  let isOver = false;
  for (const answer of answers) {
    if (answer === undefined) return undefined;
    if (!isOver) told.push(encodeAnswer(answer));
    isOver ||= answer.kind === "error";
  }
  const all = new Uint8Array(told.reduce((size, each) => size + each.length, 0));
  let at = 0;
  for (const each of told) {
    all.set(each, at);
    at += each.length;
  }
  return all;
}

/** The query string for the servers. `answers` has an answer for each statement that pgpool answers. */
export function textForServers(
  parts: readonly TextPart[],
  answers: readonly (AdminAnswer | undefined)[],
): string {
  return parts
    .map(({ sql }, index) => {
      const answer = answers[index];
      return answer === undefined ? sql : sameAnswer(answer);
    })
    .join(";\n");
}

/** A statement to which a server gives this answer. */
function sameAnswer(answer: AdminAnswer): string {
  switch (answer.kind) {
    case "table":
      return selectOf(answer.table);
    case "done":
      // The setting has no effect, and ends with the transaction.
      return answer.tag === "RESET"
        ? "RESET pgpool.command"
        : `SET LOCAL pgpool.command = ${literal(answer.tag)}`;
    case "error": {
      const { message, sqlstate, detail, hint } = answer.error;
      const options = [
        `MESSAGE = ${literal(message)}`,
        `ERRCODE = ${literal(sqlstate)}`,
        ...(detail === undefined ? [] : [`DETAIL = ${literal(detail)}`]),
        ...(hint === undefined ? [] : [`HINT = ${literal(hint)}`]),
      ];
      return `DO ${literal(`BEGIN RAISE EXCEPTION USING ${options.join(", ")}; END`)}`;
    }
  }
}

function selectOf({ columns, rows }: Table): string {
  const names = columns.map(quoteName).join(", ");
  const given = rows.length > 0 ? rows : [columns.map(() => "")];
  const values = given.map((row) => `(${row.map(shown).join(", ")})`);
  const none = rows.length > 0 ? "" : " WHERE false";
  return `SELECT * FROM (VALUES ${values.join(", ")}) AS pgpool (${names})${none}`;
}

const shown = (value: string | undefined): string =>
  value === undefined ? "NULL" : literal(value);
