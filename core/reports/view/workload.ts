/**
 * SHOW pool_workload: the status summary and an analysis of the statement statistics, for `pgpool
 * doctor`. It is served over SQL because PCP and HTTP are optional, and need another password.
 */

import { z } from "zod";
import { hasPrimary } from "../../base/state.ts";
import { resolvePool } from "../../config/pools/resolve.ts";
import type { Table } from "../show/table.ts";
import { poolKey } from "./pool_usage.ts";
import { primaryCallsOf } from "./statement_report.ts";
import { summarize } from "./summary.ts";
import { summarySchema } from "./summary_schema.ts";
import type { AdminView, StatementView } from "./view.ts";

const count = z.number();
const text = z.string();

export const workloadSchema = z.object({
  /** Without events, which only administrators may see. */
  summary: summarySchema,
  isTracking: z.boolean(),
  calls: count,
  /** Calls of statements that the user may not see. */
  hiddenCalls: count,
  /** Reads that reached a server, in pools that may use a standby. */
  reads: count,
  standbyReads: count,
  /** Reads on the primary, with the most frequent statement. */
  reasons: z.array(z.object({ reason: text, calls: count, query: text })),
  /** Functions in the reads with the reason `writing_function`. `database` is the server's name. */
  functions: z.array(z.object({ database: text, name: text, calls: count })),
  /** Statements that auto_prepare would apply to. Empty if it is on. */
  unprepared: z.array(z.object({ query: text, calls: count, meanMs: count })),
  /** Calls with the prepare reason `cache_full`. */
  cacheFullCalls: count,
  /** The shared pools of the cluster, by their names on the server. */
  logins: z.array(z.object({ database: text, user: text })),
});
export type Workload = z.infer<typeof workloadSchema>;

export const showPoolWorkload = (view: AdminView): Table => ({
  columns: ["workload"],
  rows: [[JSON.stringify(workloadOf(view, view.now()))]],
});

const LIST_LENGTH_MAX = 100;
/** Advice is per pool, so the rows of one busy pool must not displace those of others. */
const SUMMARY_ROWS_MAX = 10_000;

export const totalCalls = (items: readonly { readonly calls: number }[]): number =>
  items.reduce((sum, { calls }) => sum + calls, 0);

const mostCalled = <T extends { readonly calls: number }>(items: readonly T[]): T[] =>
  items.toSorted((a, b) => b.calls - a.calls).slice(0, LIST_LENGTH_MAX);

/** Sums the calls of each group. Its most frequent item supplies the other fields. */
function sumBy<T extends { readonly calls: number }>(items: T[], keyOf: (item: T) => string): T[] {
  const groups = new Map<string, T>();
  for (const item of items.toSorted((a, b) => b.calls - a.calls)) {
    const group = groups.get(keyOf(item));
    groups.set(keyOf(item), group ? { ...group, calls: group.calls + item.calls } : item);
  }
  return mostCalled([...groups.values()]);
}

export function workloadOf(view: AdminView, now: number): Workload {
  const statements = view.statements();
  const reads = statements.filter(({ isRead }) => isRead);
  return {
    summary: summarize(view, now, [], SUMMARY_ROWS_MAX),
    isTracking: view.base.track_statements,
    calls: totalCalls(statements),
    hiddenCalls: view.hiddenCalls?.() ?? 0,
    ...routesOf(view, reads),
    unprepared: unpreparedOf(view, statements),
    cacheFullCalls: statements.reduce((sum, { cacheFullCalls }) => sum + cacheFullCalls, 0),
    logins: loginsOf(view),
  };
}

function routesOf({ base, cluster }: AdminView, all: readonly StatementView[]) {
  const hasStandby =
    hasPrimary(cluster) && cluster.nodes.filter(({ status }) => status !== "unused").length > 1;
  const reads = (hasStandby ? all : []).flatMap((read) => {
    const pool = resolvePool(base, read);
    const isBalanced = pool && pool.server === undefined && pool.target !== "primary";
    return isBalanced ? [{ ...read, database: pool.dbname }] : [];
  });
  const reasons = reads.flatMap((read) =>
    primaryCallsOf(read).map(([reason, calls]) => ({ reason, calls, query: read.query })),
  );
  const functions = reads.flatMap(({ database, functions: names, primaryReasons }) => {
    const calls = primaryReasons.writing_function;
    return calls ? [...new Set(names)].map((name) => ({ database, name, calls })) : [];
  });
  const standbyReads = reads.reduce((sum, { standbyCalls }) => sum + standbyCalls, 0);
  // With either list, volatility does not decide the route.
  const hasLists = base.read_only_function_list.length + base.write_function_list.length > 0;
  return {
    reads: standbyReads + totalCalls(reasons),
    standbyReads,
    reasons: sumBy(reasons, ({ reason }) => reason),
    functions: hasLists ? [] : sumBy(functions, ({ database, name }) => `${database}\0${name}`),
  };
}

function unpreparedOf({ base }: AdminView, statements: readonly StatementView[]) {
  if (base.auto_prepare || base.memory_cache_enabled) return [];
  return mostCalled(
    statements
      .filter((each) => each.isPreparable && each.calls > each.preparedCalls)
      .filter((each) => resolvePool(base, each)?.mode !== "session")
      .map(({ query, calls, preparedCalls, totalMs, waitMs }) => {
        return { query, calls: calls - preparedCalls, meanMs: (totalMs - waitMs) / calls };
      }),
  );
}

function loginsOf(view: AdminView): Workload["logins"] {
  const logins = view.serverPools().flatMap((pool) => {
    const settings = pool.server === undefined ? resolvePool(view.base, pool) : undefined;
    return settings ? [{ database: settings.dbname, user: settings.user }] : [];
  });
  const distinct = new Map(logins.map((each) => [poolKey(each), each]));
  return [...distinct.values()].slice(0, LIST_LENGTH_MAX);
}
