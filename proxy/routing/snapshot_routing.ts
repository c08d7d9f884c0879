/**
 * Above READ COMMITTED a transaction has one snapshot, on one node. A read-write transaction uses
 * the primary, since reads elsewhere would not be protected against concurrent updates. A read-only
 * one is pinned to the node of its first query, and cannot read tables missing there, such as
 * unlogged tables on a standby.
 */

import type { StatementAnalysis } from "../../core/sql/analysis/analyze.ts";
import type { CatalogLookup, CatalogLookups } from "./catalog_lookups.ts";
import type { RoutingSession } from "./session_routing.ts";

export const allowsStandbySnapshot = (session: RoutingSession): boolean =>
  session.isolation === "repeatable_read" && session.readOnlyTransaction && session.block.isMovable;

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
export function readsOnPrimary(session: RoutingSession, catalog: CatalogLookups): boolean {
  const { isolation } = session;
  if (isolation !== "repeatable_read") return isolation === "serializable";
  // A transaction may read the session's temporary objects later, which are on the primary.
  return !allowsStandbySnapshot(session) || catalog.anyTemporary() === true;
}

/** The lookups needed before the transaction can read on a standby. */
export function snapshotLookups(
  session: RoutingSession,
  catalog: CatalogLookups,
): readonly CatalogLookup[] {
  if (session.status === "I") return noLookups;
  if (session.isolation === "unknown") return isolationLookup;
  return allowsStandbySnapshot(session) && catalog.anyTemporary() === undefined
    ? temporaryLookup
    : noLookups;
}
const noLookups: readonly CatalogLookup[] = [];
export const isolationLookup: readonly CatalogLookup[] = [{ kind: "isolation" }];
const temporaryLookup: readonly CatalogLookup[] = [{ kind: "any_temporary" }];
