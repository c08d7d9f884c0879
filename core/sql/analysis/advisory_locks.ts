/** Recognizes statements that consist of one call of a session-level advisory lock function. */
import {
  anyField,
  childList,
  emptyNode,
  functionOf,
  type TaggedNode,
  unwrap,
} from "../syntax/parse_tree.ts";
import { scanTree, type TreeScan } from "./tree_scan.ts";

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

/** A SELECT with any other field may succeed without making its call, or omit its result. */
const bareSelectFields: ReadonlySet<string> = new Set(["targetList", "limitOption", "op"]);

export function bareLockCall({ tag, node }: TaggedNode, scan: TreeScan): LockCall | undefined {
  if (tag !== "SelectStmt" || scan.functions.length === 0) return undefined;
  const [target, ...others] = childList(node, "targetList");
  const call = unwrap(anyField(unwrap(target, "ResTarget") ?? emptyNode, "val"), "FuncCall");
  const { name = "", schema = "pg_catalog" } = functionOf(call) ?? {};
  const kind = schema === "pg_catalog" && others.length === 0 ? lockCalls.get(name) : undefined;
  if (kind === undefined || Object.keys(node).some((field) => !bareSelectFields.has(field)))
    return undefined;
  const inArguments = scanTree(call ?? emptyNode).functions;
  return inArguments.some((called) => lockCalls.has(called.name)) ? undefined : kind;
}
