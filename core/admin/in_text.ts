/**
 * Handles admin commands, such as SHOW pool_nodes, in a multi-statement query. If the query also
 * contains ordinary SQL, each command is replaced by SQL that produces the same response, and the
 * servers run the whole string. This keeps responses in order and all statements in one
 * transaction.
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
  /** Whether pgpool executes it. */
  readonly isOwn: boolean;
};

/** Longer query strings are not searched for admin commands. */
const TEXT_LENGTH_MAX = 1024 * 1024;
const names = /pgpool|pool_/i;

/** True for SHOW pool_nodes and the like, and for PGPOOL commands. */
export const isAnsweredByPgpool = ({ statement, multiStatement }: StatementFacts): boolean =>
  statement.kind === "pgpool" || (!multiStatement && isPoolShow(statement));

/** Cheap check that runs on every statement before `splitAdminQuery`. */
export const mayHoldOwn = ({ statement, multiStatement }: StatementFacts): boolean =>
  multiStatement || statement.kind === "unparsable" || statement.kind === "pgpool";

/** Splits a multi-statement query. Returns undefined unless it contains an admin command. */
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
 * Encodes the responses up to the first error, without ReadyForQuery. Returns undefined if any
 * statement needs a server.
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

/** Builds the query string for the servers. `responses` has an entry for each admin command. */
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

/** SQL that makes a server produce this response. */
function sameAnswer(answer: AdminAnswer): string {
  switch (answer.kind) {
    case "table":
      return selectOf(answer.table);
    case "done":
      // A dummy setting that lasts only for the transaction.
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
