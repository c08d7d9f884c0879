/**
 * Session state that outlives a statement, inferred from SQL. A session can move to another server
 * only if none of it is lost.
 */
import {
  anyField,
  childNode,
  emptyNode,
  isTemporary,
  type TaggedNode,
  type TreeNode,
  textField,
} from "../syntax/parse_tree.ts";
import { acquiresLock, bareLockCall } from "./advisory_locks.ts";
import { ddlScopeOf } from "./ddl_scope.ts";
import { areOnlyJit, changesOfSet, survivesResetAll } from "./setting_changes.ts";
import { type SettingChange, scanTree } from "./tree_scan.ts";
import { mentionsRole } from "./unparsed_sql.ts";

/** A bitmask of `stateFlag` values. */
export type SessionStateFlags = number;

export const stateFlag = {
  nothing: 0,
  /** Settings that all nodes have, and that RESET ALL resets. */
  settings: 1 << 0,
  /** SET ROLE on all nodes. */
  role: 1 << 1,
  /** Further settings of all nodes that may survive RESET ALL. */
  persistentSettings: 1 << 2,
  /** Settings that only one node has, and that RESET ALL resets. */
  nodeSettings: 1 << 3,
  /** Settings that only one node has, and that may survive RESET ALL. */
  persistentNodeSettings: 1 << 4,
  advisoryLocks: 1 << 5,
  channels: 1 << 6,
  heldCursors: 1 << 7,
  temporaryObjects: 1 << 8,
  /** Anything else that only one node has. A rollback may not undo it. */
  other: 1 << 9,
  /** set_config() for the transaction. */
  localSettings: 1 << 10,
  /** Temporary tables ON COMMIT DROP. */
  localTables: 1 << 11,
} as const;

export const onAllNodes: SessionStateFlags =
  stateFlag.settings | stateFlag.role | stateFlag.persistentSettings;
const endsWithTransaction: SessionStateFlags = stateFlag.localSettings | stateFlag.localTables;

export type StateFlagChanges = {
  /** State that may outlive the transaction, even after partial execution. */
  readonly acquires: SessionStateFlags;
  /** State released once the whole query commits. */
  readonly releases: SessionStateFlags;
};

/** `onlySettings`: this multi-statement query runs on all nodes. */
export function analyzeStateFlags(
  all: readonly TaggedNode[],
  onlySettings: boolean,
): StateFlagChanges {
  const runsOnAllNodes = onlySettings || all.length === 1;
  let [acquires, releases] = [0, 0];
  for (const raw of all) {
    let acquired: SessionStateFlags;
    if (raw.tag === "VariableSetStmt")
      acquired = acquiredBySettings(changesOfSet(raw), runsOnAllNodes);
    else if (onlySettings) acquired = acquiredBySettings(scanTree(raw.node).setConfigCalls, true);
    else acquired = acquiredOnOneNode(raw);
    if (acquired === stateFlag.nodeSettings && setsOnlyJit(raw)) continue;
    acquires |= acquired & ~endsWithTransaction;
    if (runsOnAllNodes) releases = (releases | releasedBy(raw)) & ~acquired;
  }
  return { acquires, releases };
}

const setsOnlyJit = ({ tag, node }: TaggedNode): boolean =>
  tag === "SelectStmt" && areOnlyJit(scanTree(node).setConfigCalls);

function acquiredBySettings(
  changes: readonly SettingChange[],
  runsOnAllNodes: boolean,
): SessionStateFlags {
  const acquiredBy = (change: SettingChange): SessionStateFlags => {
    const { name, to, isLocal } = change;
    if (isLocal) return stateFlag.localSettings;
    const survives = survivesResetAll(change);
    if (!runsOnAllNodes)
      return survives ? stateFlag.persistentNodeSettings : stateFlag.nodeSettings;
    if (to === "reset") return stateFlag.nothing;
    if (name === "role") return stateFlag.role;
    return survives ? stateFlag.persistentSettings : stateFlag.settings;
  };
  return changes.reduce((flags, change) => flags | acquiredBy(change), 0);
}

/** For unparsed SQL that appears to change settings. */
export const unparsedSettingFlags = (text: string): SessionStateFlags =>
  mentionsRole(text) ? stateFlag.persistentNodeSettings : stateFlag.nodeSettings;

