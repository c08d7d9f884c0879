/**
 * What PL/pgSQL has cached on one connection: plans, and variable types. It resolves those with the
 * search_path of a function's first call, and no command makes it do so again.
 */
import type { NodeId } from "../../../core/base/state.ts";
import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import type { AmbiguousTypes } from "../../catalog/compiled_facts.ts";
import type { MigrationMonitor } from "../../catalog/migration_monitor.ts";
import type { ImplicitCode } from "./implicit_code.ts";
import {
  haveSameTypes,
  type LatePaths,
  pathAfter,
  pathChangeOf,
  type SearchPath,
} from "./search_paths.ts";

type Pool = { readonly implicitCode: ImplicitCode; readonly latePaths: LatePaths };

export class CompiledFunctions {
  /** Undefined before the first client. */
  #planVersion: number | undefined;
  /** The ambiguous types that were known when a statement first may have run any function. */
  #knownTypes: AmbiguousTypes | "none" | undefined;
  /** The first statement that may have run a function with such types. */
  #firstCall: { readonly path: SearchPath } | undefined;
  /** Whether that preceded the current acquire. */
  #isInherited = false;
  /** The current search_path, and the one for which this connection was chosen. */
  #path: SearchPath;
  #chosenPath: SearchPath;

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

  /** Whether calls with `path`, if it is known, and with the `late` ones would compile the same types. */
  suits(types: AmbiguousTypes, path: SearchPath, late: LatePaths | undefined): boolean {
    const first = this.#firstCall;
    if ((this.#knownTypes ?? types) !== types) return false;
    if (first === undefined) return true;
    if (late?.haveTypesOf(types, first.path) === false) return false;
    return haveSameTypes(types, first.path, path ?? first.path);
  }

  onAcquire(path: SearchPath, chosenPath: SearchPath): void {
    this.#isInherited = this.#firstCall !== undefined;
    this.#path = path;
    this.#chosenPath = chosenPath;
  }

  /** Called before a statement is sent. If true, it must be refused, and later choices will avoid that. */
  conflictsWith(pool: Pool, node: NodeId, analysis: StatementAnalysis): boolean {
    const { catalog } = pool.implicitCode;
    const types = catalog.migrations.ambiguousTypes;
    if (types === undefined || !this.#isInherited) return false;
    if (haveSameTypes(types, this.#firstCall?.path, this.#path)) return false;
    if (this.#path === this.#chosenPath && this.#path !== undefined) return false;
    if (!types.mayReach(catalog.sourceOn(node).model, analysis)) return false;
    pool.latePaths.add(this.#path);
    return true;
  }

  onStatement(pool: Pool, node: NodeId, analysis: StatementAnalysis, sql: string): void {
    const { implicitCode, latePaths } = pool;
    const { catalog } = implicitCode;
    const types = catalog.migrations.ambiguousTypes;
    if (this.#knownTypes === undefined && implicitCode.runsFunction(node, analysis))
      this.#knownTypes = types ?? "none";
    if (types === undefined) return;
    const change = pathChangeOf(analysis);
    if (change !== undefined) this.#path = pathAfter(change, sql);
    if (!types.mayReach(catalog.sourceOn(node).model, analysis)) return;
    this.#firstCall ??= { path: this.#path };
    if (this.#path === undefined || this.#path !== this.#chosenPath) latePaths.add(this.#path);
  }
}
