/** Classifies a statement's effect on session state. */

import type { NodeId } from "../../../core/base/state.ts";
import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import { isParseNeutral } from "../../../core/sql/analysis/set_values.ts";
import { isTransactionMode } from "../../../core/sql/analysis/tree_scan.ts";
import type { NodeStatementLabel } from "../../session/handler/ports.ts";
import type { UserPools } from "../../shared_pool/user_pools.ts";
import { isRoleSetting } from "../settings/session_settings.ts";
import { changesStateOnlyByCalls, mayChangeState } from "./session_state.ts";

/**
 * `named`: only settings named in the SQL, and advisory locks. `text`: the SQL or its functions may
 * change anything. `implicit_code`: only implicit code may change state.
 */
export type SessionEffect = "nothing" | "named" | "text" | "implicit_code";

/** Must be called once per message sent, since it also refreshes `implicitCode`. */
export function sessionEffectOf(
  { implicitCode, mayReadCode }: Pick<UserPools, "implicitCode" | "mayReadCode">,
  node: NodeId,
  label: NodeStatementLabel,
  analysis: StatementAnalysis,
  isPinned: boolean,
): SessionEffect {
  const { addedState, prepares, ddlScope, userFunctions } = analysis;
  const onlyCalls = changesStateOnlyByCalls(analysis);
  // A prepared statement may run after its functions have changed.
  const runsNow = label !== "Parse" && prepares.length === 0;
  const isKnown =
    runsNow &&
    (onlyCalls || addedState !== "anything") &&
    (userFunctions.length === 0 || implicitCode.areCallsStateless(node, analysis, isPinned));
  if (ddlScope !== "nothing" && !isKnown && label !== "Parse")
    implicitCode.invalidate(ddlScope !== "temporary");
  const isImplicit =
    implicitCode.mayChangeState(node, analysis) ||
    (mayReadCode && runsNow && implicitCode.claimRefresh(node, analysis));
  if (!mayChangeState(analysis) || (isKnown && onlyCalls))
    return isImplicit ? "implicit_code" : "nothing";
  return isKnown && !isImplicit ? "named" : "text";
}

/**
 * Whether statements parsed later in the transaction must not be cached for other clients. Custom
 * settings count, since a function wrongly declared IMMUTABLE embeds their values in plans.
 */
export function preventsParseSharing({
  cache,
  multiStatement,
  nodeSettingScope,
  statement,
}: StatementAnalysis): boolean {
  if (statement.kind === "set" && !multiStatement)
    return !isTransactionMode(statement.name) && !/^\w+_timeout$/.test(statement.name);
  return cache.mayChangeSession || nodeSettingScope !== "nothing";
}

/**
 * Whether the statement changes a setting that may alter the meaning of statements prepared by
 * other clients.
 */
export const affectsParsing = ({ settingChanges }: StatementAnalysis): boolean =>
  settingChanges.some(({ name = "" }) => !isParseNeutral(name) && !isTransactionMode(name));

/**
 * Whether the statement may set a custom setting or the role for the session. Local values do not
 * count, since a plan that embeds one is wrong on a direct connection too.
 */
export const setsTenant = ({ settingChanges }: StatementAnalysis): boolean =>
  settingChanges.some(
    ({ name, to, isLocal }) =>
      to === "value" &&
      !isLocal &&
      (name === undefined || name.includes(".") || isRoleSetting(name)),
  );

const sequenceFreeKinds: ReadonlySet<string> = new Set([
  "deallocate",
  "set",
  "show",
  "transaction",
]);

/**
 * Whether the statement may advance a sequence. In a catalog read, which DBD::Pg sends before
 * currval(), only nextval() and setval() count.
 */
export function mayCallNextval(analysis: StatementAnalysis): boolean {
  const { calledFunctions, changedTables, multiStatement, readTables, userFunctions, statement } =
    analysis;
  if (multiStatement) return true;
  if (statement.kind !== "select") return !sequenceFreeKinds.has(statement.kind);
  const readsCatalog = readTables.some(({ schema }) => schema === "pg_catalog");
  if (changedTables.length > 0 || (userFunctions.length > 0 && !readsCatalog)) return true;
  return calledFunctions.some(({ name }) => name === "nextval" || name === "setval");
}
