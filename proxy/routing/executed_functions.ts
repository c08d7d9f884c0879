/**
 * Tracks executed functions and DO blocks that may have left a setting, lock or temporary table on
 * the primary. Function source is looked up lazily: when a read could go to a standby, or the
 * session changes connections.
 */
import { writableMap } from "../../core/base/shared_empty.ts";
import type { FunctionName, NodeSettingScope } from "../../core/sql/analysis/analyze.ts";
import { qualifiedName } from "../../core/sql/syntax/parse_tree.ts";
import type { CatalogLookup, CatalogLookups, FunctionInfo } from "./catalog_lookups.ts";

/**
 * When the code last ran. `before_reset`: RESET ALL followed. `before_reset_in_role`: likewise, in
 * a session that set a role, which the code may have reset.
 */
type ExecutionPhase = "in_transaction" | "earlier" | "before_reset" | "before_reset_in_role";

type ExecutedFunction = {
  readonly called: FunctionName;
  /** For a DO block, derived from its source. */
  readonly info: FunctionInfo | undefined;
  readonly phase: ExecutionPhase;
  /** The value of `phase` after ROLLBACK. Undefined if the code ran only in this transaction. */
  readonly afterRollback: ExecutionPhase | undefined;
};

/** Settings that functions, SET and set_config() changed on one server only. */
export type PrimaryOnlyState = {
  /** Settings by SET or set_config() on the primary only. */
  setOnPrimary: NodeSettingScope;
  /** Keyed by `FunctionName.key`. */
  executedFunctions: Map<string, ExecutedFunction>;
  /**
   * A function removed from `executedFunctions` may have created a temporary table. Cleared by
   * `takeCreatedTempFlag`.
   */
  mayHaveCreatedTemp: boolean;
};

/** Beyond this limit unknown functions are not tracked, and all reads go to the primary. */
const EXECUTED_MAX = 100;

type RemainingEffect = "nothing" | "lock" | "settings";

function remainingEffect(info: FunctionInfo, phase: ExecutionPhase): RemainingEffect {
  const { sessionEffect, mayLock, maySetRole, mayHideSettings } = info;
  if (sessionEffect === "settings") {
    const isReset =
      phase === "before_reset" || (phase === "before_reset_in_role" && !mayHideSettings);
    return isReset && !maySetRole ? "nothing" : "settings";
  }
  if (phase !== "in_transaction") return "nothing";
  if (sessionEffect === "transaction_settings") return "settings";
  return mayLock ? "lock" : "nothing";
}

export function recordFunctions(
  session: PrimaryOnlyState,
  runs: readonly FunctionName[],
  catalog: CatalogLookups,
  inTransaction: boolean,
): void {
  const phase = inTransaction ? "in_transaction" : "earlier";
  for (const called of runs) {
    const info = catalog.function(called);
    if (info !== undefined && remainingEffect(info, phase) === "nothing") {
      if (info.mayCreateTemporary) session.mayHaveCreatedTemp = true;
      continue;
    }
    const isTooMany =
      session.executedFunctions.size >= EXECUTED_MAX && !session.executedFunctions.has(called.key);
    if (info === undefined && isTooMany) session.setOnPrimary = "session";
    else add(session, called, undefined, inTransaction);
  }
}

/**
 * Records a DO block that appears to change a session setting, as a function in a schema that
 * cannot exist.
 */
export function recordDoBlockSetting(
  session: PrimaryOnlyState,
  setsRole: boolean,
  inTransaction: boolean,
): void {
  const sets = { volatile: true, sessionEffect: "settings" } as const;
  const info: FunctionInfo = setsRole ? { ...sets, maySetRole: true } : sets;
  add(session, qualifiedName("", setsRole ? "role" : "setting"), info, inTransaction);
}

function add(
  session: PrimaryOnlyState,
  called: FunctionName,
  info: ExecutedFunction["info"],
  inTransaction: boolean,
): void {
  const phase = inTransaction ? "in_transaction" : "earlier";
  const afterRollback = inTransaction
    ? session.executedFunctions.get(called.key)?.afterRollback
    : phase;
  session.executedFunctions = writableMap(session.executedFunctions);
  session.executedFunctions.set(called.key, { called, info, phase, afterRollback });
}

/** Locks and local settings end with the transaction; other settings only if it `isRolledBack`. */
export function endFunctionEffects(
  { executedFunctions }: PrimaryOnlyState,
  isRolledBack = false,
): void {
  for (const [key, each] of executedFunctions) {
    if (each.phase !== "in_transaction") continue;
    const phase = isRolledBack ? each.afterRollback : "earlier";
    if (phase === undefined) executedFunctions.delete(key);
    else executedFunctions.set(key, { ...each, phase, afterRollback: phase });
  }
}

/** Treats the effects as committed even though a transaction is open. */
export function commitFunctionEffects({ executedFunctions }: PrimaryOnlyState): void {
  for (const [key, each] of executedFunctions)
    if (each.phase === "in_transaction")
      executedFunctions.set(key, { ...each, afterRollback: "earlier" });
}

/** Called after RESET ALL, or with `earlier` when that is rolled back. */
export function setExecutionPhase(
  { executedFunctions }: PrimaryOnlyState,
  phase: Exclude<ExecutionPhase, "in_transaction">,
): void {
  for (const [key, each] of executedFunctions)
    executedFunctions.set(key, { ...each, phase, afterRollback: phase });
}

/** Returns the strongest known remaining effect, and drops functions that have none. */
export function functionEffects(
  session: PrimaryOnlyState,
  catalog: Pick<CatalogLookups, "function">,
): RemainingEffect {
  const { executedFunctions } = session;
  if (executedFunctions.size === 0) return "nothing";
  let worst: RemainingEffect = "nothing";
  for (const { called, phase, info = catalog.function(called) } of executedFunctions.values()) {
    const effect = info && remainingEffect(info, phase);
    if (effect === "settings") return effect;
    if (effect === "lock") worst = effect;
    if (effect !== "nothing") continue;
    executedFunctions.delete(called.key);
    if (info?.mayCreateTemporary) session.mayHaveCreatedTemp = true;
  }
  return worst;
}

/** Whether known code may have created a temporary table since the last call. */
export function takeCreatedTempFlag(session: PrimaryOnlyState, catalog: CatalogLookups): boolean {
  functionEffects(session, catalog);
  if (!session.mayHaveCreatedTemp) return false;
  session.mayHaveCreatedTemp = false;
  return true;
}

const none: readonly never[] = [];

/** Lookups for the executed functions that are not cached. */
export function executedFunctionLookups(
  { executedFunctions }: PrimaryOnlyState,
  catalog: CatalogLookups,
): readonly CatalogLookup[] {
  if (executedFunctions.size === 0) return none;
  const lookups: CatalogLookup[] = [];
  for (const { called, info = catalog.function(called) } of executedFunctions.values())
    if (info === undefined) lookups.push({ kind: "function", function: called });
  return lookups;
}
