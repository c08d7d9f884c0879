/** Decides how much a statement may leave in the session of a shared connection. */
import type { NodeId } from "../../core/base/state.ts";
import type { StatementFacts } from "../../core/sql/analysis/facts.ts";
import { isBesideMeaning } from "../../core/sql/analysis/set_values.ts";
import { isTransactionMode } from "../../core/sql/analysis/tree_findings.ts";
import type { NodeStatementLabel } from "../session/handler/ports.ts";
import { mayLeave, mayLeaveOnlyByCalls } from "./remains.ts";
import type { UserPools } from "./user_pools.ts";

/**
 * `named`: only settings that its text names, and advisory locks. `text`: its text or a function in it may leave
 * anything. `hidden_code`: only code that the text does not show may do so.
 */
export type Leaving = "nothing" | "named" | "text" | "hidden_code";

/** Must be called once for each sent message, as it also makes `hiddenCode` renew its knowledge. `isKept`: the client keeps its connection. */
export function leavingOf(
  { hiddenCode, mayReadCode }: Pick<UserPools, "hiddenCode" | "mayReadCode">,
  node: NodeId,
  label: NodeStatementLabel,
  facts: StatementFacts,
  isKept: boolean,
): Leaving {
  const { adds, prepares, redefines, runs } = facts;
  const onlyCalls = mayLeaveOnlyByCalls(facts);
  // What is prepared may run when its functions have changed.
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
 * Whether the texts that are parsed later in the transaction must not be kept for other clients. A name such as
 * `app.tenant` counts, as a function that is wrongly declared IMMUTABLE puts its value into their plans.
 */
export function unsettles({ cache, multiStatement, setsHere, statement }: StatementFacts): boolean {
  if (statement.kind === "set" && !multiStatement)
    return !isTransactionMode(statement.name) && !/^\w+_timeout$/.test(statement.name);
  return cache.unsettles || setsHere !== "nothing";
}

/** Whether the statement names a setting with which the texts that other clients have parsed may mean something else. */
export const changesMeaning = ({ settingChanges }: StatementFacts): boolean =>
  settingChanges.some(({ name = "" }) => !isBesideMeaning(name) && !isTransactionMode(name));

const drawingNothing: ReadonlySet<string> = new Set(["deallocate", "set", "show"]);

/**
 * Whether the statement may get a number from a sequence. In a read of the catalogs, which DBD::Pg sends in front of
 * its currval(), only nextval() and setval() count.
 */
export function mayDrawNumber(facts: StatementFacts): boolean {
  const { calledFunctions, changedTables, multiStatement, readTables, runs, statement } = facts;
  if (multiStatement) return true;
  if (statement.kind !== "select") return !drawingNothing.has(statement.kind);
  const readsCatalog = readTables.some(({ schema }) => schema === "pg_catalog");
  if (changedTables.length > 0 || (runs.length > 0 && !readsCatalog)) return true;
  return calledFunctions.some(({ name }) => name === "nextval" || name === "setval");
}
