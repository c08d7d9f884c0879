/** Classifies a statement's effect on session state. */

import type { NodeId } from "../../../core/base/state.ts";
import type { IsolationCause } from "../../../core/reports/isolation/isolation.ts";
import type { FunctionName, StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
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
    | "inspection";
  /** Why the server must be queried. The default is the statement itself. */
  readonly cause?: IsolationCause;
  /** As in `CodeEffect`. */
  readonly isShort?: true;
};

const nothing: SessionEffect = { kind: "nothing" };
const named: SessionEffect = { kind: "named" };
const text: SessionEffect = { kind: "text" };

/**
 * Must be called once per message sent, since it also refreshes `implicitCode`. `inspectsCalls`: any
 * function that runs SQL counts, since it may remove a pin reason or create a table in pg_temp.
 */
export function sessionEffectOf(
  { implicitCode }: PoolContext,
  node: NodeId,
  label: NodeStatementLabel,
  analysis: StatementAnalysis,
  inspectsCalls: boolean,
): SessionEffect {
  const { addedState, prepares, userFunctions } = analysis;
  // A prepared statement may run after its functions have changed.
  if (label === "Parse") return mayChangeState(analysis) ? text : nothing;
  const ofCode = implicitCode.effectOf(node, analysis);
  const needsFull = ofCode?.kind === "inspection";
  if (!mayChangeState(analysis)) return ofCode ?? nothing;

  const onlyCalls = changesStateOnlyByCalls(analysis);
  if (prepares.length > 0 || (!onlyCalls && addedState === "anything")) return text;
  if (needsFull) return { kind: "text", cause: ofCode.cause };
  if (inspectsCalls && implicitCode.callsSql(node, analysis)) return text;
  if (userFunctions.some(isTemporary)) return text;
  return ofCode ?? (onlyCalls ? nothing : named);
}

const isTemporary = ({ schema }: FunctionName): boolean => schema === "pg_temp";
