/**
 * Decides which nodes get a statement, and why. The first matching rule wins, in Pgpool-II's order
 * (docs/routing.md). Randomness, cluster state and catalog metadata are passed in. Each decision
 * uses one snapshot of the cluster.
 */

import type { StatementAnalysis } from "../../core/sql/analysis/analyze.ts";
import { runsInFailedTransaction } from "../../core/sql/analysis/transaction_end.ts";
import { isPoolShow } from "../../core/sql/syntax/statement.ts";
import { primaryOf } from "./balance.ts";
import { decideExecuting, decidePrepared } from "./prepared_routes.ts";
import { decideRead, explainLookupRoute } from "./reads.ts";
import { decideReplicated } from "./replicated.ts";
import type { Route } from "./routes.ts";
import type { RoutingSession } from "./session_routing.ts";
import { lookupForEviction, routeInMovableBlock } from "./transaction_blocks.ts";
import type { RoutingView } from "./view.ts";

export type Protocol = "simple" | "extended";

/**
 * Routes one statement. Its only side effect is selecting the load-balance node.
 */
export function decideRoute(
  analysis: StatementAnalysis,
  sql: string,
  session: RoutingSession,
  view: RoutingView,
): Route {
  const { cluster, rules } = view;
  const { statement } = analysis;
  // In both protocols. (In Pgpool-II only in the simple one.)
  if (statement.kind === "pgpool") return rules.routes.pgpoolCommand;
  if (isPoolShow(statement)) return rules.routes.showPool;
  const lookup = session.status === "I" ? undefined : lookupForEviction(analysis, session, view);
  if (lookup !== undefined) return lookup;
  switch (cluster.mode) {
    case "raw":
      return rules.routes.one(
        primaryOf(cluster),
        cluster.isStandbyView ? "target_standby" : "raw_mode",
      );
    case "streaming_replication":
    case "logical_replication":
    case "slony":
      return decideStreaming(analysis, sql, session, view);
    case "native_replication":
    case "snapshot_isolation":
      return decideReplicated(analysis, session, view);
  }
}

function decideStreaming(
  analysis: StatementAnalysis,
  sql: string,
  session: RoutingSession,
  view: RoutingView,
): Route {
  const { cluster, rules } = view;
  if (session.status === "I") return decideByKind(analysis, sql, session, view);
  if (session.failed && !runsInFailedTransaction(analysis.statement))
    return rules.routes.one(session.block.node ?? primaryOf(cluster), "failed_transaction");
  const route = session.block.isMovable ? routeInMovableBlock(analysis, session, view) : undefined;
  return route ?? decideByKind(analysis, sql, session, view);
}

function decideByKind(
  analysis: StatementAnalysis,
  sql: string,
  session: RoutingSession,
  view: RoutingView,
): Route {
  const { cluster, rules } = view;
  const { statement } = analysis;
  const primary = primaryOf(cluster);
  if (statement.kind === "execute" || statement.kind === "deallocate")
    return decidePrepared(analysis, statement, session, view);
  if (analysis.onlySettings) return rules.routes.one(primary, "session_setting");
  if (analysis.multiStatement) return rules.routes.one(primary, "multi_statement");
  if (analysis.executes !== undefined)
    return decideExecuting(analysis, analysis.executes, session, view);
  if (analysis.destination === "either") return decideRead(analysis, sql, session, view);
  return explainLookupRoute(analysis, session, view) ?? rules.routes.one(primary, analysis.reason);
}
