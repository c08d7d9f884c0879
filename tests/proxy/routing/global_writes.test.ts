/**
 * disable_load_balance_on_write = dml_adaptive_global: all sessions read recently written tables on
 * the primary.
 */

import { beforeAll, beforeEach, expect, test } from "bun:test";
import { nodeId } from "../../../core/base/state.ts";
import type { TransactionStatus } from "../../../core/wire/backend.ts";
import { StatementParser } from "../../../proxy/parser/parser.ts";
import type { RecentWrites } from "../../../proxy/routing/recent_writes.ts";
import { decideRoute } from "../../../proxy/routing/route.ts";
import { RoutingSession, recordSuccess } from "../../../proxy/routing/session_routing.ts";
import type { RoutingView } from "../../../proxy/routing/view.ts";
import {
  recordWrittenTables,
  takeChanged,
  takeCommitted,
} from "../../../proxy/routing/written_tables.ts";
import { StatementRegistry } from "../../../proxy/session/statements/statement_registry.ts";
import { catalogOf, clusterOf, rulesOf, trackingOf } from "./rules.ts";

let parser: StatementParser;
beforeAll(async () => {
  parser = await StatementParser.load();
});

const rules = rulesOf({
  disable_load_balance_on_write: "dml_adaptive_global",
  dml_adaptive_object_relationship_list: "t:v,fun():m",
});
let now = 0;
let writes: RecentWrites;
let view: RoutingView;
let mine: RoutingSession;
let other: RoutingSession;

beforeEach(() => {
  now = 10_000;
  writes = trackingOf(() => now);
  view = {
    cluster: clusterOf([{ weight: 0 }, { weight: 1 }]),
    rules,
    catalog: catalogOf({ volatile: ["fun"] }),
    random: () => 0.5,
    writes: writes.of("d"),
  };
  mine = new RoutingSession({ user: "a", database: "d" }, new StatementRegistry());
  other = new RoutingSession({ user: "b", database: "d" }, new StatementRegistry());
});

type Step = readonly [sql: string, status: TransactionStatus];

const statementsOf = (session: RoutingSession) => session.statements as StatementRegistry;

function run(session: RoutingSession, steps: readonly Step[]): void {
  for (const [sql, status] of steps) {
    const analysis = parser.analysis(sql);
    const { failed } = session;
    recordWrittenTables(session, analysis, rules);
    session.onReady(status);
    statementsOf(session).onSqlDone(analysis, [nodeId(0)], view.catalog);
    recordSuccess(session, analysis, rules, view.catalog);
    writes.record("d", takeCommitted(session, analysis, rules, failed));
    if (status === "I") writes.record("d", takeChanged(session));
  }
}

function why(session: RoutingSession, sql: string): string {
  session.isolation = "read_committed";
  const route = decideRoute(parser.analysis(sql), sql, session, view);
  return route.kind === "nodes" ? route.why : route.kind;
}

const rows: readonly [what: string, steps: readonly Step[], others: string][] = [
  ["a write of its own", [["INSERT INTO t VALUES (1)", "I"]], "written_lately"],
  ["a write to another table", [["INSERT INTO u VALUES (1)", "I"]], "load_balanced"],
  ["a read", [["SELECT * FROM t", "I"]], "load_balanced"],
  [
    "a write not committed yet",
    [
      ["BEGIN", "T"],
      ["DELETE FROM t", "T"],
    ],
    "load_balanced",
  ],
  [
    "COMMIT",
    [
      ["BEGIN", "T"],
      ["DELETE FROM t", "T"],
      ["COMMIT", "I"],
    ],
    "written_lately",
  ],
  [
    "COMMIT AND CHAIN",
    [
      ["BEGIN", "T"],
      ["DELETE FROM t", "T"],
      ["COMMIT AND CHAIN", "T"],
    ],
    "written_lately",
  ],
  [
    "ROLLBACK",
    [
      ["BEGIN", "T"],
      ["DELETE FROM t", "T"],
      ["ROLLBACK", "I"],
      ["SELECT 1", "I"],
    ],
    "load_balanced",
  ],
  ["several statements", [["BEGIN; DELETE FROM t; COMMIT", "I"]], "written_lately"],
  [
    "EXECUTE of a write",
    [
      ["PREPARE p AS DELETE FROM t", "I"],
      ["EXECUTE p", "I"],
    ],
    "written_lately",
  ],
  ["its PREPARE alone", [["PREPARE p AS DELETE FROM t", "I"]], "load_balanced"],
];
test.each(rows)("after %s others read t: %p → %s", (_, steps, expected) => {
  run(mine, steps);
  expect(why(other, "SELECT * FROM t")).toBe(expected);
});

