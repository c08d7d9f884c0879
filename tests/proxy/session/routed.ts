/** Routes statements for a session, with a catalog that answers immediately. */
import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import type { CatalogLookup } from "../../../proxy/routing/catalog_lookups.ts";
import type { Route } from "../../../proxy/routing/routes.ts";
import type { SessionRouter } from "../../../proxy/session/routing/router.ts";

/** All tables are ordinary ones, and no function writes. */
const harmless = ({ kind }: CatalogLookup): string => (kind === "temporary" ? "-" : "e");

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
    router.lookups.sqlOf(route.lookups);
    router.lookups.onResult(route.lookups, route.lookups.map(harmless));
    route = router.decide(analysis, sql, "simple");
  }
  router.onSent(analysis);
  router.onReady("I");
  router.onDone(analysis, []);
  return route;
}
