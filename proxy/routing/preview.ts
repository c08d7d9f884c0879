/** Routes a statement for PGPOOL EXPLAIN ROUTE without changing the session. */
import type { RouteExplanation } from "../../core/reports/show/route.ts";
import type { StatementAnalysis } from "../../core/sql/analysis/analyze.ts";
import { explainRoute, RecordedLookups } from "./explain.ts";
import { decideRoute } from "./route.ts";
import type { LookupRoute, Route } from "./routes.ts";
import type { RoutingSession } from "./session_routing.ts";
import type { RoutingView } from "./view.ts";

/** The route with its explanation, or the lookups needed first. */
export type RoutePreview =
  | LookupRoute
  | {
      readonly kind: "preview";
      readonly route: Exclude<Route, LookupRoute>;
      readonly why: RouteExplanation;
    };

/** `routeOverride`: a route that bypasses the normal rules. */
export function previewRoute(
  analysis: StatementAnalysis,
  sql: string,

  session: RoutingSession,
  view: RoutingView,
  routeOverride: Route | undefined,
): RoutePreview {
  const lookups = new RecordedLookups(view.catalog);
  const recording = { ...view, catalog: lookups };
  // Copy-on-write, so that routing does not modify the session.
  const after: RoutingSession = Object.create(session);
  const route = routeOverride ?? decideRoute(analysis, sql, after, recording);
  if (route.kind === "lookup") return route;
  const why = explainRoute(analysis, sql, route, after, recording, lookups);
  return { kind: "preview", route, why };
}
