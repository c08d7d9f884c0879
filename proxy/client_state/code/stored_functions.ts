/** Loads and analyzes the user-defined functions of a database, including those of extensions. */
import { setImmediate } from "node:timers/promises";
import { analyzeCode, type CodeAnalysis } from "../../../core/sql/analysis/code_analysis.ts";
import { inHex } from "../../../core/sql/syntax/any_encoding.ts";
import {
  asAscii,
  type CatalogQuery,
  isInExtension,
  isPermanentSchema,
  isUserObject,
  nameKey,
  nameKeySql,
} from "./catalog_filters.ts";
import { type CodeProperties, type OwnEffect, propertiesOf } from "./code_properties.ts";

/** The names of relations and called functions are `nameKey`s. */
export type StoredFunction = CodeProperties & {
  readonly oid: string;
  readonly name: string;
  /** With its schema, for messages. */
  readonly label: string;
  readonly isInExtension: boolean;
  /** Whether it is IMMUTABLE and the planner can replace a call with its result. */
  readonly isFoldable: boolean;
  /** Whether the planner may inline or fold it although not every role may execute it. */
  readonly isRestricted: boolean;
  readonly isTrigger: boolean;
  readonly createsTrigger: boolean;
  /** Whether it may reach operators, casts, domains and the support functions of aggregates. */
  readonly runsSql: boolean;
  readonly definesObject: boolean;
  /** The settings in its SET clauses. */
  readonly setClauses: readonly string[];
  readonly calls: readonly string[];
  readonly readTables: readonly string[];
  readonly writtenTables: readonly string[];
  readonly readsComputedTable: boolean;
  readonly writesComputedTable: boolean;
};

/** By OID and xmin, so that a later scan loads only the changed ones. */
export type StoredFunctions = ReadonlyMap<string, StoredFunction>;

/** An SQL expression: the keys of `StoredFunctions`. */
export const functionKeysSql = `ARRAY(SELECT concat(oid, ':', xmin) FROM pg_proc
  WHERE ${isUserObject} AND ${isPermanentSchema("pronamespace")})`;

const BATCH_SIZE = 200;
/** The analysis yields to the event loop after this time. */
const TIME_SLICE_MS = 4;

type FunctionJson = {
  readonly key: string;
  readonly name: string;
  readonly label: string;
  readonly language: string;
  readonly volatility: "i" | "s" | "v";
  readonly isTrigger: boolean;
  readonly isAggregate: boolean;
  readonly isPublic: boolean;
  readonly isSecurityDefiner: boolean;
  readonly isInExtension: boolean;
  readonly config: readonly string[];
  /** Whether its search_path begins with pg_temp. */
  readonly createsInTemp: boolean;
  /** In hex. */
  readonly parameters: string | null;
  readonly source: string | null;
};

const functionsSql = (oids: readonly string[]): string => `SELECT json_build_object(
    'key', concat(p.oid, ':', p.xmin), 'name', ${nameKeySql("proname")},
    'label', ${asAscii("concat(pronamespace::regnamespace, '.', quote_ident(proname))")},
    'language', ${asAscii("lanname::text")}, 'volatility', provolatile,
    'isTrigger', prorettype = 'trigger'::regtype, 'isAggregate', prosrc = 'aggregate_dummy',
    'isPublic', has_function_privilege('public', p.oid, 'EXECUTE'), 'isSecurityDefiner', prosecdef,
    'isInExtension', ${isInExtension("pg_proc", "p.oid")},
    'config', ARRAY(SELECT ${asAscii("lower(split_part(clause, '=', 1))")} FROM unnest(proconfig) AS clause),
    'createsInTemp', concat(proconfig) ~ 'search_path=\\W*pg_temp',
    'parameters', CASE WHEN lanname = 'plpgsql' THEN ${inHex("pg_get_function_identity_arguments(p.oid)")} END,
    'source', CASE WHEN lanname NOT IN ('internal', 'c') THEN ${inHex("prosrc")} END)
  FROM pg_proc AS p JOIN pg_language AS l ON l.oid = prolang WHERE p.oid = ANY ('{${oids.join(",")}}'::oid[])`;

