/** The rules by which `pgpool doctor` advises from the statistics of a running pgpool. */

import { printableLine } from "../../base/printable.ts";
import type { Advice } from "../../failover/diagnosis/diagnosis.ts";
import { poolKey } from "../view/pool_usage.ts";
import { primaryReasonText, type RouteReason } from "../view/route_reasons.ts";
import {
  type HolderSummary,
  isSlotPool,
  type PoolSummary,
  type StatusSummary,
} from "../view/summary_schema.ts";
import { totalCalls, type Workload } from "../view/workload.ts";
import { blockCommandAdvice, describeHolders, dominantCause } from "./holders.ts";
import { isBusyWithIsolation, isolationAdvice, isolationByPool } from "./isolation.ts";
import { lazyTransactionsAdvice } from "./lazy_transactions.ts";
import { codePinAdvice } from "./pins.ts";

/** Smaller samples are dominated by migrations and manual queries. */
const CALLS_MIN = 1000;
/** Monitoring alone reaches any count eventually. */
const QUERIES_PER_SECOND_MIN = 1;
const FUNCTION_SHARE_MIN = 0.1;
const REASON_SHARE_MIN = 0.25;
/** Half of what one standby gets with equal weights. */
const HEALTHY_STANDBY_SHARE = 0.25;
const UNPREPARED_SHARE_MIN = 0.25;
const UNPREPARED_CALLS_MIN = 100;
/** Planning is a small part of slower statements. */
const UNPREPARED_MEAN_MS_MAX = 50;
const CACHE_FULL_SHARE_MIN = 0.1;
const WAITS_MIN = 100;
const WAIT_SECONDS_MIN = 10;
/** Relative to query time, so that an old burst stops counting. */
const WAIT_SHARE_MIN = 0.2;
const CURRENT_WAIT_SECONDS_MIN = 1;
const PINNED_SHARE_MIN = 0.8;
const CONGESTED_PINNED_SHARE_MIN = 0.5;

const EXAMPLES_MAX = 3;
const QUERY_LENGTH_MAX = 100;

export type FunctionUsage = Workload["functions"][number];
/** `signatures` are its user-defined VOLATILE overloads in pg_proc. */
export type CheckedFunction = FunctionUsage & { readonly signatures: readonly string[] };

const isActive = ({ summary: { queries, now, started_at } }: Workload): boolean =>
  queries >= Math.max(CALLS_MIN, ((now - started_at) / 1000) * QUERIES_PER_SECOND_MIN);

const percent = (part: number, total: number): string => `${Math.round((100 * part) / total)}%`;

/** The functions that are worth a lookup in pg_proc. */
export function functionsToCheck(workload: Workload): readonly FunctionUsage[] {
  if (!isActive(workload) || workload.reads < CALLS_MIN) return [];
  return workload.functions.filter(({ calls }) => calls >= workload.reads * FUNCTION_SHARE_MIN);
}

/** `user` is the one who read the statistics. */
export function workloadAdvice(
  workload: Workload,
  user: string,
  functions: readonly CheckedFunction[],
): readonly Advice[] {
  const advice = summaryAdvice(workload.summary, user);
  if (isActive(workload)) {
    const volatile = functions.filter(({ signatures }) => signatures.length > 0);
    advice.push(
      ...volatile.map((each) => functionAdvice(each, workload)),
      ...reasonAdvice(workload, totalCalls(volatile)),
      ...prepareAdvice(workload),
      ...cacheFullAdvice(workload),
      ...missingDataAdvice(workload, user),
    );
  }
  return advice.map((each) => ({ ...each, message: printableLine(each.message) }));
}

function missingDataAdvice(workload: Workload, user: string): readonly Advice[] {
  const note = (message: string, change: string): readonly Advice[] => [
    { impact: "note", message, fix: `${change}, run "pgpool reload", and run doctor again.` },
  ];
  if (!workload.isTracking)
    return note("statements were not analyzed: track_statements is off", "Turn it on");
  if (workload.hiddenCalls < CALLS_MIN) return [];
  const share = percent(workload.hiddenCalls, workload.hiddenCalls + workload.calls);
  return note(
    `${share} of the calls were not analyzed: user "${user}" sees only its own statements`,
    `Specify the application's user with -U. Or add "${user}" to stats_users`,
  );
}

