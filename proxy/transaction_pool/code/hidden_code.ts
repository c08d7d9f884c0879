/**
 * Triggers, rules, defaults, views and policies run code that no statement names, and that code may set something in the
 * session, such as whose rows are visible. That must not reach the next client. So the server is
 * asked from time to time whether the database has such code.
 */

import type { NodeId } from "../../../core/base/state.ts";
import type { StatementFacts } from "../../../core/sql/analysis/facts.ts";
import { catalogOid, EQUALS } from "../../cache/catalog_names.ts";
import type { CodeSummaries } from "./code_summaries.ts";
import { KnownFunctions } from "./known_functions.ts";
import { isOf, isUserOid, settingPattern, sourceWithoutComments } from "./source_patterns.ts";

/** How long an answer is valid, as triggers may also be created directly on the server. */
const BELIEVED_MS = 60_000;

export class HiddenCode {
  readonly #clock: () => number;
  readonly summaries: CodeSummaries;
  #mayLeave = true;
  #until = Number.NEGATIVE_INFINITY;
  /** Whether reads may run such code too. The last answer holds until the next. */
  isInReads = false;
  /** By node id, as a standby may have older functions. */
  readonly #functions: (KnownFunctions | undefined)[] = [];
  /** How often definitions may have changed. */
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
   * Whether it is known that the functions of a statement leave nothing on this node, nor does the code that they reach.
   * `isKept`: the client keeps its connection, for a reason that any code of users may end.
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

  /** Whether a statement may have a hidden effect on the session. */
  mayLeave(node: NodeId, facts: StatementFacts): boolean {
    if (this.mayReadsLeave && mayUseTables(facts)) return true;
    return writes(facts) && this.#mayWritesLeave(node);
  }

  /** Whether the server must be asked after this statement, so that pgpool knows the code also where clients only read. */
  takeRenewal(node: NodeId, facts: StatementFacts): boolean {
    if (!mayUseTables(facts)) return false;
    const functions = this.functionsOn(node);
    return !functions.isBelieved && functions.state !== "reading" && functions.takeRenewal();
  }

  /** Definitions may have changed, so the server must be asked again. */
  doubt(ofFunctions = true): void {
    if (ofFunctions) for (const functions of this.#functions) functions?.doubt();
    this.generation++;
    this.#until = Number.NEGATIVE_INFINITY;
  }

  /** `generation` is that of the time of the question. An answer from before a change is not believed. */
  learn(mayLeave: boolean, generation: number): void {
    if (generation !== this.generation) return;
    this.#mayLeave = mayLeave;
    this.#until = this.#clock() + BELIEVED_MS;
  }
}

const writes = ({ statement: { kind }, changedTables }: StatementFacts): boolean =>
  kind === "write" || kind === "copy" || kind === "execute" || changedTables.length > 0;

/**
 * The facts show only the tables of a text's first statement, and none of a cursor. The relay tells of only
 * one of several reads of tables, so this must treat them alike (`areAlike` in relayed_routes.ts).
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
 * An SQL expression: whether a view or a policy calls a function that changes the session. Each read is then followed by
 * questions, so a function that merely could do so does not count.
 */
export const hiddenInReadsSql = isCalledBy("pg_rewrite", "pg_policy");

/** The same for defaults and constraints. */
export const hiddenInWritesSql = isCalledBy("pg_attrdef", "pg_constraint");
