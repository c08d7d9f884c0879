/** PGPOOL EXPLAIN ROUTE describes the actual routing decision and has no side effects. */

import { beforeAll, describe, expect, test } from "bun:test";
import { nodeId } from "../../../core/base/state.ts";
import { routeTable } from "../../../core/reports/show/route.ts";
import { RelationCache } from "../../../proxy/catalog/lookups/relcache.ts";
import { StatementParser } from "../../../proxy/parser/parser.ts";
import type { CatalogLookup } from "../../../proxy/routing/catalog_lookups.ts";
import type { SessionFence } from "../../../proxy/routing/freshness.ts";
import type { RoutePreview } from "../../../proxy/routing/preview.ts";
import type { LookupRoute } from "../../../proxy/routing/routes.ts";
import { SessionRouter } from "../../../proxy/session/router/router.ts";
import type { Schema } from "../catalog/fake_catalogs.ts";
import { answer } from "../session/routed.ts";
import groups from "./routing_cases.json";
import { clusterOf, rulesOf, type Settings, trackingOf } from "./rules.ts";

let parser: StatementParser;
beforeAll(async () => {
  parser = await StatementParser.load();
});

const schema: Schema = {
  relations: { logs: { unlogged: true }, "pg_catalog.pg_class": {} },
  functions: { f_vol: {} },
};

function responseOf(lookup: CatalogLookup): string {
  if (lookup.kind === "isolation") return "read committed";
  return lookup.kind === "temporary" && lookup.name === "tmp" ? "e" : "-";
}

type Setup = {
  readonly settings?: Settings;
  readonly before?: readonly string[];
  readonly delay?: number;
  readonly database?: string;
  readonly relcacheSize?: number;
  readonly standbys?: number;
};

function routerOf({
  settings = {},
  delay = 0,
  database = "d",
  relcacheSize = 100,
  standbys = 1,
}: Setup): SessionRouter {
  const engine = {
    coarseNow: 0,
    parser,
    state: clusterOf([{ weight: 0 }, ...Array(standbys).fill({ weight: 1, delay })]),
    rules: rulesOf(settings, standbys + 1),
    relcache: new RelationCache({ sizeMax: relcacheSize, expireMs: 0, clock: () => 0 }),
    random: () => 0.5,
    writes: trackingOf(() => 0),
    nodeOfPid: () => undefined,
  };
  const nodes = engine.state.nodes.map(({ id }) => id);
  return new SessionRouter({ engine, user: "u", database, applicationName: "", nodes });
}

function answering<T extends { readonly kind: string }>(
  router: SessionRouter,
  decide: () => T | LookupRoute,
): T {
  for (let requested = 0; requested < 10; requested++) {
    const outcome = decide();
    if (outcome.kind !== "lookup") return outcome as T;
    const { lookups } = outcome as LookupRoute;
    answer(router, lookups, schema, responseOf);
  }
  throw new Error("asks without end");
}

function run(router: SessionRouter, sql: string): void {
  const analysis = parser.analysis(sql);
  const route = answering(router, () => router.decide(analysis, sql, "simple"));
  router.onSent(analysis);
  const begins = /^BEGIN/.test(sql);
  const ends = /^(?:COMMIT|ROLLBACK)/.test(sql);
  router.onReady(begins ? "T" : ends ? "I" : router.session.status);
  router.onDone(analysis, route.kind === "nodes" ? route.nodes : []);
}

function explain(setup: Setup, sql: string): Extract<RoutePreview, { kind: "preview" }> {
  const router = routerOf(setup);
  for (const before of setup.before ?? []) run(router, before);
  return answering(router, () => router.preview(parser.analysis(sql), sql, "simple"));
}

