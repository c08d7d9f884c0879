/**
 * Triggers, rules, defaults, views and policies run code implicitly. It may change session state,
 * such as a row security tenant, which must not leak to the next client. The database is checked
 * periodically for such code.
 */

import type { NodeId } from "../../../core/base/state.ts";
import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import { catalogOid, EQUALS } from "../../cache/catalog_names.ts";
import type { CodeSummaries } from "./code_summaries.ts";
import { FunctionCache } from "./function_cache.ts";
import {
  isInCatalogs,
  isUserOid,
  settingPattern,
  sourceWithoutComments,
} from "./source_patterns.ts";

/** The prefilter is repeated because views can be created directly on the server. */
const TTL_MS = 60_000;

export class ImplicitCode {
  readonly #clock: () => number;
  readonly summaries: CodeSummaries;
  /** Invalidates all catalog caches of the database, including this one. */
  readonly onExternalDdl: (() => void) | undefined;
  #validUntil = Number.NEGATIVE_INFINITY;
  /** The result of `implicitInReadsSql`. Does not expire. */
  isInReads = false;
  /** By node id, as a standby may have older functions. */
  readonly #functions: (FunctionCache | undefined)[] = [];
  /** Incremented on possible DDL. */
  generation = 0;

  constructor(clock: () => number, summaries: CodeSummaries, onExternalDdl?: () => void) {
    this.onExternalDdl = onExternalDdl;
    this.summaries = summaries;
    this.#clock = clock;
  }

  get isKnown(): boolean {
    return this.#clock() < this.#validUntil;
  }

  functionsOn(node: NodeId): FunctionCache {
    this.#functions[node] ??= new FunctionCache(this.#clock);
    return this.#functions[node];
  }

  /**
   * Whether the statement's functions and all code that they reach are known to be stateless on
   * this node. If `isPinned`, any user-defined code counts, since it may remove the pin reason.
   */
  areCallsStateless(
    node: NodeId,
    { userFunctions }: StatementAnalysis,
    isPinned: boolean,
  ): boolean {
    if (userFunctions.some(({ schema }) => schema === "pg_temp")) return false;
    const functions = this.functionsOn(node);
    const effect = functions.effectOf(userFunctions.map(({ name }) => name));
    if (effect === "stateful" || functions.claimRefresh()) return false;
    return effect === "nothing" || !(isPinned || this.#isSummaryBehind);
  }

  /** Whether the prefilter has found a view or policy that no summary has. */
  get #isSummaryBehind(): boolean {
    return this.isInReads && !this.summaries.isInReads;
  }

  /** Whether reading any relation may change session state. */
  get readsChangeState(): boolean {
    return this.isInReads || this.summaries.isInReads;
  }

  /** Whether the statement may change session state implicitly. True if that is unknown. */
  mayChangeState(node: NodeId, analysis: StatementAnalysis): boolean {
    const checksReads = this.readsChangeState && mayUseTables(analysis);
    const checksWrites = writes(analysis);
    if (!checksReads && !checksWrites) return false;
    const { isValid, statefulCode } = this.functionsOn(node);
    if (!isValid || statefulCode === undefined) return true;
    if (checksReads && this.#readsStatefulRelation(analysis)) return true;
    if (!checksWrites || !statefulCode.isInWrites) return false;
    return !listsAllWrites(analysis) || statefulCode.isInWriteOf(analysis.changedTables);
  }

  /** Checks all nodes, since a standby may have replayed a view after its summary was loaded. */
  #readsStatefulRelation(analysis: StatementAnalysis): boolean {
    if (this.#isSummaryBehind || !listsAllTables(analysis)) return true;
    return [...analysis.readTables, ...analysis.writtenTables].some(({ name }) =>
      this.#functions.some((cache) => cache?.statefulCode?.isInReadOf(name)),
    );
  }

  /**
   * Whether to inspect after this statement, so that read-only workloads also refresh the cache.
   */
  claimRefresh(node: NodeId, analysis: StatementAnalysis): boolean {
    if (!mayUseTables(analysis)) return false;
    const functions = this.functionsOn(node);
    // Any relation may be stateful until the pending load ends.
    if (functions.statefulCode === undefined && functions.needsVersion) return true;
    return !functions.isValid && functions.claimRefresh();
  }

  /** Called on possible DDL. */
  invalidate(ofFunctions = true): void {
    if (ofFunctions) for (const functions of this.#functions) functions?.invalidate();
    this.generation++;
    this.#validUntil = Number.NEGATIVE_INFINITY;
  }

  /** Records a prefilter query, unless DDL may have run since it started at `generation`. */
  markChecked(generation: number): void {
    if (generation !== this.generation) return;
    this.#validUntil = this.#clock() + TTL_MS;
  }
}

const writes = ({ statement: { kind }, changedTables, executed }: StatementAnalysis): boolean =>
  kind === "write" || kind === "copy" || executed.length > 0 || changedTables.length > 0;

/** The analysis omits tables of later statements, cursors, EXECUTE, COPY TO and TRUNCATE CASCADE. */
function listsAllTables(analysis: StatementAnalysis): boolean {
  const { statement, isAnalysed, multiStatement, executed } = analysis;
  if (!isAnalysed || multiStatement || executed.length > 0) return false;
  if (statement.kind === "copy") return statement.fromClient;
  return statement.kind === "select" || statement.kind === "write";
}

/** `changedTables` also covers later statements, except for EXECUTE and TRUNCATE CASCADE. */
function listsAllWrites(analysis: StatementAnalysis): boolean {
  const { isAnalysed, multiStatement, executed, locksExclusively } = analysis;
  if (!multiStatement) return listsAllTables(analysis);
  return isAnalysed && executed.length === 0 && !locksExclusively;
}

function mayUseTables(analysis: StatementAnalysis): boolean {
  const { statement, multiStatement, onlySettings, readTables } = analysis;
  if (multiStatement) return !onlySettings;
  return (
    readTables.length > 0 ||
    writes(analysis) ||
    statement.kind === "other" ||
    statement.kind === "explain"
  );
}

/** Whether an object of these catalogs calls a function with such code. Without the OFFSET the server may search all functions first. */
const isCalledBy = (...catalogs: readonly string[]): string => `EXISTS (
  SELECT FROM (SELECT prosrc FROM pg_catalog.pg_proc WHERE oid ${EQUALS} ANY (ARRAY(SELECT DISTINCT refobjid FROM pg_catalog.pg_depend
    WHERE ${isInCatalogs(catalogs)} AND refclassid ${EQUALS} ${catalogOid("pg_proc")} AND ${isUserOid("objid")})) OFFSET 0) AS called
  WHERE ${sourceWithoutComments} OPERATOR(pg_catalog.~*) $pgpool$${settingPattern}$pgpool$)`;

/**
 * An SQL expression: whether a view or policy calls a function that changes session state. This
 * prefilter covers a missing or outdated summary. Only likely cases count, as it affects all reads.
 */
export const implicitInReadsSql = isCalledBy("pg_rewrite", "pg_policy");
