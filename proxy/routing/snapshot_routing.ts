/**
 * Above READ COMMITTED a transaction has one snapshot, on one node. A read-write transaction uses
 * the primary, since reads elsewhere would not be protected against concurrent updates. A read-only
 * one is pinned to the node of its first query, and cannot read tables missing there, such as
 * unlogged tables on a standby.
 */

import type { ClusterState, NodeId } from "../../core/base/state.ts";
import type { StatementAnalysis } from "../../core/sql/analysis/analyze.ts";
import { type SnapshotTarget, snapshotTarget } from "../../core/sql/analysis/snapshot_target.ts";
import { errorResponse } from "../../core/wire/backend.ts";
import { primaryOf } from "./balance.ts";
import type { CatalogLookup, CatalogLookups } from "./catalog_lookups.ts";
import type { Route } from "./routes.ts";
import type { RoutingSession } from "./session_routing.ts";
import type { RoutingView } from "./view.ts";

export const allowsStandbySnapshot = (session: RoutingSession): boolean =>
  session.isolation === "repeatable_read" &&
  session.readOnlyTransaction &&
  session.begunOn !== "primary";

/** Whether a standby has the transaction's snapshot or may still take it. */
export function mayHaveStandbySnapshot(session: RoutingSession, cluster: ClusterState): boolean {
  const isUndecided = session.isolation === "unknown" && session.readOnlyTransaction;
  return (
    (isUndecided || allowsStandbySnapshot(session)) && session.snapshotNode !== primaryOf(cluster)
  );
}

/** The node with the transaction's snapshot, if it is not the primary. */
export function standbySnapshotNode(
  session: RoutingSession,
  cluster: ClusterState,
): NodeId | undefined {
  const { status, snapshotNode } = session;
  if (status === "I" || snapshotNode === undefined || !allowsStandbySnapshot(session))
    return undefined;
  return snapshotNode === primaryOf(cluster) ? undefined : snapshotNode;
}

/** Routes a statement to the standby that has the snapshot; undefined if the normal rules apply. */
export function routeToSnapshot(
  analysis: StatementAnalysis,
  session: RoutingSession,
  { cluster, rules }: RoutingView,
): Route | undefined {
  const node = standbySnapshotNode(session, cluster);
  if (node === undefined) return undefined;
  // The standby rejects this lock. If the primary granted it, the next read would wait for it forever.
  if (analysis.reason === "table_lock" && analysis.locksExclusively && !analysis.multiStatement)
    return rules.routes.one(node, "one_snapshot");
  // The primary lacks the settings that queries have made on the standby.
  if (showsCustomSetting(analysis)) return rules.routes.one(node, "one_snapshot");
  if (!acquiresSnapshot(analysis) || analysis.containsTransactionEnd || analysis.onlySettings)
    return undefined;
  switch (targetOf(analysis, session)) {
    case "standby":
      return rules.routes.one(node, "one_snapshot");
    case "both":
      return rules.routes.pair(primaryOf(cluster), node, "session_setting");
    case "primary":
      return undefined;
    case "neither":
      return secondSnapshot;
  }
}

const showsCustomSetting = ({ statement, multiStatement }: StatementAnalysis): boolean =>
  statement.kind === "show" && !multiStatement && statement.name.includes(".");

const secondSnapshot: Route = {
  kind: "lookup",
  lookups: [],
  rejection: errorResponse({
    severity: "ERROR",
    code: "0A000",
    message: "query needs the primary, but the transaction's snapshot is on a standby",
    detail:
      "It reads a table or the transaction's start time, and calls a function such as set_config(), pg_advisory_lock() or txid_current().",
    hint: "Call the function in a separate statement, or begin the transaction without READ ONLY.",
  }),
};

function targetOf(analysis: StatementAnalysis, { statements }: RoutingSession): SnapshotTarget {
  const executed = executedBy(analysis);
  if (executed === undefined)
    return analysis.statement.kind === "select" ? snapshotTarget(analysis) : "standby";
  const target = statements.infoOf(executed)?.snapshotPlace ?? "primary";
  return target === "both" && analysis.multiStatement ? "primary" : target;
}

const executedBy = ({ statement, executes }: StatementAnalysis): string | undefined =>
  statement.kind === "execute" ? statement.name : executes?.name;

/** Whether the statement makes PostgreSQL take the transaction's snapshot. */
export function acquiresSnapshot({ statement, destination, reason }: StatementAnalysis): boolean {
  if (destination === "both" || withoutSnapshot.has(statement.kind)) return false;
  if (statement.kind === "set") return reason === "snapshot_setting";
  if (statement.kind === "other" && statement.tag === "ConstraintsSetStmt") return false;
  return reason !== "notification" && reason !== "table_lock" && reason !== "two_phase";
}
const withoutSnapshot: ReadonlySet<StatementAnalysis["statement"]["kind"]> = new Set([
  "empty",
  "show",
  "deallocate",
]);

/** Like `acquiresSnapshot`, for all statements of a query string. */
export function mayTakeSnapshot(analysis: StatementAnalysis): boolean {
  const { multiStatement, onlySettings, savepointsWithin, containsTransactionEnd } = analysis;
  if (acquiresSnapshot(analysis)) return true;
  return multiStatement && !onlySettings && savepointsWithin !== "all" && !containsTransactionEnd;
}

/** Whether the transaction has its snapshot on the primary, or must take it there. */
export function readsOnPrimary(
  session: RoutingSession,
  { cluster, catalog }: RoutingView,
): boolean {
  const { isolation, snapshotNode } = session;
  if (isolation !== "repeatable_read") return isolation === "serializable";
  if (!allowsStandbySnapshot(session) || session.hasLocalSettings) return true;
  // A transaction may read the session's temporary objects later, which are on the primary.
  if (snapshotNode === undefined) return catalog.anyTemporary() === true;
  return snapshotNode === primaryOf(cluster);
}

/** The lookups needed before the transaction can read on a standby. */
export function snapshotLookups(
  session: RoutingSession,
  catalog: CatalogLookups,
): readonly CatalogLookup[] {
  if (session.status === "I") return noLookups;
  if (session.isolation === "unknown") return isolationLookup;
  const begins = session.snapshotNode === undefined && allowsStandbySnapshot(session);
  return begins && catalog.anyTemporary() === undefined ? temporaryLookup : noLookups;
}
const noLookups: readonly CatalogLookup[] = [];
const isolationLookup: readonly CatalogLookup[] = [{ kind: "isolation" }];
const temporaryLookup: readonly CatalogLookup[] = [{ kind: "any_temporary" }];
