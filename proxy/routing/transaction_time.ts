/**
 * now() changes when a block moves, so a query that uses it fixes the block to the primary, whose
 * writes can use the time in defaults and triggers.
 */
import type { StatementAnalysis } from "../../core/sql/analysis/analyze.ts";
import type { CatalogLookups } from "./catalog_lookups.ts";
import type { RoutingSession } from "./session_routing.ts";

/** Valid once the statement's tables and functions, and the isolation level, are looked up. */
export function needsPrimaryTime(
  analysis: StatementAnalysis,
  session: RoutingSession,
  catalog: CatalogLookups,
): boolean {
  if (session.status === "I") return false;
  if (analysis.usesTransactionTime || catalog.usesTimeIndirectly(analysis)) return true;
  if (analysis.readTables.some((table) => catalog.relation(table)?.mayUseTime)) return true;
  return analysis.calledFunctions.some((called) => catalog.function(called)?.mayUseTime);
}
