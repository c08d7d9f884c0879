/**
 * Decides which nodes get a statement, and why. The first matching rule wins, in Pgpool-II's order
 * (docs/routing.md). Randomness, cluster state and catalog metadata are passed in. Each decision
 * uses one snapshot of the cluster.
 */

import type { StatementFacts } from "../../core/sql/analysis/facts.ts";
import { endOf, endsFailure } from "../../core/sql/analysis/transaction_end.ts";
import { isPoolShow } from "../../core/sql/syntax/statement.ts";
import { primaryOf } from "./balance.ts";
import { mayHaveSnapshotElsewhere, mayTakeSnapshot, routeToSnapshot } from "./one_snapshot.ts";
import { decideExecuting, decidePrepared } from "./prepared_routes.ts";
import { decideRead, explainedWriter } from "./reads.ts";
import { decideReplicated } from "./replicated.ts";
import type { Route } from "./routes.ts";
import { everywhere } from "./session_nodes.ts";
import type { RoutingSession } from "./session_routing.ts";
import type { RoutingView } from "./view.ts";

export type Protocol = "simple" | "extended";

/**
 * Routes one statement. Its only side effects are selecting the load-balance node and recording the
 * transaction's snapshot node.
 */
export function decideRoute(
  facts: StatementFacts,
  sql: string,
  protocol: Protocol,
  session: RoutingSession,
  view: RoutingView,
): Route {
  const { cluster, rules } = view;
  const { statement } = facts;
  // In both protocols. (In Pgpool-II only in the simple one.)
  if (statement.kind === "pgpool") return rules.routes.pgpoolCommand;
  if (isPoolShow(statement)) return rules.routes.showPool;
  switch (cluster.mode) {
    case "raw":
      return rules.routes.one(primaryOf(cluster), "raw_mode");
    case "streaming_replication":
    case "logical_replication":
    case "slony":
      return decideStreaming(facts, sql, protocol, session, view);
    case "native_replication":
    case "snapshot_isolation":
      return decideReplicated(facts, session, view);
  }
}

function decideStreaming(
  facts: StatementFacts,
  sql: string,
  protocol: Protocol,
  session: RoutingSession,
  view: RoutingView,
): Route {
  const { cluster, rules } = view;
  const primary = primaryOf(cluster);
  if (session.failed && session.status !== "I" && !mayFollowFailure(facts)) {
    if (protocol === "simple" && isRefusedHere(facts, session)) {
      return rules.routes.failedTransaction;
    }
    return rules.routes.one(primary, "failed_transaction");
  }
  if (session.status === "I") return decideByKind(facts, sql, session, view);
  const bound = routeToSnapshot(facts, session, view);
  if (bound !== undefined) return bound;
  const route = decideByKind(facts, sql, session, view);
  if (route.kind === "nodes" && mayTakeSnapshot(facts)) session.noteSnapshot(route.main);
  return route;
}

function decideByKind(
  facts: StatementFacts,
  sql: string,
  session: RoutingSession,
  view: RoutingView,
): Route {
  const { cluster, rules } = view;
  const { statement } = facts;
  const primary = primaryOf(cluster);
  if (statement.kind === "execute" || statement.kind === "deallocate") {
    return decidePrepared(facts, statement, session, view);
  }
  // Drivers send several SETs in one query string, which all nodes need. (Pgpool-II sends them to
  // the primary only.)
  const everyNodes = facts.onlySettings && session.begunOn !== "primary";
  if (everyNodes) return everywhere(session, view, "session_setting");
  // So does "ROLLBACK TO a; RELEASE a", by which drivers repair a transaction that has failed on all nodes.
  if (facts.savepointsWithin === "all" && session.begunOn === "all")
    return everywhere(session, view, facts.reason);
  if (facts.multiStatement) return rules.routes.one(primary, "multi_statement");
  if (facts.executes !== undefined) return decideExecuting(facts, facts.executes, session, view);
  switch (facts.destination) {
    case "primary":
      return explainedWriter(facts, session, view) ?? rules.routes.one(primary, facts.reason);
    case "both":
      // A standby would grant a lock that blocks on the primary, and then stall replay of the
      // holder's commit.
      if (facts.reason === "table_lock" && !mayHaveSnapshotElsewhere(session, cluster))
        return rules.routes.one(primary, "table_lock");
      return session.begunOn === "primary"
        ? rules.routes.one(primary, "multi_statement_transaction")
        : everywhere(session, view, facts.reason, otherNodesSql(facts));
    case "either":
      return decideRead(facts, sql, session, view);
  }
}

/** What PostgreSQL accepts in a failed transaction, and the empty query, which does nothing. */
const mayFollowFailure = ({ statement }: StatementFacts): boolean =>
  endsFailure(statement) || statement.kind === "empty";

/**
 * Whether pgpool must reject the statement in a failed transaction. If the error was on the
 * primary, let the primary reject it, as PostgreSQL's message varies by statement.
 */
function isRefusedHere({ statement }: StatementFacts, session: RoutingSession): boolean {
  if (session.failure !== "elsewhere" || statement.kind === "unparsable") return false;
  // In a failed transaction PREPARE TRANSACTION is a ROLLBACK.
  return endOf(statement) !== "two_phase";
}

/**
 * The BEGIN to send to standbys, which reject READ WRITE and SERIALIZABLE. Other isolation levels
 * are preserved.
 */
export function otherNodesSql({ statement }: StatementFacts): string | undefined {
  if (statement.kind !== "transaction" || statement.control.kind !== "begin") return undefined;
  const { readWrite, isolation } = statement.control;
  if (isolation === "serializable") return "BEGIN";
  if (!readWrite) return undefined;
  return isolation === undefined ? "BEGIN" : `BEGIN ISOLATION LEVEL ${isolation.toUpperCase()}`;
}
