/**
 * SHOW pool_nodes, pool_backend_stats and pool_health_check_stats (one row per node), and SHOW
 * pool_route_stats (one row per node and reason; not in Pgpool-II).
 */

import { type BackendNode, isLive, roleOf } from "../../base/state.ts";
import { formatTime } from "../../base/time.ts";
import type { HealthCheckView } from "../../failover/health/health.ts";
import { NEVER_CHECKED } from "../../failover/health/health.ts";
import { type NodeCounts, nodeCounters } from "../view/counters.ts";
import { routeReasons } from "../view/route_reasons.ts";
import type { AdminView } from "../view/view.ts";
import { type Column, counterColumns, type Table, tableOf } from "./table.ts";

type NodeRow = { readonly node: BackendNode; readonly view: AdminView };

const allNodes = (view: AdminView): readonly NodeRow[] =>
  view.cluster.nodes.map((node) => ({ node, view }));

const configuredNodes = (view: AdminView): readonly NodeRow[] =>
  allNodes(view).filter(({ node }) => node.port !== 0);

const role = ({ node, view }: NodeRow): string => roleOf(view.cluster, node.id);
const counters = ({ node, view }: NodeRow): NodeCounts => view.node(node.id).counters;
const since = ({ node }: NodeRow): string => formatTime(node.lastStatusChange);

const identity: readonly Column<NodeRow>[] = [
  ["node_id", ({ node }) => node.id],
  ["hostname", ({ node }) => node.hostname],
  ["port", ({ node }) => node.port],
  ["status", ({ node }) => node.status],
];

const nodeColumns: readonly Column<NodeRow>[] = [
  ...identity,
  ["pg_status", ({ node, view }) => view.node(node.id).pgStatus],
  ["lb_weight", ({ node }) => node.weight.toFixed(6)],
  ["role", role],
  ["pg_role", serverRole],
  ["select_cnt", (row) => counters(row).select],
  ["load_balance_node", ({ node, view }) => String(view.loadBalanceNode === node.id)],
  ["replication_delay", delay],
  ["replication_state", ({ node }) => node.replicationState],
  ["replication_sync_state", ({ node }) => node.replicationSyncState],
  ["last_status_change", since],
  ["wal_position", ({ node }) => node.walPosition],
];

export const showPoolNodes = (view: AdminView): Table =>
  tableOf(nodeColumns, configuredNodes(view));

/** The role reported by the server. It can differ from pgpool's only in streaming replication. */
function serverRole(row: NodeRow): string {
  const { node, view } = row;
  if (view.cluster.mode !== "streaming_replication") return role(row);
  return view.config.sr_check_period === 0 || !isLive(node) ? "unknown" : node.serverRole;
}

/**
 * A bare number, for monitoring tools: bytes, or seconds when measured by time. NULL if unknown, 0
 * for the primary.
 */
function delay(row: NodeRow): string | undefined {
  const { node } = row;
  if (role(row) === "primary") return "0";
  if (node.delay === Number.POSITIVE_INFINITY) return undefined;
  return node.delayByTime ? (node.delay / 1_000_000).toFixed(6) : String(node.delay);
}

const statsColumns: readonly Column<NodeRow>[] = [
  ...identity,
  ["role", role],
  ...counterColumns(nodeCounters, counters),
];

export const showPoolBackendStats = (view: AdminView): Table =>
  tableOf(statsColumns, configuredNodes(view));

/** How often a node was chosen for a reason, and the total routing wait in milliseconds. */
type RouteStatsRow = NodeRow & {
  readonly reason: string;
  readonly count: number;
  readonly waited: number;
};

const routeColumns: readonly Column<RouteStatsRow>[] = [
  ["node_id", ({ node }) => node.id],
  ["hostname", ({ node }) => node.hostname],
  ["port", ({ node }) => node.port],
  ["role", role],
  ["reason", ({ reason }) => reason],
  ["count", ({ count }) => count],
  ["waited_ms", ({ waited }) => waited.toFixed(3)],
];

/** Omits reasons with a zero count. */
export function showPoolRouteStats(view: AdminView): Table {
  const rows = configuredNodes(view).flatMap((row) => {
    const { reasons, waits } = view.node(row.node.id);
    return routeReasons.map(
      (reason, index): RouteStatsRow => ({
        ...row,
        reason,
        count: reasons[index] ?? 0,
        waited: waits[index] ?? 0,
      }),
    );
  });
  return tableOf(
    routeColumns,
    rows.filter(({ count }) => count > 0),
  );
}

const check = ({ node, view }: NodeRow): HealthCheckView =>
  view.node(node.id).healthCheck ?? NEVER_CHECKED;

/** Skipped checks do not count. */
function average(sum: number, { total, skip }: HealthCheckView): string {
  return (total === skip ? 0 : sum / (total - skip)).toFixed(6);
}

const timeOrEmpty = (ms: number | undefined): string => (ms === undefined ? "" : formatTime(ms));

const healthColumns: readonly Column<NodeRow>[] = [
  ...identity,
  ["role", role],
  ["last_status_change", since],
  ["total_count", (row) => check(row).total],
  ["success_count", (row) => check(row).success],
  ["fail_count", (row) => check(row).fail],
  ["skip_count", (row) => check(row).skip],
  ["retry_count", (row) => check(row).retry],
  ["average_retry_count", (row) => average(check(row).retry, check(row))],
  ["max_retry_count", (row) => check(row).maxRetry],
  ["max_duration", (row) => Math.round(check(row).maxDurationMs)],
  ["min_duration", (row) => Math.round(check(row).minDurationMs)],
  ["average_duration", (row) => average(check(row).totalDurationMs, check(row))],
  ["last_health_check", (row) => timeOrEmpty(check(row).lastCheck)],
  ["last_successful_health_check", (row) => timeOrEmpty(check(row).lastSuccess)],
  ["last_skip_health_check", (row) => timeOrEmpty(check(row).lastSkip)],
  ["last_failed_health_check", (row) => timeOrEmpty(check(row).lastFail)],
];

export const showPoolHealthCheckStats = (view: AdminView): Table =>
  tableOf(healthColumns, configuredNodes(view));

/** Includes unused node ids, because PCP indexes the rows by id. */
export const healthCheckStatsById = (view: AdminView): Table =>
  tableOf(healthColumns, allNodes(view));