describe("the deciding rule is reported with its value", () => {
  const rows: [sql: string, setup: Setup, reason: string, rule: string][] = [
    ["SELECT 1", {}, "load_balanced", "backend_weight, drawn for the session"],
    [
      "SELECT 1",
      { settings: { statement_level_load_balance: "on" } },
      "load_balanced",
      "backend_weight, drawn for each statement",
    ],
    [
      "SELECT 1",
      { settings: { database_redirect_preference_list: "d:standby(0.7)" } },
      "load_balanced",
      "database_redirect_preference_list: standby(0.7), drawn for the session",
    ],
    [
      "SELECT 1",
      { settings: { load_balance_mode: "off" } },
      "load_balance_off",
      "load_balance_mode = off",
    ],
    ["/* x */ SELECT 1", {}, "not_a_read", "allow_sql_comments = off"],
    [
      " SELECT 1",
      { settings: { ignore_leading_white_space: "off" } },
      "not_a_read",
      "allow_sql_comments = off, ignore_leading_white_space = off",
    ],
    ["VALUES (1)", {}, "not_a_read", "allow_sql_comments = off"],
    [
      "SELECT 1",
      { before: ["BEGIN", "INSERT INTO t VALUES (1)"] },
      "wrote_in_transaction",
      "disable_load_balance_on_write = transaction",
    ],
    [
      "SELECT 1",
      {
        settings: { disable_load_balance_on_write: "always" },
        before: ["INSERT INTO t VALUES (1)"],
      },
      "wrote_earlier",
      "disable_load_balance_on_write = always",
    ],
    [
      "SELECT * FROM t",
      {
        settings: { disable_load_balance_on_write: "dml_adaptive" },
        before: ["BEGIN", "INSERT INTO t VALUES (1)"],
      },
      "dml_adaptive",
      "disable_load_balance_on_write = dml_adaptive; written: t",
    ],
    ["SELECT * FROM pg_class", {}, "system_catalog", ""],
    [
      "SELECT * FROM tmp",
      { before: ["SELECT f_vol()"] },
      "temporary_table",
      "check_temp_table = catalog",
    ],
    ["SELECT * FROM logs", {}, "unlogged_table", "check_unlogged_table = on"],
    [
      'SELECT "x" FROM t',
      { settings: { primary_routing_query_pattern_list: "SELECT y.*;SELECT x.*" } },
      "query_pattern",
      "primary_routing_query_pattern_list: SELECT x.*",
    ],
    [
      "SELECT g(), f_vol()",
      {},
      "writing_function",
      "pg_proc.provolatile = v for a function named f_vol, or for one that it calls",
    ],
    [
      "SELECT g()",
      { settings: { write_function_list: "f,g.*" } },
      "writing_function",
      "write_function_list: g.*",
    ],
    [
      "SELECT g()",
      { settings: { read_only_function_list: "f" } },
      "writing_function",
      "read_only_function_list does not name g",
    ],
    [
      "SELECT 1",
      { settings: { delay_threshold: "1000" }, delay: 2000 },
      "delayed",
      "delay_threshold = 1000B; node 1: 2000 bytes",
    ],
    ["BEGIN", {}, "transaction_control", "kind of statement"],
    [
      "EXECUTE p",
      { before: ["PREPARE p AS SELECT 1"] },
      "prepared_statement",
      'statement "p": prepared on node 1',
    ],
    ["EXECUTE q", {}, "unknown_statement", 'statement "q": unknown'],
    [
      "SELECT 1",
      { before: ["BEGIN ISOLATION LEVEL SERIALIZABLE"] },
      "serializable",
      "transaction_isolation = serializable",
    ],
    ["SELECT 1; SELECT 2", {}, "multi_statement", ""],
    ["SHOW pool_nodes", {}, "show_pool", ""],
    ["PGPOOL EXPLAIN ROUTE SELECT 1", {}, "pgpool_command", ""],
  ];
  test.each(rows)("%s %j", (sql, setup, reason, rule) => {
    const { why } = explain(setup, sql);
    expect([why.why, why.rule]).toEqual([reason as typeof why.why, rule]);
  });
});