function functionAdvice(
  { name, database, calls, signatures }: CheckedFunction,
  { reads }: Workload,
): Advice {
  const commands = signatures
    .slice(0, EXAMPLES_MAX)
    .map((signature) => `  ALTER FUNCTION ${printableLine(signature)} STABLE;`);
  return {
    impact: "load",
    message: `function ${name} in database "${database}" keeps ${percent(calls, reads)} of reads on the primary because it is VOLATILE`,
    fix: [
      "If it has no side effects, and its result is constant within a statement, run:",
      ...commands,
    ].join("\n"),
  };
}

const CHECK_LAG = "Check replication_delay in SHOW pool_nodes.";

/** Other reasons follow from what the application does, and are only noted. */
const FIXES: { readonly [R in RouteReason]?: string } = {
  load_balance_off: "Set load_balance_mode = on.",
  load_balanced: "Lower the primary's backend_weight, or check the redirect preference lists.",
  no_standby: "Check status and lb_weight in SHOW pool_nodes.",
  not_a_read: "If the application adds comments, set allow_sql_comments = on.",
  multi_statement: "Send the statements separately.",
  wrote_earlier: "Use read_consistency with disable_load_balance_on_write = transaction.",
  read_write_transaction:
    "Declare read-only transactions READ ONLY, or set load_balance_transactions = all.",
  serializable:
    "If REPEATABLE READ is sufficient for reports, use it with target=standby in pools_file.",
  query_pattern: "Check whether the pattern is too broad.",
  unreadable_catalogs: 'Look for "internal query failed" in the log.',
  retried: 'Look for "retrying a read" in the log.',
  different_settings: "Give the standby the primary's settings. The log names those that differ.",
  unverified_standby: "Check that the standby streams from the current primary.",
  delayed: CHECK_LAG,
  not_replayed: [
    CHECK_LAG,
    'Raise wal_fence_timeout above the usual lag, and look for "could not query the WAL position" in the log.',
    "With global or session, consider strict, which waits for the standby.",
  ].join("\n"),
  faster_on_primary:
    "These reads move to a standby when the primary slows down. To move them now, at a higher latency, set the primary's backend_weight to 0.",
};

function reasonAdvice(
  { reads, standbyReads, reasons }: Workload,
  volatileCalls: number,
): readonly Advice[] {
  if (reads < CALLS_MIN || standbyReads >= reads * HEALTHY_STANDBY_SHARE) return [];
  return reasons.flatMap(({ reason, calls, query }): readonly Advice[] => {
    const unexplained = reason === "writing_function" ? calls - volatileCalls : calls;
    if (unexplained < reads * REASON_SHARE_MIN) return [];
    const text = primaryReasonText(reason as RouteReason);
    const fix = FIXES[reason as RouteReason];
    const isHarmless = fix === undefined || reason === "faster_on_primary";
    const example = `Most frequent: ${printableLine(query, QUERY_LENGTH_MAX)}`;
    return [
      {
        impact: isHarmless ? "note" : "load",
        message: `${percent(calls, reads)} of reads use the primary with route reason ${reason}`,
        fix: [example, text, fix].filter(Boolean).join("\n"),
      },
    ];
  });
}

function prepareAdvice({ unprepared, calls: allCalls }: Workload): readonly Advice[] {
  const repeated = unprepared.filter(
    ({ calls, meanMs }) => calls >= UNPREPARED_CALLS_MIN && meanMs <= UNPREPARED_MEAN_MS_MAX,
  );
  const total = totalCalls(repeated);
  if (total < Math.max(CALLS_MIN, allCalls * UNPREPARED_SHARE_MIN)) return [];
  const examples = repeated
    .slice(0, EXAMPLES_MAX)
    .map(({ calls, query }) => `  ${calls} calls: ${printableLine(query, QUERY_LENGTH_MAX)}`);
  const fix =
    "Set auto_prepare = on. It prepares simple queries and unnamed statements, including writes and those in transaction blocks, if their generic plan has a bounded cost.";
  return [
    {
      impact: "note",
      message: `${percent(total, allCalls)} of the calls are repeated statements that PostgreSQL parses and plans every time`,
      fix: [fix, ...examples].join("\n"),
    },
  ];
}

