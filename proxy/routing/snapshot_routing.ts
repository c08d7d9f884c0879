/**
 * Above READ COMMITTED a transaction has one snapshot, which cannot move to another server. It is
 * taken on the primary, since any later statement may need that server.
 */

import type { StatementAnalysis } from "../../core/sql/analysis/analyze.ts";
import type { CatalogLookup } from "./catalog_lookups.ts";
import type { RoutingSession } from "./session_routing.ts";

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

export const hasOneSnapshot = ({ isolation }: Pick<RoutingSession, "isolation">): boolean =>
  isolation === "repeatable_read" || isolation === "serializable";

/** The lookups needed before the transaction can read on a standby. */
export const snapshotLookups = (session: RoutingSession): readonly CatalogLookup[] =>
  session.status !== "I" && session.isolation === "unknown" ? isolationLookup : noLookups;

const noLookups: readonly CatalogLookup[] = [];
export const isolationLookup: readonly CatalogLookup[] = [{ kind: "isolation" }];
