/** Statement statistics as SHOW, the HTTP API and `pgpool pcp` present them. */

import { z } from "zod";
import { prepareOutcomes } from "../../base/prepare_outcomes.ts";
import type { Config } from "../../config/schema.ts";
import { primaryReasonText, type RouteReason } from "./route_reasons.ts";
import type { StatementView } from "./view.ts";

const share = z.number().describe("share of the calls, 0 to 1");

const statementSchema = z.object({
  database: z.string(),
  user: z.string(),
  query_id: z.string(),
  query: z.string().describe("normalized, and truncated if long"),
  calls: z.number().describe("includes errors"),
  errors: z.number(),
  total_ms: z.number(),
  mean_ms: z.number(),
  max_ms: z.number(),
  wait_ms: z.number().describe("the part of total_ms spent waiting for a pooled connection"),
  standby_share: share,
  cache_share: share,
  primary_reason: z.string().nullable().describe("most frequent reason for using the primary"),
  primary_reason_text: z.string().nullable(),
  prepared_calls: z.number().describe("prepared by auto_prepare or by the client"),
  prepared_share: share,
  prepare_reason: z.string().nullable().describe("why auto_prepare last left a call unchanged"),
  prepare_reason_text: z.string().nullable(),
});
export type StatementRow = z.infer<typeof statementSchema>;

export const statementsSchema = z.object({
  enabled: z.boolean().describe("track_statements"),
  total: z.number().describe("number of statements before the limit is applied"),
  total_ms: z.number().describe("time of all statements"),
  statements: z.array(statementSchema).readonly(),
});
export type Statements = z.infer<typeof statementsSchema>;

export const STATEMENT_SORT_KEYS = [
  ...["total_ms", "mean_ms", "max_ms", "wait_ms", "calls", "errors"],
  ...["standby_share", "cache_share", "prepared_share"],
] as const;
export type StatementSort = (typeof STATEMENT_SORT_KEYS)[number];

export const STATEMENT_ROWS_MAX = 5000;

export const statementsQuery = z.strictObject({
  sort: z.enum(STATEMENT_SORT_KEYS).default("total_ms").describe("descending"),
  limit: z.coerce.number().int().min(1).max(STATEMENT_ROWS_MAX).default(100),
});
export type StatementsQuery = z.infer<typeof statementsQuery>;

export const TRACKING_OFF = "statements are not counted while track_statements is off";

export const sortedRows = (statements: readonly StatementView[], sort: StatementSort) =>
  statements.map(rowOf).sort((a, b) => b[sort] - a[sort] || b.total_ms - a.total_ms);

export function statementReport(
  statements: readonly StatementView[],
  config: Config,
  { sort, limit }: StatementsQuery,
): Statements {
  const rows = sortedRows(statements, sort);
  return {
    enabled: config.track_statements,
    total: rows.length,
    total_ms: rounded(rows.reduce((sum, row) => sum + row.total_ms, 0)),
    statements: rows.slice(0, limit),
  };
}

export const primaryCallsOf = ({ primaryReasons }: StatementView) =>
  Object.entries(primaryReasons) as [reason: RouteReason, calls: number][];

const rounded = (value: number): number => Math.round(value * 1000) / 1000;

function rowOf(statement: StatementView): StatementRow {
  const perCall = (total: number) => rounded(total / Math.max(1, statement.calls));
  const reason = primaryCallsOf(statement).sort(([, a], [, b]) => b - a)[0]?.[0];
  const { prepareReason } = statement;
  return {
    database: statement.database,
    user: statement.user,
    query_id: statement.id,
    query: statement.query,
    calls: statement.calls,
    errors: statement.errors,
    total_ms: rounded(statement.totalMs),
    mean_ms: perCall(statement.totalMs),
    // `maxMs` is one round trip, but a call with a separate Parse or further fetches has several.
    max_ms: Math.max(rounded(statement.maxMs), perCall(statement.totalMs)),
    wait_ms: rounded(statement.waitMs),
    standby_share: perCall(statement.standbyCalls),
    cache_share: perCall(statement.cachedCalls),
    primary_reason: reason ?? null,
    primary_reason_text: reason === undefined ? null : primaryReasonText(reason),
    prepared_calls: statement.preparedCalls,
    prepared_share: perCall(statement.preparedCalls),
    prepare_reason: prepareReason ?? null,
    prepare_reason_text: prepareReason === undefined ? null : prepareOutcomes[prepareReason],
  };
}
