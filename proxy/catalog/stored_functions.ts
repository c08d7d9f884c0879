/** Loads and analyzes the user-defined functions of a database, including those of extensions. */
import type { Access, Reference } from "../../core/sql/analysis/code/references.ts";
import { memoryState } from "../../core/sql/analysis/code/untracked_state.ts";
import { analyzeCode, type CodeAnalysis } from "../../core/sql/analysis/code_analysis.ts";
import { inHex } from "../../core/sql/syntax/any_encoding.ts";
import { wordSet } from "../../core/sql/syntax/code_tokens.ts";
import {
  extensionOf,
  FIRST_USER_OID,
  isPermanentSchema,
  isUserObject,
  nameOfObject,
} from "./catalog_filters.ts";
import { type CatalogRead, PAUSE, queryJson } from "./catalog_read.ts";
import { ddlReference } from "./code_nodes.ts";
import { type CodeProperties, type OwnEffect, propertiesOf } from "./code_properties.ts";
import { keepsMemoryState } from "./memory_state.ts";
import { type Trust, trustOf, type Volatility } from "./trusted_functions.ts";

/** What pg_proc has about a function, besides its code. */
type Declaration = {
  readonly oid: number;
  readonly namespace: number;
  readonly name: string;
  /** With its schema, for messages. */
  readonly label: string;
  readonly extension: string | null;
  readonly language: string;
  readonly volatility: Volatility;
  readonly isTrigger: boolean;
  readonly isEventTrigger: boolean;
  readonly isAggregate: boolean;
  readonly returnsVoid: boolean;
  readonly isSecurityDefiner: boolean;
  /** The settings in its SET clauses. */
  readonly setClauses: readonly string[];
  /** Whether it takes or returns a cursor. */
  readonly usesCursor: boolean;
  /** Whether it takes a row, and so can be called like a column: `t.f`. */
  readonly takesRow: boolean;
  /** Whether the type of that row is polymorphic or built in, and so has no `TypeUse`. */
  readonly takesAnyRow: boolean;
  /** Whether a parameter has a default that is not a constant. */
  readonly hasComputedDefault: boolean;
};

export type StoredFunction = CodeProperties &
  Declaration & {
    readonly isCompiled: boolean;
    /** Empty for compiled code, and for an SQL-standard body that uses a table or cannot be deparsed. */
    readonly source: string;
    /** The analysis of the source. Empty for a trusted function. */
    readonly code: CodeAnalysis;
    /** The words of the source in lowercase, also in strings. One after a dot is listed with and without it. */
    readonly words: readonly string[];
    readonly trust: Trust | undefined;
    /** Whether it is IMMUTABLE and the planner can replace a call with its result. */
    readonly isFoldable: boolean;
    /** Whether the planner may inline or fold it although not every role may execute it. */
    readonly isRestricted: boolean;
    readonly createsTrigger: boolean;
    /** Whether it may reach operators, casts and domains. */
    readonly runsSql: boolean;
    readonly definesObject: boolean;
    readonly references: readonly Reference[];
    readonly computedAccesses: readonly Access[];
  };

/** By OID and xmin, so that a later scan loads only the changed ones. */
export type StoredFunctions = ReadonlyMap<string, StoredFunction>;

/** An SQL expression: the keys of `StoredFunctions`. */
export const functionKeysSql = `ARRAY(SELECT concat(oid, ':', pg_proc.xmin) FROM pg_proc
  WHERE ${isUserObject} AND ${isPermanentSchema("pronamespace")})`;

const BATCH_SIZE = 200;
/** The analysis yields to the event loop after this time. */
const TIME_SLICE_MS = 4;

type FunctionJson = Declaration & {
  readonly key: string;
  readonly isPublic: boolean;
  /** Whether its search_path begins with pg_temp. */
  readonly createsInTemp: boolean;
  /** Whether the encoding of the source is not UTF-8. */
  readonly needsConversion: boolean;
  /** In hex. */
  readonly parameters: string | null;
  readonly source: string | null;
  readonly definition: string | null;
};

const REFCURSOR = "'refcursor'::regtype";
/** record, "any", anyelement, anynonarray, anycompatible and anycompatiblenonarray. */
const ROW_TYPES = "2249, 2276, 2283, 2776, 5077, 5079";

