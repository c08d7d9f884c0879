/**
 * Reads what a server process caches about a database and DISCARD PLANS does not reset: the variable
 * types of PL/pgSQL functions, and the libraries of extensions.
 *
 * Logins need this, also where no model is loaded, so it is read apart from the model. Without the
 * checksum for plans, its cost does not depend on the number of tables.
 */
import { type DeclaredType, declaredTypesOf } from "../../core/sql/analysis/code/declared_types.ts";
import { inHex } from "../../core/sql/syntax/any_encoding.ts";
import { positionOf } from "./catalog_dialect.ts";
import {
  checksumOf,
  FIRST_USER_OID,
  isInNoExtension,
  isPermanentSchema,
  isUserObject,
  rowsOf,
} from "./catalog_filters.ts";
import { type CatalogRead, PAUSE, queryJson } from "./catalog_read.ts";
import {
  type Checksum,
  isPlpgsql,
  type PlanChecksum,
  type PlanJson,
  planChecksumOf,
  planChecksumSql,
} from "./plan_checksum.ts";
import { currentSnapshot, type WithSnapshot } from "./snapshot_cache.ts";

/** Functions with the same name and source, as with a schema per tenant. */
export type FunctionGroup = {
  /** The functions' schemas. A trigger function is compiled per table, so it has those of its tables. */
  readonly schemas: readonly string[];
  readonly oids: readonly number[];
  /** With its schema, for messages. */
  readonly label: string;
  readonly setsSearchPath: boolean;
  /** The `Position` of the oldest. */
  readonly position: Position;
};

/** Orders catalog changes: a transaction ID and a command ID. */
export type Position = readonly [transaction: number, command: number];

/** An object that a declared name may refer to. */
export type Candidate = {
  readonly schema: string;
  /** Changes if compiled variables become invalid. */
  readonly identity: string;
  /** Equal if variables behave alike. Unlike `identity`, it ignores the OID of a row type. */
  readonly structure: string;
  readonly position: Position;
};

type Declaration = { readonly type: DeclaredType; readonly users: FunctionGroup[] };

/** What the source of the functions names. */
type Declarations = {
  readonly checksum: string;
  /** By a key that is the same in every read. */
  readonly types: ReadonlyMap<string, Declaration>;
  readonly hasFunctions: boolean;
};

export type CompiledDependencies = WithSnapshot & {
  readonly declarations: Declarations;
  /** Has the keys of `declarations.types` that name a user-defined object. */
  readonly candidates: ReadonlyMap<string, readonly Candidate[]>;
  /** The OID and version of each. */
  readonly extensions: readonly string[];
  /** The OIDs of the user-defined collations, which variables may have. */
  readonly collations: readonly string[];
  /** Undefined if it was not read. */
  readonly plans: PlanChecksum | undefined;
  /** The number of catalog rows that a read visits, except for `plans`. */
  readonly size: number;
};

const SOURCES_PER_PAUSE = 50;

const isUserTrigger = `tgfoid >= ${FIRST_USER_OID}
  AND (SELECT relpersistence FROM pg_class WHERE oid = tgrelid) <> 't'`;
const schemaOf = (oid: string): string => `(SELECT nspname FROM pg_namespace WHERE oid = ${oid})`;

/** Independent of the client encoding and of standard_conforming_strings. */
const jsonValue = (value: unknown): string =>
  `convert_from(decode('${Buffer.from(JSON.stringify(value)).toString("hex")}', 'hex'), getdatabaseencoding())::json`;

// ---------------------------------------------------------------- declarations

/** The functions of an extension change only with its version. Joins are slow with stale statistics. */
const declarationsSql = `SELECT json_build_object(
  'functionGroups', ${rowsOf(
    `${inHex("prosrc")}, array_agg(${schemaOf("pronamespace")}), array_agg(oid::int8),
      min(concat(pronamespace::regnamespace, '.', quote_ident(proname))),
      bool_and(concat(proconfig) ~ '[{,"]search_path='), min(${positionOf("pg_proc")})`,
    `pg_proc WHERE ${isPlpgsql} AND ${isInNoExtension("pg_proc", "pg_proc.oid")} GROUP BY prosrc, proname`,
  )},
  'triggerTables', ${rowsOf(
    `tgfoid::int8, relname, ${schemaOf("relnamespace")}`,
    `pg_trigger, LATERAL (SELECT relname, relnamespace FROM pg_class WHERE oid = tgrelid OFFSET 0) AS c
      WHERE ${isUserTrigger}`,
  )})`;

type DeclarationsJson = {
  readonly functionGroups: readonly (readonly [
    source: string,
    schemas: readonly string[],
    oids: readonly number[],
    label: string,
    setsSearchPath: boolean,
    position: Position,
  ])[];
  readonly triggerTables: readonly (readonly [function: number, table: string, schema: string])[];
};

/** A name in another encoding than UTF-8 cannot be sent back. */
const isDecoded = (name = ""): boolean => !name.includes("\uFFFD");

