/**
 * Session state that outlives a statement, inferred from SQL. A session can move to another server
 * only if none of it is lost.
 */
import {
  absent,
  anyField,
  childList,
  childNode,
  functionOf,
  isTemporary,
  type TaggedNode,
  type TreeNode,
  textField,
  unwrap,
} from "../syntax/parse_tree.ts";
import { redefinedBy } from "./redefines.ts";
import { areOnlyJit, changesOfSet, survivesResetAll } from "./setting_changes.ts";
import { findInTree, type SettingChange } from "./tree_findings.ts";
import { namesRole } from "./unparsed_texts.ts";

/** A bitmask of `stateFlag` values. */
export type Holdings = number;

export const holding = {
  nothing: 0,
  /** Settings that all nodes have, and that RESET ALL resets. */
  settings: 1 << 0,
  /** SET ROLE on all nodes. */
  role: 1 << 1,
  /** Further settings of all nodes that may survive RESET ALL. */
  lastingSettings: 1 << 2,
  /** Settings that only one node has, and that RESET ALL resets. */
  settingsOfOne: 1 << 3,
  /** Settings that only one node has, and that may survive RESET ALL. */
  lastingOfOne: 1 << 4,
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

export const onAllNodes: Holdings = holding.settings | holding.role | holding.lastingSettings;
const endsWithTransaction: Holdings = holding.localSettings | holding.localTables;

export type HoldingFacts = {
  /** State that may outlive the transaction, even after partial execution. */
  readonly takes: Holdings;
  /** State released once the whole query commits. */
  readonly releases: Holdings;
};

/** `onlySettings`: this multi-statement query runs on all nodes. */
export function holdingFacts(all: readonly TaggedNode[], onlySettings: boolean): HoldingFacts {
  const everywhere = onlySettings || all.length === 1;
  let [takes, releases] = [0, 0];
  for (const raw of all) {
    let taken: Holdings;
    if (raw.tag === "VariableSetStmt") taken = takenBySettings(changesOfSet(raw), everywhere);
    else if (onlySettings) taken = takenBySettings(findInTree(raw.node).configured, true);
    else taken = takenOnOneNode(raw);
    if (taken === holding.settingsOfOne && setsOnlyJit(raw)) continue;
    takes |= taken & ~endsWithTransaction;
    if (everywhere) releases = (releases | releasedBy(raw)) & ~taken;
  }
  return { takes, releases };
}

const setsOnlyJit = ({ tag, node }: TaggedNode): boolean =>
  tag === "SelectStmt" && areOnlyJit(findInTree(node).configured);

function takenBySettings(changes: readonly SettingChange[], everywhere: boolean): Holdings {
  const takenBy = (change: SettingChange): Holdings => {
    const { name, to, isLocal } = change;
    if (isLocal) return holding.localSettings;
    const survives = survivesResetAll(change);
    if (!everywhere) return survives ? holding.lastingOfOne : holding.settingsOfOne;
    if (to === "reset") return holding.nothing;
    if (name === "role") return holding.role;
    return survives ? holding.lastingSettings : holding.settings;
  };
  return changes.reduce((sum, change) => sum | takenBy(change), 0);
}

/** For unparsed SQL that appears to change settings. */
export const settingsIn = (text: string): Holdings =>
  namesRole(text) ? holding.lastingOfOne : holding.settingsOfOne;

/** State that a statement other than SET acquires on the server that runs it. */
export function takenOnOneNode(raw: TaggedNode): Holdings {
  const { tag, node } = raw;
  switch (tag) {
    case "ListenStmt":
      return holding.channels;
    case "LoadStmt":
      return holding.other;
    case "DeclareCursorStmt":
      return takenByCalls(node) | (isHeld(node) ? holding.heldCursors : holding.nothing);
    case "CreateSeqStmt":
      return takenByRelation(childNode(node, "sequence"));
    case "SelectStmt": {
      const into = childNode(node, "intoClause") ?? absent;
      return takenByCalls(node) | takenByRelation(childNode(into, "rel"));
    }
    case "CallStmt":
      return takenByCalls(node);
    case "PrepareStmt": {
      // Each EXECUTE repeats the calls, even after the state was released.
      const taken = takenByCalls(node);
      return (taken & ~endsWithTransaction) === 0 ? taken : holding.other;
    }
    case "DiscardStmt":
      return holding.nothing;
    case "CreateFunctionStmt":
    case "DropStmt":
      // Clients that create a pg_temp function, such as Sequelize, drop it immediately.
      return holding.nothing;
    default: {
      if (setsByUpdate(raw)) return holding.lastingOfOne;
      if (redefinedBy(raw) !== "temporary") return takenByCalls(node);
      const created = dropsOnCommit(node) ? holding.localTables : holding.temporaryObjects;
      return takenByCalls(node) | created;
    }
  }
}

export const lockingFunctions: ReadonlySet<string> = new Set([
  ...["pg_advisory_lock", "pg_advisory_lock_shared"],
  ...["pg_try_advisory_lock", "pg_try_advisory_lock_shared"],
]);

function takenByCalls(node: TreeNode): Holdings {
  const { functions, configured } = findInTree(node);
  let taken = takenBySettings(configured, false);
  for (const { name } of functions) {
    if (lockingFunctions.has(name)) taken |= holding.advisoryLocks;
    else if (name === "setseed") taken |= holding.other;
  }
  return taken;
}

const takenByRelation = (relation = absent): Holdings =>
  isTemporary(relation) ? holding.temporaryObjects : holding.nothing;

function dropsOnCommit(create: TreeNode): boolean {
  const into = childNode(create, "into");
  const action = into === undefined ? textField(create, "oncommit") : textField(into, "onCommit");
  return action === "ONCOMMIT_DROP";
}

/** CURSOR_OPT_HOLD of PostgreSQL's parse tree: the cursor outlives its transaction. */
const CURSOR_OPT_HOLD = 0x20;

export function isHeld(declare: TreeNode): boolean {
  const options = anyField(declare, "options");
  return typeof options === "number" && (options & CURSOR_OPT_HOLD) !== 0;
}

/** An UPDATE of the view pg_settings changes settings of the session. */
export const setsByUpdate = ({ tag, node }: TaggedNode): boolean =>
  tag === "UpdateStmt" && textField(childNode(node, "relation") ?? {}, "relname") === "pg_settings";

/**
 * Only release-all statements count, since individual locks, channels and tables are not tracked.
 */
function releasedBy(raw: TaggedNode): Holdings {
  const { tag, node } = raw;
  switch (tag) {
    case "VariableSetStmt": {
      const resets = changesOfSet(raw).filter(({ to, isLocal }) => to === "reset" && !isLocal);
      if (resets.some(({ name }) => name === "")) return holding.settings | holding.settingsOfOne;
      return resets.some(({ name }) => name === "role") ? holding.role : holding.nothing;
    }
    case "UnlistenStmt":
      return textField(node, "conditionname") === "" ? holding.channels : holding.nothing;
    case "ClosePortalStmt":
      return textField(node, "portalname") === "" ? holding.heldCursors : holding.nothing;
    case "DiscardStmt":
      return textField(node, "target") === "DISCARD_TEMP"
        ? holding.temporaryObjects
        : holding.nothing;
    case "SelectStmt":
      return unlocksAll(node) ? holding.advisoryLocks : holding.nothing;
    default:
      return holding.nothing;
  }
}

/** A SELECT with any other field may succeed without making its call. */
const bareSelectFields: ReadonlySet<string> = new Set(["targetList", "limitOption", "op"]);

function unlocksAll(select: TreeNode): boolean {
  const [target, ...others] = childList(select, "targetList");
  const call = unwrap(anyField(unwrap(target, "ResTarget") ?? absent, "val"), "FuncCall");
  const { name, schema = "pg_catalog" } = functionOf(call) ?? {};
  if (name !== "pg_advisory_unlock_all" || schema !== "pg_catalog") return false;
  return others.length === 0 && Object.keys(select).every((field) => bareSelectFields.has(field));
}