/** pg_get_functiondef() would wait for the locks on the body's tables. */
const hasTableFreeBody = `prosrc = '' AND provolatile <> 'v' AND NOT EXISTS (SELECT FROM pg_depend
  WHERE classid = p.tableoid AND objid = p.oid AND refclassid = 'pg_class'::regclass)`;

const definitionSql = `CASE WHEN ${hasTableFreeBody} THEN ${inHex("pg_get_functiondef(p.oid)")} END`;

/** A built-in function can be declared again as IMMUTABLE. Those that identify a tenant get an SQL body. */
const sourceSql = `CASE WHEN lanname NOT IN ('internal', 'c') THEN prosrc
  WHEN prosrc ~ '^show_config_by_name' THEN 'SELECT current_setting($1)'
  WHEN prosrc IN ('current_user', 'session_user') THEN concat('SELECT ', prosrc) END`;

const functionsSql = (
  oids: readonly string[],
  canDeparse: boolean,
): string => `SELECT to_json(ARRAY(SELECT json_build_object(
    'key', concat(p.oid, ':', p.xmin), 'oid', p.oid::int8, 'namespace', pronamespace::int8, 'name', proname,
    'label', concat(pronamespace::regnamespace, '.', quote_ident(proname)),
    'extension', ${extensionOf("pg_proc", "p.oid")}, 'language', lanname, 'volatility', provolatile,
    'isTrigger', prorettype = 'trigger'::regtype, 'isAggregate', prosrc = 'aggregate_dummy',
    'isEventTrigger', prorettype = 'event_trigger'::regtype, 'needsConversion', getdatabaseencoding() <> 'UTF8',
    'returnsVoid', prorettype = 'void'::regtype,
    'isPublic', has_function_privilege('public', p.oid, 'EXECUTE'), 'isSecurityDefiner', prosecdef,
    'setClauses', ARRAY(SELECT lower(split_part(clause, '=', 1)) FROM unnest(proconfig) AS clause),
    'createsInTemp', concat(proconfig) ~ 'search_path=[^[:alnum:]_]*pg_temp',
    'usesCursor', ${REFCURSOR} = ANY (prorettype || coalesce(proallargtypes, proargtypes::oid[])),
    'takesRow', EXISTS (SELECT FROM pg_type WHERE oid = proargtypes[0] AND (typtype = 'c' OR oid IN (${ROW_TYPES}))),
    'takesAnyRow', (proargtypes[0] < ${FIRST_USER_OID}) IS TRUE,
    'hasComputedDefault', concat(proargdefaults) ~ '[{](?!CONST )',
    'parameters', CASE WHEN lanname = 'plpgsql' THEN ${inHex("pg_get_function_identity_arguments(p.oid)")} END,
    'source', ${inHex(sourceSql)},
    'definition', ${canDeparse ? definitionSql : "NULL"})
  FROM pg_proc AS p, LATERAL (SELECT ${nameOfObject("pg_language", "prolang")} OFFSET 0) AS l (lanname)
  WHERE p.oid = ANY ('{${oids.join(",")}}'::oid[])))`;

const oidOf = (key: string): string => key.slice(0, key.indexOf(":"));

export function* readFunctions(
  {
    functionKeys,
    canDeparse,
  }: { readonly functionKeys: readonly string[]; readonly canDeparse: boolean },
  previous: StoredFunctions,
): CatalogRead<StoredFunctions> {
  const functions = new Map<string, StoredFunction>();
  const missing: string[] = [];
  for (const key of functionKeys) {
    const known = previous.get(key);
    if (known === undefined) missing.push(oidOf(key));
    else functions.set(key, known);
  }
  // With a schema per tenant, many functions have the same source.
  const sources = new Map<string, Source>();
  for (let from = 0; from < missing.length; from += BATCH_SIZE) {
    const batch = missing.slice(from, from + BATCH_SIZE);
    const rows = yield* queryJson<readonly FunctionJson[]>(functionsSql(batch, canDeparse));
    let yieldAt = performance.now() + TIME_SLICE_MS;
    for (const json of rows) {
      const text = `${json.parameters} ${json.source} ${json.definition}`;
      const source = sources.get(text) ?? sourceOf(json);
      sources.set(text, source);
      functions.set(json.key, functionOf(json, source));
      if (performance.now() < yieldAt) continue;
      yield PAUSE;
      yieldAt = performance.now() + TIME_SLICE_MS;
    }
  }
  return functions;
}

const decode = (hex: string | null): string => Buffer.from(hex ?? "", "hex").toString();

