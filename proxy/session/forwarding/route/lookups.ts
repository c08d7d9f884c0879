/** Runs the catalog lookups and fence steps for which a routing decision waits. */

import type { NodeId } from "../../../../core/base/state.ts";
import { isModelLookup } from "../../../catalog/lookups/session_model.ts";
import type { NodeLink } from "../../../protocol/pending_response.ts";
import { FAILED } from "../../../protocol/pending_response.ts";
import type { CatalogLookup } from "../../../routing/catalog_lookups.ts";
import type { Protocol } from "../../../routing/route.ts";
import type { LookupRoute } from "../../../routing/routes.ts";
import type { TransactionBlock } from "../../../transaction/transaction_block.ts";
import type { SessionRouter } from "../../router/router.ts";
import type { InternalQueries } from "../connections/internal_queries.ts";
import type { SessionCore } from "../queue/session_core.ts";

export type LookupsContext = Pick<
  SessionCore,
  "ports" | "router" | "responses" | "primaryLink" | "waitDrained"
> & {
  readonly block: TransactionBlock;
  readonly internalQueries: InternalQueries;
};

/** The statement always waits, and is routed again after the response. */
export function resolveRoute(
  session: LookupsContext,
  { lookups, freshness }: LookupRoute,
  protocol: Protocol,
  mayTakeSnapshot: boolean,
): false {
  if (freshness === undefined) return queryCatalogs(session, lookups, protocol, mayTakeSnapshot);
  session.router.fence?.run(freshness, protocol);
  return false;
}

/** Uses the session's own connection, which sees uncommitted objects. */
export function queryCatalogs(
  session: LookupsContext,
  lookups: readonly CatalogLookup[],
  protocol: Protocol,
  mayTakeSnapshot: boolean,
): false {
  const { block, primaryLink, router } = session;
  if (lookups.every(isModelLookup))
    return lookUp(session, modelLink(session, lookups), lookups, protocol, true);
  const isolation = lookups.filter(({ kind }) => kind === "isolation");
  const link = block.link ?? isolationLink(session);
  if (isolation.length > 0 && (link !== primaryLink || router.requests?.defersPrimary))
    return lookUp(session, link, isolation, protocol, false);
  // A client without a connection to the primary has no temporary objects there.
  const reader =
    router.requests?.defersPrimary && !mayTakeStaleSnapshot(router) && readLink(session);
  return lookUp(
    session,
    reader || primaryLink,
    lookups,
    protocol,
    mayTakeSnapshot || block.link !== primaryLink,
  );
}

function lookUp(
  session: LookupsContext,
  link: NodeLink,
  lookups: readonly CatalogLookup[],
  protocol: Protocol,
  mayTakeSnapshot: boolean,
): false {
  const { internalQueries, router } = session;
  if (!internalQueries.mayQuery(link)) return session.waitDrained();
  // The isolation level has no safe default, and reading it needs no privilege or lock.
  const readsCatalogs = lookups.some(({ kind }) => kind !== "isolation");
  return internalQueries.row(
    link,
    router.lookups.queryOf(lookups, link.id, mayTakeSnapshot),
    protocol,
    (values) => router.lookups.onResult(lookups, values, link.id),
    readsCatalogs ? () => router.lookups.suspend() : undefined,
  );
}

const readLink = ({ responses, router }: LookupsContext): NodeLink | undefined =>
  responses.links[router.loadBalanceNode ?? -1];

/** A standby may lack the client's defaults. Otherwise the node that will get the read saves a connection. */
function isolationLink(session: LookupsContext): NodeLink {
  const { ports, primaryLink, router } = session;
  const hasOwn = router.session.mayHaveDefaults || ports.leases?.state.setsIsolation === true;
  return (!hasOwn && router.requests?.defersPrimary && readLink(session)) || primaryLink;
}

function modelLink(
  { primaryLink, responses, router }: LookupsContext,
  lookups: readonly CatalogLookup[],
): NodeLink {
  const link = responses.links[modelQueryNode(router, lookups)];
  return link === undefined || link.skipping || link.status === FAILED ? primaryLink : link;
}

/** Whether a lookup on a standby would take the transaction's snapshot before the freshness check. */
const mayTakeStaleSnapshot = (router: SessionRouter): boolean =>
  router.fence !== undefined && router.lookups.snapshotIsOld;

/** A mere poll uses the standby on which the session reads, which keeps serving while the primary is down. */
function modelQueryNode(router: SessionRouter, lookups: readonly CatalogLookup[]): NodeId {
  if (mayTakeStaleSnapshot(router)) return router.routedPrimary;
  const { loadBalanceNode, session, modelNode } = router;
  const isReading = session.status === "I" || (session.block.isMovable && !session.writing);
  const pollsStandby = isReading && router.replaysWal && router.catalog.model.isOnlyDue(lookups);
  return pollsStandby && loadBalanceNode !== undefined ? loadBalanceNode : modelNode;
}
