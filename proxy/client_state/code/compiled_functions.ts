/** What PL/pgSQL has cached on one connection: plans, and variable types that depend on search_path. */
import type { NodeId } from "../../../core/base/state.ts";
import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import { AUTHORIZATION, ROLE, type SessionSettings } from "../../backend/session_settings.ts";
import type { AmbiguousTypes } from "../../catalog/compiled_facts.ts";
import type { DatabaseCatalog } from "../../catalog/database_catalog.ts";
import type { MigrationMonitor } from "../../catalog/migration_monitor.ts";

export class CompiledFunctions {
  /** Undefined before the first client. */
  #planVersion: number | undefined;
  /** The key of the types that functions may have compiled; undefined if they have run none. */
  #typesKey: string | undefined;
  /** The types are those of an unknown search_path, so no other client may use the connection. */
  isUnknown = false;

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
  suits({ ambiguousTypes }: MigrationMonitor, settings: SessionSettings): boolean {
    if (this.#typesKey === undefined || ambiguousTypes === undefined) return true;
    return this.#typesKey === keyOf(ambiguousTypes, settings);
  }

  /** `settings` is undefined if the client may have changed its search_path since the acquire. */
  onStatement(
    catalog: DatabaseCatalog,
    node: NodeId,
    analysis: StatementAnalysis,
    settings: SessionSettings | undefined,
  ): void {
    const types = catalog.migrations.ambiguousTypes;
    if (types === undefined || !types.mayReach(catalog.sourceOn(node).model, analysis)) return;
    const key = settings && keyOf(types, settings);
    this.#typesKey ??= key;
    this.isUnknown ||= key === undefined || key !== this.#typesKey;
  }
}

const keyOf = (types: AmbiguousTypes, { values }: SessionSettings): string =>
  types.keyOf(values.get("search_path"), values.get(ROLE) ?? values.get(AUTHORIZATION) ?? "");
