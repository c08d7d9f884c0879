/**
 * In a shared pool, a client's new settings are known only once they are inspected on its connection
 * to the primary. Until then they cannot be restored if that is lost.
 */

import type { StatementAnalysis } from "../../../../core/sql/analysis/statement_analysis.ts";
import { maySet } from "../../../protocol/effects.ts";
import type { NodeLink } from "../../../protocol/pending_response.ts";
import { commitOf, mayEnd } from "../../../protocol/transaction_ends.ts";

/** A statement has succeeded on the primary. */
export function recordUninspected(link: NodeLink, analysis: StatementAnalysis): void {
  if (link.uninspected === "committed") return;
  if (maySet(analysis)) link.uninspected = "uncommitted";
  if (commitOf(analysis) === "rollback") link.uninspected = "nothing";
  else if (mayEnd(analysis)) commitUninspected(link);
}

/** The client's transaction has ended, and may have committed what was set in it. */
export function commitUninspected(link: NodeLink): void {
  if (link.uninspected === "uncommitted") link.uninspected = "committed";
}
