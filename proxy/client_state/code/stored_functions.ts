/** Loads and analyzes functions, following their calls by name in any schema. */
import {
  pinningFunctions,
  writingFunctions,
} from "../../../core/sql/analysis/builtin_functions.ts";
import {
  analyzeCode,
  type CodeAnalysis,
  type Likelihood,
} from "../../../core/sql/analysis/code_analysis.ts";
import { inHex } from "../../../core/sql/syntax/any_encoding.ts";
import { literal } from "../settings/session_settings.ts";
import { isUserFunction, nameKey, nameKeySql } from "./source_patterns.ts";

/** All names are `nameKey`s. */
export type StoredFunction = {
  readonly oid: string;
  readonly name: string;
  /** Whether its own code changes session state. */
  readonly changesState: Likelihood;
  /** Whether it may reach operators, casts, domains and the support functions of aggregates. */
  readonly runsSql: boolean;
  readonly calls: readonly string[];
  readonly readTables: readonly string[];
  readonly writtenTables: readonly string[];
};

type Row = readonly (string | undefined)[];
/** Resolves to undefined on failure. */
export type CatalogQuery = (sql: string) => Promise<readonly Row[] | undefined>;

/** Volatile functions in C that only compute a value: those of uuid-ossp and pgcrypto. */
const statelessCFunctions = "^(uuid_generate_v|gen_random_|gen_salt$|pgp_)";

const array = (names: readonly string[]): string =>
  `ARRAY[${names.map(literal).join(", ")}]::pg_catalog.name[]`;

/** Includes parameter defaults. The name in a definition is removed, as it would look like a call. */
const source = `CASE WHEN prosrc = '' THEN pg_catalog.regexp_replace(pg_catalog.pg_get_functiondef(function.oid), '^[^(]*', '')
  ELSE pg_catalog.concat_ws(';', pg_catalog.pg_get_expr(proargdefaults, 0), prosrc) END`;

/** The calls of an extension's IMMUTABLE function are not followed, as in routing. */
const functionsSql = (names: readonly string[]): string => `
  SELECT function.oid, ${nameKeySql("proname")}, CASE
    WHEN function.oid < 16384 THEN CASE WHEN proname = ANY (${array([...writingFunctions, ...pinningFunctions])}) THEN 'opaque' END
    WHEN lanname IN ('sql', 'plpgsql') THEN CASE WHEN provolatile <> 'i' OR ${isUserFunction} THEN 'source' ELSE 'leaf' END
    WHEN prosrc = 'aggregate_dummy' THEN 'leaf'
    WHEN lanname NOT IN ('internal', 'c') THEN 'opaque'
    WHEN provolatile = 'v' AND proname !~ ${literal(statelessCFunctions)}
      AND prorettype <> 'pg_catalog.trigger'::pg_catalog.regtype THEN 'opaque' END,
    CASE WHEN function.oid >= 16384 AND lanname IN ('sql', 'plpgsql') THEN ${inHex(source)} END
  FROM pg_catalog.pg_proc AS function JOIN pg_catalog.pg_language AS language ON language.oid = prolang
  WHERE ${names.includes("") ? nameKeySql("proname") : "proname"} = ANY (${array(names)})`;

/** All overloads of these names, and all functions that they may call. */
export async function readFunctions(
  names: readonly string[],
  query: CatalogQuery,
): Promise<readonly StoredFunction[] | undefined> {
  const functions: StoredFunction[] = [];
  // With a schema per tenant, many functions have the same source.
  const analyses = new Map<string, CodeAnalysis>();
  const seen = new Set(names);
  for (let next = [...seen]; next.length > 0; ) {
    const rows = await query(functionsSql(next));
    if (rows === undefined) return undefined;
    const count = seen.size;
    for (const [oid = "", name = "", kind, hex = ""] of rows) {
      const code = analyses.get(hex) ?? analyzeCode(Buffer.from(hex, "hex").toString());
      analyses.set(hex, code);
      const calls = kind === "source" ? [...code.calls].map(nameKey) : [];
      for (const called of calls) seen.add(called);
      functions.push({
        oid,
        name,
        changesState: kind === "opaque" ? "possible" : changesState(code),
        runsSql: kind !== undefined,
        calls,
        readTables: [...code.readTables].map(nameKey),
        writtenTables: [...code.writtenTables].map(nameKey),
      });
    }
    next = [...seen].slice(count);
  }
  return functions;
}

function changesState(code: CodeAnalysis): Likelihood {
  const effects = [code.sessionSetting, code.parserSetting, code.sessionObject];
  if (effects.includes("likely")) return "likely";
  const isOpaque =
    code.dynamicSql === "fragment" ||
    code.dynamicSql === "statement" ||
    code.readsComputedTable ||
    code.writesComputedTable;
  return isOpaque || effects.includes("possible") ? "possible" : "no";
}
