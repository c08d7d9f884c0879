/** Records the effects and pending responses of a fast-path request, as the general path would have. */

import { hasPlan } from "../../../protocol/effects.ts";
import { endsTransaction } from "../../../protocol/transaction_ends.ts";
import type { TransactionBlock } from "../../../transaction/transaction_block.ts";
import { Portal } from "../../statements/statements.ts";
import type { SessionNodes } from "../connections/nodes.ts";
import type { SessionCore } from "../queue/session_core.ts";
import type { ResponseEffects } from "../settle/response_effects.ts";
import type { StatementBatch } from "./fast_path_cache.ts";
import type { StatelessRequest } from "./stateless_request.ts";

export type RequestEffectsContext = Pick<SessionCore, "router" | "responses" | "names"> & {
  readonly effects: ResponseEffects;
  readonly nodes: SessionNodes;
  readonly block: TransactionBlock;
};

/** A Query destroys the unnamed statement, and a Parse replaces it. */
export function replaceUnnamed(
  { names }: RequestEffectsContext,
  { analysis, link, reason, batch }: StatelessRequest,
): void {
  if (batch === undefined) names.statements.delete("");
  else if (batch.request.parse !== undefined) {
    batch.statement.onReparsed(link.asList, reason);
    if (link.hasAutoPrepared && hasPlan(analysis)) batch.statement.evictFrom(link);
    names.statements.set("", batch.statement);
  }
}

/** Records that the connection has the shared statement. */
function recordUse({ batch, link }: StatelessRequest): void {
  const statement = batch?.statement;
  if (statement?.shared !== undefined && !statement.on.includes(link)) statement.addLink(link);
}

function recordSent(
  { names, router }: RequestEffectsContext,
  { analysis, link, batch }: StatelessRequest,
): void {
  router.onStatelessSent(analysis, link.id);
  link.markDirty();
  if (batch === undefined) names.portals.delete("");
}

/**
 * Like `recordSent`, but preserves the default isolation level, which was valid when the fast-path
 * transaction began.
 */
function recordFastPathSent(session: RequestEffectsContext, request: StatelessRequest): void {
  const { session: routing } = session.router;
  const { defaultIsolation } = routing;
  // No server has received the client's own BEGIN if it was deferred.
  if (!session.block.isOffline) recordUse(request);
  recordSent(session, request);
  routing.defaultIsolation = defaultIsolation;
}

function portalOf(
  { link, reason }: StatelessRequest,
  { request, statement }: StatementBatch,
): Portal {
  const portal = new Portal("", statement, link.asList, reason, 0);
  portal.isFinished = !request.isLimited;
  return portal;
}

function recordSuccess(session: RequestEffectsContext, request: StatelessRequest): void {
  const { analysis, link, batch } = request;
  if (batch !== undefined && session.block.link !== undefined) {
    const portal = portalOf(request, batch);
    portal.confirm();
    session.names.portals.set("", portal);
  } else if (batch !== undefined && session.block.isOffline)
    session.names.portals.set("", Portal.local(batch.statement));
  session.effects.onStatelessSuccess(analysis, link);
}

/** Records a request that succeeded on the fast path. */
export function recordFastPathRun(session: RequestEffectsContext, request: StatelessRequest): void {
  recordFastPathSent(session, request);
  recordSuccess(session, request);
}

/** Queues pending responses for a Query, or for each message before the Sync. */
function expectMessages(
  { names, responses }: RequestEffectsContext,
  request: StatelessRequest,
): void {
  const { analysis, link, batch } = request;
  if (batch === undefined) {
    responses.expect("Query", link, analysis);
    return;
  }
  const { statement } = batch;
  if (batch.request.parse !== undefined) {
    statement.onParseSent();
    responses.expect("Parse", link, statement);
  }
  const portal = names.bind(portalOf(request, batch));
  responses.expect("Bind", link, portal);
  if (batch.request.describes) responses.expect("Describe", link, portal);
  responses.expect("Execute", link, statement);
}

/** Queues pending responses for a fast-path request that follows a BEGIN. */
export function expectFastPath(session: RequestEffectsContext, request: StatelessRequest): void {
  expectMessages(session, request);
  if (request.batch !== undefined) session.responses.expect("Sync", request.link, undefined);
  recordUse(request);
  recordSent(session, request);
  session.responses.leaveSteadyState();
  if (endsTransaction(request.analysis)) session.nodes.blockNext();
}

/** Like `expectFastPath`, for the client's own BEGIN and the request after it. */
export function expectPipelinedBegin(
  session: RequestEffectsContext,
  begin: StatelessRequest,
  request: StatelessRequest,
): void {
  expectMessages(session, begin);
  recordFastPathSent(session, begin);
  expectFastPath(session, request);
}
