/** Routes statements for a session, with a catalog that answers immediately. */
import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import { accessCodes } from "../../../proxy/catalog/lookups/catalog_access.ts";
import type { CatalogLookup } from "../../../proxy/routing/catalog_lookups.ts";
import type { Route } from "../../../proxy/routing/routes.ts";
import type { SessionRouter } from "../../../proxy/session/router/router.ts";
import { catalogValue, type Schema } from "../catalog/fake_catalogs.ts";

/** Runs the next query for these lookups. By default all tables are ordinary ones, and none is temporary. */
export function answer(
  router: SessionRouter,
  lookups: readonly CatalogLookup[],
  schema: Schema = {},
  ofSession = (_: CatalogLookup) => "-",
): void {
  const { sql } = router.lookups.queryOf(lookups, router.modelNode);
  const value = sql.includes("pg_catalog.has_table_privilege")
    ? accessCodes.all
    : catalogValue(sql, schema);
  router.lookups.onResult(
    lookups,
    lookups.map((each) => value ?? ofSession(each)),
  );
}

/** Decides on a statement, and notes that it was sent and has succeeded outside of a transaction. */
export function routed(
  router: SessionRouter,
  sql: string,
  analysis: StatementAnalysis,
  onAsk: () => void = () => {},
): Route {
  let route = router.decide(analysis, sql, "simple");
  while (route.kind === "lookup") {
    onAsk();
    answer(router, route.lookups);
    route = router.decide(analysis, sql, "simple");
  }
  router.onSent(analysis);
  router.onReady("I");
  router.onDone(analysis, []);
  return route;
}
