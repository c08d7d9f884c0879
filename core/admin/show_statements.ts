/** SHOW pool_statements, in a session and in the console. */

import { type StatementRow, sortedRows } from "./statement_report.ts";
import { type Column, INT8, NUMERIC, type Table, TEXT, tableOf } from "./table.ts";
import type { StatementView } from "./view.ts";

const DECIMALS = [
  ...["total_ms", "mean_ms", "max_ms", "wait_ms"],
  ...["standby_share", "cache_share"],
] as const;

type TypedColumn = readonly [...Column<StatementRow>, type: number];

const columns: readonly TypedColumn[] = [
  ["database", (row) => row.database, TEXT],
  ["username", (row) => row.user, TEXT],
  ["calls", (row) => row.calls, INT8],
  ["errors", (row) => row.errors, INT8],
  ...DECIMALS.map((name): TypedColumn => [name, (row) => row[name].toFixed(3), NUMERIC]),
  ["primary_reason", (row) => row.primary_reason ?? "", TEXT],
  ["query_id", (row) => row.query_id, TEXT],
  ["query", (row) => row.query, TEXT],
];

export const statementTable = (rows: readonly StatementRow[]): Table => ({
  ...tableOf(
    columns.map(([name, print]): Column<StatementRow> => [name, print]),
    rows,
  ),
  types: columns.map(([, , type]) => type),
});

export const showPoolStatements = (statements: readonly StatementView[]): Table =>
  statementTable(sortedRows(statements, "total_ms"));
