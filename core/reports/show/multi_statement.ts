/**
 * Handles admin commands, such as SHOW pool_nodes, in a multi-statement query. If the query also
 * contains ordinary SQL, each command is replaced by SQL that produces the same response, and the
 * servers run the whole string. This keeps responses in order and all statements in one
 * transaction.
 */

import type { StatementAnalysis } from "../../sql/analysis/analyze.ts";
import { statementRanges } from "../../sql/syntax/query_string.ts";
import { literal, quoteName } from "../../sql/syntax/quoting.ts";
import { isPoolShow } from "../../sql/syntax/statement.ts";
import { isLongerThan } from "../../wire/encodings.ts";
import { type AdminResponse, encodeAdminResponse } from "./response.ts";
import type { Table } from "./table.ts";

/** One statement of the query string. */
export type QueryStringPart = {
  readonly sql: string;
  readonly analysis: StatementAnalysis;
  /** Whether pgpool executes it. */
  readonly isInternal: boolean;
};

/** Longer query strings are not searched for admin commands. */
const QUERY_LENGTH_MAX = 64 * 1024;
/** A comment may separate SHOW from the name. */
const names = /pgpool|(?:\bshow|\*\/|[\n\r])[ \t"]*pool_/i;

/** True for SHOW pool_nodes and the like, and for PGPOOL commands. */
export const isAdminStatement = ({ statement, multiStatement }: StatementAnalysis): boolean =>
  statement.kind === "pgpool" || (!multiStatement && isPoolShow(statement));

/** Cheap check that runs on every statement before `splitAdminQuery`. */
export const mayContainAdmin = ({ statement, multiStatement }: StatementAnalysis): boolean =>
  multiStatement || statement.kind === "unparsable" || statement.kind === "pgpool";

/** Splits a multi-statement query. Returns undefined unless it contains an admin command. */
export function splitAdminQuery(
  sql: string,
  { statement }: StatementAnalysis,
  reader: { readonly standardStrings: boolean; analysis(sql: string): StatementAnalysis },
): readonly QueryStringPart[] | undefined {
  if (isLongerThan(sql, QUERY_LENGTH_MAX) || !names.test(sql)) return undefined;
  // EXPLAIN ROUTE explains the whole rest of the query string.
  if (statement.kind === "pgpool" && statement.command.kind === "explain_route") return undefined;
  const ranges = statementRanges(sql, reader.standardStrings);
  if (ranges.length < 2) return undefined;
  const parts = ranges.map(({ from, to }) => {
    const text = sql.slice(from, to).trim();
    const analysis = reader.analysis(text);
    return { sql: text, analysis, isInternal: isAdminStatement(analysis) };
  });
  return parts.some(({ isInternal }) => isInternal) ? parts : undefined;
}

/**
 * Encodes the responses up to the first error, without ReadyForQuery. Returns undefined if any
 * statement needs a server.
 */
export function encodeAdminOnly(
  responses: readonly (AdminResponse | undefined)[],
): Uint8Array | undefined {
  const encoded: Uint8Array[] = [];
  let hasFailed = false;
  for (const response of responses) {
    if (response === undefined) return undefined;
    if (!hasFailed) encoded.push(encodeAdminResponse(response));
    hasFailed ||= response.kind === "error";
  }
  return Buffer.concat(encoded);
}

/** Builds the query string for the servers. `responses` has an entry for each admin command. */
export function rewriteForServers(
  parts: readonly QueryStringPart[],
  responses: readonly (AdminResponse | undefined)[],
): string {
  return parts
    .map(({ sql }, index) => {
      const response = responses[index];
      return response === undefined ? sql : equivalentSql(response);
    })
    .join(";\n");
}

/** SQL that makes a server produce this response. */
function equivalentSql(response: AdminResponse): string {
  switch (response.kind) {
    case "table":
      return selectOf(response.table);
    case "done":
      // A dummy setting that lasts only for the transaction.
      return response.tag === "RESET"
        ? "RESET pgpool.command"
        : `SET LOCAL pgpool.command = ${literal(response.tag)}`;
    case "error": {
      const { message, sqlstate, detail, hint } = response.error;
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
  const sourceRows = rows.length > 0 ? rows : [columns.map(() => "")];
  const values = sourceRows.map((row) => `(${row.map(sqlValue).join(", ")})`);
  const filter = rows.length > 0 ? "" : " WHERE false";
  return `SELECT * FROM (VALUES ${values.join(", ")}) AS pgpool (${names})${filter}`;
}

const sqlValue = (value: string | undefined): string =>
  value === undefined ? "NULL" : literal(value);
