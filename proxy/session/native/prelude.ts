/**
 * Setup for a multi-node statement, in the same transaction: acquires the insert_lock locks and
 * queries the main node for values to substitute (core/sql/rewrite/insert_lock.ts, rewrite.ts).
 */
import { type InsertLock, takeInsertLock } from "../../../core/sql/rewrite/insert_lock.ts";
import { valuesQuery } from "../../../core/sql/rewrite/rewrite.ts";
import type { Protocol } from "../../routing/route.ts";
import type { Replica } from "./replica.ts";
import type { ReplicaGroup } from "./replica_group.ts";
import type { Prelude, PreludeSteps, Script, ValueLookup } from "./scripts.ts";

export type PreludeOptions = {
  readonly group: ReplicaGroup;
  readonly protocol: Protocol;
  readonly locks: readonly InsertLock[];
  readonly lookups: readonly ValueLookup[];
};

/** Undefined when no lock and no value is needed. */
export function preludeOf(options: PreludeOptions): PreludeSteps | undefined {
  if (options.locks.length === 0 && options.lookups.length === 0) return undefined;
  return (main, others) => prelude(options, main, others);
}

function* prelude(
  { group, protocol, locks, lookups }: PreludeOptions,
  main: Replica,
  others: readonly Replica[],
): Script<Prelude> {
  const isLocked = group.internal || group.inTransaction;
  for (const lock of isLocked ? locks : []) {
    const steps = takeInsertLock(lock);
    for (let step = steps.next(); step.done !== true;) {
      const { on, sql } = step.value;
      const responses = yield* group.query(on === "main" ? [main] : others, sql, protocol);
      if (main.lost) return undefined;
      const error = responses.find((result) => result.error !== undefined)?.error;
      if (error !== undefined) return error;
      const connected = responses.filter(({ lost }) => !lost);
      step = steps.next(Math.min(...connected.map(({ rows }) => rows.length)));
    }
  }
  for (const { expressions, onValues } of lookups) {
    if (expressions.length === 0) {
      onValues([]);
      continue;
    }
    const reported = yield* group.queryRow(main, valuesQuery(expressions), protocol);
    if (reported === undefined) return undefined;
    if (reported.error !== undefined) return reported.error;
    onValues(reported.values ?? []);
  }
  return "done";
}