function cacheFullAdvice({ cacheFullCalls, calls }: Workload): readonly Advice[] {
  if (cacheFullCalls < Math.max(CALLS_MIN, calls * CACHE_FULL_SHARE_MIN)) return [];
  return [
    {
      impact: "load",
      message: `${percent(cacheFullCalls, calls)} of the calls were not prepared because the statement cache is full`,
      fix: "Raise max_prepared_statements, then reset the statement statistics. Each prepared statement uses memory in every server connection.",
    },
  ];
}

/** The advice that needs no statement statistics. */
function summaryAdvice({ pools, holders, isolation }: StatusSummary, user: string): Advice[] {
  const isolationWork = isolationByPool(isolation);
  const keyOf = (pool: PoolSummary | HolderSummary) =>
    JSON.stringify([pool.server, pool.node_id, pool.database, pool.user]);
  const holdersByPool = Map.groupBy(holders, keyOf);
  return [
    ...[...isolationWork.values()].flatMap((pool) => isolationAdvice(pool, user)),
    ...codePinAdvice(pools),
    ...pools.flatMap((pool) => {
      const work = isolationWork.get(poolKey({ database: pool.database, user: pool.user }));
      const isBusy = work !== undefined && isBusyWithIsolation(work);
      return poolAdvice(pool, holdersByPool.get(keyOf(pool)) ?? [], isBusy, user);
    }),
  ];
}

function poolAdvice(
  pool: PoolSummary,
  holders: readonly HolderSummary[],
  hasIsolationLoad: boolean,
  user: string,
): readonly Advice[] {
  const { size, pinned } = pool;
  const congestion = congestionOf(pool);
  const clients = `user "${pool.user}" and database "${pool.database}"`;
  const name = `the pool of ${clients} on ${pool.server ?? `backend ${pool.node_id}`}`;
  const evidence = [
    ...describeHolders(holders, user),
    lazyTransactionsAdvice(holders) ?? [],
  ].flat();
  const advise = (message: string, fix: string): Advice[] => [
    { impact: "load", message, fix: [...evidence, fix].join("\n") },
  ];
  if (pinned > 0 && pinned >= size * (congestion ? CONGESTED_PINNED_SHARE_MIN : PINNED_SHARE_MIN)) {
    const reasons = pool.pin_reasons.slice(0, EXAMPLES_MAX).join(", ");
    return advise(
      `${pinned} of ${size} connections are pinned in ${name}${reasons && `: ${reasons}`}`,
      "SHOW pool_clients lists the clients. Avoid that session state, set kept_connection_timeout, or raise the pool size.",
    );
  }
  if (congestion === undefined) return [];
  if (isSlotPool(pool)) {
    return advise(
      `too few client slots (${size}) for ${clients}: ${congestion}`,
      "Raise num_init_children, or set pool_mode = transaction.",
    );
  }
  const cause = dominantCause(holders);
  if (cause !== undefined)
    return advise(`${name} is filled by ${cause.subject}: ${congestion}`, cause.fix);
  if (hasIsolationLoad) {
    return advise(
      `${name} is busy with isolation work: ${congestion}`,
      "Fix the causes above first. More connections do not reduce this work.",
    );
  }
  return advise(
    `${name} is too small (size ${size}): ${congestion}`,
    [
      ...blockCommandAdvice(holders),
      "Shorten the longest statements and transactions. If the server has spare CPU and connections, raise default_pool_size, or pool_size in pools_file.",
    ].join("\n"),
  );
}

/** The evidence that clients wait too long, if there is any. */
function congestionOf(pool: PoolSummary): string | undefined {
  const { waits, wait_seconds, timeouts, waiting, longest_wait_seconds } = pool;
  const isCostly = wait_seconds >= Math.max(WAIT_SECONDS_MIN, pool.query_seconds * WAIT_SHARE_MIN);
  if (isCostly && (waits >= WAITS_MIN || timeouts > 0))
    return `clients waited ${Math.round(wait_seconds)} s since startup (waits: ${waits}, timeouts: ${timeouts})`;
  // Client slots are shared by all pools.
  const isFull = isSlotPool(pool) || pool.in_use >= pool.size;
  if (isFull && longest_wait_seconds >= CURRENT_WAIT_SECONDS_MIN)
    return `${waiting} waiting now, for up to ${Math.round(longest_wait_seconds)} s`;
  return undefined;
}
