/**
 * The side effects of functions: which of them may write, and which may change the server's session, so
 * that later statements of the session must use the same server.
 */

import { ownMap } from "../../core/shared_empty.ts";
import type { FunctionName, SetsHere, StatementFacts } from "../../core/sql/facts.ts";
import type { CatalogLookups } from "./catalog_lookups.ts";
import { onlyLooks } from "./looking_functions.ts";
import type { RoutingRules } from "./rules.ts";

/**
 * Whether one of these functions may write. `undefined` means that the catalogs must be read first. One
 * function that writes decides, so unknown ones matter only when there is none.
 */
export function callsWriter(
  functions: readonly FunctionName[],
  rules: RoutingRules,
  catalog: CatalogLookups,
): boolean | undefined {
  let known = true;
  for (const called of functions) {
    const writes = isWriter(called, rules, catalog);
    if (writes === true) return true;
    if (writes === undefined) known = false;
  }
  return known ? false : undefined;
}

/** The same for a single function. */
export function isWriter(
  called: FunctionName,
  rules: RoutingRules,
  catalog: CatalogLookups,
): boolean | undefined {
  const { readOnlyFunctions, writeFunctions } = rules;
  if (readOnlyFunctions !== undefined && !matchesName(readOnlyFunctions, called)) return true;
  if (writeFunctions !== undefined && matchesName(writeFunctions, called)) return true;
  if (rules.replicates && onlyLooks(called)) return false;
  const known = catalog.function(called);
  if (known === undefined) return undefined;
  // The lists of functions only tell whether a function writes, and not whether it changes the session.
  if (known.leaves !== "nothing") return true;
  return readOnlyFunctions === undefined && writeFunctions === undefined && known.volatile;
}

/** Settings that functions, SET and set_config() have made on one server only. */
export type SettingsMade = {
  /** Settings by SET or set_config() on the primary only. */
  setOnPrimary: SetsHere;
  /**
   * Functions that have run on the primary and may have changed settings, by the keys of their names, and
   * whether they ran in the present transaction.
   */
  ran: Map<string, { readonly called: FunctionName; readonly inTransaction: boolean }>;
};

/** The most functions in this list. With more of them all reads go to the primary. */
const RAN_MAX = 100;

/** Whether the catalogs are known to show no setting in the function. */
export function setsNothing(called: FunctionName, catalog: CatalogLookups): boolean {
  const leaves = catalog.function(called)?.leaves;
  return leaves === "nothing" || leaves === "objects";
}

/** Records functions that have run on the primary and may have set something in its session. */
export function noteRan(
  session: SettingsMade,
  { runs }: StatementFacts,
  catalog: CatalogLookups,
  inTransaction: boolean,
): void {
  for (const called of runs) {
    if (setsNothing(called, catalog)) continue;
    if (session.ran.size >= RAN_MAX) session.setOnPrimary = "session";
    else {
      session.ran = ownMap(session.ran);
      session.ran.set(called.key, { called, inTransaction });
    }
  }
}

/** At the end of a transaction its own settings end. */
export function endRan({ ran }: SettingsMade): void {
  for (const [key, { called }] of ran) ran.set(key, { called, inTransaction: false });
}

/**
 * Whether functions have changed settings on the primary, so that reads must go there too. Undefined when
 * the catalogs must be read first.
 */
export function setByFunctions(
  { ran }: SettingsMade,
  catalog: CatalogLookups,
): boolean | undefined {
  let known = true;
  for (const { called, inTransaction } of ran.values()) {
    const leaves = catalog.function(called)?.leaves;
    if (leaves === undefined) known = false;
    else if (leaves === "settings" || (leaves === "transaction_settings" && inTransaction)) {
      return true;
    } else ran.delete(called.key);
  }
  return known ? false : undefined;
}

function matchesName(patterns: readonly RegExp[], called: FunctionName): boolean {
  const name = called.schema === undefined ? called.name : `${called.schema}.${called.name}`;
  for (const pattern of patterns) if (pattern.test(name)) return true;
  return false;
}

/** All nodes have the settings from the beginning of the session again. */
export function forgetRan(session: SettingsMade): void {
  session.setOnPrimary = "nothing";
  session.ran.clear();
}
