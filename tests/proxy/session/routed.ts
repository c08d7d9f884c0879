/** Routes statements for a session, with a catalog that answers immediately. */
import type { StatementFacts } from "../../../core/sql/analysis/facts.ts";
import type { CatalogQuestion } from "../../../proxy/routing/catalog_lookups.ts";
import type { Route } from "../../../proxy/routing/routes.ts";
import type { SessionRouter } from "../../../proxy/session/routing/router.ts";

/** All tables are ordinary ones, and no function writes. */
const harmless = ({ kind }: CatalogQuestion): string => (kind === "temporary" ? "-" : "e");

/** Decides on a statement, and notes that it was sent and has succeeded outside of a transaction. */
export function routed(
  router: SessionRouter,
  sql: string,
  facts: StatementFacts,
  onAsk: () => void = () => {},
): Route {
  let route = router.decide(facts, sql, "simple");
  while (route.kind === "ask") {
    onAsk();
    router.questions.sqlOf(route.questions);
    router.questions.answered(route.questions, route.questions.map(harmless));
    route = router.decide(facts, sql, "simple");
  }
  router.noteSent(facts);
  router.noteReady("I");
  router.noteDone(facts, []);
  return route;
}
