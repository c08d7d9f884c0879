/** Answers the queries of the model as a server with the given objects would. */
import type { CatalogRead } from "../../../proxy/catalog/catalog_read.ts";
import { DatabaseCatalog } from "../../../proxy/catalog/database_catalog.ts";
import { type DatabaseModel, readModel } from "../../../proxy/catalog/database_model.ts";

/** A name may have a schema; the default is `public`. */
export type Schema = {
  readonly relations?: Record<
    string,
    {
      kind?: string;
      unlogged?: boolean;
      rowSecurity?: boolean;
      /** For a view, or else a policy. */
      reads?: readonly string[];
      calls?: readonly string[];
      triggers?: readonly string[];
    }
  >;
  readonly functions?: Record<string, { source?: string; [field: string]: unknown }>;
  readonly inheritance?: readonly (readonly [string, string])[];
  readonly cascades?: readonly (readonly [string, string])[];
  readonly size?: number;
  /** By default, a transaction is in progress, so each check reads the version. */
  readonly snapshot?: string;
};

const builtins = {
  v: "nextval set_config pg_advisory_lock random pg_sleep",
  s: "now current_setting to_regclass pg_backend_pid",
  i: "count lower abs",
};
const builtinNames = Object.entries(builtins).flatMap(([volatility, names]) =>
  names.split(" ").map((name) => [volatility, name] as const),
);

const noCompiledCode = {
  ...{ functionRows: [0, null], triggerRows: [0, null], plans: null },
  ...{ extensions: [], collations: [], candidates: [] },
};

const hex = (text: string) => Buffer.from(text).toString("hex");
const split = (name: string) => (name.includes(".") ? name.split(".") : ["public", name]);

function jsonOf(sql: string, schema: Schema): unknown {
  const { relations = {}, functions = {}, inheritance = [], cascades = [], size = 400 } = schema;
  const missing = { role: "app", objects: [] };
  const { snapshot = "1:2:1", ...objects } = schema;
  const checksum = JSON.stringify(objects);
  const polled = { rowChecksum: checksum, snapshot };
  if (sql.includes("'checksum'")) return { ...polled, checksum, size, missing };
  if (sql.includes("'rowChecksum'")) return polled;
  if (sql.includes("'objects', array_remove")) return missing;
  if (sql.includes("'changedOwners'")) return { changedOwners: [], sources: [], trees: [] };
  if (sql.includes("'functionRows'")) return { ...noCompiledCode, snapshot };
  const isObjects = sql.includes("'extensionRelations'");
  if (!isObjects && !sql.includes("'hasComputedDefault'")) return undefined;

  const tables = [
    ...new Set([...Object.keys(relations), ...inheritance.flat(), ...cascades.flat()]),
  ];
  const names = Object.keys(functions);
  const schemas = [...new Set([...tables, ...names].map((name) => split(name)[0]))];
  const namespace = (name: string) => schemas.indexOf(split(name)[0]) + 1;
  const tableOid = (name: string) =>
    (name.startsWith("pg_") ? 5000 : 20_000) + tables.indexOf(name);
  const functionOid = (name: string) =>
    name in functions
      ? 30_000 + names.indexOf(name)
      : builtinNames.findIndex(([, each]) => each === name) + 1;
  const keyOf = (name: string) => `${functionOid(name)}:${JSON.stringify(functions[name])}`;
  if (!isObjects)
    return Object.entries(functions).map(([name, { source = "", ...more }]) => ({
      ...{ key: keyOf(name), oid: functionOid(name), namespace: namespace(name) },
      ...{ name: split(name)[1], label: split(name).join("."), extension: null, isPublic: true },
      ...{ language: "plpgsql", volatility: "v", setClauses: [], source: hex(source) },
      ...{ parameters: null, definition: null, ...more },
    }));
  return {
    schemas: schemas.map((name, at) => [at + 1, name]),
    relations: tables.map((name) => {
      const { kind = "r", unlogged = false, rowSecurity = false } = relations[name] ?? {};
      return [tableOid(name), namespace(name), split(name)[1], kind, unlogged, rowSecurity];
    }),
    extensionRelations: [],
    attached: Object.entries(relations).flatMap(
      ([name, { kind, reads = [], calls = [], triggers = [] }]) => [
        [
          kind === "v" ? "view" : "select_policy",
          tableOid(name),
          "p",
          calls.map(functionOid),
          reads.map(tableOid),
          null,
          null,
        ],
        ...triggers.map((each) => [
          "trigger",
          tableOid(name),
          "t",
          [functionOid(each)],
          null,
          null,
          null,
        ]),
      ],
    ),
    inheritance: inheritance.map((pair) => pair.map(tableOid)),
    cascades: cascades.map((pair) => pair.map(tableOid)),
    typeUses: [],
    functionKeys: names.map(keyOf),
    builtins: builtinNames
      .map(([volatility, name], at) => `${at + 1}:${volatility}:${name}`)
      .join(" "),
  };
}

/** Undefined for other queries. */
export function catalogValue(sql: string, schema: Schema = {}): string | undefined {
  if (sql === "SELECT txid_current_snapshot()::text") return schema.snapshot;
  const json = jsonOf(sql, schema);
  return json === undefined ? undefined : Buffer.from(JSON.stringify(json)).toString("base64");
}

export function runOn<Result>(schema: Schema, read: CatalogRead<Result>): Result {
  let step = read.next();
  while (!step.done) step = read.next(catalogValue(step.value ?? "", schema) ?? "");
  return step.value;
}

export const modelOf = (schema: Schema): DatabaseModel => runOn(schema, readModel());

export const newCatalog = (clock = () => 0): DatabaseCatalog => {
  const catalog: DatabaseCatalog = new DatabaseCatalog({
    database: "test",
    clock,
    primary: () => undefined,
    onInvalidated() {},
    onExternalDdl: () => catalog.invalidate(),
  });
  return catalog;
};

/** The arguments for `QueryCache.useModel`. */
export function loaded(schema: Schema, clock = () => 0) {
  const source = newCatalog(clock).sourceOn(0 as never);
  return [runOn(schema, source.read(true)) as DatabaseModel, source] as const;
}
