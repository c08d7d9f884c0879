/** Recognizes statements that consist of one call of a session-level advisory lock function. */
import type { TaggedNode } from "../syntax/parse_tree.ts";
import { bareCallOf } from "./bare_call.ts";
import { scanTree } from "./tree_scan.ts";

/** Each row of the result is that of one call. */
export type LockCall = "lock" | "try_lock" | "unlock" | "unlock_all";

const lockCalls: ReadonlyMap<string, LockCall> = new Map([
  ["pg_advisory_lock", "lock"],
  ["pg_advisory_lock_shared", "lock"],
  ["pg_try_advisory_lock", "try_lock"],
  ["pg_try_advisory_lock_shared", "try_lock"],
  ["pg_advisory_unlock", "unlock"],
  ["pg_advisory_unlock_shared", "unlock"],
  ["pg_advisory_unlock_all", "unlock_all"],
]);

export const acquiresLock = (name: string): boolean => {
  const call = lockCalls.get(name);
  return call === "lock" || call === "try_lock";
};

export function bareLockCall(statement: TaggedNode): LockCall | undefined {
  const found = bareCallOf(statement);
  const kind = found && lockCalls.get(found.name);
  if (found === undefined || kind === undefined) return undefined;
  const inArguments = scanTree(found.call).functions;
  return inArguments.some((called) => lockCalls.has(called.name)) ? undefined : kind;
}
