/** The query for the code of a database that runs although no statement names it, and for the version of all its code. */
import { array, asciiName } from "./function_effects.ts";
import { namesIn, namesInFunctionsSql } from "./function_settings.ts";
import { isUsersFunction, oidOf } from "./source_patterns.ts";

const versionOf = (rows: string): string =>
  `(SELECT ARRAY[pg_catalog.count(*), pg_catalog.sum(xmin::pg_catalog.text::pg_catalog.int8)] FROM pg_catalog.${rows})`;

const isLasting = (schema: string): string =>
  `${schema} NOT IN (SELECT oid FROM pg_catalog.pg_namespace WHERE nspname ~ '^pg_temp_')`;

/** An SQL expression whose value changes with each function, view and rule that is not temporary, and with each use of a function. */
export const codeVersionSql = `pg_catalog.concat(${[
  versionOf(`pg_proc WHERE oid >= 16384 AND ${isLasting("pronamespace")}`),
  versionOf(
    `pg_rewrite WHERE oid >= 16384 AND (SELECT ${isLasting("relnamespace")} FROM pg_catalog.pg_class WHERE oid = ev_class)`,
  ),
  versionOf(`pg_depend WHERE refclassid = ${oidOf("pg_proc")} AND refobjid >= 16384`),
].join(", ")})`;

export type CodeSummary = {
  /** The application's own settings that functions may make. */
  readonly settings: readonly string[];
  /** The functions of triggers. Undefined when there are neither triggers nor rules. */
  readonly ofTriggers: readonly string[] | undefined;
  /** Those of views, rules, policies, defaults, constraints, operators, casts and aggregates, unless an extension has made them. */
  readonly unnamed: readonly string[];
  /** Whether a view or a rule itself calls a function of PostgreSQL that changes the session. */
  readonly isInViews: boolean;
};

const calledBy = (catalogs: readonly string[], condition: string): string => `ARRAY(
  SELECT DISTINCT ${asciiName} FROM pg_catalog.pg_depend JOIN pg_catalog.pg_proc AS function ON function.oid = refobjid
  WHERE classid IN (${catalogs.map(oidOf).join(", ")}) AND refclassid = ${oidOf("pg_proc")} AND ${condition})`;

const callers = ["rewrite", "policy", "attrdef", "constraint", "type", "operator", "cast", "proc"];

const changing = [
  ...["set_config", "setseed", "pg_advisory_lock", "pg_advisory_lock_shared"],
  ...["pg_try_advisory_lock", "pg_try_advisory_lock_shared"],
];

/** Returns one row: the names of the settings, and the rest as JSON. pg_depend lacks the uses of PostgreSQL's own functions. */
export const codeSummarySql = `SELECT ${namesInFunctionsSql}, pg_catalog.json_build_object(
  'ofTriggers', CASE WHEN EXISTS (SELECT FROM pg_catalog.pg_trigger WHERE NOT tgisinternal)
    OR EXISTS (SELECT FROM pg_catalog.pg_rewrite WHERE oid >= 16384 AND rulename <> '_RETURN')
    THEN ${calledBy(["pg_trigger"], "function.oid >= 16384")} END,
  'unnamed', ${calledBy(
    callers.map((name) => `pg_${name}`),
    isUsersFunction,
  )},
  'isInViews', EXISTS (SELECT FROM pg_catalog.pg_rewrite WHERE oid >= 16384 AND ev_action::pg_catalog.text ~ (
    SELECT pg_catalog.concat(':funcid (', pg_catalog.string_agg(oid::pg_catalog.text, '|'), ') ')
    FROM pg_catalog.pg_proc WHERE proname = ANY (${array(changing)}))))`;

type Told = Pick<CodeSummary, "unnamed" | "isInViews"> & { readonly ofTriggers: string[] | null };

export function codeSummaryIn([settings, json = ""]: readonly (string | undefined)[]): CodeSummary {
  const told = JSON.parse(json) as Told;
  return { ...told, settings: namesIn(settings), ofTriggers: told.ofTriggers ?? undefined };
}
