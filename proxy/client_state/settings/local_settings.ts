/** Tracks what a client's open transactions have changed in the context of parsing and planning. */
import type { NodeId } from "../../../core/base/state.ts";
import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import { isParseNeutral } from "../../../core/sql/analysis/set_values.ts";
import { isTransactionMode } from "../../../core/sql/analysis/tree_scan.ts";

export class LocalSettings {
  /** Whether a setting that a plan can embed may have changed, on any node. Every query reads this. */
  hasChanges = false;
  /** By node id. */
  #changes: ("plans" | "parsing" | undefined)[] | undefined;

  /** Called when a statement is sent for execution. */
  record(node: NodeId, analysis: StatementAnalysis): void {
    if (!preventsParseSharing(analysis)) return;
    this.hasChanges = true;
    this.#changes ??= [];
    if (affectsParsing(analysis)) this.#changes[node] = "parsing";
    else this.#changes[node] ??= "plans";
  }

  isChangedOn(node: NodeId): boolean {
    return this.#changes?.[node] !== undefined;
  }

  affectsParsingOn(node: NodeId): boolean {
    return this.#changes?.[node] === "parsing";
  }

  onTransactionEnd(node: NodeId): void {
    if (!this.hasChanges || this.#changes === undefined) return;
    this.#changes[node] = undefined;
    this.hasChanges = this.#changes.some((change) => change !== undefined);
  }
}

/**
 * Whether statements parsed later in the transaction must not be cached for other clients. Custom
 * settings count, since a function wrongly declared IMMUTABLE embeds their values in plans.
 */
function preventsParseSharing({
  cache,
  multiStatement,
  nodeSettingScope,
  statement,
}: StatementAnalysis): boolean {
  if (statement.kind === "set" && !multiStatement)
    return !isTransactionMode(statement.name) && !/^\w+_timeout$/.test(statement.name);
  return cache.mayChangeSession || nodeSettingScope !== "nothing";
}

/**
 * Whether the statement changes a setting that may alter the meaning of statements prepared by
 * other clients.
 */
export const affectsParsing = ({ settingChanges }: StatementAnalysis): boolean =>
  settingChanges.some(({ name = "" }) => !isParseNeutral(name) && !isTransactionMode(name));
