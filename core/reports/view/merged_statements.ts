/** Merges the statement statistics of the worker processes. */

import { primaryCallsOf, STATEMENT_ROWS_MAX } from "./statement_report.ts";
import type { StatementView } from "./view.ts";

/** The result has the same bound as each worker's list; the rarest statements are dropped. */
export function mergeStatements(all: readonly StatementView[]): readonly StatementView[] {
  const merged = new Map<string, StatementView>();
  for (const statement of all) {
    const key = `${statement.database}\0${statement.user}\0${statement.id}`;
    const existing = merged.get(key);
    merged.set(key, existing === undefined ? statement : sumOf(existing, statement));
  }
  return [...merged.values()]
    .sort((a, b) => b.calls - a.calls || b.totalMs - a.totalMs)
    .slice(0, STATEMENT_ROWS_MAX);
}

function sumOf(a: StatementView, b: StatementView): StatementView {
  // Without `...a`, so that a new counter does not compile until it is merged.
  const { database, user, id, query, isRead, isPreparable, functions } = a;
  const primaryReasons = { ...a.primaryReasons };
  for (const [reason, calls] of primaryCallsOf(b))
    primaryReasons[reason] = (primaryReasons[reason] ?? 0) + calls;
  return {
    ...{ database, user, id, query, isRead, isPreparable, functions },
    calls: a.calls + b.calls,
    errors: a.errors + b.errors,
    totalMs: a.totalMs + b.totalMs,
    maxMs: Math.max(a.maxMs, b.maxMs),
    waitMs: a.waitMs + b.waitMs,
    standbyCalls: a.standbyCalls + b.standbyCalls,
    cachedCalls: a.cachedCalls + b.cachedCalls,
    preparedCalls: a.preparedCalls + b.preparedCalls,
    cacheFullCalls: a.cacheFullCalls + b.cacheFullCalls,
    prepareReason: prepareReasonOf(a, b),
    primaryReasons,
  };
}

/** Workers have no common order of calls, so the one with more unprepared calls decides. */
function prepareReasonOf(a: StatementView, b: StatementView): StatementView["prepareReason"] {
  // Each worker counts repetitions itself, so one may lag behind the verdict of another.
  if (a.prepareReason === "not_repeated") return b.prepareReason ?? a.prepareReason;
  if (b.prepareReason === "not_repeated") return a.prepareReason ?? b.prepareReason;
  const [more, fewer] = a.calls - a.preparedCalls >= b.calls - b.preparedCalls ? [a, b] : [b, a];
  return more.prepareReason ?? fewer.prepareReason;
}
