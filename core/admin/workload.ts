/**
 * SHOW pool_workload: a summary of the statistics for `pgpool doctor`. It is served over SQL because
 * PCP and HTTP are optional, and need another password.
 */

import { z } from "zod";
import { hasPrimary } from "../base/state.ts";
import { resolvePool } from "../config/pools/resolve.ts";
import { holderStates } from "./holder.ts";
import { isolationWork } from "./isolation.ts";
import { costliestPools, type IsolationCount } from "./isolation_counts.ts";
import { isolationReasons } from "./isolation_reasons.ts";
import { poolKey, poolUsageOf } from "./pool_usage.ts";
import { primaryCallsOf } from "./statement_report.ts";
import type { Table } from "./table.ts";
import type { AdminView, StatementView } from "./view.ts";

const count = z.number();
const text = z.string();

const isolationCount = z.object({
  work: z.enum(isolationWork),
  // Another version may report other reasons.
  reason: z.enum(Object.keys(isolationReasons) as IsolationCount["reason"][]).catch("unknown"),
  ...{ function: text, via: text, query: text, count, recent: count, activeMinutes: count },
});

const holder = z.object({
  state: z.enum(holderStates).catch("internal"),
  ...{ pinReason: text, application: text, query: text, clientUser: text, pid: count },
  ...{ queryId: text, seconds: count, isRedacted: z.boolean().optional() },
});

export const workloadSchema = z.object({
  uptimeSeconds: count,
  /** Since startup, also without track_statements. */
  queries: count,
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
  pools: z.array(
    z.object({
      ...{ server: text.optional(), node: count.optional(), database: text, user: text },
      ...{ size: count, inUse: count, pinned: count, pinReasons: z.array(text) },
      ...{ waiting: count, longestWaitSeconds: count },
      ...{ waits: count, waitSeconds: count, timeouts: count },
      /** Of all users of the database. */
      querySeconds: count,
      holders: z.array(holder).optional(),
    }),
  ),
  /** The shared pools of the cluster, by their names on the server. */
  logins: z.array(z.object({ database: text, user: text })),
  /** See `PoolIsolation`. */
  isolation: z.array(
    z.object({
      ...{ database: text, user: text, recentTransactions: count },
      ...{ counts: z.array(isolationCount).readonly(), isRedacted: z.boolean().optional() },
    }),
  ),
});
export type Workload = z.infer<typeof workloadSchema>;

export const showPoolWorkload = (view: AdminView): Table => ({
  columns: ["workload"],
  rows: [[JSON.stringify(workloadOf(view, view.now()))]],
});

const LIST_LENGTH_MAX = 100;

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
    uptimeSeconds: (now - view.startedAt) / 1000,
    queries: [...view.times().databases.values()].reduce((sum, { queries }) => sum + queries, 0),
    isTracking: view.base.track_statements,
    calls: totalCalls(statements),
    hiddenCalls: view.hiddenCalls?.() ?? 0,
    ...routesOf(view, reads),
    unprepared: unpreparedOf(view, statements),
    cacheFullCalls: statements.reduce((sum, { cacheFullCalls }) => sum + cacheFullCalls, 0),
    pools: poolsOf(view, now),
    logins: loginsOf(view),
    isolation: costliestPools(view.isolation()).slice(0, LIST_LENGTH_MAX),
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

function poolsOf(view: AdminView, now: number): Workload["pools"] {
  const { databases } = view.times();
  const pinned = view.pooledClients().filter(({ pinReason }) => pinReason !== undefined);
  const holders = Map.groupBy(view.holders(), poolKey);
  return poolUsageOf(view, now)
    .filter((pool) => pool.waits + pool.waiting + pool.pinned > 0)
    .slice(0, LIST_LENGTH_MAX)
    .map((pool) => {
      const reasons = pinned
        .filter(({ database, user }) => database === pool.database && user === pool.user)
        .flatMap(({ pinReason }) => pinReason ?? []);
      const querySeconds = (databases.get(pool.database)?.queryMs ?? 0) / 1000;
      return {
        ...pool,
        pinReasons: [...new Set(reasons)],
        querySeconds,
        holders: holders.get(poolKey(pool)),
      };
    });
}
