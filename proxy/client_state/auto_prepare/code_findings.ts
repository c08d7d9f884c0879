/** Derives from the model which stored code matters for the plan of a statement. */
import { type DatabaseModel, derived, isStored } from "../../catalog/database_model.ts";
import type { AttachedCode, Oid, Relation } from "../../catalog/objects.ts";
import type { StoredFunction } from "../../catalog/stored_functions.ts";

/**
 * The planner may evaluate or inline a `foldable_function`. `trigger` includes foreign key actions
 * and partitions, which may lead to the triggers of other tables.
 */
export type CodeFinding =
  | "foldable_function"
  | "user_function"
  | "current_query"
  | "limit"
  | "trigger";

export type Access = { readonly isWrite: boolean; readonly usesDefaults: boolean };

/** What the views, rules, policies and defaults of these relations contain, and of those that they use. */
export function codeFindingsOf(
  model: DatabaseModel,
  oids: readonly Oid[],
  access: Access,
): ReadonlySet<CodeFinding> {
  const findings = new Set<CodeFinding>();
  const reached = new Set(model.relationsOf({ relations: oids }));
  // The loop includes relations that are added meanwhile.
  for (const relation of reached) {
    const attached = model.codeOfRelation(relation);
    const hasTrigger = attached.some(({ kind }) => kind === "trigger");
    if (access.isWrite && (hasTrigger || factsOf(model).writesOthers.has(relation.oid)))
      findings.add("trigger");
    const planned = attached.filter((each) => isPlanned(each, relation, access));
    // `embedsType` finds the domain defaults of tables, but not of columns that a view hides.
    if (access.usesDefaults && relation.kind === "v") planned.push(...factsOf(model).domainCode);
    for (const code of planned) {
      if (code.traits.includes("current_query")) findings.add("current_query");
      if (code.traits.includes("limit")) findings.add("limit");
      for (const each of model.functionsOf(code).filter(isStored))
        if (!each.isCompiled)
          findings.add(isFoldable(each) ? "foldable_function" : "user_function");
      for (const each of model.relationsOf(code)) reached.add(each);
    }
  }
  return findings;
}

/** Whether the code becomes part of the statement's plan. The executor computes generated columns. */
function isPlanned({ kind, traits }: AttachedCode, relation: Relation, access: Access): boolean {
  if (kind === "default") return access.usesDefaults && !traits.includes("column_reference");
  if (kind === "view" || kind === "rule") return relation.kind !== "m";
  return kind.endsWith("policy") && relation.hasRowSecurity;
}

const isFoldable = (each: StoredFunction): boolean =>
  each.volatility === "i" ||
  (each.language === "sql" && !each.isSecurityDefiner && each.setClauses.length === 0);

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
