/** Classifies a statement's effect on session state. */

import type { IsolationCause } from "../../../core/admin/isolation.ts";
import type { NodeId } from "../../../core/base/state.ts";
import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import type { NodeStatementLabel } from "../../session/handler/ports.ts";
import type { PoolContext } from "../pool_context.ts";
import { changesStateOnlyByCalls, mayChangeState } from "./session_state.ts";

export type SessionEffect = {
  readonly kind:
    | "nothing"
    /** Only settings named in the SQL, and advisory locks. */
    | "named"
    /** The same, and it reaches code that probably changes nothing, such as a dynamic condition. */
    | "probe"
    /** The SQL or its functions may change anything. */
    | "text"
    /** Only implicit code may change state. */
    | "implicit_code";
  /** Why the server must be queried. The default is the statement itself. */
  readonly cause?: IsolationCause;
};

const nothing: SessionEffect = { kind: "nothing" };
const named: SessionEffect = { kind: "named" };

/** Must be called once per message sent, since it also refreshes `implicitCode`. */
export function sessionEffectOf(
  { implicitCode, mayReadCode }: PoolContext,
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
    return isImplicit ? { kind: "implicit_code" } : nothing;
  return isKnown && !isImplicit ? named : { kind: "text" };
}
