/** Routes SQL-level EXECUTE and DEALLOCATE under server-side replication. */

import { isLive, type NodeId } from "../../core/base/state.ts";
import type { StatementFacts } from "../../core/sql/analysis/facts.ts";
import { isTooLate, primaryOf } from "./balance.ts";
import { callsWriter } from "./functions.ts";
import { questionsOfSnapshot, readsOnPrimary } from "./one_snapshot.ts";
import type { KnownStatement } from "./prepared_statements.ts";
import { leftByFunctions, questionsOfRan } from "./ran_functions.ts";
import {
  askAboutCalls,
  decideRead,
  mayHoldLock,
  routeByCatalog,
  writtenLately,
  wroteTable,
} from "./reads.ts";
import type { Route } from "./routes.ts";
import { everywhere } from "./session_nodes.ts";
import type { RoutingSession } from "./session_routing.ts";
import type { RoutingView } from "./view.ts";

/** EXECUTE and DEALLOCATE go to the node where the statement was prepared. */
export function decidePrepared(
  facts: StatementFacts,
  statement: Extract<StatementFacts["statement"], { kind: "execute" | "deallocate" }>,
  session: RoutingSession,
  view: RoutingView,
): Route {
  const { catalog, cluster, rules } = view;
  const primary = primaryOf(cluster);
  const { name } = statement;
  if (name === undefined) {
    const several = facts.multiStatement || session.begunOn === "primary";
    return several
      ? rules.routes.one(primary, "multi_statement")
      : everywhere(session, view, "session_setting");
  }
  const known = session.statements.known(name);
  if (known === undefined) {
    return rules.routes.one(primary, "unknown_statement");
  }
  const anew = statement.kind === "execute" ? routeAnew(facts, known, session, view) : undefined;
  if (anew?.kind === "ask") return anew;
  const { nodes } = anew?.kind === "nodes" && anew.main !== primary ? anew : known;
  const first = nodes[0] ?? primary;
  const isHere = nodes.includes(primary);
  const executes = statement.kind === "execute";
  const isRead = known.reads && executes;
  // Any statement may follow DEALLOCATE, and only on a single node can we tell how many have run.
  const isPrimarys = executes ? known.usesNames : facts.multiStatement;
  const reader = isRead ? nodes.find((node) => node !== primary) : undefined;
  const aboutCalls = reader === undefined ? undefined : askAboutCalls(facts, view);
  if (aboutCalls !== undefined) return aboutCalls;
  const shown = reader === undefined ? undefined : view.freshness?.of(undefined, reader);
  if (typeof shown === "object") return { kind: "ask", questions: [], freshness: shown };
  const moves =
    shown === "missing" || ((!isHere || isRead) && mustMove(facts, nodes, known, session, view));
  // The schema or the configured lists may have changed since PREPARE.
  const { readFacts, sql = "" } = known;
  const stays = reader !== undefined && !isPrimarys && !moves;
  const bound = stays && readFacts ? routeByCatalog(readFacts, sql, session, view) : undefined;
  if (bound?.kind === "ask") return bound;
  if (isPrimarys || moves || bound !== undefined) {
    const route = rules.routes.one(primary, isHere ? "prepared_statement" : "prepared_again");
    return isHere ? route : { ...route, reprepare: { name, sql: known.sql } };
  }
  const isElsewhere = isRead && (!isHere || nodes.length > 1);
  const questions = isElsewhere
    ? [...questionsOfSnapshot(session, catalog), ...questionsOfRan(session, catalog)]
    : [];
  if (questions.length > 0) return { kind: "ask", questions };
  if (isRead && nodes.length > 1) {
    const elsewhere = nodes.find((node) => node !== primary) ?? primary;
    return rules.routes.one(elsewhere, "prepared_statement");
  }
  return rules.routes.several(nodes, isHere ? primary : first, "prepared_statement");
}

/**
 * A read that is no longer prepared on any pooled connection is routed like a new PREPARE. The
 * caller enforces `read_consistency`.
 */
function routeAnew(
  { multiStatement }: StatementFacts,
  { nodes, readFacts, sql }: KnownStatement,
  session: RoutingSession,
  view: RoutingView,
): Route | undefined {
  if (nodes.length > 0 || readFacts === undefined || view.cluster.nodes.length === 1)
    return undefined;
  if (multiStatement || sql === undefined) return undefined;
  return decideRead(readFacts, sql, session, { ...view, freshness: undefined });
}

/** EXPLAIN EXECUTE goes where EXECUTE would. CREATE TABLE AS goes to the primary. */
export function decideExecuting(
  facts: StatementFacts,
  { name, creates }: NonNullable<StatementFacts["executes"]>,
  session: RoutingSession,
  view: RoutingView,
): Route {
  if (!creates) return decidePrepared(facts, { kind: "execute", name }, session, view);
  const primary = primaryOf(view.cluster);
  const route = view.rules.routes.one(primary, facts.reason);
  const known = session.statements.known(name);
  if (known === undefined || known.nodes.includes(primary)) return route;
  return { ...route, reprepare: { name, sql: known.sql } };
}

/**
 * Whether the node with the prepared statement cannot run it now: after a write, with arguments
 * that write, or when the node is down or lagging.
 */
function mustMove(
  facts: StatementFacts,
  nodes: readonly NodeId[],
  { readTables }: KnownStatement,
  session: RoutingSession,
  view: RoutingView,
): boolean {
  const { catalog, cluster, rules, writes } = view;
  const isGone = (id: NodeId) => {
    const node = cluster.nodes[id];
    return node === undefined || !isLive(node) || session.lostNodes.has(id);
  };
  if (nodes.every(isGone)) return true;
  if (facts.multiStatement) return true;
  if (facts.statement.kind === "deallocate") return false;
  if (nodes.some((id) => isGone(id) || session.nodesWithoutSettings.has(id))) return true;
  if (argumentsNeedPrimary(facts, view)) return true;
  if (!rules.loadBalance) return false;
  if (nodes.some((id) => isTooLate(cluster, rules, id))) return true;
  if (session.status !== "I" && readsOnPrimary(session, view)) return true;
  if (session.setOnPrimary !== "nothing") return true;
  if (leftByFunctions(session, catalog) === "settings" || mayHoldLock(session, catalog))
    return true;
  if (session.writing && rules.onWrite === "always") return true;
  if (session.writing && session.status === "T" && rules.onWrite !== "off") return true;
  if (session.status !== "I" && readTables.some((table) => wroteTable(session, table))) return true;
  return rules.tracksWrites && writtenLately(readTables, writes) !== undefined;
}

function argumentsNeedPrimary(facts: StatementFacts, { rules, catalog }: RoutingView): boolean {
  if (facts.needsPrimary || facts.asksSession) return true;
  if (facts.reachesUnnamed !== "nothing" && catalog.anyTemporary() !== false) return true;
  return callsWriter(facts.calledFunctions, rules, catalog) === true;
}