function* readDeclarations(checksum: string): CatalogRead<Declarations> {
  const { functionGroups, triggerTables } = yield* queryJson<DeclarationsJson>(declarationsSql);
  const types = new Map<string, Declaration>();
  const tablesByFunction = Map.groupBy(triggerTables, ([oid]) => oid);
  const bySource = Map.groupBy(functionGroups, ([source]) => source);
  let count = 0;
  for (const [source, groups] of bySource) {
    const declared = declaredTypesOf(Buffer.from(source, "hex").toString());
    const users = groups.flatMap(([, schemas, oids, label, setsSearchPath, position]) => {
      const tables = oids.flatMap((oid) => tablesByFunction.get(oid) ?? []);
      const byTable = [...Map.groupBy(tables, ([, name]) => name).values()];
      const copies =
        tables.length === 0 ? [schemas] : byTable.map((each) => each.map(([, , schema]) => schema));
      return copies.map((schemas) => ({ schemas, oids, label, setsSearchPath, position }));
    });
    for (const type of declared) {
      const parts = [type.schema, type.name, type.column];
      if (!parts.every(isDecoded)) continue;
      const key = JSON.stringify(parts);
      const declaration = types.get(key) ?? { type, users: [] };
      for (const user of users) declaration.users.push(user);
      types.set(key, declaration);
    }
    if (++count % SOURCES_PER_PAUSE === 0) yield PAUSE;
  }
  return { checksum, types, hasFunctions: bySource.size > 0 };
}

// ---------------------------------------------------------------- what they refer to

const columnType = "concat_ws(' ', atttypid, atttypmod, attcollation)";
const isLiveColumn = "attnum > 0 AND NOT attisdropped";

/** OFFSET forces index lookups, as catalog statistics are often stale. */
const candidatesSql = ({ types }: Declarations): string =>
  rowsOf(
    `index, ${schemaOf("namespace")}, identity, structure, position`,
    `(SELECT index - 1, (each ->> 0)::name, (each ->> 1)::name, (each ->> 2)::name
      FROM json_array_elements(${jsonValue([...types.keys()].map((key) => JSON.parse(key)))})
        WITH ORDINALITY AS list (each, index)) AS names (index, schema, name, field), LATERAL (
      SELECT typnamespace, oid::text, CASE typrelid WHEN 0 THEN oid::text ELSE (
          SELECT md5(string_agg(concat(attname, ' ', ${columnType}), ',' ORDER BY attnum))
          FROM pg_attribute WHERE attrelid = typrelid AND ${isLiveColumn}) END, ${positionOf("pg_type")}
        FROM pg_type WHERE field IS NULL AND typname = name AND oid::int8 >= ${FIRST_USER_OID}
      UNION ALL SELECT relnamespace, type, type, position FROM pg_class AS c, LATERAL (
          SELECT ${columnType} AS type, greatest(${positionOf("pg_attribute")},
            (SELECT ${positionOf("pg_type")} FROM pg_type WHERE oid = reltype)) AS position
          FROM pg_attribute WHERE attrelid = c.oid AND attname = field AND NOT attisdropped OFFSET 0) AS a
        WHERE field IS NOT NULL AND relname = name
      OFFSET 0) AS found (namespace, identity, structure, position)
    WHERE ${isPermanentSchema("namespace")} AND (schema IS NULL OR schema = ${schemaOf("namespace")})`,
  );

function dependenciesSql(declarations: Declarations | undefined, readsPlans: boolean): string {
  const hasTypes = declarations !== undefined && declarations.types.size > 0;
  return `SELECT json_build_object(
    'snapshot', ${currentSnapshot},
    'functionRows', ${checksumOf(`pg_proc WHERE ${isUserObject} AND ${isPermanentSchema("pronamespace")}`)},
    'triggerRows', ${checksumOf(`pg_trigger WHERE ${isUserTrigger}`)},
    'extensions', ARRAY(SELECT concat(oid, ' ', extversion) FROM pg_extension),
    'collations', ARRAY(SELECT oid FROM pg_collation WHERE ${isUserObject} AND ${isPermanentSchema("collnamespace")}),
    'candidates', ${hasTypes ? candidatesSql(declarations) : "'[]'::json"},
    'plans', ${readsPlans ? planChecksumSql : "NULL"})`;
}

type DependenciesJson = Pick<CompiledDependencies, "snapshot" | "extensions" | "collations"> & {
  readonly functionRows: Checksum;
  readonly triggerRows: Checksum;
  readonly plans: PlanJson | null;
  readonly candidates: readonly (readonly [number, string, string, string, Position])[];
};

/** Takes one query unless functions or triggers have changed since `previous`. */
export function* readCompiledDependencies(
  previous: CompiledDependencies | undefined,
  readsPlans: boolean,
): CatalogRead<CompiledDependencies> {
  let declarations = previous?.declarations;
  let json = yield* queryJson<DependenciesJson>(dependenciesSql(declarations, readsPlans));
  const { snapshot } = json;
  const checksum = [json.functionRows, json.triggerRows].join();
  if (declarations?.checksum !== checksum) {
    const hadFunctions = declarations?.hasFunctions === true;
    declarations =
      json.functionRows[0] === 0
        ? { checksum, types: new Map(), hasFunctions: false }
        : yield* readDeclarations(checksum);
    if (declarations.hasFunctions || hadFunctions)
      json = yield* queryJson<DependenciesJson>(dependenciesSql(declarations, readsPlans));
  }
  const keys = [...declarations.types.keys()];
  const candidates = new Map<string, Candidate[]>();
  for (const [index, schema, identity, structure, position] of json.candidates) {
    const key = keys[index] as string;
    const list = candidates.get(key) ?? [];
    list.push({ schema, identity, structure, position });
    candidates.set(key, list);
  }
  const { functionRows, triggerRows, extensions, collations, plans } = json;
  return {
    ...{ snapshot, declarations, candidates, extensions, collations },
    plans: plans === null ? undefined : planChecksumOf(plans, functionRows),
    size: functionRows[0] + triggerRows[0] + keys.length + json.candidates.length,
  };
}
