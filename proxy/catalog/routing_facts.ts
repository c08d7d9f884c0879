/**
 * Derives from the model whether a relation or function can be read on a standby. Volatility is not
 * enough, since a stable function can call volatile ones, open cursors and change settings.
 */

import type { StatementAnalysis } from "../../core/sql/analysis/analyze.ts";
import {
  primaryFunctions,
  sideEffectFreeFunctions,
  statefulFunctions,
} from "../../core/sql/analysis/builtin_functions.ts";
import { type Access, keyOfReference } from "../../core/sql/analysis/code/references.ts";
import { roleSettings } from "../../core/sql/analysis/code_analysis.ts";
import { lockingCommands } from "../../core/sql/analysis/exclusive_locks.ts";
import {
  type FunctionName,
  qualifiedName,
  type RelationName,
} from "../../core/sql/syntax/parse_tree.ts";
import type { FunctionInfo, RelationInfo } from "../routing/catalog_lookups.ts";
import { GenerationalCache } from "../util/generational_cache.ts";
import { FIRST_USER_OID } from "./catalog_filters.ts";
import { type CodeNode, nodesOf } from "./code_graph.ts";
import type { SettingName } from "./code_properties.ts";
import { type AnyFunction, type DatabaseModel, derived, isStored } from "./database_model.ts";
import { entryOf, IMPLICIT, mentionOf } from "./indirect_calls.ts";
import type { Relation } from "./objects.ts";
import { rowCallsOf } from "./row_calls.ts";
import { usesCatalog } from "./statement_reach.ts";
import type { StoredFunction } from "./stored_functions.ts";
import { functionMayUseTime, treeMayUseTime } from "./transaction_time.ts";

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
  /** As in `CatalogLookups`. */
  indirectCalls(analysis: StatementAnalysis): readonly FunctionName[];
  /** The indirect calls that may use the transaction's start time. */
  indirectTimeCalls(analysis: StatementAnalysis): readonly FunctionName[];
};

export const routingFactsOf = derived(
  (model): RoutingFacts => ({
    relation: byName((name) => relationInfoOf(model, name)),
    function: byName((name) => functionInfoOf(model, name)),
    indirectCalls: indirectCallsOf(model, scopeOfWriter),
    indirectTimeCalls: (analysis) => indirectTimeCallsOf(model)(analysis),
  }),
);

/** Derived on first use, since only reads in a block need it. */
const indirectTimeCallsOf = derived((model) => indirectCallsOf(model, scopeOfTimeUse));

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
  const called = reachedBy(model, calledByRead(model, read), true);
  const hasUnknownCode =
    model.lacksCode && read.some(({ kind, hasRowSecurity }) => kind === "v" || hasRowSecurity);
  return {
    // Standbys have the rows of system tables too, and pg_depend omits those.
    systemCatalog: views.some(({ relations }) => relations.some((oid) => oid < FIRST_USER_OID)),
    unlogged: read.some(({ isUnlogged }) => isUnlogged),
    sequence: read.some(({ kind }) => kind === "S"),
    callsVolatile:
      hasUnknownCode ||
      views.some((view) => model.functionsOf(view).some(({ volatility }) => volatility === "v")) ||
      called.values().some(needsPrimary),
    ...((hasUnknownCode || readMayUseTime(model, read) || callsMayUseTime(model, called)) && {
      mayUseTime: true,
    }),
  };
}

const readMayUseTime = (model: DatabaseModel, read: readonly Relation[]): boolean =>
  read.some((each) => model.codeOfRead(each).some(treeMayUseTime));

/** `called` must include the functions of the views and policies that they read. */
function callsMayUseTime(model: DatabaseModel, called: ReadonlySet<AnyFunction>): boolean {
  if (called.values().some((each) => functionMayUseTime(model, each))) return true;
  const stored = [...called].filter(isStored);
  const names = stored.flatMap(({ references }) => references).filter(isReadAccess);
  const read = [
    ...new Map(names.map((name) => [keyOfReference(name), name]))
      .values()
      .flatMap((name) => model.relationsNamed(name)),
    ...stored
      .flatMap((each) => model.codeOfFunction(each))
      .flatMap((code) => model.relationsOf(code)),
  ];
  return readMayUseTime(model, model.readBy(read));
}

const isReadAccess = ({ access }: { readonly access: Access }): boolean => access === "read";

const calledByRead = (model: DatabaseModel, read: readonly Relation[]): readonly AnyFunction[] =>
  read.flatMap((each) => model.codeOfRead(each)).flatMap((code) => model.functionsOf(code));

