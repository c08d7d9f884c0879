/** Tracks which settings a client's open transactions have changed. */
import type { NodeId } from "../../../core/base/state.ts";
import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import { assignedValueOf } from "../../../core/sql/analysis/assigned_values.ts";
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

/** By name. A value is undefined if only the server knows it. */
export type LocalValues = ReadonlyMap<string, string | undefined>;

const noValues: LocalValues = new Map();
const STATEMENTS_MAX = 16;

export class LocalSettings {
  /** Whether a setting that a plan can embed may have changed, on any node. Every query reads this. */
  hasChanges = false;
  /** By node id. */
  #levels: number[] | undefined;
  /** The statements with those changes, on any node. Few transactions need their values. */
  readonly #statements: { readonly sql: string; readonly changes: readonly SettingChange[] }[] = [];
  #resolved = noValues;

  /** Called when a statement is sent for execution. */
  record(node: NodeId, analysis: StatementAnalysis, sql: string): void {
    const level = levelOfStatement(analysis);
    if (level === NOTHING) return;
    this.hasChanges = true;
    this.#levels ??= [];
    this.#levels[node] = Math.max(level, this.#levelOn(node));
    this.#statements.push({ sql, changes: analysis.settingChanges });
    if (this.#statements.length > STATEMENTS_MAX) this.#resolve();
  }

  /** The last value that the transaction has assigned to each setting. It may have been rolled back. */
  get values(): LocalValues {
    if (this.#statements.length > 0) this.#resolve();
    return this.#resolved;
  }

  #resolve(): void {
    const values = new Map(this.#resolved);
    for (const { sql, changes } of this.#statements.splice(0))
      for (const change of changes)
        if (change.name !== undefined) values.set(change.name, assignedValueOf(change, sql));
    this.#resolved = values;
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
    if (this.hasChanges) return;
    this.#statements.length = 0;
    this.#resolved = noValues;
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
