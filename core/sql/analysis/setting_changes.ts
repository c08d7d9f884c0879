/** Finds setting changes made by SET, RESET, DISCARD ALL and set_config(). */
import {
  childList,
  constantOf,
  emptyNode,
  flagField,
  type TaggedNode,
  type TreeNode,
  textField,
  unwrap,
} from "../syntax/parse_tree.ts";
import { statementOf } from "../syntax/statement.ts";
import { absoluteArgument, assignedValue } from "./set_values.ts";
import {
  isTransactionMode,
  type SettingChange,
  scanTree,
  settingName,
  type TreeScan,
} from "./tree_scan.ts";

const none: readonly never[] = [];

/** In statement order. `scan` covers the first statement. */
export function settingChangesOf(
  all: readonly TaggedNode[],
  scan: TreeScan,
): readonly SettingChange[] {
  const changes = all.flatMap((raw, index) => {
    if (raw.tag === "VariableSetStmt") return changesOfSet(raw);
    // PostgreSQL rejects DISCARD ALL in a multi-statement query.
    if (raw.tag === "DiscardStmt") return all.length === 1 ? changesOfDiscard(raw) : none;
    return (index === 0 ? scan : scanTree(raw.node)).setConfigCalls;
  });
  return changes.length === 0 ? none : changes;
}

/** Whether a SET or RESET lasts only until the end of its transaction. */
export const isLocalSet = (set: TreeNode): boolean =>
  flagField(set, "is_local") || isTransactionMode(settingName(textField(set, "name")));

/** Undefined stands for a name that is computed. */
const noResetAllNames: ReadonlySet<string | undefined> = new Set([
  ...["role", "session_authorization", "seed", undefined],
]);

export const survivesResetAll = ({ name }: SettingChange): boolean => noResetAllNames.has(name);

/** A computed name may be that of the role. */
export const mayBeRole = ({ name }: SettingChange): boolean =>
  name === undefined || name === "role" || name === "session_authorization";

/** asyncpg turns `jit` off and on again by set_config() when it looks up a type. That setting changes no other result. */
export const areOnlyJit = (changes: readonly SettingChange[]): boolean =>
  changes.length > 0 && changes.every(({ name }) => name === "jit");

export function changesOfSet(raw: TaggedNode): readonly SettingChange[] {
  const statement = statementOf(raw);
  if (statement.kind !== "set") return none;
  const { form } = statement;
  const isLocal = isLocalSet(raw.node);
  const name = settingName(textField(raw.node, "name"));
  const isReset = form === "reset" || form === "reset_all" || form === "default";
  const to = isReset ? "reset" : "value";
  const args = childList(raw.node, "args");
  const constants = args.map(constantOf);
  const [value, argument] = [assignedValue(name, constants), absoluteArgument(name, constants)];
  return affectedSettings(name, args).map((each) => ({ name: each, to, isLocal, value, argument }));
}

function changesOfDiscard(raw: TaggedNode): readonly SettingChange[] {
  const statement = statementOf(raw);
  if (statement.kind !== "discard" || statement.target !== "all") return none;
  return [...identity, ""].map((name) => ({ name, to: "reset", isLocal: false }));
}

const identity = ["session_authorization", "role"];

/** The settings that a SET of this name changes. */
function affectedSettings(name: string, args: readonly unknown[]): readonly string[] {
  if (name === "session_authorization") return identity;
  if (name !== "session characteristics") return [name];
  return args.map(
    (mode) => `default_${textField(unwrap(mode, "DefElem") ?? emptyNode, "defname")}`,
  );
}
