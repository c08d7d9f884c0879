/**
 * Tracks executed functions and DO blocks that may have left a setting, lock or temporary table on
 * the primary. Function source is looked up lazily: when a read could go to a standby, or the
 * session changes connections.
 */
import { ownMap } from "../../core/base/shared_empty.ts";
import type { FunctionName, SetsHere } from "../../core/sql/analysis/facts.ts";
import { qualifiedName } from "../../core/sql/syntax/parse_tree.ts";
import type { CatalogLookups, CatalogQuestion, FunctionAnswer } from "./catalog_lookups.ts";

/**
 * When the code last ran. `before_reset`: RESET ALL followed. `before_reset_in_role`: likewise, in
 * a session that set a role, which the code may have reset.
 */
type When = "in_transaction" | "earlier" | "before_reset" | "before_reset_in_role";

type Ran = {
  readonly called: FunctionName;
  /** For a DO block, derived from its source. */
  readonly answer: FunctionAnswer | undefined;
  readonly when: When;
  /** The value of `phase` after ROLLBACK. Undefined if the code ran only in this transaction. */
  readonly afterRollback: When | undefined;
};

/** Settings that functions, SET and set_config() changed on one server only. */
export type SettingsMade = {
  /** Settings by SET or set_config() on the primary only. */
  setOnPrimary: SetsHere;
  /** Keyed by `FunctionName.key`. */
  ran: Map<string, Ran>;
  /**
   * A function removed from `executedFunctions` may have created a temporary table. Cleared by
   * `takeCreatedTempFlag`.
   */
  mayHaveCreated: boolean;
};

/** Beyond this limit unknown functions are not tracked, and all reads go to the primary. */
const RAN_MAX = 100;

type Left = "nothing" | "lock" | "settings";

function leftBy(answer: FunctionAnswer, when: When): Left {
  const { leaves, mayLock, maySetRole, mayHideSettings } = answer;
  if (leaves === "settings") {
    const isReset =
      when === "before_reset" || (when === "before_reset_in_role" && !mayHideSettings);
    return isReset && !maySetRole ? "nothing" : "settings";
  }
  if (when !== "in_transaction") return "nothing";
  if (leaves === "transaction_settings") return "settings";
  return mayLock ? "lock" : "nothing";
}

export function noteRan(
  session: SettingsMade,
  runs: readonly FunctionName[],
  catalog: CatalogLookups,
  inTransaction: boolean,
): void {
  const when = inTransaction ? "in_transaction" : "earlier";
  for (const called of runs) {
    const answer = catalog.function(called);
    if (answer !== undefined && leftBy(answer, when) === "nothing") {
      if (answer.mayCreateTemporary) session.mayHaveCreated = true;
      continue;
    }
    const isTooMany = session.ran.size >= RAN_MAX && !session.ran.has(called.key);
    if (answer === undefined && isTooMany) session.setOnPrimary = "session";
    else add(session, called, undefined, inTransaction);
  }
}

/**
 * Records a DO block that appears to change a session setting, as a function in a schema that
 * cannot exist.
 */
export function noteSetByBlock(
  session: SettingsMade,
  ofRole: boolean,
  inTransaction: boolean,
): void {
  const sets = { volatile: true, leaves: "settings" } as const;
  const answer: FunctionAnswer = ofRole ? { ...sets, maySetRole: true } : sets;
  add(session, qualifiedName("", ofRole ? "role" : "setting"), answer, inTransaction);
}

function add(
  session: SettingsMade,
  called: FunctionName,
  answer: Ran["answer"],
  inTransaction: boolean,
): void {
  const when = inTransaction ? "in_transaction" : "earlier";
  const afterRollback = inTransaction ? session.ran.get(called.key)?.afterRollback : when;
  session.ran = ownMap(session.ran);
  session.ran.set(called.key, { called, answer, when, afterRollback });
}

/** Locks and local settings end with the transaction; other settings only if it `isRolledBack`. */
export function endRan({ ran }: SettingsMade, isUndone = false): void {
  for (const [key, each] of ran) {
    if (each.when !== "in_transaction") continue;
    const when = isUndone ? each.afterRollback : "earlier";
    if (when === undefined) ran.delete(key);
    else ran.set(key, { ...each, when, afterRollback: when });
  }
}

/** Treats the effects as committed even though a transaction is open. */
export function keepRan({ ran }: SettingsMade): void {
  for (const [key, each] of ran)
    if (each.when === "in_transaction") ran.set(key, { ...each, afterRollback: "earlier" });
}

/** Called after RESET ALL, or with `earlier` when that is rolled back. */
export function dateRan({ ran }: SettingsMade, when: Exclude<When, "in_transaction">): void {
  for (const [key, each] of ran) ran.set(key, { ...each, when, afterRollback: when });
}

/** Returns the strongest known remaining effect, and drops functions that have none. */
export function leftByFunctions(
  session: SettingsMade,
  catalog: Pick<CatalogLookups, "function">,
): Left {
  const { ran } = session;
  if (ran.size === 0) return "nothing";
  let worst: Left = "nothing";
  for (const { called, when, answer = catalog.function(called) } of ran.values()) {
    const left = answer && leftBy(answer, when);
    if (left === "settings") return left;
    if (left === "lock") worst = left;
    if (left !== "nothing") continue;
    ran.delete(called.key);
    if (answer?.mayCreateTemporary) session.mayHaveCreated = true;
  }
  return worst;
}

/** Whether known code may have created a temporary table since the last call. */
export function takeTemporaries(session: SettingsMade, catalog: CatalogLookups): boolean {
  leftByFunctions(session, catalog);
  if (!session.mayHaveCreated) return false;
  session.mayHaveCreated = false;
  return true;
}

const none: readonly never[] = [];

/** Lookups for the executed functions that are not cached. */
export function questionsOfRan(
  { ran }: SettingsMade,
  catalog: CatalogLookups,
): readonly CatalogQuestion[] {
  if (ran.size === 0) return none;
  const questions: CatalogQuestion[] = [];
  for (const { called, answer = catalog.function(called) } of ran.values())
    if (answer === undefined) questions.push({ kind: "function", function: called });
  return questions;
}