const oidOf = (key: string): string => key.slice(0, key.indexOf(":"));

export async function readFunctions(
  query: CatalogQuery,
  keys: readonly string[],
  previous: StoredFunctions,
): Promise<StoredFunctions> {
  const functions = new Map<string, StoredFunction>();
  const missing: string[] = [];
  for (const key of keys) {
    const known = previous.get(key);
    if (known === undefined) missing.push(oidOf(key));
    else functions.set(key, known);
  }
  // With a schema per tenant, many functions have the same source.
  const analyses = new Map<string, CodeAnalysis>();
  for (let from = 0; from < missing.length; from += BATCH_SIZE) {
    const rows = await query(functionsSql(missing.slice(from, from + BATCH_SIZE)));
    let yieldAt = performance.now() + TIME_SLICE_MS;
    for (const [column = ""] of rows) {
      const json = JSON.parse(column) as FunctionJson;
      const { source, parameters } = json;
      const text = `${parameters} ${source}`;
      const code = analyses.get(text) ?? analyzeCode(decode(source), decode(parameters));
      analyses.set(text, code);
      functions.set(json.key, functionOf(json, code));
      if (performance.now() < yieldAt) continue;
      await setImmediate();
      yieldAt = performance.now() + TIME_SLICE_MS;
    }
  }
  return functions;
}

const decode = (hex: string | null): string => Buffer.from(hex ?? "", "hex").toString();

const temporaryObject: OwnEffect = {
  reason: "session_object",
  needsFullInspection: false,
  isVisible: false,
};

function functionOf(json: FunctionJson, code: CodeAnalysis): StoredFunction {
  const { key, name, label, language, volatility, isInExtension } = json;
  const isSql = language === "sql" || language === "plpgsql";
  const isCompiled = language === "c" || language === "internal";
  // The calls of an extension's IMMUTABLE function are not followed, as in routing.
  const followsCalls = !(isInExtension && volatility === "i");
  const isInlinable = language === "sql" && !json.isSecurityDefiner && json.config.length === 0;
  const properties = propertiesOf(code);
  const ofDdl = json.createsInTemp && code.runsDdl ? temporaryObject : undefined;
  const effect = isSql
    ? (properties.effect ?? ofDdl)
    : opaqueEffect(json, isCompiled, properties.effect);
  return {
    ...properties,
    ...{ oid: oidOf(key), name, label, isInExtension, effect },
    isFoldable: volatility === "i" && !json.isTrigger && !isCompiled,
    isRestricted: !json.isPublic && (volatility === "i" || isInlinable),
    isTrigger: json.isTrigger,
    createsTrigger: code.createsTrigger,
    runsSql: !isCompiled || json.isAggregate || effect !== undefined,
    definesObject: code.definesObject,
    setClauses: json.config,
    calls: followsCalls ? [...code.calls].map(nameKey) : [],
    readTables: [...code.readTables].map(nameKey),
    writtenTables: [...code.writtenTables].map(nameKey),
    readsComputedTable: code.readsComputedTable,
    writesComputedTable: code.writesComputedTable,
  };
}

/** Volatile functions in C that only compute a value: those of uuid-ossp and pgcrypto. */
const statelessCFunctions = /^(?:uuid_generate_v|gen_random_|gen_salt$|pgp_)/;

function opaqueEffect(
  { name, volatility, isTrigger, isAggregate }: FunctionJson,
  isCompiled: boolean,
  inSource: OwnEffect | undefined,
): OwnEffect | undefined {
  const isStateless =
    volatility !== "v" || isTrigger || isAggregate || statelessCFunctions.test(name);
  if (isCompiled && isStateless) return undefined;
  const isVisible = inSource?.isVisible === true;
  // A probe does not read the settings of libraries, such as the one that set_limit() changes.
  return { reason: "opaque_code", needsFullInspection: true, isVisible };
}
