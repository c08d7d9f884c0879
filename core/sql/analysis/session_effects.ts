/**
 * The effect of a statement on the session of the server that runs it, and whether the servers of all nodes
 * must run it.
 */

import {
  childNode,
  doBlockCode,
  type FunctionName,
  qualifiedName,
  type TaggedNode,
  type TreeNode,
  textField,
} from "../syntax/parse_tree.ts";
import { statementOf } from "../syntax/statement.ts";
import { acquiresLock } from "./advisory_locks.ts";
import { destinationOf } from "./destination.ts";
import { calledInCode, possibleUserFunctions } from "./session_objects.ts";
import {
  acquiredOnOneNode,
  onAllNodes,
  type SessionStateFlags,
  stateFlag,
  updatesPgSettings,
} from "./session_state_flags.ts";
import { isLocalSet } from "./setting_changes.ts";
import { analyzeStatementCode } from "./statement_code.ts";
import { type NodeSettingScope, scanTree, type TreeScan, writingTags } from "./tree_scan.ts";
import { mentionsRole } from "./unparsed_sql.ts";

/**
 * Session state that a statement creates: none, settings applied on all nodes, or single-server
 * state such as a temporary table. Excludes effects of user functions.
 */
export type SessionStateLevel = "nothing" | "settings" | "state";

/** Whether the statement changes only the session, in the same way on a standby. */
export function changesOnlySession(raw: TaggedNode): boolean {
  switch (raw.tag) {
    case "VariableSetStmt":
      return destinationOf(raw, statementOf(raw), scanTree(raw.node)).destination === "both";
    case "DiscardStmt":
    case "UnlistenStmt":
      return true;
    case "ClosePortalStmt":
      return textField(raw.node, "portalname") === ""; // only CLOSE ALL: a single cursor is on one node
    case "SelectStmt": {
      const { functions, tables, targets, locksRows, selectsInto, setConfigCalls } = scanTree(
        raw.node,
      );
      if (locksRows || selectsInto || targets.length > 0) return false;
      // A standby runs no statement while `serializable` is the default.
      if (setConfigCalls.some(({ name }) => name === "default_transaction_isolation")) return false;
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
export type AddedState = "named_settings" | "locks" | "anything";

const addingNoObjects: ReadonlySet<string> = new Set([
  ...["VariableSetStmt", "VariableShowStmt", "TransactionStmt", "SelectStmt", ...writingTags],
  ...["DiscardStmt", "UnlistenStmt", "ClosePortalStmt"],
]);

/** `scan` covers the first statement. */
export function addedStateOf(all: readonly TaggedNode[], scan: TreeScan): AddedState {
  let addedState: AddedState = "named_settings";
  for (const raw of all) {
    if (!addingNoObjects.has(raw.tag) || updatesPgSettings(raw)) return "anything";
    const { functions, selectsInto } = raw === all[0] ? scan : scanTree(raw.node);
    if (selectsInto || functions.some(({ name }) => name === "setseed")) return "anything";
    if (functions.some(({ name }) => acquiresLock(name))) addedState = "locks";
  }
  return addedState;
}

export function stateLevelOf(
  all: readonly TaggedNode[],
  runsOnAllNodes: boolean,
): SessionStateLevel {
  let stateLevel: SessionStateLevel = "nothing";
  for (const raw of all) {
    if (acquiredOnOneNode(raw) !== stateFlag.nothing) return "state";
    if (raw.tag === "VariableSetStmt" && !isLocalSet(raw.node)) stateLevel = "settings";
  }
  return stateLevel === "nothing" || runsOnAllNodes ? stateLevel : "state";
}

export function stateLevelOfFlags(flags: SessionStateFlags): SessionStateLevel {
  if (flags === stateFlag.nothing) return "nothing";
  return (flags & ~onAllNodes) === 0 ? "settings" : "state";
}

/** Whether the statement creates state other than a transaction-local set_config(). */
export const outlivesTransaction = (raw: TaggedNode): boolean =>
  (acquiredOnOneNode(raw) & ~stateFlag.localSettings) !== 0;

export function nodeSettingScopeOf(all: readonly TaggedNode[], scan: TreeScan): NodeSettingScope {
  if (all.some(updatesPgSettings)) return "session";
  if (all.length === 1 && all[0]?.tag !== "DoStmt") return scan.settingScope;
  let scope: NodeSettingScope = "nothing";
  for (const { tag, node } of all) {
    const found = settingScopeOf(tag, node);
    if (found === "session") return found;
    if (found === "transaction") scope = found;
  }
  return scope;
}

function setsInCode(code: string): boolean {
  const { sessionSetting, calls } = analyzeStatementCode(code);
  return sessionSetting === "likely" || calls.has("set_config");
}

function settingScopeOf(tag: TaggedNode["tag"], node: TreeNode): NodeSettingScope {
  if (tag === "DoStmt" && doBlockCode(node).some(setsInCode)) return "session";
  if (tag !== "VariableSetStmt") return scanTree(node).settingScope;
  return isLocalSet(node) ? "transaction" : "session";
}

export function userFunctionsOf(
  all: readonly TaggedNode[],
  scan: TreeScan,
): readonly FunctionName[] {
  const [only] = all;
  if (all.length === 1 && only?.tag !== "CallStmt" && only?.tag !== "DoStmt") {
    return scan.functions.length === 0 ? scan.functions : possibleUserFunctions(scan.functions);
  }
  return all.flatMap(userFunctionsIn);
}

export function userFunctionsIn({ tag, node }: TaggedNode): readonly FunctionName[] {
  if (tag === "DoStmt") {
    const names = doBlockCode(node).flatMap(calledInCode);
    return possibleUserFunctions(names.map((name) => qualifiedName(undefined, name)));
  }
  // The call has no tag in this tree.
  const call = tag === "CallStmt" ? { FuncCall: childNode(node, "funccall") } : node;
  return possibleUserFunctions(scanTree(call).functions);
}

export const doBlockSetsSession = ({ tag, node }: TaggedNode): boolean =>
  tag === "DoStmt" &&
  doBlockCode(node).some((code) => analyzeStatementCode(code).sessionSetting === "likely");

export const doBlockMentionsRole = ({ tag, node }: TaggedNode): boolean =>
  tag === "DoStmt" && doBlockCode(node).some(mentionsRole);
