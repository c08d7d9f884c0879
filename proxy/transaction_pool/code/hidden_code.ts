/**
 * Triggers, rules, defaults, views and policies run code implicitly. It may change session state,
 * such as a row security tenant, which must not leak to the next client. The database is checked
 * periodically for such code.
 */

import type { NodeId } from "../../../core/base/state.ts";
import type { StatementFacts } from "../../../core/sql/analysis/facts.ts";
import { catalogOid, EQUALS } from "../../cache/catalog_names.ts";
import type { CodeSummaries } from "./code_summaries.ts";
import { KnownFunctions } from "./known_functions.ts";
import { isOf, isUserOid, settingPattern, sourceWithoutComments } from "./source_patterns.ts";

/** Results expire because triggers can be created directly on the server. */
const BELIEVED_MS = 60_000;

export class HiddenCode {
  readonly #clock: () => number;
  readonly summaries: CodeSummaries;
  #mayLeave = true;
  #until = Number.NEGATIVE_INFINITY;
  /** Whether reads may run such code too. Does not expire. */
  isInReads = false;
  /** By node id, as a standby may have older functions. */
  readonly #functions: (KnownFunctions | undefined)[] = [];
  /** Incremented on possible DDL. */
  generation = 0;

  constructor(clock: () => number, summaries: CodeSummaries) {
    this.summaries = summaries;
    this.#clock = clock;
  }

  get isKnown(): boolean {
    return this.#clock() < this.#until;
  }

  functionsOn(node: NodeId): KnownFunctions {
    this.#functions[node] ??= new KnownFunctions(this.#clock);
    return this.#functions[node];
  }

  /**
   * Whether the statement's functions and all code that they reach are known to be stateless on
   * this node. If `isPinned`, any user-defined code counts, since it may remove the pin reason.
   */
  areCallsHarmless(node: NodeId, { runs }: StatementFacts, isKept: boolean): boolean {
    if (runs.some(({ schema }) => schema === "pg_temp")) return false;
    const functions = this.functionsOn(node);
    const effect = functions.effectOf(runs.map(({ name }) => name));
    if (effect === "leaves" || functions.takeRenewal()) return false;
    if (effect === "nothing") return true;
    if (isKept || this.mayReadsLeave || functions.mayUnnamedLeave) return false;
    return effect === "reads" || !this.#mayWritesLeave(node);
  }

  get mayReadsLeave(): boolean {
    return this.isInReads || this.summaries.isInReads;
  }

  #mayWritesLeave(node: NodeId): boolean {
    return this.#mayLeave || !this.isKnown || this.functionsOn(node).mayWritesLeave;
  }

  /** Whether the statement may change session state implicitly. */
  mayLeave(node: NodeId, facts: StatementFacts): boolean {
    if (this.mayReadsLeave && mayUseTables(facts)) return true;
    return writes(facts) && this.#mayWritesLeave(node);
  }

  /**
   * Whether to inspect after this statement, so that read-only workloads also refresh the cache.
   */
  takeRenewal(node: NodeId, facts: StatementFacts): boolean {
    if (!mayUseTables(facts)) return false;
    const functions = this.functionsOn(node);
    return !functions.isBelieved && functions.state !== "reading" && functions.takeRenewal();
  }

  /** Called on possible DDL. */
  doubt(ofFunctions = true): void {
    if (ofFunctions) for (const functions of this.#functions) functions?.doubt();
    this.generation++;
    this.#until = Number.NEGATIVE_INFINITY;
  }

  /** Ignores the result if it was invalidated since the query started at `generation`. */
  learn(mayLeave: boolean, generation: number): void {
    if (generation !== this.generation) return;
    this.#mayLeave = mayLeave;
    this.#until = this.#clock() + BELIEVED_MS;
  }
}

const writes = ({ statement: { kind }, changedTables }: StatementFacts): boolean =>
  kind === "write" || kind === "copy" || kind === "execute" || changedTables.length > 0;

/**
 * The analysis lists only the first statement's tables, and none for a cursor. The fast path
 * reports only one of several table reads, so all must be treated alike (see `areAlike`).
 */
function mayUseTables(facts: StatementFacts): boolean {
  const { statement, multiStatement, onlySettings, readTables } = facts;
  if (multiStatement) return !onlySettings;
  return (
    readTables.length > 0 ||
    writes(facts) ||
    statement.kind === "other" ||
    statement.kind === "explain"
  );
}

/** Whether an object of these catalogs calls a function with such code. Without the OFFSET the server may search all functions first. */
const isCalledBy = (...catalogs: readonly string[]): string => `EXISTS (
  SELECT FROM (SELECT prosrc FROM pg_catalog.pg_proc WHERE oid ${EQUALS} ANY (ARRAY(SELECT DISTINCT refobjid FROM pg_catalog.pg_depend
    WHERE ${isOf(catalogs)} AND refclassid ${EQUALS} ${catalogOid("pg_proc")} AND ${isUserOid("objid")})) OFFSET 0) AS called
  WHERE ${sourceWithoutComments} OPERATOR(pg_catalog.~*) $pgpool$${settingPattern}$pgpool$)`;

/**
 * An SQL expression: whether a view or policy calls a function that changes session state. Only
 * likely cases count, since every read then needs an inspection.
 */
export const hiddenInReadsSql = isCalledBy("pg_rewrite", "pg_policy");

/** The same for defaults and constraints. */
export const hiddenInWritesSql = isCalledBy("pg_attrdef", "pg_constraint");
