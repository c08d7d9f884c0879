/** Two queries that show whether the catalogs have changed since a model was read. Both cost much less than a new one. */
import { pinningFunctions } from "../../core/sql/analysis/builtin_functions.ts";
import { analyzeCode } from "../../core/sql/analysis/code_analysis.ts";
import { inHex } from "../../core/sql/syntax/any_encoding.ts";
import { literal } from "../../core/sql/syntax/quoting.ts";
import {
  isPermanentRelation,
  isPermanentSchema,
  isUserObject,
  nameKey,
  typeDependencies,
} from "./catalog_filters.ts";
import { type CatalogRead, queryJson } from "./catalog_read.ts";
import type { CodeNode } from "./code_graph.ts";
import type { DatabaseModel } from "./database_model.ts";
import { analyzeTree, functionTrees, mayChangeSession } from "./stored_trees.ts";

type Catalog = {
  readonly name: string;
  readonly filter: string;
  /** An SQL expression: the `Owner` that runs a row's code. */
  readonly owner: string;
  /** The columns with parse trees. */
  readonly trees?: string;
};

/** A function or relation, with its current name, or an object whose users the old model does not know. */
type Owner =
  | readonly [kind: "call" | "read" | "write", oid: string, name: string]
  | readonly [kind: "unknown"];

const ownerOf = (access: string, oid: string): string =>
  `ARRAY['${access}', ${oid}::text, (SELECT relname FROM pg_class AS c WHERE c.oid = ${oid})]`;

const catalogs: readonly Catalog[] = [
  {
    name: "pg_proc",
    filter: `${isUserObject} AND ${isPermanentSchema("pronamespace")}`,
    owner: `ARRAY['call', oid::text, proname]`,
    trees: functionTrees("pg_proc"),
  },
  {
    name: "pg_rewrite",
    filter: `${isUserObject} AND ${isPermanentRelation("ev_class")}`,
    owner: ownerOf("read", "ev_class"),
    trees: "ev_action, ev_qual",
  },
  {
    name: "pg_policy",
    filter: isPermanentRelation("polrelid"),
    owner: ownerOf("read", "polrelid"),
    trees: "polqual, polwithcheck",
  },
  { name: "pg_operator", filter: isUserObject, owner: "ARRAY['unknown']" },
  { name: "pg_cast", filter: isUserObject, owner: "ARRAY['unknown']" },
  {
    name: "pg_type",
    filter: `typtype = 'd' AND ${isPermanentSchema("typnamespace")}`,
    owner: "ARRAY['unknown']",
    trees: "typdefaultbin",
  },
  {
    name: typeDependencies("pg_class"),
    filter: isPermanentRelation("objid"),
    owner: `CASE (SELECT relkind FROM pg_class WHERE oid = objid) WHEN 'c' THEN ARRAY['unknown']
      ELSE ${ownerOf("read", "objid")} END`,
  },
  {
    name: "pg_constraint",
    filter: `contype IN ('c', 'f') AND ${isPermanentSchema("connamespace")}`,
    owner: `CASE WHEN contypid <> 0 THEN ARRAY['unknown'] WHEN contype = 'f' THEN ${ownerOf("write", "confrelid")}
      ELSE ${ownerOf("write", "conrelid")} END`,
    trees: "conbin",
  },
  {
    name: "pg_trigger",
    filter: `(NOT tgisinternal OR tgfoid >= 16384) AND ${isPermanentRelation("tgrelid")}`,
    owner: ownerOf("write", "tgrelid"),
    trees: "tgqual",
  },
  {
    name: "pg_attrdef",
    filter: isPermanentRelation("adrelid"),
    owner: ownerOf("write", "adrelid"),
    trees: "adbin",
  },
  {
    name: "pg_inherits",
    filter: isPermanentRelation("inhrelid"),
    owner: ownerOf("write", "inhparent"),
  },
];

/**
 * The model assumes that an unknown name is an ordinary table without code, so applications can
 * create and drop those without a new scan. It needs the names and properties of all others.
 */
const relations: Catalog = {
  name: "pg_class",
  filter: `${isUserObject} AND relpersistence <> 't' AND relkind IN ('r', 'p', 'v', 'm', 'f', 'S')
    AND (relkind <> 'r' OR relpersistence = 'u' OR relhasrules OR relrowsecurity OR relhastriggers
      OR relhassubclass OR relchecks > 0 OR oid IN (SELECT adrelid FROM pg_attrdef)
      OR oid IN (SELECT inhrelid FROM pg_inherits) OR oid IN (SELECT objid FROM ${typeDependencies("pg_class")})
      OR oid IN (SELECT refobjid FROM pg_depend WHERE refclassid = 'pg_class'::regclass
        AND classid IN ('pg_rewrite'::regclass, 'pg_policy'::regclass, 'pg_proc'::regclass)))`,
  owner: "ARRAY['read', oid::text, relname]",
};

export type CodeVersion = {
  /** Changes with any permanent object that the model needs, or that outdates prepared statements. */
  readonly checksum: string;
  /** All transactions before this one had ended. */
  readonly xmin: number;
  /** The number of rows of pg_class, which determines the cost of catalog queries. */
  readonly size: number;
};

