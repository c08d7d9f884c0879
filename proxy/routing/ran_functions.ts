/**
 * The functions and DO blocks that a session has run, and that may have left a setting, a lock or a temporary table on the primary. The code of
 * a function is looked up only when a read could go to a standby, or when the session moves to another connection.
 */
import { ownMap } from "../../core/base/shared_empty.ts";
import type { FunctionName, SetsHere } from "../../core/sql/analysis/facts.ts";
import { qualifiedName } from "../../core/sql/syntax/parse_tree.ts";
import type { CatalogLookups, CatalogQuestion, FunctionAnswer } from "./catalog_lookups.ts";

/**
 * When code has run last. `before_reset`: a RESET ALL has followed. `before_reset_in_role`: the same in a session that has
 * chosen a role, which the code may have reset.
 */
type When = "in_transaction" | "earlier" | "before_reset" | "before_reset_in_role";

type Ran = {
  readonly called: FunctionName;
  /** What the text of a DO block shows. */
  readonly answer: FunctionAnswer | undefined;
  readonly when: When;
  /** What `when` becomes at a ROLLBACK. Undefined when the code has run in this transaction only. */
  readonly afterRollback: When | undefined;
};

/** Settings that code, SET and set_config() have made on one server only. */
export type SettingsMade = {
  /** Settings by SET or set_config() on the primary only. */
  setOnPrimary: SetsHere;
  /** By the keys of their names. */
  ran: Map<string, Ran>;
  /** Code that is not in `ran` any more may have created a temporary table, and `takeTemporaries` has not told that yet. */
  mayHaveCreated: boolean;
};

/** A longer list takes no further function whose code is unknown, and all reads go to the primary. */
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

/** A DO block seems to have changed a setting for the session. It counts as a function in a schema that cannot exist. */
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

/** The locks and local settings of a transaction end with it. Its other settings end too when it `isUndone`. */
export function endRan({ ran }: SettingsMade, isUndone = false): void {
  for (const [key, each] of ran) {
    if (each.when !== "in_transaction") continue;
    const when = isUndone ? each.afterRollback : "earlier";
    if (when === undefined) ran.delete(key);
    else ran.set(key, { ...each, when, afterRollback: when });
  }
}

/** What has run may have been committed, although a transaction is open. */
export function keepRan({ ran }: SettingsMade): void {
  for (const [key, each] of ran)
    if (each.when === "in_transaction") ran.set(key, { ...each, afterRollback: "earlier" });
}

/** A RESET ALL has followed all code, or with `earlier` has been undone. */
export function dateRan({ ran }: SettingsMade, when: Exclude<When, "in_transaction">): void {
  for (const [key, each] of ran) ran.set(key, { ...each, when, afterRollback: when });
}

/** What the code has left that is known. Functions that have left nothing are forgotten. */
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

/** The questions for the code of the other functions. */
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
