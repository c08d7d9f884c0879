import { expect, test } from "bun:test";
import { nodeId } from "../../../../core/base/state.ts";
import { analyzeSql } from "../../../../core/sql/analysis/analyze.ts";
import { areCurrent, RouteCache } from "../../../../proxy/session/router/route_cache.ts";
import { clusterOf, rulesOf } from "../../routing/rules.ts";

const analysis = analyzeSql("", { kind: "error", message: "empty" });
const rules = rulesOf({});
const cluster = clusterOf([{}, {}]);
const engine = { state: cluster, coarseNow: 999 };
const grounds = { cluster, rules, generation: 0, engine, database: { generation: 0 } };
const route = rules.routes.one(nodeId(1), "load_balanced");

test.each([
  ["the cluster", { ...grounds, cluster: clusterOf([{}, {}]) }, 0],
  ["the configuration", { ...grounds, rules: rulesOf({}) }, 0],
  ["the definitions of tables", { ...grounds, generation: 1 }, 0],
  ["the hour", grounds, 1000],
])("a route is cached until %s has changed", (_, changed, now) => {
  const routes = new RouteCache();
  expect(routes.find(analysis, grounds, 0)).toBeUndefined();
  routes.add(analysis, route, grounds, 1000);
  expect(routes.find(analysis, grounds, 999)).toBe(route);
  expect(routes.find(analysis, changed, now)).toBeUndefined();
  expect(routes.find(analysis, grounds, 0)).toBeUndefined();
});

test.each([
  ["nothing", {}, true],
  ["the cluster", { engine: { ...engine, state: clusterOf([{}, {}]) } }, false],
  ["the definitions of tables", { database: { generation: 1 } }, false],
  ["the hour", { engine: { ...engine, coarseNow: 1000 } }, false],
])("a fast-path read detects a change of %s without the session", (_, changed, isCurrent) => {
  expect(areCurrent({ ...grounds, ...changed, expiresAt: 1000 })).toBe(isCurrent);
});
