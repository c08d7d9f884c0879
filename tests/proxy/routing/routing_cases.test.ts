/**
 * Runs the routing cases against the router alone, after each case's setup statements.
 * tests/cluster/routing/routing_cases.test.ts does the same with real servers.
 */

import { beforeAll, describe, expect, test } from "bun:test";
import { type ClusterState, nodeId } from "../../../core/base/state.ts";
import type { TransactionStatus } from "../../../core/wire/backend.ts";
import { StatementParser } from "../../../proxy/parser/parser.ts";
import { decideRoute } from "../../../proxy/routing/route.ts";
import type { Route } from "../../../proxy/routing/routes.ts";
import {
  RoutingSession,
  recordIsolation,
  recordSuccess,
} from "../../../proxy/routing/session_routing.ts";
import type { RoutingView } from "../../../proxy/routing/view.ts";
import { recordWrittenTables } from "../../../proxy/routing/written_tables.ts";
import { StatementRegistry } from "../../../proxy/session/statements/statement_registry.ts";
import {
  caseGroups,
  expectedNodes,
  onOneNode,
  type RoutingCase,
  titleOfCase,
  titleOfGroup,
  weightsOf,
  withOurDifferences,
} from "./case_table.ts";
import { updateBlock } from "./fake_block.ts";
import { catalogOf, clusterOf, nothingWritten, rulesOf } from "./rules.ts";

const volatileFunctions = [
  ...["random", "clock_timestamp", "timeofday", "nextval", "setval", "currval", "lastval"],
  ...["f_vol", "f_write", "get_it", "pg_sleep", "set_config", "pg_advisory_lock"],
  ...["pg_advisory_unlock", "pg_try_advisory_xact_lock", "lo_creat", "lo_create", "pg_notify"],
  ...["pg_is_in_recovery", "pg_table_size"],
];

let parser: StatementParser;
beforeAll(async () => {
  parser = await StatementParser.load();
});

/** A client's session with servers that do as PostgreSQL would, as far as routing can see. */
class SimulatedSession {
  readonly session: RoutingSession;
  readonly view: RoutingView;
  readonly #temporary = new Set<string>();
  readonly #statements = new StatementRegistry();
  #serializable = false;

  constructor(
    cluster: ClusterState,
    settings: { readonly [name: string]: string },
    row: RoutingCase,
  ) {
    this.session = new RoutingSession(
      {
        user: row.user ?? "postgres",
        database: row.database ?? "test",
        applicationName: row.application_name ?? "",
      },
      this.#statements,
    );
    const catalog = catalogOf({
      volatile: volatileFunctions,
      leaves: { setval: "objects" }, // what lastval() gives
      unlogged: ["tunlog", "v_unlog"],
      temporary: this.#temporary,
    });
    this.view = {
      cluster,
      rules: rulesOf(settings, cluster.nodes.length),
      catalog,
      random: () => 0.5,
      writes: nothingWritten,
    };
  }

  decide(sql: string): Route {
    const analysis = parser.analysis(sql);
    const route = decideRoute(analysis, sql, this.session, this.view);
    if (route.kind !== "lookup") return route;
    expect(route.lookups).toEqual([{ kind: "isolation" }]);
    recordIsolation(this.session, this.#serializable ? "serializable" : "read committed");
    return decideRoute(analysis, sql, this.session, this.view);
  }

  run(sql: string): void {
    const { session, view } = this;
    const route = this.decide(sql);
    if (route.kind !== "nodes") return;
    const analysis = parser.analysis(sql);
    recordWrittenTables(session, analysis, view.rules);
    if (sql.includes("1/0")) {
      const inTransaction = session.status !== "I";
      if (inTransaction) {
        updateBlock(session, { analysis, node: route.main, status: "E" }, view);
        session.onReady("E");
      }
      session.onError(inTransaction);
      return;
    }
    const status = this.#after(sql, session.status);
    updateBlock(session, { analysis, node: route.main, status }, view);
    if (/^CREATE TEMP TABLE (\w+)/.test(sql)) this.#temporary.add(sql.split(/[ (]/)[3] ?? "");
    if (/^ROLLBACK$/.test(sql)) this.#temporary.clear();
    this.#serializable = /SERIALIZABLE/.test(sql) && /^(?:BEGIN|SET TRANSACTION)/.test(sql);
    session.onReady(status);
    this.#statements.onSqlDone(analysis, route.nodes, view.catalog);
    recordSuccess(session, analysis, view.rules, view.catalog);
  }

  #after(sql: string, before: TransactionStatus): TransactionStatus {
    if (/ROLLBACK TO/.test(sql)) return "T";
    const ends = /(?:^|; )(?:COMMIT|ROLLBACK|END|ABORT)$/.test(sql);
    if (ends) return "I";
    return /^(?:BEGIN|START)/.test(sql) ? "T" : before;
  }
}

for (const group of caseGroups) {
  const { mode, settings, cases } = group;
  describe(titleOfGroup(group), () => {
    const hasPrimary = mode === "streaming_replication" || mode === "logical_replication";
    const cluster = clusterOf(
      weightsOf(mode).map((weight) => ({ weight })),
      { mode, primary: hasPrimary ? nodeId(0) : undefined },
    );
    for (const row of cases.map((each) => onOneNode(withOurDifferences(each), mode))) {
      test(titleOfCase(row), () => {
        const walk = new SimulatedSession(cluster, settings, row);
        for (const sql of row.before ?? []) walk.run(sql);
        const route = walk.decide(row.sql);
        if (row.expected === "answered-by-proxy") {
          expect(route.kind).toBe("proxy");
          return;
        }
        if (route.kind !== "nodes") throw new Error(`decided ${route.kind}`);
        expect(route.nodes).toEqual(expectedNodes(row, mode).map(nodeId));
      });
    }
  });
}