test("lists exactly the lookups and their results", () => {
  const sql = "SELECT f_vol(), s.g() FROM a JOIN s.b ON true";
  expect(explain({ before: ["SELECT f_vol()"] }, sql).why.lookedUp).toEqual([
    "function f_vol: volatile",
    "function s.g: not volatile",
    "table a: neither catalog nor unlogged",
    "table s.b: neither catalog nor unlogged",
    "temporary objects: none in this session",
    "temporary table a: none in this session",
    "temporary table b: none in this session",
  ]);
  expect(explain({}, "INSERT INTO a VALUES (f_vol())").why.lookedUp).toEqual([]);
  const settings = { write_function_list: "f.*", check_temp_table: "trace" };
  expect(explain({ settings }, "SELECT g() FROM a").why.lookedUp).toEqual([
    "function g: not volatile",
    "table a: neither catalog nor unlogged",
    "temporary table a: none seen",
    "function g: only reads, by its list",
  ]);
});

test("BEGIN is shown for one node", () => {
  const { route, why } = explain({}, "BEGIN ISOLATION LEVEL SERIALIZABLE");
  expect(route).toMatchObject({ nodes: [0] });
  const target = { node: 0, role: "primary", precedingSql: undefined };
  expect(routeTable(why, [target]).rows).toEqual([
    [
      ...["0", "primary", "BEGIN", "either", "transaction_control", "kind of statement", ""],
      "It goes to the server that has the transaction block.",
    ],
  ]);
});

const ignore = () => {};
const fenceOf = (of: SessionFence["of"]): SessionFence => ({
  ...{ of, lacksPrimary: () => false, node: undefined, awaitedNode: undefined },
  ...{ run: ignore, retry: ignore, invalidate: ignore, onCacheHit: ignore, onCancel: ignore },
  ...{ onClientData: ignore, onNodeData: ignore },
});

test("a read that another standby serves names the lagging node", () => {
  const router = routerOf({ settings: { read_consistency: "global" }, standbys: 2 });
  const first = router.loadBalanceNode;
  router.fence = fenceOf((_, node) => (node === first ? "stale" : "fresh"));
  const sql = "SELECT * FROM t";
  const { route, why } = answering(router, () =>
    router.preview(parser.analysis(sql), sql, "simple"),
  ) as Extract<RoutePreview, { kind: "preview" }>;
  expect(route).toMatchObject({ nodes: [first === nodeId(1) ? 2 : 1] });
  expect([why.why, why.rule]).toEqual([
    "other_standby",
    `read_consistency = global; node ${first} has not confirmed WAL replay within wal_fence_timeout = 10ms`,
  ]);
});

test.each([
  ["fresh", "load_balanced", "strict: reads wait for WAL replay, up to wal_fence_timeout = 25ms"],
  ["stale", "not_replayed", "node 1 has not confirmed WAL replay within wal_fence_timeout = 25ms"],
  ["faster", "faster_on_primary", "strict; backend_weight0 = 0 would send it to a standby"],
] as const)("the rule names the setting if the WAL fence reports %s", (visibility, why, rule) => {
  const router = routerOf({ settings: { read_consistency: "strict", wal_fence_timeout: "25" } });
  router.fence = fenceOf(() => visibility);
  const sql = "SELECT * FROM t";
  const preview = answering(router, () => router.preview(parser.analysis(sql), sql, "simple"));
  expect(preview).toMatchObject({ why: { why, rule: expect.stringContaining(rule) } });
});

test("predicts the route without side effects", () => {
  for (const { mode, settings, cases } of groups) {
    if (mode !== "streaming_replication") continue;
    const router = routerOf({ settings: settings as Settings, relcacheSize: 1 });
    const texts = (cases as readonly { readonly sql: string }[]).map(({ sql }) => sql);
    for (const sql of texts) {
      const analysis = parser.analysis(sql);
      const stateOf = () => JSON.stringify([router.session, [...router.statements.values()]]);
      // The isolation level is queried on demand, in either session.
      if (router.session.isolation === "unknown" && router.session.status !== "I") {
        answering(router, () => router.decide(parser.analysis("SELECT 1"), "SELECT 1", "simple"));
      }
      const before = stateOf();
      const preview = answering(router, () => router.preview(analysis, sql, "simple"));
      expect(stateOf()).toBe(before);
      const decided = answering(router, () => router.decide(analysis, sql, "simple"));
      expect([sql, preview.kind === "preview" && preview.route]).toEqual([sql, decided]);
      if (!sql.includes("1/0")) run(router, sql);
    }
  }
});
