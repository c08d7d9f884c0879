/**
 * Setup for a multi-node statement, in the same transaction: acquires the insert_lock locks and
 * queries the main node for values to substitute (core/sql/rewrite/insert_lock.ts, rewrite.ts).
 */
import { type InsertLock, takeInsertLock } from "../../../core/sql/rewrite/insert_lock.ts";
import { askedSql } from "../../../core/sql/rewrite/rewrite.ts";
import type { Protocol } from "../../routing/route.ts";
import type { Replica } from "./replica.ts";
import type { ReplicaGroup } from "./replica_group.ts";
import type { Prelude, PreludeSteps, Question, Script } from "./scripts.ts";

export type PreludeOptions = {
  readonly group: ReplicaGroup;
  readonly protocol: Protocol;
  readonly locks: readonly InsertLock[];
  readonly questions: readonly Question[];
};

/** Undefined when no lock and no value is needed. */
export function preludeOf(options: PreludeOptions): PreludeSteps | undefined {
  if (options.locks.length === 0 && options.questions.length === 0) return undefined;
  return (main, others) => prelude(options, main, others);
}

function* prelude(
  { group, protocol, locks, questions }: PreludeOptions,
  main: Replica,
  others: readonly Replica[],
): Script<Prelude> {
  const isLocked = group.internal || group.inTransaction;
  for (const lock of isLocked ? locks : []) {
    const steps = takeInsertLock(lock);
    for (let step = steps.next(); step.done !== true; ) {
      const { on, sql } = step.value;
      const answers = yield* group.ask(on === "main" ? [main] : others, sql, protocol);
      if (main.lost) return undefined;
      const error = answers.find((answer) => answer.error !== undefined)?.error;
      if (error !== undefined) return error;
      const there = answers.filter(({ lost }) => !lost);
      step = steps.next(Math.min(...there.map(({ rows }) => rows.length)));
    }
  }
  for (const { asked, answer } of questions) {
    if (asked.length === 0) {
      answer([]);
      continue;
    }
    const told = yield* group.askRow(main, askedSql(asked), protocol);
    if (told === undefined) return undefined;
    if (told.error !== undefined) return told.error;
    answer(told.values ?? []);
  }
  return "done";
}
