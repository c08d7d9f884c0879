/** Decides whether `x.f` in a client's statement may be the call `f(x)`. Most often it is a column. */
import type { StatementAnalysis } from "../../core/sql/analysis/analyze.ts";
import { nameKey } from "./catalog_filters.ts";
import { type CodeNode, nodeOf, nodesOf } from "./code_graph.ts";
import { type DatabaseModel, derived } from "./database_model.ts";
import { entryOf, IMPLICIT, mentionOf, throughTypes, valueOfType } from "./indirect_calls.ts";
import type { StoredFunction } from "./stored_functions.ts";

/** `mention` is one of `StatementAnalysis.mentions`. */
type MayCall = (mention: string, analysis: StatementAnalysis) => boolean;

/** It may be a call only if the statement can have a value of the argument's type. */
export const rowCallsOf = derived((model): MayCall => {
  const byMention = Map.groupBy(
    model.functions.values().filter(({ takesRow }) => takesRow),
    ({ name }) => `.${nameKey(name)}`,
  );
  const cache = new Map<readonly StoredFunction[], ReadonlySet<CodeNode>>();
  return (mention, { usedTables, readTables, multiStatement, mentions, userFunctions }) => {
    const functions = mention.startsWith(".") && byMention.get(`.${nameKey(mention.slice(1))}`);
    if (!functions) return false;
    if (functions.some(({ takesAnyRow }) => takesAnyRow)) return true;
    if (usedTables === undefined && multiStatement) return true;
    const tables = usedTables ?? readTables;
    // The row is then a parameter or a record, whose type is unknown.
    if (tables.length + userFunctions.length === 0) return true;
    const sources = cache.get(functions) ?? sourcesOfArguments(model, functions);
    cache.set(functions, sources);
    return [
      ...tables.map(({ name }) => valueOfType(name)),
      ...[IMPLICIT, ...mentions].map(mentionOf),
      ...userFunctions.flatMap((called) => nodesOf(model, { ...called, access: "call" })),
    ].some((node) => sources.has(node));
  };
});

/** The relations, types, functions and operators that may yield a value of a type in these signatures. */
function sourcesOfArguments(
  { objects }: DatabaseModel,
  functions: readonly StoredFunction[],
): ReadonlySet<CodeNode> {
  const { typeUses, inheritance, relations, attached } = objects;
  const own = new Set(functions.map(nodeOf));
  const types = typeUses
    .filter(([kind, oid]) => kind === "function" && own.has(`function:${oid}`))
    .map(([, , type]) => valueOfType(type));
  // A child's row is coerced to the row type of its parent.
  const children = inheritance.map(
    ([parent, child]) =>
      ["type", relations.get(child)?.name ?? "", relations.get(parent)?.name ?? ""] as const,
  );
  const users = throughTypes(new Set(types), [...typeUses, ...children]);
  const sources = new Set([...types, ...users.map(([user]) => user)]);
  for (const code of attached) {
    const isIndirect = code.kind === "operator" || code.kind === "cast";
    if (isIndirect && code.functions.some((oid) => sources.has(`function:${oid}`)))
      sources.add(entryOf(code));
  }
  return sources;
}