test("a transaction that had failed commits nothing", () => {
  run(mine, [
    ["BEGIN", "T"],
    ["DELETE FROM t", "T"],
  ]);
  mine.onError(true);
  run(mine, [["COMMIT", "I"]]);
  expect(why(other, "SELECT * FROM t")).toBe("load_balanced");
});

test("in its own transaction a session reads what it wrote on the primary, and the rest not", () => {
  run(mine, [
    ["BEGIN", "T"],
    ["DELETE FROM t", "T"],
  ]);
  expect(why(mine, "SELECT * FROM t")).toBe("dml_adaptive");
  expect(why(mine, "SELECT * FROM u")).toBe("load_balanced");
});

test("dependents of a table or function in the relationship list count as written", () => {
  run(mine, [["INSERT INTO t VALUES (1)", "I"]]);
  expect(why(other, "SELECT * FROM v")).toBe("written_lately");
  expect(why(other, "SELECT * FROM m")).toBe("load_balanced");
  run(mine, [["SELECT fun()", "I"]]);
  expect(why(other, "SELECT * FROM m")).toBe("written_lately");
});

test("reads return to the standbys after the TTL", () => {
  run(mine, [["INSERT INTO t VALUES (1)", "I"]]);
  now += 100;
  expect(why(other, "SELECT * FROM t")).toBe("load_balanced");
});

test("the cold start period applies to all reads, with or without tables", () => {
  const cold = { ...view, writes: { isCold: true, isStale: () => false } };
  for (const sql of ["SELECT * FROM u", "SELECT 1"]) {
    const route = decideRoute(parser.analysis(sql), sql, other, cold);
    expect(route).toMatchObject({ why: "cold_start", nodes: [nodeId(0)] });
  }
});

test("EXECUTE is treated like its SELECT", () => {
  run(other, [
    ["PREPARE p AS SELECT * FROM t", "I"],
    ["PREPARE q AS SELECT * FROM u", "I"],
  ]);
  for (const name of ["p", "q"]) {
    const known = statementsOf(other).bySql(name);
    if (known !== undefined) known.nodes = [nodeId(1)];
  }
  expect(why(other, "EXECUTE p")).toBe("prepared_statement");
  run(mine, [["INSERT INTO t VALUES (1)", "I"]]);
  expect([why(other, "EXECUTE p"), why(other, "EXECUTE q")]).toEqual([
    "prepared_again",
    "prepared_statement",
  ]);
  now += 100;
  run(other, [
    ["BEGIN", "T"],
    ["DELETE FROM u", "T"],
  ]);
  expect([why(other, "EXECUTE p"), why(other, "EXECUTE q")]).toEqual([
    "prepared_statement",
    "prepared_again",
  ]);
});

test.each([
  "TRUNCATE t",
  "COPY t FROM STDIN",
  "ALTER TABLE t ADD b int",
  "DELETE FROM u; DELETE FROM t",
  "EXECUTE p",
])("after %s the transaction itself reads that table on the primary", (sql) => {
  run(mine, [
    ["PREPARE p AS DELETE FROM t", "I"],
    ["BEGIN", "T"],
    [sql, "T"],
  ]);
  const reasons = ["t", "v", "untouched"].map((name) => why(mine, `SELECT * FROM ${name}`));
  const ofOthers = /^(TRUNCATE|ALTER)/.test(sql) ? "exclusive_lock" : "load_balanced";
  expect(reasons).toEqual(["dml_adaptive", "dml_adaptive", ofOthers]);
});
