/** Keeps a cached plan that may embed one client's setting or time from another client. */

import type { NodeId } from "../../../core/base/state.ts";
import type { IsolationCause } from "../../../core/reports/isolation/isolation.ts";
import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import {
  type SettingClasses,
  sessionClassOf,
  settingClass,
  settingClassOf,
} from "../../catalog/setting_classes.ts";
import { isDoBlock } from "../../catalog/statement_reach.ts";
import type { SessionSettings } from "../../server/session_settings.ts";
import type { ConnectionState } from "../connection_state.ts";
import type { PoolContext } from "../pool_context.ts";
import { privatePlanCauseOf } from "./private_plans.ts";

const migration: IsolationCause = { reason: "utility_statement" };
const sessionTenants: IsolationCause = { reason: "session_tenant" };

/** Whether no client may use another's plans. */
export const needsOwnPlans = ({ implicitCode }: PoolContext): boolean =>
  implicitCode.perClientRisk !== undefined;

/** Whether DISCARD PLANS must run. With a `check`, it must only if that query fails. */
export type PlanDiscard = boolean | { readonly check: string };

/** Records an acquire. `isFinal` is false while an inspection may still change the client's settings. */
export function planDiscardOf(
  pool: PoolContext,
  { planOrigin, compiledFunctions, backend, statements }: ConnectionState,
  settings: SessionSettings,
  isFinal: boolean,
  isOtherClient: boolean,
): PlanDiscard {
  const known = isFinal ? settings : undefined;
  planOrigin.onAcquire(known, isOtherClient);
  let cause = planOrigin.isShared
    ? (causeOfDiscard(pool, backend.node, planOrigin.varied) ?? planOrigin.privateCause)
    : undefined;
  if (compiledFunctions.takeOutdatedPlans(pool.implicitCode.catalog.migrations))
    cause ??= migration;
  // The scan can miss an IMMUTABLE function that was just created directly on the server. Local
  // tenants do not count: a client's own plan that embeds one is wrong on a direct connection too.
  const hasOtherTenants =
    planOrigin.isShared && (planOrigin.varied & settingClass.sessionTenant) !== 0;
  if (cause === undefined && hasOtherTenants) {
    // Only auto_prepare notices a plan that is good for one tenant and bad for another.
    const keepsPlans = !planOrigin.hasStoredPlans && statements.hasOnlyAutomatic;
    const check = keepsPlans ? pool.functionCheck.sqlOn(backend.node) : undefined;
    if (check !== undefined) {
      planOrigin.onFunctionsVerified();
      return { check };
    }
    cause = sessionTenants;
  }
  if (cause === undefined) return false;
  planOrigin.restart(known);
  pool.isolation.record("plan_discard", cause);
  return true;
}

function causeOfDiscard(
  { implicitCode }: PoolContext,
  node: NodeId,
  varied: SettingClasses,
): IsolationCause | undefined {
  const risk = implicitCode.planRiskOn(node);
  if (risk.isPerClient || (varied & risk.settings) !== 0) return risk.cause;
  return (varied & settingClass.role) === 0 ? undefined : risk.roleCause;
}

/** Whether the client has changed its role since acquiring a connection with other clients' plans. */
export function hasPlansOfOtherRole(
  { implicitCode }: PoolContext,
  { planOrigin, backend }: ConnectionState,
): boolean {
  if (!planOrigin.isShared || (planOrigin.varied & settingClass.role) === 0) return false;
  return implicitCode.planRiskOn(backend.node).roleCause !== undefined;
}

/** `hasUntracked`: the client may have changed a setting since it acquired the connection. */
export function recordPlannedStatement(
  { implicitCode }: PoolContext,
  { planOrigin, backend }: ConnectionState,
  analysis: StatementAnalysis,
  hasUntracked: boolean,
): void {
  planOrigin.privateCause ??= privatePlanCauseOf(
    implicitCode.catalog.sourceOn(backend.node).model,
    analysis,
  );
  planOrigin.hasStoredPlans ||= analysis.userFunctions.length > 0 || analysis.executed.length > 0;
  for (const { name, isLocal } of analysis.settingChanges) {
    // The Parse of set_config($1, …) changes nothing, and its Execute has the name.
    if (name === undefined && !hasUntracked) continue;
    planOrigin.onSettingChange(isLocal ? settingClassOf(name) : sessionClassOf(name));
  }
  if (mayHideChange(analysis)) planOrigin.onSettingChange(settingClassOf(undefined));
  // This matters only while the function is not scanned.
  else if (analysis.userFunctions.length > 0) planOrigin.onSettingChange(settingClass.tenant);
}

/** Whether the statement may run a SET LOCAL that `settingChanges` lacks. */
const mayHideChange = (analysis: StatementAnalysis): boolean =>
  analysis.executed.length > 0 ||
  isDoBlock(analysis) ||
  (!analysis.isAnalysed && analysis.nodeSettingScope !== "nothing");
