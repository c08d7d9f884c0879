/** Classifies a statement's effect on session state. */
import type { NodeId } from "../../core/base/state.ts";
import type { StatementFacts } from "../../core/sql/analysis/facts.ts";
import { isBesideMeaning } from "../../core/sql/analysis/set_values.ts";
import { isTransactionMode } from "../../core/sql/analysis/tree_findings.ts";
import type { NodeStatementLabel } from "../session/handler/ports.ts";
import { mayLeave, mayLeaveOnlyByCalls } from "./remains.ts";
import type { UserPools } from "./user_pools.ts";

/**
 * `named`: only settings named in the SQL, and advisory locks. `text`: the SQL or its functions may
 * change anything. `hidden_code`: only implicit code may change state.
 */
export type Leaving = "nothing" | "named" | "text" | "hidden_code";

/** Must be called once per message sent, since it also refreshes `implicitCode`. */
export function leavingOf(
  { hiddenCode, mayReadCode }: Pick<UserPools, "hiddenCode" | "mayReadCode">,
  node: NodeId,
  label: NodeStatementLabel,
  facts: StatementFacts,
  isKept: boolean,
): Leaving {
  const { adds, prepares, redefines, runs } = facts;
  const onlyCalls = mayLeaveOnlyByCalls(facts);
  // A prepared statement may run after its functions have changed.
  const runsNow = label !== "Parse" && prepares.length === 0;
  const isKnown =
    runsNow &&
    (onlyCalls || adds !== "anything") &&
    (runs.length === 0 || hiddenCode.areCallsHarmless(node, facts, isKept));
  if (redefines !== "nothing" && !isKnown && label !== "Parse")
    hiddenCode.doubt(redefines !== "temporary");
  const isHidden =
    hiddenCode.mayLeave(node, facts) ||
    (mayReadCode && runsNow && hiddenCode.takeRenewal(node, facts));
  if (!mayLeave(facts) || (isKnown && onlyCalls)) return isHidden ? "hidden_code" : "nothing";
  return isKnown && !isHidden ? "named" : "text";
}

/**
 * Whether statements parsed later in the transaction must not be cached for other clients. Custom
 * settings count, since a function wrongly declared IMMUTABLE embeds their values in plans.
 */
export function unsettles({ cache, multiStatement, setsHere, statement }: StatementFacts): boolean {
  if (statement.kind === "set" && !multiStatement)
    return !isTransactionMode(statement.name) && !/^\w+_timeout$/.test(statement.name);
  return cache.unsettles || setsHere !== "nothing";
}

/**
 * Whether the statement changes a setting that may alter the meaning of statements prepared by
 * other clients.
 */
export const changesMeaning = ({ settingChanges }: StatementFacts): boolean =>
  settingChanges.some(({ name = "" }) => !isBesideMeaning(name) && !isTransactionMode(name));

const drawingNothing: ReadonlySet<string> = new Set(["deallocate", "set", "show"]);

/**
 * Whether the statement may advance a sequence. In a catalog read, which DBD::Pg sends before
 * currval(), only nextval() and setval() count.
 */
export function mayDrawNumber(facts: StatementFacts): boolean {
  const { calledFunctions, changedTables, multiStatement, readTables, runs, statement } = facts;
  if (multiStatement) return true;
  if (statement.kind !== "select") return !drawingNothing.has(statement.kind);
  const readsCatalog = readTables.some(({ schema }) => schema === "pg_catalog");
  if (changedTables.length > 0 || (runs.length > 0 && !readsCatalog)) return true;
  return calledFunctions.some(({ name }) => name === "nextval" || name === "setval");
}
