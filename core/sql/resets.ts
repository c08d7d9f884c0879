/** Finds the settings to which a text gives back the values that they had when the session began. */
import type { TaggedNode } from "./parse_tree.ts";
import { statementOf } from "./statement.ts";
import { findInTree } from "./tree_findings.ts";

/** What one statement does to a setting. The name "" stands for all settings but the role. */
export type SettingChange = {
  readonly name: string;
  readonly to: "reset" | "local_reset" | "value";
};

const none: readonly never[] = [];
const resetAll: SettingChange = { name: "", to: "reset" };

/**
 * The changes of a statement, or of several that concern only the session, in their order. Empty when none of them is
 * a reset, and when set_config() is called, as its names are not known.
 */
export function resetsOf(all: readonly TaggedNode[]): readonly SettingChange[] {
  const changes = all.flatMap((raw) => changesOf(raw, all.length === 1));
  if (changes.every(({ to }) => to === "value")) return none;
  const callsSetConfig = ({ node }: TaggedNode) =>
    findInTree(node).functions.some(({ name }) => name === "set_config");
  return all.some(callsSetConfig) ? none : changes;
}

/** PostgreSQL refuses DISCARD ALL unless it `isAlone`. */
function changesOf(raw: TaggedNode, isAlone: boolean): readonly SettingChange[] {
  if (raw.tag !== "VariableSetStmt" && raw.tag !== "DiscardStmt") return none;
  const statement = statementOf(raw);
  if (statement.kind === "discard" && statement.target === "all" && isAlone)
    return [resetAll, { name: "role", to: "reset" }];
  if (statement.kind !== "set") return none;
  const { name, form, local } = statement;
  if (form === "reset_all") return [resetAll];
  const reset = local ? "local_reset" : "reset";
  const to = form === "reset" || form === "default" ? reset : "value";
  return (alsoChanged.get(name) ?? [name]).map((each) => ({ name: each, to }));
}

/** The settings that a SET changes, where its name does not say that. */
const alsoChanged: ReadonlyMap<string, readonly string[]> = new Map([
  ["session_authorization", ["role"]],
  [
    "session characteristics",
    ["isolation", "read_only", "deferrable"].map((mode) => `default_transaction_${mode}`),
  ],
]);
