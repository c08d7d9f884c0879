/** Tracks which kinds of settings a client's open transactions have changed. */
import type { NodeId } from "../../../core/base/state.ts";
import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import { isParseNeutral } from "../../../core/sql/analysis/set_values.ts";
import { isTransactionMode, type SettingChange } from "../../../core/sql/analysis/tree_scan.ts";

/** What a change can affect. Each level includes the lower ones. */
const NOTHING = 0;
/** Plans, through a function wrongly declared IMMUTABLE. */
const PLANS = 1;
/** Name resolution and row security. PostgreSQL itself reparses a statement when these change. */
const NAMES = 2;
/** The meaning of SQL, in a way that a prepared statement retains. */
const PARSING = 3;

export class LocalSettings {
  /** Whether a setting that a plan can embed may have changed, on any node. Every query reads this. */
  hasChanges = false;
  /** By node id. */
  #levels: number[] | undefined;

  /** Called when a statement is sent for execution. */
  record(node: NodeId, analysis: StatementAnalysis): void {
    const level = levelOfStatement(analysis);
    if (level === NOTHING) return;
    this.hasChanges = true;
    this.#levels ??= [];
    this.#levels[node] = Math.max(level, this.#levelOn(node));
  }

  isChangedOn(node: NodeId): boolean {
    return this.#levelOn(node) >= PLANS;
  }

  affectsNamesOn(node: NodeId): boolean {
    return this.#levelOn(node) >= NAMES;
  }

  affectsParsingOn(node: NodeId): boolean {
    return this.#levelOn(node) >= PARSING;
  }

  #levelOn(node: NodeId): number {
    return this.#levels?.[node] ?? NOTHING;
  }

  onTransactionEnd(node: NodeId): void {
    if (!this.hasChanges || this.#levels === undefined) return;
    this.#levels[node] = NOTHING;
    this.hasChanges = this.#levels.some((level) => level !== NOTHING);
  }
}

function levelOfStatement(analysis: StatementAnalysis): number {
  const { multiStatement, nodeSettingScope, settingChanges } = analysis;
  // A DO block or unparsable SQL does not name its settings.
  const maySet = nodeSettingScope !== "nothing";
  if (settingChanges.length === 0) return maySet ? PLANS : NOTHING;
  let level = maySet && multiStatement ? PLANS : NOTHING;
  for (const change of settingChanges) level = Math.max(level, levelOf(change));
  return level;
}

function levelOf({ name = "", isLocal }: SettingChange): number {
  if (isTransactionMode(name)) return NOTHING;
  if (isParseNeutral(name)) return name.includes(".") ? PLANS : NOTHING;
  return isLocal && (name === "search_path" || name === "role") ? NAMES : PARSING;
}

/** Whether the statement changes a setting that may alter the meaning of SQL. */
export const affectsParsing = ({ settingChanges }: StatementAnalysis): boolean =>
  settingChanges.some((change) => levelOf(change) >= NAMES);
