/**
 * Derives from the model whether a relation or function can be read on a standby. Volatility is not
 * enough, since a stable function can call volatile ones, open cursors and change settings.
 */
import {
  primaryFunctions,
  sideEffectFreeFunctions,
  statefulFunctions,
} from "../../core/sql/analysis/builtin_functions.ts";
import { roleSettings } from "../../core/sql/analysis/code_analysis.ts";
import { lockingCommands } from "../../core/sql/analysis/exclusive_locks.ts";
import type { FunctionName, RelationName } from "../../core/sql/syntax/parse_tree.ts";
import type { FunctionInfo, RelationInfo } from "../routing/catalog_lookups.ts";
import { GenerationalCache } from "../util/generational_cache.ts";
import { FIRST_USER_OID } from "./catalog_filters.ts";
import type { SettingName } from "./code_properties.ts";
import { type AnyFunction, type DatabaseModel, derived, isStored } from "./database_model.ts";
import type { Relation } from "./objects.ts";
import type { StoredFunction } from "./stored_functions.ts";

/** The facts for a name that is not in the model. */
export const absentRelation: RelationInfo = {
  systemCatalog: false,
  unlogged: false,
  sequence: false,
  callsVolatile: false,
};
export const absentFunction: FunctionInfo = { volatile: false, sessionEffect: "nothing" };

/** Clients can invent names. */
const NAMES_MAX = 50_000;

export type RoutingFacts = {
  relation(name: RelationName): RelationInfo;
  function(name: FunctionName): FunctionInfo;
};

export const routingFactsOf = derived(
  (model): RoutingFacts => ({
    relation: byName((name) => relationInfoOf(model, name)),
    function: byName((name) => functionInfoOf(model, name)),
  }),
);

/** Memoizes a function of a name. */
export function byName<Facts, Rest extends unknown[]>(
  derive: (name: RelationName, ...rest: Rest) => Facts,
): (name: RelationName, ...rest: Rest) => Facts {
  const cache = new GenerationalCache<Facts>({ countMax: NAMES_MAX });
  return (name, ...rest) => {
    const cached = cache.get(name.key);
    if (cached !== undefined) return cached;
    const facts = derive(name, ...rest);
    cache.set(name.key, facts);
    return facts;
  };
}

function relationInfoOf(model: DatabaseModel, name: RelationName): RelationInfo {
  const homonyms = model.relationsNamed({ schema: undefined, name: name.name });
  if (homonyms.some(({ schema }) => schema === "pg_catalog"))
    return { ...absentRelation, systemCatalog: true };
  const roots = model.relationsNamed(name);
  if (roots.length === 0) return absentRelation;
  const read = model.readBy(roots);
  const views = read
    .flatMap((each) => model.codeOfRead(each))
    .filter(({ kind }) => kind === "view");
  return {
    // Standbys have the rows of system tables too, and pg_depend omits those.
    systemCatalog: views.some(({ relations }) => relations.some((oid) => oid < FIRST_USER_OID)),
    unlogged: read.some(({ isUnlogged }) => isUnlogged),
    sequence: read.some(({ kind }) => kind === "S"),
    callsVolatile:
      (model.lacksCode &&
        read.some(({ kind, hasRowSecurity }) => kind === "v" || hasRowSecurity)) ||
      views.some((view) => model.functionsOf(view).some(({ volatility }) => volatility === "v")) ||
      [...reachedBy(model, calledByRead(model, read), true)].some(needsPrimary),
  };
}

const calledByRead = (model: DatabaseModel, read: readonly Relation[]): readonly AnyFunction[] =>
  read.flatMap((each) => model.codeOfRead(each)).flatMap((code) => model.functionsOf(code));

