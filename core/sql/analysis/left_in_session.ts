/**
 * The effect of a statement on the session of the server that runs it, and whether the servers of all nodes
 * must run it.
 */

import {
  childNode,
  codeOf,
  type FunctionName,
  qualifiedName,
  type TaggedNode,
  type TreeNode,
  textField,
} from "../syntax/parse_tree.ts";
import { statementOf } from "../syntax/statement.ts";
import { destinationOf } from "./destination.ts";
import {
  type Holdings,
  holding,
  lockingFunctions,
  onAllNodes,
  setsByUpdate,
  takenOnOneNode,
} from "./holdings.ts";
import { calledInCode, mayBeCode } from "./session_objects.ts";
import { isLocalSet } from "./setting_changes.ts";
import { findInTree, type SetsHere, type TreeFindings, writingTags } from "./tree_findings.ts";
import { namesRole, setsInCode, setsLastingInCode } from "./unparsed_texts.ts";

/**
 * Session state that a statement creates: none, settings applied on all nodes, or single-server
 * state such as a temporary table. Excludes effects of user functions.
 */
export type Leaves = "nothing" | "settings" | "state";

/** Whether the statement changes only the session, in the same way on a standby. */
export function concernsSession(raw: TaggedNode): boolean {
  switch (raw.tag) {
    case "VariableSetStmt":
      return destinationOf(raw, statementOf(raw), findInTree(raw.node)).destination === "both";
    case "DiscardStmt":
    case "UnlistenStmt":
      return true;
    case "ClosePortalStmt":
      return textField(raw.node, "portalname") === ""; // only CLOSE ALL: a single cursor is on one node
    case "SelectStmt": {
      const { functions, tables, targets, locksRows, selectsInto, configured } = findInTree(
        raw.node,
      );
      if (locksRows || selectsInto || targets.length > 0) return false;
      // A standby runs no statement while `serializable` is the default.
      if (configured.some(({ name }) => name === "default_transaction_isolation")) return false;
      return (
        functions.some(({ name }) => settingFunctions.has(name)) &&
        functions.every(({ name }) => settingFunctions.has(name) || readsSettings.has(name)) &&
        tables.every(({ name }) => readsSettings.has(name))
      );
    }
    default:
      return false;
  }
}

/** Functions that must run in the sessions of all nodes. */
const settingFunctions: ReadonlySet<string> = new Set(["set_config", "pg_advisory_unlock_all"]);
const readsSettings: ReadonlySet<string> = new Set([
  ...["pg_settings", "pg_show_all_settings", "current_setting"],
]);

export function isResetAll({ tag, node }: TaggedNode): boolean {
  return tag === "VariableSetStmt" && textField(node, "kind") === "VAR_RESET_ALL";
}

/**
 * Upper bound on the state that a query adds, excluding code that it calls: named settings, those
 * plus advisory locks, or anything.
 */
export type Adds = "named_settings" | "locks" | "anything";

const addingNoObjects: ReadonlySet<string> = new Set([
  ...["VariableSetStmt", "VariableShowStmt", "TransactionStmt", "SelectStmt", ...writingTags],
  ...["DiscardStmt", "UnlistenStmt", "ClosePortalStmt"],
]);

/** `scan` covers the first statement. */
export function addedBy(all: readonly TaggedNode[], below: TreeFindings): Adds {
  let adds: Adds = "named_settings";
  for (const raw of all) {
    if (!addingNoObjects.has(raw.tag) || setsByUpdate(raw)) return "anything";
    const { functions, selectsInto } = raw === all[0] ? below : findInTree(raw.node);
    if (selectsInto || functions.some(({ name }) => name === "setseed")) return "anything";
    if (functions.some(({ name }) => lockingFunctions.has(name))) adds = "locks";
  }
  return adds;
}

export function leavesOf(all: readonly TaggedNode[], everywhere: boolean): Leaves {
  let leaves: Leaves = "nothing";
  for (const raw of all) {
    if (takenOnOneNode(raw) !== holding.nothing) return "state";
    if (raw.tag === "VariableSetStmt" && !isLocalSet(raw.node)) leaves = "settings";
  }
  return leaves === "nothing" || everywhere ? leaves : "state";
}

export function leavesOfHoldings(held: Holdings): Leaves {
  if (held === holding.nothing) return "nothing";
  return (held & ~onAllNodes) === 0 ? "settings" : "state";
}

/** Whether the statement creates state other than a transaction-local set_config(). */
export const outlastsTransaction = (raw: TaggedNode): boolean =>
  (takenOnOneNode(raw) & ~holding.localSettings) !== 0;

export function setsHereBy(all: readonly TaggedNode[], below: TreeFindings): SetsHere {
  if (all.some(setsByUpdate)) return "session";
  if (all.length === 1 && all[0]?.tag !== "DoStmt") return below.sets;
  let sets: SetsHere = "nothing";
  for (const { tag, node } of all) {
    const found = setsBy(tag, node);
    if (found === "session") return found;
    if (found === "transaction") sets = found;
  }
  return sets;
}

function setsBy(tag: TaggedNode["tag"], node: TreeNode): SetsHere {
  if (tag === "DoStmt" && codeOf(node).some(setsInCode)) return "session";
  if (tag !== "VariableSetStmt") return findInTree(node).sets;
  return isLocalSet(node) ? "transaction" : "session";
}

export function functionsRun(
  all: readonly TaggedNode[],
  below: TreeFindings,
): readonly FunctionName[] {
  const [only] = all;
  if (all.length === 1 && only?.tag !== "CallStmt" && only?.tag !== "DoStmt") {
    return below.functions.length === 0 ? below.functions : mayBeCode(below.functions);
  }
  return all.flatMap(functionsRunBy);
}

export function functionsRunBy({ tag, node }: TaggedNode): readonly FunctionName[] {
  if (tag === "DoStmt") {
    const names = codeOf(node).flatMap(calledInCode);
    return mayBeCode(names.map((name) => qualifiedName(undefined, name)));
  }
  // The call has no tag in this tree.
  const call = tag === "CallStmt" ? { FuncCall: childNode(node, "funccall") } : node;
  return mayBeCode(findInTree(call).functions);
}

export const setsLastingByBlock = ({ tag, node }: TaggedNode): boolean =>
  tag === "DoStmt" && codeOf(node).some(setsLastingInCode);

export const namesRoleInCode = ({ tag, node }: TaggedNode): boolean =>
  tag === "DoStmt" && codeOf(node).some(namesRole);