type Source = Pick<StoredFunction, "source" | "code" | "words">;

const noCode = { code: analyzeCode(""), words: [] };

/** An SQL-standard body is analyzed as a parse tree, in `AttachedCode`. */
function sourceOf({ source: hex, definition, parameters }: FunctionJson): Source {
  const [, returned, block] =
    /\n(?:RETURN (.*)|BEGIN ATOMIC\n(.*)\nEND)\s*$/s.exec(decode(definition)) ?? [];
  const source = decode(hex);
  return {
    source: block ?? (returned === undefined ? source : `SELECT ${returned}`),
    code: analyzeCode(source, decode(parameters)),
    words: wordsOf(source),
  };
}

function wordsOf(source: string): readonly string[] {
  const words = new Set(
    source
      .toLowerCase()
      .replaceAll('."', ".")
      .match(/\.?[a-z_][\w$]*/g),
  );
  for (const word of words) if (word.startsWith(".")) words.add(word.slice(1));
  return [...words];
}

const temporaryObject: OwnEffect = {
  reason: "session_object",
  needsFullInspection: false,
  isVisible: false,
};

const memoryEffect: OwnEffect = {
  reason: "session_object",
  needsFullInspection: true,
  isVisible: true,
};

function functionOf(json: FunctionJson, analyzed: Source): StoredFunction {
  const { key, isPublic, createsInTemp, needsConversion, parameters, definition, ...declaration } =
    json;
  const { language, extension } = json;
  const isCompiled = language === "c" || (language === "internal" && analyzed.source === "");
  const isSql = !isCompiled && ["sql", "plpgsql", "internal"].includes(language);
  const { trust, volatility } = trustOf({ ...json, isCompiled });
  const { code, words } = trust ? noCode : analyzed;
  // By name alone, the calls of an extension's IMMUTABLE function would reach overloads that it never uses.
  const isFollowed = ({ access }: Reference) =>
    access !== "call" || !extension || volatility !== "i";
  const isInlinable = language === "sql" && !json.isSecurityDefiner && json.setClauses.length === 0;
  const properties = propertiesOf(code);
  const hasMemoryState = !isSql && keepsMemoryState(json, analyzed.source);
  const ofDdl = createsInTemp && code.runsDdl ? temporaryObject : undefined;
  const effect =
    isSql || trust
      ? (properties.effect ?? ofDdl)
      : opaqueEffect(json, isCompiled, properties.effect);
  return {
    ...properties,
    ...declaration,
    ...{ isCompiled, source: analyzed.source, code, words, effect, trust, volatility },
    ...(hasMemoryState && {
      effect: memoryEffect,
      untrackedState: [...properties.untrackedState, memoryState],
    }),
    isFoldable: volatility === "i" && !json.isTrigger && !isCompiled,
    isRestricted: !isPublic && (volatility === "i" || isInlinable),
    createsTrigger: code.createsTrigger,
    runsSql: json.isAggregate || effect !== undefined || !(isCompiled || trust),
    definesObject: code.definesObject,
    references: referencesOf(code, needsConversion).filter(isFollowed),
    computedAccesses: [...code.computedAccesses],
  };
}

/** Event triggers fire on these commands. SELECT INTO is an assignment in PL/pgSQL. */
const ddlCommands = wordSet(
  "create alter drop comment grant revoke security import refresh reindex",
);

/** Bytes in another encoding may be valid UTF-8 by chance. The result fails `isComparableName`. */
const inexactName = (name: string): string => name.replace(/[^ -~]/g, "\ufffd");

export function referencesOf(code: CodeAnalysis, needsConversion = false): readonly Reference[] {
  const references = [...code.references.values()];
  if (!code.commands.isDisjointFrom(ddlCommands)) references.push(ddlReference);
  if (!needsConversion) return references;
  return references.map(({ access, schema, name }) => ({
    access,
    schema: schema && inexactName(schema),
    name: inexactName(name),
  }));
}

function opaqueEffect(
  { volatility, isTrigger, isAggregate }: FunctionJson,
  isCompiled: boolean,
  inSource: OwnEffect | undefined,
): OwnEffect | undefined {
  const isStateless = volatility !== "v" || isTrigger || isAggregate;
  if (isCompiled && isStateless) return undefined;
  const isVisible = inSource?.isVisible === true;
  // A probe does not read the settings of libraries, such as the one that set_limit() changes.
  return { reason: "opaque_code", needsFullInspection: true, isVisible };
}
