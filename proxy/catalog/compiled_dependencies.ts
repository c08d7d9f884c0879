/**
 * Reads what a server process caches about a database and PostgreSQL does not invalidate: the variable
 * types and plans of PL/pgSQL functions, and the libraries of extensions.
 *
 * Logins need this, also where no model is loaded, so it is read apart from the model. Its cost
 * depends on what the functions use, not on the size of the schema.
 */
import { compiledNamesOf, type DeclaredType } from "../../core/sql/analysis/code/declared_types.ts";
import { inHex } from "../../core/sql/syntax/any_encoding.ts";
import {
  FIRST_USER_OID,
  isInNoExtension,
  isPermanentSchema,
  isUserObject,
  rowsOf,
} from "./catalog_filters.ts";
import { type CatalogRead, PAUSE, queryJson } from "./catalog_read.ts";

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
  readonly relations: readonly string[];
  readonly hasFunctions: boolean;
};

export type CompiledDependencies = {
  readonly declarations: Declarations;
  /** Has the keys of `declarations.types` that name a user-defined object. */
  readonly candidates: ReadonlyMap<string, readonly Candidate[]>;
  /** The OID and version of each. */
  readonly extensions: readonly string[];
  /** Changes with what the plans in functions depend on. Undefined if it was not read. */
  readonly planChecksum: string | undefined;
  /** The number of catalog rows that a read visits. */
  readonly size: number;
};

const SOURCES_PER_PAUSE = 50;

const isPlpgsql = `${isUserObject} AND ${isPermanentSchema("pronamespace")}
  AND prolang = (SELECT oid FROM pg_language WHERE lanname = 'plpgsql')`;
const isUserTrigger = `tgfoid >= ${FIRST_USER_OID}
  AND (SELECT relpersistence FROM pg_class WHERE oid = tgrelid) <> 't'`;
const checksumOf = (from: string): string =>
  `(SELECT ARRAY[count(*), sum(xmin::text::int8)] FROM ${from})`;
const positionOf = (row: string): string =>
  `ARRAY[${row}.xmin::text::int8, ${row}.cmin::text::int8]`;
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
  )},
  'rowTypes', ARRAY(SELECT DISTINCT typname FROM pg_type WHERE typtype = 'c' AND oid = ANY (ARRAY(
    SELECT unnest(prorettype || proargtypes::oid[]) FROM pg_proc WHERE ${isUserObject}))))`;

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
  /** Those that functions take or return. */
  readonly rowTypes: readonly string[];
};

/** A name in another encoding than UTF-8 cannot be sent back. */
const isDecoded = (name = ""): boolean => !name.includes("\uFFFD");

function* readDeclarations(checksum: string): CatalogRead<Declarations> {
  const { functionGroups, triggerTables, rowTypes } =
    yield* queryJson<DeclarationsJson>(declarationsSql);
  const types = new Map<string, Declaration>();
  const relations = new Set(rowTypes);
  const tablesByFunction = Map.groupBy(triggerTables, ([oid]) => oid);
  const bySource = Map.groupBy(functionGroups, ([source]) => source);
  let count = 0;
  for (const [source, groups] of bySource) {
    const names = compiledNamesOf(Buffer.from(source, "hex").toString());
    const users = groups.flatMap(([, schemas, oids, label, setsSearchPath, position]) => {
      const tables = oids.flatMap((oid) => tablesByFunction.get(oid) ?? []);
      const byTable = [...Map.groupBy(tables, ([, name]) => name).values()];
      const copies =
        tables.length === 0 ? [schemas] : byTable.map((each) => each.map(([, , schema]) => schema));
      return copies.map((schemas) => ({ schemas, oids, label, setsSearchPath, position }));
    });
    for (const name of names.relations) relations.add(name);
    for (const type of names.types) {
      const parts = [type.schema, type.name, type.column];
      if (!parts.every(isDecoded)) continue;
      const key = JSON.stringify(parts);
      const declaration = types.get(key) ?? { type, users: [] };
      for (const user of users) declaration.users.push(user);
      types.set(key, declaration);
      relations.add(type.name);
    }
    if (++count % SOURCES_PER_PAUSE === 0) yield PAUSE;
  }
  const hasFunctions = bySource.size > 0;
  return { checksum, types, relations: [...relations].filter(isDecoded), hasFunctions };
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

/**
 * A plan keeps the types of record fields such as `NEW.id`, and does not notice an object that hides
 * another. The xmin of pg_attribute would also change with GRANT or SET NOT NULL.
 */
const columnsSql = ({ relations }: Declarations): string =>
  `(SELECT ARRAY[count(*), sum(hashtext(concat(id, ' ', attname, ' ', ${columnType})))] FROM (
      SELECT tgrelid FROM pg_trigger WHERE ${isUserTrigger}
      UNION SELECT c.oid FROM json_array_elements_text(${jsonValue(relations)}) AS name, LATERAL (
        SELECT oid FROM pg_class WHERE relname = name::name AND relpersistence <> 't' OFFSET 0) AS c
    ) AS used (id), LATERAL (SELECT attname, atttypid, atttypmod, attcollation FROM pg_attribute
      WHERE attrelid = id AND ${isLiveColumn} OFFSET 0) AS a)`;

function dependenciesSql(declarations: Declarations | undefined, readsPlans: boolean): string {
  const hasTypes = declarations !== undefined && declarations.types.size > 0;
  const hasPlans = readsPlans && declarations?.hasFunctions === true;
  return `SELECT json_build_object(
    'functionRows', ${checksumOf(`pg_proc WHERE ${isUserObject} AND ${isPermanentSchema("pronamespace")}`)},
    'triggerRows', ${checksumOf(`pg_trigger WHERE ${isUserTrigger}`)},
    'extensions', ARRAY(SELECT concat(oid, ' ', extversion) FROM pg_extension),
    'candidates', ${hasTypes ? candidatesSql(declarations) : "'[]'::json"},
    'castRows', ${hasPlans ? checksumOf(`pg_cast WHERE ${isUserObject}`) : "NULL"},
    'columnRows', ${hasPlans ? columnsSql(declarations) : "NULL"})`;
}

type Checksum = readonly [count: number, sum: number | null];

type DependenciesJson = Pick<CompiledDependencies, "extensions"> & {
  readonly functionRows: Checksum;
  readonly triggerRows: Checksum;
  readonly castRows: Checksum | null;
  readonly columnRows: Checksum | null;
  readonly candidates: readonly (readonly [number, string, string, string, Position])[];
};

/** Takes one query unless functions or triggers have changed since `previous`. */
export function* readCompiledDependencies(
  previous: CompiledDependencies | undefined,
  readsPlans: boolean,
): CatalogRead<CompiledDependencies> {
  let declarations = previous?.declarations;
  let json = yield* queryJson<DependenciesJson>(dependenciesSql(declarations, readsPlans));
  const checksum = [json.functionRows, json.triggerRows].join();
  if (declarations?.checksum !== checksum) {
    const hadFunctions = declarations?.hasFunctions === true;
    declarations =
      json.functionRows[0] === 0
        ? { checksum, types: new Map(), relations: [], hasFunctions: false }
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
  const { functionRows, triggerRows, castRows, columnRows, extensions } = json;
  const columnCount = columnRows === null ? 0 : columnRows[0] + declarations.relations.length;
  return {
    ...{ declarations, candidates, extensions },
    planChecksum: columnRows === null ? undefined : [functionRows, castRows, columnRows].join(),
    size: functionRows[0] + triggerRows[0] + keys.length + json.candidates.length + columnCount,
  };
}