/** These functions and all that they call. `followsReads`: also through the views and policies that they read. */
function reachedBy(
  model: DatabaseModel,
  roots: readonly AnyFunction[],
  followsReads: boolean,
): ReadonlySet<AnyFunction> {
  const found = new Set(roots);
  const [calls, reads] = [new Set<string>(), new Set<string>()];
  const isNew = (seen: Set<string>) => (name: string) => !seen.has(name) && seen.add(name);
  // Source is not resolved, so a name stands for the objects of all schemas.
  const unqualified = (name: string) => ({ schema: undefined, name: name || "\ufffd" });
  for (const each of found) {
    if (!isStored(each)) continue;
    const attached = model.codeOfFunction(each);
    const named = each.calls.filter(isNew(calls)).map(unqualified);
    for (const called of named.flatMap((name) => model.functionsNamed(name))) found.add(called);
    for (const called of attached.flatMap((code) => model.functionsOf(code))) found.add(called);
    if (!followsReads) continue;
    const read = [
      ...each.readTables
        .filter(isNew(reads))
        .flatMap((name) => model.relationsNamed(unqualified(name))),
      ...attached.flatMap((code) => model.relationsOf(code)),
    ];
    for (const called of calledByRead(model, model.readBy(read))) found.add(called);
  }
  return found;
}

/**
 * Whether the function's own code shows that it needs the primary. Functions in policies are often
 * volatile only by default, and a standby refuses a write, after which the read is retried.
 */
function needsPrimary(each: AnyFunction): boolean {
  if (!isStored(each)) return isStateful(each) || primaryFunctions.has(each.name);
  return each.changedSettings.length > 0 || each.writtenTables.length > 0;
}

const isStateful = (each: AnyFunction): boolean =>
  isStored(each) ? each.usesCursor : statefulFunctions.has(each.name);

const mayWrite = (each: AnyFunction): boolean =>
  isStored(each)
    ? each.volatility === "v"
    : primaryFunctions.has(each.name) ||
      (each.volatility === "v" && !sideEffectFreeFunctions.has(each.name));

const isRole = (name: SettingName): boolean => name !== undefined && roleSettings.has(name);

/** Its functions are compiled, and count as code that sets the role. */
const isOfSetUser = ({ extension, isCompiled }: StoredFunction): boolean =>
  isCompiled && extension === "set_user";

function functionInfoOf(model: DatabaseModel, name: FunctionName): FunctionInfo {
  // The model has no temporary functions.
  if (name.schema === "pg_temp") return { ...absentFunction, volatile: true };
  const roots = model.functionsNamed(name);
  if (roots.length === 0) return absentFunction;
  const called = [...reachedBy(model, roots, false)];
  const ofReads = [...reachedBy(model, roots, true).difference(new Set(called))];
  const all = [...called, ...ofReads];
  const stored = all.filter(isStored);
  const trees = stored.flatMap((each) =>
    model.codeOfFunction(each).flatMap((code) => code.properties ?? []),
  );
  const units = [...stored, ...trees];
  // PostgreSQL rejects utility statements in other functions.
  const volatile = stored.filter(({ volatility }) => volatility === "v").map(({ code }) => code);
  const setsRole =
    stored.some((each) => each.code.setsRole || isOfSetUser(each)) ||
    trees.some(({ sessionSettings }) => sessionSettings.some(isRole));
  const setsSession =
    stored.some((each) => each.code.sessionSetting === "likely" || isOfSetUser(each)) ||
    trees.some(({ sessionSettings }) => sessionSettings.length > 0);
  const setsLocally = units.some(({ changedSettings }) => changedSettings.length > 0);
  const objects = all.some(isStateful) ? "objects" : "nothing";
  const hidesSettings =
    setsRole ||
    units.some(({ sessionSettings }) => sessionSettings.some(isRole)) ||
    stored.some(({ code }) => code.dynamicSql === "fragment" || code.dynamicSql === "statement");
  return {
    volatile:
      roots.some(({ volatility }) => volatility === "v") ||
      called.some(mayWrite) ||
      ofReads.some(needsPrimary),
    sessionEffect: setsSession ? "settings" : setsLocally ? "transaction_settings" : objects,
    ...(hidesSettings && { mayHideSettings: true }),
    ...(setsRole && { maySetRole: true }),
    ...(volatile.some((code) => !code.commands.isDisjointFrom(lockingCommands)) && {
      mayLock: true,
    }),
    ...(volatile.some((code) => code.createsTemporary) && { mayCreateTemporary: true }),
    ...(volatile.some((code) => code.definesObject) && { mayRunDdl: true }),
  };
}
