/**
 * SET outside a transaction block in transaction pooling. Each connection gets the client's
 * settings when it is acquired, so a SET whose result is cached needs no server.
 */

import type { StatementAnalysis } from "../../../../core/sql/analysis/analyze.ts";
import { commandComplete } from "../../../../core/wire/backend.ts";
import { setsSessionScope } from "../../../routing/session_routing.ts";
import type { Segment } from "../queue/segment.ts";
import type { SessionCore } from "../queue/session_core.ts";
import type { ResponseEffects } from "../settle/response_effects.ts";

export type PooledSetsContext = Pick<
  SessionCore,
  "ports" | "router" | "responses" | "transaction" | "primaryLink"
> & {
  readonly effects: ResponseEffects;
  readonly segment: Segment;
};

const setComplete = commandComplete("SET");
const resetComplete = commandComplete("RESET");

/** Whether the client's next connection could get this statement's settings instead. */
export function isDeferrableSet(session: PooledSetsContext, analysis: StatementAnalysis): boolean {
  if (analysis.statement.kind !== "set" || !setsSessionScope(analysis)) return false;
  const { ports, primaryLink, responses, segment, transaction } = session;
  if (!responses.empty || segment.isOpen || transaction.isOpen || primaryLink.lost) return false;
  return ports.leases?.state.canDeferSettings === true;
}

/**
 * Applies the cached result of a deferrable SET, and returns the response up to ReadyForQuery.
 * Undefined if a server must run it.
 */
export function applyCachedSet(
  session: PooledSetsContext,
  analysis: StatementAnalysis,
  sql: string,
): Uint8Array | undefined {
  const { effects, ports, primaryLink, responses, router } = session;
  // Backpressure works only on responses from a server.
  const reports = responses.clientFull
    ? undefined
    : ports.leases?.state.applyCachedSet?.(sql, analysis);
  if (reports === undefined) return undefined;
  router.onSent(analysis);
  for (const frame of reports) effects.parameterStatus(primaryLink, frame);
  effects.onStatelessSuccess(analysis, primaryLink);
  primaryLink.uninspected = "nothing";
  router.onSettingsReplayable();
  const isReset = analysis.statement.kind === "set" && analysis.statement.form === "reset";
  return Buffer.concat([isReset ? resetComplete : setComplete, ...reports]);
}
