/**
 * Finds out whether functions may leave something in the session. It follows the calls in the source of SQL and
 * PL/pgSQL functions, by names in any schema. Code that it cannot read counts as leaving something.
 */
import { writingFunctions } from "../../core/sql/own_functions.ts";
import { literal } from "./session_settings.ts";
import { settingPattern, sourceWithoutComments, statementStart } from "./source_patterns.ts";

/** `writes`: it leaves nothing itself, but may fire triggers. */
export type FunctionEffect = "nothing" | "writes" | "leaves";

export const worseOf = (a: FunctionEffect, b: FunctionEffect): FunctionEffect =>
  a === "leaves" || b === "nothing" ? a : b;

/** Code that changes the session, or may end the reason why a client keeps its connection. */
const leaving = [
  settingPattern,
  String.raw`"set_config"|\mexecute\M|advisory_unlock|pg_temp|pg_settings|with\s+hold|\mdo\s+(language|\$|')`,
  String.raw`\m(create|replace|into|local|global)\s+temp(orary)?\M`,
  String.raw`${statementStart}(listen|unlisten|drop|load|prepare|deallocate|discard|reset)\M`,
].join("|");

/** The first group is a quoted name, and the second a plain one. */
const call = String.raw`"([^"]+)"\s*\(|((?:[\w$]|[^\x01-\x7f])+)\s*\(`;

/** Volatile functions in C that only compute a value: those of uuid-ossp and pgcrypto. */
const computing = "^(uuid_generate_v|gen_random_|gen_salt$|pgp_)";

const array = (names: readonly string[]): string =>
  `ARRAY[${names.map(literal).join(", ")}]::pg_catalog.name[]`;

/**
 * Returns a row for each function with one of these names: the name, the effect of its own code, and the names of the
 * functions that it calls, as JSON. A name that is not ASCII is empty there.
 */
const describedSql = (names: readonly string[]): string => `
  SELECT proname, CASE
    WHEN function.oid < 16384 THEN CASE WHEN proname = ANY (${array(writingFunctions)}) THEN 'leaves' END
    WHEN code ~* ${literal(leaving)} THEN 'leaves'
    WHEN code IS NOT NULL THEN CASE WHEN provolatile = 'v' THEN 'writes' END
    WHEN prolang NOT IN (12, 13) THEN 'leaves'
    WHEN provolatile = 'v' AND proname !~ ${literal(computing)}
      AND prorettype <> 'pg_catalog.trigger'::pg_catalog.regtype THEN 'leaves' END,
    (SELECT pg_catalog.json_agg(DISTINCT CASE WHEN name ~ '^[ -~]+$' THEN name ELSE '' END)
      FROM pg_catalog.regexp_matches(code, ${literal(call)}, 'g') AS found, LATERAL (
        SELECT proname::pg_catalog.text AS name FROM pg_catalog.pg_proc
        WHERE proname = COALESCE(found[1], pg_catalog.lower(found[2] COLLATE pg_catalog."C"))::pg_catalog.name
        LIMIT 1) AS called)
  FROM pg_catalog.pg_proc AS function, LATERAL (
    SELECT ${sourceWithoutComments} AS code FROM (
      SELECT CASE WHEN function.oid < 16384 OR lanname NOT IN ('sql', 'plpgsql') THEN NULL
        WHEN prosrc = '' THEN pg_catalog.pg_get_functiondef(function.oid) ELSE prosrc END AS prosrc
      FROM pg_catalog.pg_language WHERE oid = prolang) AS source OFFSET 0) AS stripped
  WHERE proname = ANY (${array(names)})`;

type Rows = readonly (readonly (string | undefined)[])[];
/** All functions of one name. */
type Described = { effect: FunctionEffect; readonly calls: Set<string> };

/** The effects of the functions with these names. `query` resolves to undefined when it fails, and then so does this. */
export async function readEffects(
  names: readonly string[],
  query: (sql: string) => Promise<Rows | undefined>,
): Promise<ReadonlyMap<string, FunctionEffect> | undefined> {
  const described = new Map<string, Described>();
  const seen = new Set(names);
  for (let next = names; next.length > 0; ) {
    const rows = await query(describedSql(next));
    if (rows === undefined) return undefined;
    const count = seen.size;
    for (const [name = "", word, calls = "[]"] of rows) {
      const each = described.get(name) ?? { effect: "nothing", calls: new Set() };
      described.set(name, each);
      if (word !== undefined) each.effect = worseOf(each.effect, word as FunctionEffect);
      for (const called of JSON.parse(calls) as string[]) {
        each.calls.add(called);
        seen.add(called);
      }
    }
    next = [...seen].slice(count);
  }
  return new Map(names.map((name) => [name, effectWithCalls(name, described)]));
}

/** A name without a function counts as leaving something, as the function may be made at any time. */
function effectWithCalls(name: string, described: ReadonlyMap<string, Described>): FunctionEffect {
  let worst: FunctionEffect = "nothing";
  const reached = new Set([name]);
  for (const each of reached) {
    const { effect = "leaves", calls = [] } = described.get(each) ?? {};
    worst = worseOf(worst, effect);
    for (const called of calls) reached.add(called);
  }
  return worst;
}
