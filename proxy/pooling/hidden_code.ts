/**
 * Triggers, rules, defaults, views and policies run code that no statement names, and that code may set something in the
 * session, such as whose rows are visible. That must not reach the next client. So the server is
 * asked from time to time whether the database has such code.
 */
import type { StatementFacts } from "../../core/sql/facts.ts";
import { FunctionSettings } from "./function_settings.ts";

/** How long an answer is valid, as triggers may also be created directly on the server. */
const BELIEVED_MS = 60_000;

export class HiddenCode {
  readonly #clock: () => number;
  #mayLeave = true;
  #until = Number.NEGATIVE_INFINITY;
  /** Whether reads may run such code too. The last answer holds until the next. */
  isInReads = false;
  readonly functions: FunctionSettings;
  /** How often definitions may have changed. */
  generation = 0;

  constructor(clock: () => number) {
    this.#clock = clock;
    this.functions = new FunctionSettings(clock);
  }

  get isKnown(): boolean {
    return this.#clock() < this.#until;
  }

  /** Whether a statement may have a hidden effect on the session. */
  mayLeave(facts: StatementFacts): boolean {
    if (facts.redefines !== "nothing") this.doubt(facts.redefines !== "temporary");
    if (this.isInReads && mayUseTables(facts)) return true;
    return (this.#mayLeave || !this.isKnown) && writes(facts);
  }

  /** Definitions may have changed, so the server must be asked again. */
  doubt(ofFunctions = true): void {
    if (ofFunctions) this.functions.doubt();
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

/** The facts show only the tables of a text's first statement, and none of a cursor. */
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

const lasting =
  "set_config|setseed|advisory_lock|with\\s+hold|\\m(execute|listen|load|temp|temporary)\\M" +
  "|(^|;|\\m(begin|then|else|loop)\\M)\\s*set\\M";

/** The code with and without its comments, as a comment may be in a string, or before a SET. */
const code = `prosrc || ' ' || pg_catalog.regexp_replace(pg_catalog.regexp_replace(
  prosrc, $pgpool$--[^\\n]*$pgpool$, ' ', 'g'), $pgpool$/\\*.*?\\*/$pgpool$, ' ', 'g')`;

/** The code without its comments. The first group is a string, which stays. */
const statements = String.raw`pg_catalog.regexp_replace(prosrc,
  $pgpool$('[^']*')|--[^\n]*|/\*(?:[^*]|\*+[^*/])*\*+/$pgpool$, $pgpool$\1 $pgpool$, 'g')`;

/** The arguments of a call, with parentheses up to three levels deep. */
const anyArguments = [1, 2, 3].reduce((inner) => String.raw`(?:[^()]|\(${inner}\))*`, "[^()]*");

/** Code that most probably changes the session when it runs. A `set_config` counts unless its last argument is plainly `true`. */
const setting =
  String.raw`set_config\s*\((?!${anyArguments},\s*true\s*(?:::\s*\w+\s*)?\))|setseed|advisory_lock` +
  String.raw`|(^|;|\m(begin|then|else|loop)\M)\s*set\s+(?!\s|local\M)`;

const oidOf = (catalog: string): string => `'pg_catalog.${catalog}'::pg_catalog.regclass`;

/** Whether an object of these catalogs calls a function with such code. */
const isCalledBy = (...catalogs: readonly string[]): string => `EXISTS (
  SELECT FROM pg_catalog.pg_depend JOIN pg_catalog.pg_proc AS function ON function.oid = refobjid
  WHERE classid IN (${catalogs.map(oidOf).join(", ")}) AND refclassid = ${oidOf("pg_proc")}
    AND objid >= 16384 AND ${statements} ~* $pgpool$${setting}$pgpool$)`;

/**
 * An SQL expression: whether a view or a policy calls a function that changes the session. Each read is then followed by
 * questions, so a function that merely could do so does not count.
 */
export const hiddenInReadsSql = isCalledBy("pg_rewrite", "pg_policy");

/** The same for defaults and constraints. With triggers or rules any function counts that may change the session. */
export const hiddenCodeSql = `${isCalledBy("pg_attrdef", "pg_constraint")} OR (
  EXISTS (SELECT FROM pg_catalog.pg_trigger WHERE NOT tgisinternal)
    OR EXISTS (SELECT FROM pg_catalog.pg_rewrite WHERE oid >= 16384 AND rulename <> '_RETURN')
  ) AND EXISTS (
    SELECT FROM pg_catalog.pg_proc AS function
      JOIN pg_catalog.pg_language AS language ON language.oid = prolang
    WHERE function.oid >= 16384 AND lanname NOT IN ('internal', 'c') AND (
      lanname NOT IN ('sql', 'plpgsql') OR (${code}) ~* $pgpool$${lasting}$pgpool$
      OR pg_catalog.to_jsonb(function) ->> 'prosqlbody' IS NOT NULL))`;