/** These functions and all that they call. `followsReads`: also through the views and policies that they read. */
function reachedBy(
  model: DatabaseModel,
  roots: readonly AnyFunction[],
  followsReads: boolean,
): ReadonlySet<AnyFunction> {
  const found = new Set(roots);
  const seen = new Set<string>();
  const newIn = ({ references }: StoredFunction, access: Access) =>
    references.filter((each) => {
      const key = each.access === access && keyOfReference(each);
      return key && !seen.has(key) && seen.add(key);
    });
  for (const each of found) {
    if (!isStored(each)) continue;
    const attached = model.codeOfFunction(each);
    const named = newIn(each, "call").flatMap((name) => model.functionsNamed(name));
    for (const called of named) found.add(called);
    for (const called of attached.flatMap((code) => model.functionsOf(code))) found.add(called);
    if (!followsReads) continue;
    const read = [
      ...newIn(each, "read").flatMap((name) => model.relationsNamed(name)),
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
  return each.changedSettings.length > 0 || each.code.writtenTables.size > 0;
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
    ...(callsMayUseTime(model, new Set(all)) && { mayUseTime: true }),
  };
}

const none: readonly never[] = [];

function indirectCallsOf(
  model: DatabaseModel,
  scopeOf: IndirectScope,
): RoutingFacts["indirectCalls"] {
  const byNode = indirectCallsByNode(model, scopeOf);
  if (byNode.size === 0) return () => none;
  const cache = new WeakMap<StatementAnalysis, readonly FunctionName[]>();
  return (analysis) => {
    let calls = cache.get(analysis);
    if (calls !== undefined) return calls;
    const { readTables, userFunctions } = analysis;
    const mentions = analysis.mentions.filter(
      (name) => !name.startsWith(".") || rowCallsOf(model)(name, analysis),
    );
    const nodes: readonly CodeNode[] = [
      ...(usesCatalog(analysis) ? [IMPLICIT, ...mentions].map(mentionOf) : none),
      ...readTables.flatMap((table) => nodesOf(model, { ...table, access: "read" })),
      ...userFunctions.flatMap((called) => nodesOf(model, { ...called, access: "call" })),
    ];
    calls = [...new Set(nodes.flatMap((node) => byNode.get(node) ?? none))];
    cache.set(analysis, calls);
    return calls;
  };
}

/** Which statements a function matters to: those that name it, or also those that reach it through other code. */
type IndirectScope = (
  model: DatabaseModel,
  roots: readonly StoredFunction[],
  isField: boolean,
) => "none" | "direct" | "dependents";

/**
 * `row.f` in a client's SQL counts like `f(row)`. Other indirect calls count only if their code shows that
 * they need the primary, since the functions of operators and domains are often volatile only by default.
 */
const scopeOfWriter: IndirectScope = (model, roots, isField) => {
  if (reachedBy(model, roots, true).values().some(needsPrimary)) return "dependents";
  return isField && reachedBy(model, roots, false).values().some(mayWrite) ? "direct" : "none";
};

const scopeOfTimeUse: IndirectScope = (model, roots) =>
  callsMayUseTime(model, reachedBy(model, roots, true)) ? "dependents" : "none";

function indirectCallsByNode(
  model: DatabaseModel,
  scopeOf: IndirectScope,
): ReadonlyMap<CodeNode, readonly FunctionName[]> {
  const entries = [
    ...[...model.functions.values()]
      .filter(({ takesRow, isTrigger }) => takesRow && !isTrigger)
      .map((each) => ({ called: each, node: mentionOf(`.${each.name}`), isField: true })),
    ...model.objects.attached
      .filter(({ kind }) => kind === "operator" || kind === "cast" || kind === "domain")
      .flatMap((code) =>
        model
          .functionsOf(code)
          .filter(isStored)
          .map((called) => ({ called, node: entryOf(code), isField: false })),
      ),
  ];
  const byNode = new Map<CodeNode, FunctionName[]>();
  // With a schema per tenant, many functions have the same name.
  const groups = Map.groupBy(
    entries.filter(({ called }) => called.trust === undefined),
    ({ called, node }) => `${node} ${called.name}`,
  );
  for (const [first, ...others] of groups.values()) {
    if (first === undefined) continue;
    const { node, isField } = first;
    const roots = [first, ...others].map(({ called }) => called);
    const name = qualifiedName(undefined, first.called.name);
    const add = (to: CodeNode) => byNode.get(to)?.push(name) ?? byNode.set(to, [name]);
    const scope = scopeOf(model, roots, isField);
    if (scope === "dependents") {
      const edges = { extensionCalls: true, computedTables: false };
      for (const each of model.graph
        .dependentsOf([[node, { reason: "opaque_code" }]], edges)
        .keys())
        add(each);
    } else if (scope === "direct") add(node);
  }
  return byNode;
}
