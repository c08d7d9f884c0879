/**
 * A checksum of the functions that a call may run, to compare the model with the server. Functions
 * are selected by name, so that a new overload or a recreated function also changes it.
 */
import { GenerationalCache } from "../util/generational_cache.ts";
import { FIRST_USER_OID, nameKey } from "./catalog_filters.ts";
import { type DatabaseModel, derived, isStored } from "./database_model.ts";
import type { StoredFunction } from "./stored_functions.ts";

/** The query reads a row of pg_proc for each. */
const FUNCTIONS_MAX = 500;
const CACHED_MAX = 1000;

/**
 * Runs with a client's search_path, so everything is qualified. The subquery prevents constant
 * folding, after which the server would plan each execution.
 */
export const functionChecksumSql = `SELECT pg_catalog.sum(
    oid::pg_catalog.int8 OPERATOR(pg_catalog.+) xmin::pg_catalog.text::pg_catalog.int8)
  FROM pg_catalog.pg_proc WHERE oid OPERATOR(pg_catalog.>=) '${FIRST_USER_OID}'
    AND proname OPERATOR(pg_catalog.=) ANY ((SELECT $1::pg_catalog.name[])::pg_catalog.name[])
    AND NOT pg_catalog.pg_is_other_temp_schema(pronamespace)`;

export type FunctionChecksum = {
  /** The parameter of `functionChecksumSql`. */
  readonly names: string;
  /** Its result if nothing has changed. */
  readonly expected: string;
};

/** Undefined if the functions are too many, or a name is not ASCII. */
export function functionChecksumOf(
  model: DatabaseModel,
  called: readonly string[],
): FunctionChecksum | undefined {
  const { cache } = factsOf(model);
  const key = called.join("\0");
  let entry = cache.get(key);
  if (entry === undefined) {
    entry = { checksum: computeChecksum(model, called) };
    cache.set(key, entry);
  }
  return entry.checksum;
}

function computeChecksum(
  model: DatabaseModel,
  called: readonly string[],
): FunctionChecksum | undefined {
  const { byName } = factsOf(model);
  const names = new Set(called.map(nameKey));
  let [count, sum] = [0, 0];
  // The loop includes names that are added meanwhile.
  for (const name of names) {
    for (const [key, each] of byName.get(name) ?? []) {
      if (name === "" || ++count > FUNCTIONS_MAX) return undefined;
      sum += each.oid + Number(key.slice(key.indexOf(":") + 1));
      for (const callee of calleesOf(model, each)) if (byName.has(callee)) names.add(callee);
    }
  }
  const quoted = [...names].map((name) => `"${name.replace(/["\\]/g, "\\$&")}"`);
  return { names: `{${quoted.join()}}`, expected: count === 0 ? "" : String(sum) };
}

/** The functions of an extension change together, so its internal calls are not followed. */
function calleesOf(model: DatabaseModel, caller: StoredFunction): readonly string[] {
  if (caller.extension !== null) return [];
  return [
    ...caller.references.filter(({ access }) => access === "call"),
    ...model.codeOfFunction(caller).flatMap((code) => model.functionsOf(code).filter(isStored)),
  ].map(({ name }) => nameKey(name));
}

const factsOf = derived((model) => ({
  byName: Map.groupBy(model.functions, ([, { name }]) => nameKey(name)),
  cache: new GenerationalCache<{ readonly checksum: FunctionChecksum | undefined }>({
    countMax: CACHED_MAX,
  }),
}));
