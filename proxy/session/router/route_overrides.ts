/**
 * Routes for statements about objects that exist only on certain nodes. They override all other
 * rules.
 */
import {
  type ClusterState,
  type NodeId,
  primaryOrMain,
  replicates,
} from "../../../core/base/state.ts";
import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import type { Protocol } from "../../routing/route.ts";
import type { Route, RouteTable } from "../../routing/routes.ts";
import type { ClientTransaction } from "../../transaction/client_transaction.ts";
import type { StatementRegistry } from "../statements/statement_registry.ts";

/** pg_terminate_backend() and pg_cancel_backend() go to the node on which that server process serves a client of pgpool. */
export function routeOfPid(
  { signalledPid, multiStatement }: StatementAnalysis,
  protocol: Protocol,
  engine: { nodeOfPid(pid: number): NodeId | undefined },
  routes: RouteTable,
): Route | undefined {
  if (signalledPid === undefined || protocol === "extended" || multiStatement) return undefined;
  const node = engine.nodeOfPid(signalledPid);
  return node === undefined ? undefined : routes.one(node, "backend_pid");
}

/**
 * A PREPARE with a duplicate name goes to a node that has it, so that PostgreSQL reports the error.
 * If no node does, or a standby could wait for the client's lock, the name is reserved on the primary.
 */
export function routeOfDuplicateName(
  { statement }: StatementAnalysis,
  statements: StatementRegistry,
  cluster: ClusterState,
  transaction: ClientTransaction,
  routes: RouteTable,
): Route | undefined {
  if (statement.kind !== "prepare") return undefined;
  const { name } = statement;
  const nodes = statements.isInternal(name) ? [] : statements.infoOf(name)?.nodes;
  if (nodes === undefined) return undefined;
  const primary = primaryOrMain(cluster);
  if (
    transaction.mayHaveLocked &&
    cluster.mode === "streaming_replication" &&
    primary !== undefined
  )
    return routes.one(primary, "prepared_statement");
  const main = primary !== undefined && nodes.includes(primary) ? primary : (nodes[0] ?? primary);
  if (main === undefined) return undefined;
  return replicates(cluster) && nodes.length > 0
    ? routes.several(nodes, main, "prepared_statement")
    : routes.one(main, "prepared_statement");
}
