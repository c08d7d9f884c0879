/**
 * Above READ COMMITTED a transaction has one snapshot, on one node. A read-write transaction uses
 * the primary, since reads elsewhere would not be protected against concurrent updates. A read-only
 * one is pinned to the node of its first query, and cannot read tables missing there, such as
 * unlogged tables on a standby.
 */

import type { ClusterState, NodeId } from "../../core/base/state.ts";
import type { StatementFacts } from "../../core/sql/analysis/facts.ts";
import { type SnapshotPlace, snapshotPlace } from "../../core/sql/analysis/snapshot_place.ts";
import { primaryOf } from "./balance.ts";
import type { CatalogLookups, CatalogQuestion } from "./catalog_lookups.ts";
import type { NodesRoute } from "./routes.ts";
import type { RoutingSession } from "./session_routing.ts";
import type { RoutingView } from "./view.ts";

const maySettleElsewhere = (session: RoutingSession): boolean =>
  session.isolation === "repeatable_read" &&
  session.readOnlyTransaction &&
  session.begunOn !== "primary";

/** Whether a standby has the transaction's snapshot or may still take it. */
export function mayHaveSnapshotElsewhere(session: RoutingSession, cluster: ClusterState): boolean {
  const isUndecided = session.isolation === "unknown" && session.readOnlyTransaction;
  return (
    (isUndecided || maySettleElsewhere(session)) && session.snapshotNode !== primaryOf(cluster)
  );
}

/** The node with the transaction's snapshot, if it is not the primary. */
export function snapshotElsewhere(
  session: RoutingSession,
  cluster: ClusterState,
): NodeId | undefined {
  const { status, snapshotNode } = session;
  if (status === "I" || snapshotNode === undefined || !maySettleElsewhere(session))
    return undefined;
  return snapshotNode === primaryOf(cluster) ? undefined : snapshotNode;
}

/** Routes a statement to the standby that has the snapshot; undefined if the normal rules apply. */
export function routeToSnapshot(
  facts: StatementFacts,
  session: RoutingSession,
  { cluster, rules }: RoutingView,
): NodesRoute | undefined {
  const node = snapshotElsewhere(session, cluster);
  if (node === undefined || !looksAtData(facts) || facts.endsWithin || facts.onlySettings)
    return undefined;
  switch (placeOf(facts, session)) {
    case "standby":
      return rules.routes.one(node, "one_snapshot");
    case "both":
      return rules.routes.pair(primaryOf(cluster), node, "session_setting");
    case "primary":
      return undefined;
  }
}

function placeOf(facts: StatementFacts, { statements }: RoutingSession): SnapshotPlace {
  const executed = executedBy(facts);
  if (executed === undefined)
    return facts.statement.kind === "select" ? snapshotPlace(facts) : "standby";
  const place = statements.known(executed)?.snapshotPlace ?? "primary";
  return place === "both" && facts.multiStatement ? "primary" : place;
}

const executedBy = ({ statement, executes }: StatementFacts): string | undefined =>
  statement.kind === "execute" ? statement.name : executes?.name;

/** Whether the statement makes PostgreSQL take the transaction's snapshot. */
export function looksAtData({ statement, destination, reason }: StatementFacts): boolean {
  if (destination === "both" || withoutSnapshot.has(statement.kind)) return false;
  if (statement.kind === "set") return reason === "snapshot_setting";
  if (statement.kind === "other" && statement.tag === "ConstraintsSetStmt") return false;
  return reason !== "notification" && reason !== "table_lock" && reason !== "two_phase";
}
const withoutSnapshot: ReadonlySet<StatementFacts["statement"]["kind"]> = new Set([
  "empty",
  "show",
  "deallocate",
]);

/** Like `acquiresSnapshot`, for all statements of a query string. */
export function mayTakeSnapshot(facts: StatementFacts): boolean {
  const { multiStatement, onlySettings, savepointsWithin, endsWithin } = facts;
  if (looksAtData(facts)) return true;
  return multiStatement && !onlySettings && savepointsWithin !== "all" && !endsWithin;
}

/** Whether the transaction has its snapshot on the primary, or must take it there. */
export function readsOnPrimary(
  session: RoutingSession,
  { cluster, catalog }: RoutingView,
): boolean {
  const { isolation, snapshotNode } = session;
  if (isolation !== "repeatable_read") return isolation === "serializable";
  if (!maySettleElsewhere(session)) return true;
  // A transaction may read the session's temporary objects later, which are on the primary.
  if (snapshotNode === undefined) return catalog.anyTemporary() === true;
  return snapshotNode === primaryOf(cluster);
}

/** The lookups needed before the transaction can read on a standby. */
export function questionsOfSnapshot(
  session: RoutingSession,
  catalog: CatalogLookups,
): readonly CatalogQuestion[] {
  if (session.status === "I") return nothing;
  if (session.isolation === "unknown") return isolationQuestion;
  const begins = session.snapshotNode === undefined && maySettleElsewhere(session);
  return begins && catalog.anyTemporary() === undefined ? temporaryQuestion : nothing;
}
const nothing: readonly CatalogQuestion[] = [];
const isolationQuestion: readonly CatalogQuestion[] = [{ kind: "isolation" }];
const temporaryQuestion: readonly CatalogQuestion[] = [{ kind: "any_temporary" }];