/** Whether the first version is known to be from an older snapshot. Transaction IDs wrap around. */
export const precedes = (first: CodeVersion, second: CodeVersion): boolean =>
  ((first.xmin - second.xmin) | 0) < 0;

const checksums = [
  ...catalogs.map(
    ({ name, filter }) =>
      `(SELECT ARRAY[count(*), sum(xmin::text::int8)] FROM ${name} WHERE ${filter})`,
  ),
  // The xmin of pg_class would also change with each TRUNCATE.
  `(SELECT sum(hashtext(concat(oid, relname, relnamespace, relpersistence, relrowsecurity)))
    FROM pg_class WHERE ${relations.filter})`,
  `(SELECT sum(hashtext(concat(oid, nspname))) FROM pg_namespace WHERE nspname !~ '^pg_(toast_)?temp_')`,
  // PostgreSQL does not parse a prepared statement again when a table hides another, or for a new enum label.
  `(SELECT sum(oids) FROM (SELECT sum(oid::int8) FROM pg_class WHERE ${isUserObject} AND relpersistence <> 't'
    AND relkind <> ALL ('{i,I,t}') GROUP BY relname HAVING count(*) > 1) AS homonyms (oids))`,
  "(SELECT ARRAY[count(*), sum(xmin::text::int8)] FROM pg_enum)",
];
const versionSql = `SELECT json_build_object('checksum', concat(${checksums.join(", ")}),
  'xmin', txid_snapshot_xmin(txid_current_snapshot()) % 4294967296, 'size', (SELECT count(*) FROM pg_class))`;

export const readVersion = (): CatalogRead<CodeVersion> => queryJson(versionSql);

export type CodeChanges = {
  /** The nodes with new code; undefined if they are unknown or too many. */
  readonly nodes: readonly CodeNode[] | undefined;
  /** The settings that the changed code may set for the session. */
  readonly settings: readonly (string | undefined)[];
  readonly hasUntrackedState: boolean;
};

const CHANGES_MAX = 2000;
/** Spares the transfer of source that can neither name a custom setting nor create untracked state. */
const isRelevantSource = literal(
  String.raw`set_config|\mset\s+(session\s+)?([^\s=;]+\.|[%']|seed\M)|\m(setseed|load|prepare)\M|${pinningFunctions.join("|")}`,
);

function changesSql(since: CodeVersion | undefined): string {
  const isNew = since === undefined ? "true" : `age(xmin) <= age('${since.xmin}'::xid)`;
  // CASE spares old rows the filter's subqueries.
  const changed = ({ name, filter }: Catalog) =>
    `FROM ${name} WHERE CASE WHEN ${isNew} THEN ${filter} END`;
  const owners = [...catalogs, relations].map(
    (catalog) => `SELECT ${catalog.owner} ${changed(catalog)}`,
  );
  const limit = since === undefined ? 0 : CHANGES_MAX;
  const trees = catalogs.flatMap((catalog) =>
    catalog.trees === undefined ? [] : [`SELECT concat(${catalog.trees}) ${changed(catalog)}`],
  );
  return `SELECT json_build_object(
    'changedOwners', ARRAY(SELECT to_json(owner) FROM (${owners.join(" UNION ALL ")} LIMIT ${limit}) AS owners (owner)),
    'sources', ARRAY(SELECT DISTINCT ${inHex("prosrc")} FROM pg_proc
      WHERE ${isUserObject} AND CASE WHEN ${isNew} THEN prosrc ~* ${isRelevantSource} END),
    'trees', ARRAY(SELECT tree FROM (${trees.join(" UNION ALL ")} OFFSET 0) AS trees (tree)
      WHERE ${mayChangeSession("tree")}))`;
}

type ChangesJson = {
  readonly changedOwners: readonly Owner[];
  readonly sources: readonly string[];
  readonly trees: readonly string[];
};

/** Finds new and altered objects. Dropped ones do not matter, since they only remove code. */
export function* readChanges(
  since: CodeVersion | undefined,
  model: DatabaseModel | undefined,
): CatalogRead<CodeChanges> {
  const { changedOwners, sources, trees } = yield* queryJson<ChangesJson>(changesSql(since));
  const analyses = [
    ...sources.map((hex) => analyzeCode(Buffer.from(hex, "hex").toString())),
    ...trees.map(analyzeTree),
  ];
  const nodes = changedOwners.flatMap((owner): CodeNode[] => {
    if (owner.length === 1) return [];
    const [kind, oid, name] = owner;
    if (kind === "call") return [`call:${nameKey(name)}`, `function:${oid}`];
    const before = model?.objects.relations.get(Number(oid))?.name ?? name;
    return [`${kind}:${nameKey(name)}`, `${kind}:${nameKey(before)}`];
  });
  const isComplete =
    changedOwners.length < CHANGES_MAX && changedOwners.every(([kind]) => kind !== "unknown");
  return {
    nodes: since !== undefined && isComplete ? nodes : undefined,
    settings: analyses.flatMap(({ sessionSettings }) => [...sessionSettings]),
    hasUntrackedState: analyses.some(({ untrackedState }) => [...untrackedState].length > 0),
  };
}
