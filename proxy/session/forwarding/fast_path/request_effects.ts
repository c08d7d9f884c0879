/** Records a whole request's effects and pending responses in the session. */

import { hasPlan } from "../../protocol/effects.ts";
import type { NodeLink } from "../../protocol/pending_response.ts";
import { endsTransaction } from "../../protocol/transaction_ends.ts";
import type { ClientNames } from "../../statements/client_names.ts";
import { Portal } from "../../statements/statements.ts";
import type { SessionContext } from "../context.ts";
import type { StatelessRequest } from "./stateless_request.ts";

export type RequestContext = { readonly session: SessionContext; readonly names: ClientNames };

/** A Query destroys the unnamed statement, and a Parse replaces it. */
export function replaceUnnamed(
  { names }: RequestContext,
  { analysis, link, links, reason, batch }: StatelessRequest,
): void {
  if (batch === undefined) names.statements.delete("");
  else if (batch.request.parse !== undefined) {
    batch.statement.onReparsed(links, reason);
    if (link.hasAutoPrepared && hasPlan(analysis)) batch.statement.evictFrom(link);
    names.statements.set("", batch.statement);
  }
}

/**
 * Records that the connection has the shared statement. Skipped for two nodes, since one may have
 * no connection.
 */
export function recordUse({ batch, links, link }: StatelessRequest): void {
  const statement = links.length === 1 ? batch?.statement : undefined;
  if (statement?.shared !== undefined && !statement.on.includes(link)) statement.addLink(link);
}

/** Records a sent request whose response the session must process. */
export function recordRunning(context: RequestContext, request: StatelessRequest): void {
  const { nodes, nodeTransactions, responses } = context.session;
  const { analysis, links, batch } = request;
  recordSent(context, request);
  responses.leaveSteadyState();
  if (!endsTransaction(analysis)) return;
  nodeTransactions.propagateReads(analysis, links, batch ? "extended" : "simple");
  nodes.blockNext();
}

function recordSent(
  { session, names }: RequestContext,
  { analysis, link, batch }: StatelessRequest,
): void {
  session.router.onStatelessSent(analysis, link.id);
  link.markDirty();
  if (batch === undefined) names.portals.delete("");
}

/**
 * Like `recordSent`, but preserves the default isolation level, which was valid when the fast-path
 * transaction began.
 */
function recordFastPathSent(context: RequestContext, request: StatelessRequest): void {
  const { session: routing } = context.session.router;
  const { defaultIsolation } = routing;
  recordUse(request);
  recordSent(context, request);
  routing.defaultIsolation = defaultIsolation;
}

export function recordSuccess({ session, names }: RequestContext, request: StatelessRequest): void {
  const { analysis, links, reason, batch } = request;
  if (batch !== undefined && session.transaction.isOpen) {
    const portal = new Portal("", batch.statement, links, reason, 0);
    portal.confirm();
    names.portals.set("", portal);
  }
  session.effects.onStatelessSuccess(analysis, links);
}

/** Records a request that succeeded on the fast path. */
export function recordFastPathRun(context: RequestContext, request: StatelessRequest): void {
  recordFastPathSent(context, request);
  recordSuccess(context, request);
}

/** Queues pending responses for a Query, or for each message before the Sync. */
export function expectMessages(
  { session, names }: RequestContext,
  request: StatelessRequest,
): void {
  const { responses } = session;
  const { analysis, links, link, reason, batch } = request;
  if (batch === undefined) {
    responses.expect("Query", link, links, analysis);
    return;
  }
  const { statement } = batch;
  if (batch.request.parse !== undefined) {
    statement.onParseSent();
    responses.expect("Parse", link, links, statement);
  }
  const portal = names.bind(new Portal("", statement, links, reason, 0));
  responses.expect("Bind", link, links, portal);
  if (batch.request.describes) responses.expect("Describe", link, links, portal);
  responses.expect("Execute", link, links, statement);
}

/**
 * Queues pending responses for a fast-path request that involves two nodes or follows a BEGIN.
 * `synced` received its Sync.
 */
export function expectFastPath(
  context: RequestContext,
  request: StatelessRequest,
  synced: readonly NodeLink[] = request.links,
): void {
  const { nodes, responses } = context.session;
  expectMessages(context, request);
  if (request.batch !== undefined)
    responses.expect("Sync", nodes.mainOf(synced), synced, undefined);
  recordUse(request);
  recordRunning(context, request);
}

/** Like `expectFastPath`, for a BEGIN and a request that share one Sync. */
export function expectPipelinedBegin(
  context: RequestContext,
  begin: StatelessRequest,
  request: StatelessRequest,
): void {
  expectMessages(context, begin);
  recordFastPathSent(context, begin);
  if (begin.links.length > 1) context.session.router.assumeBegun(begin.analysis);
  expectFastPath(context, request, begin.batch === undefined ? request.links : begin.links);
}
