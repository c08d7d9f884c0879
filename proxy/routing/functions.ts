/**
 * Decides which functions may write, or must run on the primary because they change session state.
 */
import type { FunctionName, StatementAnalysis } from "../../core/sql/analysis/analyze.ts";
import { isComparableName } from "../../core/sql/syntax/parse_tree.ts";
import type { CatalogLookups } from "./catalog_lookups.ts";
import { isReadOnlyBuiltIn } from "./read_only_builtins.ts";
import type { RoutingRules } from "./rules.ts";

/** Adds the statement's indirect calls to these explicit ones. */
export function withIndirectCalls(
  calls: readonly FunctionName[],
  analysis: StatementAnalysis,
  catalog: CatalogLookups,
): readonly FunctionName[] {
  const indirect = catalog.indirectCalls(analysis);
  return indirect === undefined || indirect.length === 0 ? calls : [...calls, ...indirect];
}

/**
 * Whether any of these functions may write; undefined if a catalog lookup is needed. One known
 * writer makes lookups unnecessary.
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
  if (rules.replicates && isReadOnlyBuiltIn(called)) return false;
  const known = catalog.function(called);
  if (known === undefined) return undefined;
  // The function lists cover writes only, not session state.
  if (known.sessionEffect !== "nothing") return true;
  // A name in another encoding may be in the list of writers although it does not match.
  const listDecides = writeFunctions !== undefined && isComparableName(called.key);
  return readOnlyFunctions === undefined && !listDecides && known.volatile;
}

function matchesName(patterns: readonly RegExp[], called: FunctionName): boolean {
  const name = called.schema === undefined ? called.name : `${called.schema}.${called.name}`;
  for (const pattern of patterns) if (pattern.test(name)) return true;
  return false;
}
