/** What PL/pgSQL has cached on one connection: plans, and variable types that depend on search_path. */
import type { NodeId } from "../../../core/base/state.ts";
import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import type { SessionSettings } from "../../backend/session_settings.ts";
import type { AmbiguousTypes } from "../../catalog/compiled_facts.ts";
import type { MigrationMonitor } from "../../catalog/migration_monitor.ts";
import type { ImplicitCode } from "./implicit_code.ts";

/** Undefined if it is unknown. */
export type SearchPath = string | undefined;

export class CompiledFunctions {
  /** Undefined before the first client. */
  #planVersion: number | undefined;
  /** The ambiguous types that were known when a statement first may have run any function. */
  #knownTypes: AmbiguousTypes | "none" | undefined;
  /** Whether a statement may have run a function with such types. */
  #hasTypes = false;
  /** That of the first such statement, and until then the current one. */
  #searchPath: SearchPath;
  /** Whether the current client has run anything but transaction control. */
  #hasRun = false;

  /** Called on acquire. Returns whether DISCARD PLANS must run first. */
  takeOutdatedPlans({ planVersion }: MigrationMonitor): boolean {
    const isOutdated = (this.#planVersion ?? planVersion) !== planVersion;
    this.#planVersion = planVersion;
    return isOutdated;
  }

  /** The requested DISCARD PLANS may not have run. */
  invalidatePlans(): void {
    this.#planVersion = -1;
  }

  /** Whether a call with this search_path would compile the same types. */
  suits(types: AmbiguousTypes, searchPath: SearchPath): boolean {
    if ((this.#knownTypes ?? types) !== types) return false;
    if (!this.#hasTypes) return true;
    if (this.#searchPath === undefined || searchPath === undefined) return false;
    return types.keyOf(this.#searchPath) === types.keyOf(searchPath);
  }

  onAcquire(searchPath: SearchPath): void {
    this.#hasRun = false;
    if (!this.#hasTypes) this.#searchPath = searchPath;
  }

  /** A late change of search_path is one that the choice of this connection could not consider. */
  onStatement(
    code: ImplicitCode,
    node: NodeId,
    analysis: StatementAnalysis,
  ): "late_path_change" | undefined {
    const { catalog } = code;
    const { ambiguousTypes } = catalog.migrations;
    if (this.#knownTypes === undefined && code.runsFunction(node, analysis))
      this.#knownTypes = ambiguousTypes ?? "none";
    if (ambiguousTypes === undefined) return undefined;
    const isLate = this.#hasRun && analysis.settingChanges.some(maySetPath);
    this.#hasRun ||= analysis.statement.kind !== "transaction";
    if (!this.#hasTypes) {
      this.#searchPath = searchPathAfter(this.#searchPath, analysis);
      this.#hasTypes = ambiguousTypes.mayReach(catalog.sourceOn(node).model, analysis);
    }
    return isLate ? "late_path_change" : undefined;
  }
}

export const searchPathOf = ({ values }: SessionSettings): string =>
  values.get("search_path") ?? "public";

const maySetPath = ({ name }: { readonly name: string | undefined }): boolean =>
  name === undefined || name === "search_path";

export function searchPathAfter(
  path: SearchPath,
  { settingChanges }: StatementAnalysis,
): SearchPath {
  const change = settingChanges.findLast(maySetPath);
  return change === undefined ? path : change.value;
}
