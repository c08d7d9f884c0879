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
  pathAfter,
  pathChangeOf,
  type SearchPath,
  type UsedPaths,
} from "./search_paths.ts";

type Pool = { readonly implicitCode: ImplicitCode; readonly usedPaths: UsedPaths };

/** What is known about the next transaction's search_path. */
export type NextPath = {
  /** That of the session, or the one that the first statement sets. */
  readonly path: SearchPath;
  /** The first statement, or the value that it sets, is not known yet. */
  readonly isUncertain: boolean;
  /** No later statement depends on the connection. */
  readonly isLast: boolean;
};

export class CompiledFunctions {
  /** Undefined before the first client. */
  #planVersion: number | undefined;
  /** The ambiguous types that were known when a statement first may have run any function. */
  #knownTypes: AmbiguousTypes | "none" | undefined;
  /** The first statement that may have run a function with such types. */
  #firstCall: { readonly path: SearchPath } | undefined;
  /** Whether that preceded the current acquire. */
  #isInherited = false;
  /** The current search_path, and when a statement has set it since the acquire. */
  #path: SearchPath;
  #setBy: keyof UsedPaths | undefined;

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

  /** Whether the next transaction would compile the same types. */
  isCompatible(
    types: AmbiguousTypes,
    used: UsedPaths,
    { path, isUncertain, isLast }: NextPath,
  ): boolean {
    const first = this.#firstCall;
    if ((this.#knownTypes ?? types) !== types) return false;
    if (first === undefined) return true;
    if (!isLast && !used.late.haveTypesOf(types, first.path)) return false;
    if (isUncertain && !used.early.haveTypesOf(types, first.path)) return false;
    return haveSameTypes(types, first.path, path ?? first.path);
  }

  onAcquire(path: SearchPath): void {
    this.#isInherited = this.#firstCall !== undefined;
    this.#path = path;
    this.#setBy = undefined;
  }

  /**
   * Called before a statement is sent. If true, it must fail, and later choices will avoid that.
   * `replayed` is the path that its block is about to set here.
   */
  conflictsWith(
    pool: Pool,
    node: NodeId,
    analysis: StatementAnalysis,
    replayed: { readonly path: SearchPath } | undefined,
  ): boolean {
    const path = replayed ? replayed.path : this.#path;
    const { catalog } = pool.implicitCode;
    const types = catalog.migrations.ambiguousTypes;
    if (types === undefined || !this.#isInherited) return false;
    // A statement that sets the path has had its connection chosen for it.
    if (haveSameTypes(types, this.#firstCall?.path, path) || pathChangeOf(analysis)) return false;
    if (!types.mayReach(catalog.sourceOn(node).model, analysis)) return false;
    this.#recordPath(pool);
    return true;
  }

  /** `setBy` is undefined if the block can still move after the statement. */
  onStatement(
    pool: Pool,
    node: NodeId,
    analysis: StatementAnalysis,
    sql: string,
    setBy: keyof UsedPaths | undefined,
  ): void {
    const { implicitCode } = pool;
    const { catalog } = implicitCode;
    const types = catalog.migrations.ambiguousTypes;
    if (this.#knownTypes === undefined && implicitCode.runsFunction(node, analysis))
      this.#knownTypes = types ?? "none";
    if (types === undefined) return;
    const change = pathChangeOf(analysis);
    if (change !== undefined) {
      this.#path = pathAfter(change, sql);
      this.#setBy = setBy;
    }
    if (!types.mayReach(catalog.sourceOn(node).model, analysis)) return;
    this.#firstCall ??= { path: this.#path };
    this.#recordPath(pool);
  }

  #recordPath({ usedPaths }: Pool): void {
    if (this.#setBy !== undefined) usedPaths[this.#setBy].add(this.#path);
  }
}
