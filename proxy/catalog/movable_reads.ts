/**
 * Decides whether a read leaves nothing in its transaction but table locks and local custom settings,
 * and does not depend on which transaction it runs in. Code that the model cannot see through counts as doing both.
 */

import type { StatementAnalysis } from "../../core/sql/analysis/analyze.ts";
import {
  primaryFunctions,
  showsServerState,
  sideEffectFreeFunctions,
  statefulFunctions,
} from "../../core/sql/analysis/builtin_functions.ts";
import { isPlainCustomName } from "../../core/sql/analysis/code/findings.ts";
import { hasRelativeTime } from "../../core/sql/syntax/parse_time.ts";
import { FIRST_USER_OID } from "./catalog_filters.ts";
import {
  type AnyFunction,
  type DatabaseModel,
  derived,
  isStored,
  isSystemSchema,
} from "./database_model.ts";
import type { AttachedCode, Relation } from "./objects.ts";
import { routingFactsOf } from "./routing_facts.ts";
import type { StoredFunction } from "./stored_functions.ts";
import { functionMayUseTime, treeMayUseTime } from "./transaction_time.ts";

const transactionSetting = /'transaction_/i;

const cacheOf = derived(() => new WeakMap<StatementAnalysis, boolean>());

export function isMovableRead(
  model: DatabaseModel,
  analysis: StatementAnalysis,
  sql: string,
): boolean {
  const cache = cacheOf(model);
  let isMovable = cache.get(analysis);
  if (isMovable === undefined) {
    isMovable = isPlainSelect(analysis, sql) && reachesOnlyMovable(model, analysis);
    cache.set(analysis, isMovable);
  }
  // Statements that share an analysis differ in their constants.
  return isMovable && (analysis.cache.functions.length === 0 || !transactionSetting.test(sql));
}

const isPlainSelect = (analysis: StatementAnalysis, sql: string): boolean =>
  analysis.statement.kind === "select" &&
  analysis.cache.isForceCacheable &&
  analysis.writes.length === 0 &&
  analysis.writtenTables.length === 0 &&
  analysis.settingChanges.every(({ name = "", isLocal }) => isLocal && isPlainCustomName(name)) &&
  !analysis.needsPrimary &&
  !analysis.readsSessionState &&
  !analysis.usesTransactionTime &&
  !hasRelativeTime(sql);

function reachesOnlyMovable(model: DatabaseModel, analysis: StatementAnalysis): boolean {
  const { reads, functions: calls } = analysis.cache;
  const { indirectCalls, indirectTimeCalls } = routingFactsOf(model);
  if (model.lacksCode || indirectCalls(analysis).length > 0) return false;
  if (indirectTimeCalls(analysis).length > 0) return false;
  if (reads.some(({ schema }) => schema !== undefined && isSystemSchema(schema))) return false;
  const called = calls
    .map((name) => model.functionsNamed(name))
    .filter((overloads) => analysis.settingChanges.length === 0 || !isSetConfig(overloads));
  // An unknown function may be new. The model omits ordinary tables.
  if (called.some((overloads) => overloads.length === 0)) return false;
  const reached = new Set<Relation | AnyFunction>([
    ...model.readBy(reads.flatMap((name) => model.relationsNamed(name))),
    ...called.flat(),
  ]);
  // The loop includes objects that are added meanwhile.
  for (const object of reached) {
    const used = "hasRowSecurity" in object ? usedByRead(model, object) : usedByCall(model, object);
    if (used === undefined) return false;
    for (const each of used) reached.add(each);
  }
  return true;
}

const isSetConfig = (overloads: readonly AnyFunction[]): boolean =>
  overloads.length > 0 && overloads.every((each) => each.name === "set_config" && !isStored(each));

/** Undefined if the object itself prevents a move. */
type Used = readonly (Relation | AnyFunction)[] | undefined;

/** A foreign server and the statistics views keep a snapshot until the transaction ends. */
const usedByRead = (model: DatabaseModel, relation: Relation): Used =>
  relation.kind === "f" || isSystemSchema(relation.schema)
    ? undefined
    : usedByCode(model, model.codeOfRead(relation));

function usedByCode(model: DatabaseModel, attached: readonly AttachedCode[]): Used {
  const isFixing = (code: AttachedCode) =>
    treeMayUseTime(code) ||
    code.relations.some((oid) => oid < FIRST_USER_OID) ||
    code.properties?.readSettings.some((name) => name?.startsWith("transaction_"));
  if (attached.some(isFixing)) return undefined;
  return attached.flatMap((code) => [
    ...model.functionsOf(code),
    ...model.readBy(model.relationsOf(code)),
  ]);
}

function usedByCall(model: DatabaseModel, called: AnyFunction): Used {
  if (functionMayUseTime(model, called)) return undefined;
  if (!isStored(called)) return isMovableBuiltin(called) ? [] : undefined;
  if (called.isAggregate) return usedByCode(model, model.codeOfFunction(called));
  if (called.trust === "pure") return [];
  const ofTrees = hasMovableSource(called) && usedByCode(model, model.codeOfFunction(called));
  if (!ofTrees) return undefined;
  const named = called.references.flatMap((name): readonly (Relation | AnyFunction)[] =>
    name.access === "call" ? model.functionsNamed(name) : model.readBy(model.relationsNamed(name)),
  );
  return [...ofTrees, ...named];
}

const isMovableBuiltin = ({ name, volatility }: AnyFunction): boolean =>
  (volatility !== "v" || sideEffectFreeFunctions.has(name)) &&
  !name.includes("_to_xml") &&
  !statefulFunctions.has(name) &&
  !primaryFunctions.has(name) &&
  !showsServerState(name);

/** PostgreSQL rejects writes and row locks in a function that is not volatile. */
const hasMovableSource = (called: StoredFunction): boolean =>
  called.volatility !== "v" &&
  (called.language === "sql" || called.language === "plpgsql") &&
  called.effect === undefined &&
  called.computedAccesses.length === 0 &&
  !called.usesCursor &&
  !transactionSetting.test(called.source) &&
  !/\bexecute\b/i.test(called.source);
