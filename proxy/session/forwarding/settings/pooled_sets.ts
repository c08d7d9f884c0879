/**
 * SET outside a transaction block in transaction pooling. Each connection gets the client's
 * settings when it is acquired, so no standby needs the statement, and a cached one needs no server.
 */
import type { StatementAnalysis } from "../../../../core/sql/analysis/analyze.ts";
import { commandComplete } from "../../../../core/wire/backend.ts";
import { FRONTEND } from "../../../../core/wire/codes.ts";
import { HEADER_SIZE } from "../../../../core/wire/frame.ts";
import { setsSessionScope } from "../../../routing/session_routing.ts";
import type { NodeLink } from "../../protocol/pending_response.ts";
import { endOfFrame } from "../../protocol/server_frames.ts";
import type { SessionContext } from "../context.ts";

const setComplete = commandComplete("SET");
const resetComplete = commandComplete("RESET");

/** Whether the standbys can get this statement's settings with their next read instead. */
export function isDeferrableSet(session: SessionContext, analysis: StatementAnalysis): boolean {
  if (analysis.statement.kind !== "set" || !setsSessionScope(analysis)) return false;
  const { ports, primaryLink, responses, segment, transaction } = session;
  if (!responses.empty || segment.isOpen || transaction.isOpen || primaryLink.lost) return false;
  return ports.leases?.state.canDeferSettings === true;
}

/**
 * The links for the Query, Parse or Bind at `at`: only the primary for a deferrable SET. A pipelined
 * SET still goes to all `links`, or the reads that follow it could not use a standby, unless it
 * would wait for a standby's pool.
 */
export function deferSet(
  session: SessionContext,
  analysis: StatementAnalysis,
  links: readonly NodeLink[],
  bytes: Uint8Array,
  at: number,
): readonly NodeLink[] {
  if (links.length === 1) return links;
  const isStandalone = isDeferrableSet(session, analysis) && isLastStatement(bytes, at);
  if (!isStandalone && !wouldWaitForStandby(session, analysis, links)) return links;
  session.router.session.setOnPrimary = "session"; // until the connection is released
  return session.nodes.primaryOnly;
}

/** Whether a full standby pool would delay settings that the standbys can get later instead. */
function wouldWaitForStandby(
  { ports: { leases }, primaryLink, transaction }: SessionContext,
  analysis: StatementAnalysis,
  links: readonly NodeLink[],
): boolean {
  if (leases?.state.canDeferSettings !== true || !setsSessionScope(analysis)) return false;
  if (transaction.isOpen || transaction.hasBegun || primaryLink.lost) return false;
  const standbys = links.filter((link) => link !== primaryLink);
  // A standby that is not quiescent may have a deferred BEGIN.
  return (
    standbys.every(({ isQuiescent }) => isQuiescent) &&
    standbys.some(({ id }) => leases.wouldWait?.(id))
  );
}

/** Whether the rest of the chunk is one complete request with at most one Execute. */
function isLastStatement(bytes: Uint8Array, from: number): boolean {
  let executeCount = 0;
  for (let at = from; at + HEADER_SIZE <= bytes.length;) {
    const [type, end] = [bytes[at], endOfFrame(bytes, at)];
    if (type === FRONTEND.Query) return at === from && end === bytes.length;
    if (type === FRONTEND.Sync) return executeCount <= 1 && end === bytes.length;
    if (type === FRONTEND.Execute) executeCount++;
    at = Math.max(end, at + HEADER_SIZE); // the length is not validated yet
  }
  return false;
}

/**
 * Applies the cached result of a deferrable SET, and returns the response up to ReadyForQuery.
 * Undefined if a server must run it.
 */
export function applyCachedSet(
  session: SessionContext,
  analysis: StatementAnalysis,
  sql: string,
): Uint8Array | undefined {
  const { effects, nodes, nodeTransactions, ports, primaryLink, responses, router } = session;
  // Backpressure works only on responses from a server.
  const reports = responses.clientFull
    ? undefined
    : ports.leases?.state.applyCachedSet?.(sql, analysis);
  if (reports === undefined) return undefined;
  router.onSent(analysis);
  for (const frame of reports) effects.parameterStatus(primaryLink, frame);
  effects.onStatelessSuccess(analysis, nodes.primaryOnly);
  nodeTransactions.onInspected(primaryLink);
  router.onSettingsReplayable();
  const isReset = analysis.statement.kind === "set" && analysis.statement.form === "reset";
  return Buffer.concat([isReset ? resetComplete : setComplete, ...reports]);
}
