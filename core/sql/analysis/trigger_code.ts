/** Decides which tables a trigger or policy function accesses. Anything ambiguous yields unknown. */
import { wordSet } from "../syntax/code_tokens.ts";
import { type FunctionName, tableKey } from "../syntax/parse_tree.ts";
import { writingFunctions } from "./builtin_functions.ts";
import { needsLookup } from "./cache_analysis.ts";
import { analyzeCode, type CodeAnalysis } from "./code_analysis.ts";
import { isReadOnlyBuiltin } from "./session_objects.ts";

/** Unqualified names from the catalogs. */
export type KnownNames = {
  /** Includes all views, which may call functions that write. */
  readonly opaqueTables: ReadonlySet<string>;
  readonly tableFreeFunctions: ReadonlySet<string>;
};

/** `names` does not account for temporary functions or built-in overloads. */
export const isTableFreeCall = (
  { schema, name }: FunctionName,
  names: ReadonlySet<string>,
): boolean => names.has(name) && !schema?.startsWith("pg_temp") && !writingFunctions.includes(name);

/** They may write anything. */
const opaqueCommands = wordSet(
  "call copy truncate create alter drop grant revoke refresh comment security reassign import " +
    "reindex cluster load explain",
);

/** Whether the names in the code show all that it does. */
const isTransparent = (code: CodeAnalysis, isAllowed: (called: FunctionName) => boolean): boolean =>
  code.dynamicSql === "none" &&
  !code.hasInexactName &&
  code.changedSettings.size === 0 &&
  code.commands.isDisjointFrom(opaqueCommands) &&
  code.qualifiedCalls.values().every(isAllowed);

/** The `tableKey` of each table; undefined if unknown or if the code may change a setting. */
export function tablesWrittenBy(source: string, known: KnownNames): readonly string[] | undefined {
  const code = analyzeCode(source);
  const isAllowed = (called: FunctionName) =>
    isReadOnlyBuiltin(called) ||
    !needsLookup(called) ||
    isTableFreeCall(called, known.tableFreeFunctions);
  const isKnown =
    isTransparent(code, isAllowed) && code.readTables.isDisjointFrom(known.opaqueTables);
  return isKnown ? [...code.qualifiedWrites.values()].map(tableKey) : undefined;
}

/** Whether SQL or PL/pgSQL code uses only its arguments, settings and the clock. */
export function accessesNoTable(source: string): boolean {
  const code = analyzeCode(source);
  const isAllowed = (called: FunctionName) =>
    !needsLookup(called) || called.name === "current_setting" || called.name === "now";
  // A cursor may read any table.
  const usesCursor = code.commands.has("fetch") || code.commands.has("move");
  const namesTable = code.readTables.size > 0 || code.writtenTables.size > 0;
  return !usesCursor && !namesTable && !code.selectsField && isTransparent(code, isAllowed);
}
