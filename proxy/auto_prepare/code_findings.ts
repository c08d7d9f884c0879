/** Derives from the model which stored code matters for the plan of a statement. */
import { type DatabaseModel, derived, isStored } from "../catalog/database_model.ts";
import type { AttachedCode, Oid, Relation } from "../catalog/objects.ts";
import type { StoredFunction } from "../catalog/stored_functions.ts";

/**
 * The plan may keep the result of a `foldable_function`. `tenant` is code that may depend on who runs
 * it. `trigger` includes foreign key actions and partitions, which may lead to the triggers of other
 * tables.
 */
export type CodeFinding =
  "foldable_function" | "user_function" | "tenant" | "current_query" | "trigger";

export type PlannedCode = {
  readonly findings: ReadonlySet<CodeFinding>;
  /** The user's functions that the plan calls or inlines. */
  readonly functions: readonly Oid[];
};

export type Access = { readonly isWrite: boolean; readonly usesDefaults: boolean };

/** What the views, rules, policies and defaults of these relations contain, and of those that they use. */
export function plannedCodeOf(
  model: DatabaseModel,
  oids: readonly Oid[],
  access: Access,
): PlannedCode {
  const findings = new Set<CodeFinding>();
  const functions = new Set<StoredFunction>();
  const reached = new Set(model.relationsOf({ relations: oids }));

  const addCode = (code: AttachedCode): void => {
    if (code.traits.includes("current_query")) findings.add("current_query");
    if (code.kind.endsWith("policy") || code.properties?.readSettings.length)
      findings.add("tenant");
    model.functionsOf(code).filter(isStored).forEach(addFunction);
    for (const each of model.relationsOf(code)) reached.add(each);
  };
  const addFunction = (called: StoredFunction): void => {
    if ((called.isCompiled && called.extension) || functions.has(called)) return;
    functions.add(called);
    findings.add("user_function").add("tenant");
    if (mayLeaveConstant(called)) findings.add("foldable_function");
    if (!isInlinable(called)) return;
    model.codeOfFunction(called).forEach(addCode);
    for (const reference of called.references) {
      if (reference.access === "call")
        model.functionsNamed(reference).filter(isStored).forEach(addFunction);
      else for (const each of model.relationsNamed(reference)) reached.add(each);
    }
  };

  // The loop includes relations that are added meanwhile.
  for (const relation of reached) {
    const attached = model.codeOfRelation(relation);
    const hasTrigger = attached.some(({ kind }) => kind === "trigger");
    if (access.isWrite && (hasTrigger || factsOf(model).writesOthers.has(relation.oid)))
      findings.add("trigger");
    attached.filter((each) => isPlanned(each, relation, access)).forEach(addCode);
    // `embedsType` finds the domain defaults of tables, but not of columns that a view hides.
    if (access.usesDefaults && relation.kind === "v") factsOf(model).domainCode.forEach(addCode);
  }
  return { findings, functions: [...functions].map(({ oid }) => oid) };
}

/** Whether the code becomes part of the statement's plan. The executor computes generated columns. */
function isPlanned({ kind, traits }: AttachedCode, relation: Relation, access: Access): boolean {
  if (kind === "default") return access.usesDefaults && !traits.includes("column_reference");
  if (kind === "view" || kind === "rule") return relation.kind !== "m";
  return kind.endsWith("policy") && relation.hasRowSecurity;
}

const isInlinable = (each: StoredFunction): boolean =>
  each.language === "sql" && !each.isSecurityDefiner && each.setClauses.length === 0;

/** The planner parses an inlined body, and checks the privilege for its call. */
const mayLeaveConstant = (each: StoredFunction): boolean =>
  each.volatility === "i" ||
  (isInlinable(each) && (each.code.hasRelativeTime || each.hasDateLiteral || each.isRestricted));

/** Whether any user function may read the text of the query. */
export const readsQueryText = (model: DatabaseModel): boolean => factsOf(model).readsQueryText;

const factsOf = derived(({ objects, functions }) => ({
  domainCode: objects.attached.filter(({ kind }) => kind === "domain"),
  writesOthers: new Set([...objects.inheritance, ...objects.cascades].map(([from]) => from)),
  readsQueryText:
    [...functions.values()].some(({ source }) => /current_query|pg_stat_activity/i.test(source)) ||
    objects.attached.some(
      ({ kind, traits }) => kind === "body" && traits.includes("current_query"),
    ),
}));
