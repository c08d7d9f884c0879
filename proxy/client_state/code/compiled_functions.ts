/** What PL/pgSQL has cached on one connection: plans, and variable types that depend on search_path. */
import type { NodeId } from "../../../core/base/state.ts";
import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import type { SessionSettings } from "../../backend/session_settings.ts";
import type { DatabaseCatalog } from "../../catalog/database_catalog.ts";
import type { MigrationMonitor } from "../../catalog/migration_monitor.ts";

export class CompiledFunctions {
  /** Undefined before the first client. */
  #planVersion: number | undefined;
  /** The search_path of the first statement that may have run a function with ambiguous types. */
  #searchPath: string | undefined;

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

  /** Whether a client with these settings would compile the same types. */
  suits({ ambiguousTypes: types }: MigrationMonitor, settings: SessionSettings): boolean {
    if (this.#searchPath === undefined || types === undefined) return true;
    return types.keyOf(this.#searchPath) === types.keyOf(searchPathOf(settings));
  }

  onStatement(
    catalog: DatabaseCatalog,
    node: NodeId,
    analysis: StatementAnalysis,
    settings: SessionSettings,
  ): void {
    if (this.#searchPath !== undefined) return;
    if (catalog.migrations.ambiguousTypes?.mayReach(catalog.sourceOn(node).model, analysis))
      this.#searchPath = searchPathOf(settings);
  }
}

const searchPathOf = ({ values }: SessionSettings): string => values.get("search_path") ?? "public";
