/**
 * The functions that a session has run, and that may have left a setting or a lock on the primary. Their code is
 * looked up only when a read could go to a standby, or when the session moves to another connection.
 */
import { ownMap } from "../../core/shared_empty.ts";
import type { FunctionName, SetsHere } from "../../core/sql/facts.ts";
import type { CatalogLookups, CatalogQuestion, FunctionAnswer } from "./catalog_lookups.ts";

/** When a function has run last. `before_reset`: a RESET ALL has followed. */
type When = "in_transaction" | "earlier" | "before_reset";

/** Settings that functions, SET and set_config() have made on one server only. */
export type SettingsMade = {
  /** Settings by SET or set_config() on the primary only. */
  setOnPrimary: SetsHere;
  /** By the keys of their names. */
  ran: Map<string, { readonly called: FunctionName; readonly when: When }>;
};

/** The most functions in this list. With more of them all reads go to the primary. */
const RAN_MAX = 100;

type Left = "nothing" | "lock" | "settings";

function leftBy({ leaves, mayLock, maySetRole }: FunctionAnswer, when: When): Left {
  if (leaves === "settings") return when !== "before_reset" || maySetRole ? "settings" : "nothing";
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
    if (answer !== undefined && leftBy(answer, when) === "nothing") continue;
    if (session.ran.size >= RAN_MAX) session.setOnPrimary = "session";
    else {
      session.ran = ownMap(session.ran);
      session.ran.set(called.key, { called, when });
    }
  }
}

/** The locks and local settings of a transaction end with it. */
export function endRan({ ran }: SettingsMade): void {
  for (const [key, { called, when }] of ran)
    if (when === "in_transaction") ran.set(key, { called, when: "earlier" });
}

/** All nodes have the settings from the beginning of the session again. `withRole`: the role was reset too. */
export function resetRan(session: SettingsMade, withRole: boolean): void {
  const { ran } = session;
  session.setOnPrimary = "nothing";
  if (withRole) ran.clear();
  for (const [key, { called }] of ran) ran.set(key, { called, when: "before_reset" });
}

/** What the functions have left whose code is known. Those that have left nothing are forgotten. */
export function leftByFunctions(
  { ran }: SettingsMade,
  catalog: Pick<CatalogLookups, "function">,
): Left {
  if (ran.size === 0) return "nothing";
  let worst: Left = "nothing";
  for (const { called, when } of ran.values()) {
    const answer = catalog.function(called);
    const left = answer && leftBy(answer, when);
    if (left === "settings") return left;
    if (left === "lock") worst = left;
    else if (left === "nothing") ran.delete(called.key);
  }
  return worst;
}

const none: readonly never[] = [];

/** The questions for the code of the other functions. */
export function questionsOfRan(
  { ran }: SettingsMade,
  catalog: CatalogLookups,
): readonly CatalogQuestion[] {
  if (ran.size === 0) return none;
  const questions: CatalogQuestion[] = [];
  for (const { called } of ran.values())
    if (catalog.function(called) === undefined)
      questions.push({ kind: "function", function: called });
  return questions;
}
