/** SHOW pool_statements, in a session and in the console. */

import { type StatementRow, sortedRows } from "../view/statement_report.ts";
import type { StatementView } from "../view/view.ts";
import { INT8, NUMERIC, type Table, TEXT, type TypedColumn, typedTableOf } from "./table.ts";

const DECIMALS = [
  ...["total_ms", "mean_ms", "max_ms", "wait_ms"],
  ...["standby_share", "cache_share"],
] as const;

const columns: readonly TypedColumn<StatementRow>[] = [
  ["database", (row) => row.database, TEXT],
  ["username", (row) => row.user, TEXT],
  ["calls", (row) => row.calls, INT8],
  ["errors", (row) => row.errors, INT8],
  ...DECIMALS.map(
    (name): TypedColumn<StatementRow> => [name, (row) => row[name].toFixed(3), NUMERIC],
  ),
  ["primary_reason", (row) => row.primary_reason ?? "", TEXT],
  ["query_id", (row) => row.query_id, TEXT],
  ["query", (row) => row.query, TEXT],
  ["prepared_calls", (row) => row.prepared_calls, INT8],
  ["prepared_share", (row) => row.prepared_share.toFixed(3), NUMERIC],
  ["prepare_reason", (row) => row.prepare_reason ?? "", TEXT],
];

export const statementTable = (rows: readonly StatementRow[]): Table => typedTableOf(columns, rows);

export const showPoolStatements = (statements: readonly StatementView[]): Table =>
  statementTable(sortedRows(statements, "total_ms"));