/** State that a statement other than SET acquires on the server that runs it. */
export function acquiredOnOneNode(raw: TaggedNode): SessionStateFlags {
  const { tag, node } = raw;
  switch (tag) {
    case "ListenStmt":
      return stateFlag.channels;
    case "LoadStmt":
      return stateFlag.other;
    case "DeclareCursorStmt":
      return acquiredByCalls(node) | (isWithHold(node) ? stateFlag.heldCursors : stateFlag.nothing);
    case "CreateSeqStmt":
      return acquiredByRelation(childNode(node, "sequence"));
    case "SelectStmt": {
      const into = childNode(node, "intoClause") ?? emptyNode;
      return acquiredByCalls(node) | acquiredByRelation(childNode(into, "rel"));
    }
    case "CallStmt":
    case "DoStmt":
      return acquiredByCalls(node);
    case "PrepareStmt": {
      // Each EXECUTE repeats the calls, even after the state was released.
      const acquired = acquiredByCalls(node);
      return (acquired & ~endsWithTransaction) === 0 ? acquired : stateFlag.other;
    }
    case "DiscardStmt":
      return stateFlag.nothing;
    case "CreateFunctionStmt":
    case "DropStmt":
      // Clients that create a pg_temp function, such as Sequelize, drop it immediately.
      return stateFlag.nothing;
    default: {
      if (updatesPgSettings(raw)) return stateFlag.persistentNodeSettings;
      if (ddlScopeOf(raw) !== "temporary") return acquiredByCalls(node);
      const created = dropsOnCommit(node) ? stateFlag.localTables : stateFlag.temporaryObjects;
      return acquiredByCalls(node) | created;
    }
  }
}

function acquiredByCalls(node: TreeNode): SessionStateFlags {
  const { functions, setConfigCalls } = scanTree(node);
  let acquired = acquiredBySettings(setConfigCalls, false);
  for (const { name } of functions) {
    if (acquiresLock(name)) acquired |= stateFlag.advisoryLocks;
    else if (name === "setseed") acquired |= stateFlag.other;
  }
  return acquired;
}

const acquiredByRelation = (relation = emptyNode): SessionStateFlags =>
  isTemporary(relation) ? stateFlag.temporaryObjects : stateFlag.nothing;

function dropsOnCommit(create: TreeNode): boolean {
  const into = childNode(create, "into");
  const action = into === undefined ? textField(create, "oncommit") : textField(into, "onCommit");
  return action === "ONCOMMIT_DROP";
}

/** CURSOR_OPT_HOLD of PostgreSQL's parse tree: the cursor outlives its transaction. */
const CURSOR_OPT_HOLD = 0x20;

export function isWithHold(declare: TreeNode): boolean {
  const options = anyField(declare, "options");
  return typeof options === "number" && (options & CURSOR_OPT_HOLD) !== 0;
}

/** An UPDATE of the view pg_settings changes settings of the session. */
export const updatesPgSettings = ({ tag, node }: TaggedNode): boolean =>
  tag === "UpdateStmt" && textField(childNode(node, "relation") ?? {}, "relname") === "pg_settings";

/**
 * Only release-all statements count, since individual locks, channels and tables are not tracked.
 */
function releasedBy(raw: TaggedNode): SessionStateFlags {
  const { tag, node } = raw;
  switch (tag) {
    case "VariableSetStmt": {
      const resets = changesOfSet(raw).filter(({ to, isLocal }) => to === "reset" && !isLocal);
      if (resets.some(({ name }) => name === ""))
        return stateFlag.settings | stateFlag.nodeSettings;
      return resets.some(({ name }) => name === "role") ? stateFlag.role : stateFlag.nothing;
    }
    case "UnlistenStmt":
      return textField(node, "conditionname") === "" ? stateFlag.channels : stateFlag.nothing;
    case "ClosePortalStmt":
      return textField(node, "portalname") === "" ? stateFlag.heldCursors : stateFlag.nothing;
    case "DiscardStmt":
      return textField(node, "target") === "DISCARD_TEMP"
        ? stateFlag.temporaryObjects
        : stateFlag.nothing;
    case "SelectStmt":
      return bareLockCall(raw) === "unlock_all" ? stateFlag.advisoryLocks : stateFlag.nothing;
    default:
      return stateFlag.nothing;
  }
}
