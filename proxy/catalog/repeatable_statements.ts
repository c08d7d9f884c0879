/**
 * Decides whether a statement can be rolled back and repeated without a trace. Stored code rules that
 * out, since it can call another server, write a file or raise a notice.
 */
import type { StatementAnalysis } from "../../core/sql/analysis/analyze.ts";
import { sideEffectFreeFunctions } from "../../core/sql/analysis/builtin_functions.ts";
import { writeEvents } from "../../core/sql/analysis/code/references.ts";
import { callersOfNodes } from "./code_effects.ts";
import { nodeOf } from "./code_graph.ts";
import { type CodeNode, relationNode } from "./code_nodes.ts";
import { type AnyFunction, type DatabaseModel, derived, isStored } from "./database_model.ts";
import type { AttachedCode, Relation } from "./objects.ts";
import { effectOfStatement } from "./statement_reach.ts";

/** Volatile functions whose effect a rollback undoes. `cancelLockWaits` checks for used sequences. */
const transactionalFunctions: ReadonlySet<string> = new Set([
  ...["pg_advisory_xact_lock", "pg_advisory_xact_lock_shared", "pg_try_advisory_xact_lock"],
  ...["pg_try_advisory_xact_lock_shared", "pg_notify", "set_config", "nextval"],
]);

export function isRepeatable(model: DatabaseModel, analysis: StatementAnalysis): boolean {
  if (model.lacksCode || effectOfStatement(callersOf(model), analysis) !== undefined) return false;
  const { userFunctions, calledFunctions, cache } = analysis;
  return [...userFunctions, ...calledFunctions, ...(cache.dml?.calls ?? [])].every((name) => {
    const overloads = model.functionsNamed(name);
    // An unknown function may be new.
    return overloads.length > 0 && overloads.every(isHarmless);
  });
}

function isHarmless(called: AnyFunction): boolean {
  if (isStored(called)) return called.trust !== undefined;
  const { name, volatility } = called;
  return (
    volatility !== "v" || sideEffectFreeFunctions.has(name) || transactionalFunctions.has(name)
  );
}

/** All that may run stored code. */
const callersOf = derived((model) => {
  const { graph, objects } = model;
  return callersOfNodes(graph, [
    ...graph.functions.filter((each) => !isHarmless(each)).map(nodeOf),
    ...graph.units.filter(({ properties }) => properties.effect).map(({ node }) => node),
    ...[...objects.relations.values()].flatMap((relation) => accessesWithCode(model, relation)),
  ]);
});

/** A foreign server may run any code. The graph has no edges from a view to built-in functions. */
function accessesWithCode(model: DatabaseModel, relation: Relation): readonly CodeNode[] {
  const isUnsafe = (code: AttachedCode) => !model.functionsOf(code).every(isHarmless);
  if (relation.kind === "f" || model.codeOfRead(relation).some(isUnsafe))
    return (["read", ...writeEvents] as const).map((access) => relationNode(access, relation));
  return model
    .codeOfRelation(relation)
    .filter((code) => code.kind === "trigger" || code.kind === "rule" || isUnsafe(code))
    .flatMap(({ events = writeEvents }) => events.map((event) => relationNode(event, relation)));
}
