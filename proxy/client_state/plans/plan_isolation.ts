/** Keeps a cached plan that may embed one client's setting from another client. */
import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import type { ConnectionState } from "../connection_state.ts";
import type { PoolContext } from "../pool_context.ts";
import { hasTenant, isRoleSetting, type SessionSettings } from "../settings/session_settings.ts";

/** Whether no client may use another's plans. */
export const needsOwnPlans = ({ implicitCode }: PoolContext): boolean =>
  implicitCode.summaries.planScope === "client";

/**
 * Records an acquire, and returns whether DISCARD PLANS must run first. `isFinal` is false while an
 * inspection may still change the client's settings.
 */
export function mustDiscardPlans(
  pool: PoolContext,
  { planOrigin }: ConnectionState,
  settings: SessionSettings,
  isFinal: boolean,
  isOtherClient: boolean,
): boolean {
  if (hasTenant(settings)) planOrigin.onTenant();
  const { planScope } = pool.implicitCode.summaries;
  const mustDiscard = planOrigin.onAcquire(
    planScope,
    isFinal ? settings.key : undefined,
    isOtherClient,
  );
  if (mustDiscard) pool.isolation.record("plan_discard", undefined);
  return mustDiscard;
}

/** `hasUntracked`: the client may have changed a setting since it acquired the connection. */
export function recordPlannedStatement(
  { planOrigin }: ConnectionState,
  analysis: StatementAnalysis,
  hasUntracked: boolean,
): void {
  if (setsTenant(analysis)) planOrigin.onTenant();
  // EXECUTE can hide a local set_config().
  if (hasUntracked || analysis.executed.length > 0) planOrigin.onSettingChange();
}

/**
 * Whether the statement may set a custom setting or the role for the session. Local values do not
 * count, since a plan that embeds one is wrong on a direct connection too.
 */
const setsTenant = ({ settingChanges }: StatementAnalysis): boolean =>
  settingChanges.some(
    ({ name, to, isLocal }) =>
      to === "value" &&
      !isLocal &&
      (name === undefined || name.includes(".") || isRoleSetting(name)),
  );
