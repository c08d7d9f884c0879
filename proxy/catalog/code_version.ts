/** The queries that show whether the catalogs have changed since a model was read. They cost much less than a new one. */

import { isCustomName } from "../../core/base/setting_names.ts";
import {
  lacksEnumLabels,
  type MissingPrivileges,
  missingPrivilegesSql,
} from "../../core/reports/isolation/catalog_privileges.ts";
import { pinningFunctions } from "../../core/sql/analysis/builtin_functions.ts";
import { analyzeCode } from "../../core/sql/analysis/code_analysis.ts";
import { inHex } from "../../core/sql/syntax/any_encoding.ts";
import { literal } from "../../core/sql/syntax/quoting.ts";
import { canReadSequencesSql, mayHaveCachedSequences } from "./cached_sequences.ts";
import {
  checksumOf,
  isPermanentRelation,
  isPermanentSchema,
  isUserObject,
  nameKey,
  typeDependencies,
} from "./catalog_filters.ts";
import { type CatalogRead, queryJson } from "./catalog_read.ts";
import { rowChecksumSql } from "./catalog_rows.ts";
import type { CodeNode } from "./code_graph.ts";
import type { DatabaseModel } from "./database_model.ts";
import { mayKeepMemoryState } from "./memory_state.ts";
import { currentSnapshot, type WithSnapshot } from "./snapshot_cache.ts";
import { analyzeTree, functionTrees, mayChangeSession } from "./stored_trees.ts";

type Catalog = {
  readonly name: string;
  /** Needed if `name` is a subquery. */
  readonly alias?: string;
  readonly filter: string;
  /** An SQL expression: the `Owner` that runs a row's code. */
  readonly owner: string;
  /** The columns with parse trees. */
  readonly trees?: string;
};

/** A function, relation or schema, with its current name, or an object whose users the old model does not know. */
type Owner =
  | readonly [kind: "call" | "read" | "write" | "schema", oid: string, name: string]
  | readonly [kind: "unknown"];

const ownerOf = (access: string, oid: string): string =>
  `ARRAY['${access}', ${oid}::text, (SELECT relname FROM pg_class AS c WHERE c.oid = ${oid})]`;

const catalogs: readonly Catalog[] = [
  {
    name: "pg_proc",
    filter: `${isUserObject} AND ${isPermanentSchema("pronamespace")}`,
    owner: `CASE prorettype WHEN 'event_trigger'::regtype THEN ARRAY['unknown'] ELSE ARRAY['call', oid::text, proname] END`,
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
    alias: "type_dependencies",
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
      OR reltype IN (SELECT proargtypes[0] FROM pg_proc WHERE ${isUserObject})
      OR oid IN (SELECT refobjid FROM pg_depend WHERE refclassid = 'pg_class'::regclass
        AND classid IN ('pg_rewrite'::regclass, 'pg_policy'::regclass, 'pg_proc'::regclass)))`,
  owner: "ARRAY['read', oid::text, relname]",
};

const schemas: Catalog = {
  name: "pg_namespace",
  filter: "true",
  owner: "ARRAY['schema', oid::text, nspname]",
};

export type CodeVersion = WithSnapshot & {
  /** Changes with any permanent object that the model needs, or that outdates prepared statements. */
  readonly checksum: string;
  /** The part of `checksum` that is valid while `rowChecksum` is unchanged: all but enum labels. */
  readonly objectChecksum: string;
  readonly rowChecksum: string;
  readonly hasEnums: boolean;
  /** The number of rows of pg_class, which determines the cost of catalog queries. */
  readonly size: number;
  /** Of the user who read it. */
  readonly missing: MissingPrivileges;
};

/** All transactions before this one had ended. In 32 bits, like the xmin of a row. */
export const xminOf = ({ snapshot }: CodeVersion): number | undefined =>
  snapshot === null ? undefined : Number.parseInt(snapshot, 10) % 2 ** 32;

/** Whether the first version is known to be from an older snapshot. Transaction IDs wrap around. */
export function precedes(first: CodeVersion, second: CodeVersion): boolean {
  const [a, b] = [xminOf(first), xminOf(second)];
  return a !== undefined && b !== undefined && ((a - b) | 0) < 0;
}

const checksums = [
  ...catalogs.map(({ name, alias, filter }) => checksumOf(`${name} WHERE ${filter}`, alias)),
  // The xmin of pg_class would also change with each TRUNCATE.
  `(SELECT sum(hashtext(concat(oid, relname, relnamespace, relpersistence, relrowsecurity)))
    FROM pg_class WHERE ${relations.filter})`,
  `(SELECT sum(hashtext(concat(oid, nspname))) FROM pg_namespace WHERE nspname !~ '^pg_(toast_)?temp_')`,
  // PostgreSQL does not parse a prepared statement again when a table hides another.
  `(SELECT sum(oids) FROM (SELECT sum(oid::int8) FROM pg_class WHERE ${isUserObject} AND relpersistence <> 't'
    AND relkind <> ALL ('{i,I,t}') GROUP BY relname HAVING count(*) > 1) AS homonyms (oids))`,
];
const privilegesSql = missingPrivilegesSql("current_user");
const pollFields = `'rowChecksum', ${rowChecksumSql}, 'snapshot', ${currentSnapshot}`;
const pollSql = `SELECT json_build_object(${pollFields})`;
const versionSql = `SELECT json_build_object('checksum', concat(${checksums.join(", ")}),
  'size', (SELECT count(*) FROM pg_class),
  'hasSequences', ${canReadSequencesSql} AND EXISTS (SELECT FROM pg_class WHERE relkind = 'S'),
  'hasEnums', EXISTS (SELECT FROM pg_type WHERE typtype = 'e'), 'missing', ${privilegesSql}, ${pollFields})`;

/** Only prepared statements depend on enum labels. The query is separate, since it needs another privilege. */
const enumsSql = "SELECT json_build_array(count(*), sum(pg_enum.xmin::text::int8)) FROM pg_enum";

type PollJson = Pick<CodeVersion, "rowChecksum" | "snapshot">;
type ObjectVersion = Omit<CodeVersion, "checksum">;
/** `hasSequences` is false if pg_sequence is not readable. */
type VersionJson = Omit<CodeVersion, "objectChecksum"> & { readonly hasSequences: boolean };

function* readObjectVersion(previous: CodeVersion | undefined): CatalogRead<ObjectVersion> {
  if (previous !== undefined) {
    const polled = yield* queryJson<PollJson>(pollSql);
    if (polled.rowChecksum === previous.rowChecksum) return { ...previous, ...polled };
  }
  const { checksum, hasSequences, ...version } = yield* queryJson<VersionJson>(versionSql);
  // ALTER SEQUENCE ... CACHE rewrites the sequence, which updates its row in pg_class.
  const isCached = hasSequences && (yield* mayHaveCachedSequences(true));
  return { ...version, objectChecksum: isCached ? `${checksum} cached` : checksum };
}

/** Costs much less if no catalog row has changed since `previous`, a version of the same server. */
export function* readVersion(previous?: CodeVersion): CatalogRead<CodeVersion> {
  const version = yield* readObjectVersion(previous);
  const readsLabels = version.hasEnums && !lacksEnumLabels(version.missing);
  const labels = readsLabels ? yield* queryJson<number[]>(enumsSql) : [];
  return { ...version, checksum: version.objectChecksum + labels.join() };
}

export const readPrivileges = (): CatalogRead<MissingPrivileges> =>
  queryJson(`SELECT ${privilegesSql}`);

/** What code may do to a session. */
type CodeState = {
  /** The settings that it may set for the session. */
  readonly settings: readonly (string | undefined)[];
  /** Whether it may leave state that no inspection finds, so that only the model shows who has it. */
  readonly hasUntrackedState: boolean;
};

export type CodeChanges = CodeState & {
  /** The nodes with new code; undefined if they are unknown or too many. */
  readonly nodes: readonly CodeNode[] | undefined;
};

const CHANGES_MAX = 2000;
/** Spares the transfer of source that can neither name a custom setting nor create untracked state. */
const isRelevantSource = literal(
  String.raw`set_config|\mset\s+((session|local)\s+)?([^\s=;]+\.|[%']|seed\M)|\m(setseed|load|prepare)\M|${pinningFunctions.join("|")}`,
);

/** Arguments for json_build_object() that yield `CodeJson`. `from` selects the rows of a catalog. */
function codeFields(
  readable: readonly Catalog[],
  isNew: string,
  from: (catalog: Catalog) => string,
): string {
  const trees = readable.flatMap((catalog) =>
    catalog.trees === undefined ? [] : [`SELECT concat(${catalog.trees}) ${from(catalog)}`],
  );
  const sources = readable.some(({ name }) => name === "pg_proc")
    ? `SELECT DISTINCT ${inHex("prosrc")} FROM pg_proc
      WHERE ${isUserObject} AND CASE WHEN ${isNew} THEN prosrc ~* ${isRelevantSource} END`
    : NO_ROWS;
  return `'sources', ARRAY(${sources}),
    'trees', ARRAY(SELECT tree FROM (${trees.join(" UNION ALL ") || NO_ROWS} OFFSET 0) AS trees (tree)
      WHERE ${mayChangeSession("tree")})`;
}

const NO_ROWS = "SELECT ''::text WHERE false";

type CodeJson = { readonly sources: readonly string[]; readonly trees: readonly string[] };

/** `definesSettings`: it assigns a custom setting locally, which leaves it defined. */
function stateOf({ sources, trees }: CodeJson): CodeState & { readonly definesSettings: boolean } {
  const analyses = [
    ...sources.map((hex) => analyzeCode(Buffer.from(hex, "hex").toString())),
    ...trees.map(analyzeTree),
  ];
  return {
    settings: analyses.flatMap(({ sessionSettings }) => [...sessionSettings]),
    hasUntrackedState: analyses.some(({ untrackedState }) => [...untrackedState].length > 0),
    definesSettings: analyses.some(({ changedSettings, sessionSettings }) =>
      [...changedSettings].some(
        (name) => isCustomName(name) && ![...sessionSettings].includes(name),
      ),
    ),
  };
}

/** Analyzes all code in the catalogs that the user may read. */
export function* readPermittedCode({
  objects,
}: MissingPrivileges): CatalogRead<{ readonly ofSources: CodeState; readonly ofTrees: CodeState }> {
  const readable = catalogs.filter(({ name }) => !objects.includes(name));
  const fields = codeFields(readable, "true", ({ name }) => `FROM ${name} WHERE ${isUserObject}`);
  const { sources, trees } = yield* queryJson<CodeJson>(`SELECT json_build_object(${fields})`);
  return { ofSources: stateOf({ sources, trees: [] }), ofTrees: stateOf({ sources: [], trees }) };
}

function changesSql(since: number | undefined): string {
  const isNew = since === undefined ? "true" : `age(xmin) <= age('${since}'::xid)`;
  // CASE spares old rows the filter's subqueries.
  const changed = ({ name, filter }: Catalog) =>
    `FROM ${name} WHERE CASE WHEN ${isNew} THEN ${filter} END`;
  const owners = [...catalogs, relations, schemas].map(
    (catalog) => `SELECT ${catalog.owner} ${changed(catalog)}`,
  );
  const limit = since === undefined ? 0 : CHANGES_MAX;
  return `SELECT json_build_object(
    'changedOwners', ARRAY(SELECT to_json(owner) FROM (${owners.join(" UNION ALL ")} LIMIT ${limit}) AS owners (owner)),
    'hasHiddenState', EXISTS (SELECT FROM pg_proc WHERE ${isUserObject} AND CASE WHEN ${isNew}
      THEN ${mayKeepMemoryState} OR concat(proconfig) ~ '[.][[:alnum:]_]+=' END),
    ${codeFields(catalogs, isNew, changed)})`;
}

type ChangesJson = CodeJson & {
  readonly changedOwners: readonly Owner[];
  /** Whether a function may keep state in memory, or has a SET clause for a custom setting. */
  readonly hasHiddenState: boolean;
};

/** Finds new and altered objects. Dropped ones do not matter, since they only remove code. */
export function* readChanges(
  version: CodeVersion | undefined,
  model: DatabaseModel | undefined,
): CatalogRead<CodeChanges> {
  const since = version && xminOf(version);
  const json = yield* queryJson<ChangesJson>(changesSql(since));
  const { changedOwners } = json;
  const nodes = changedOwners.flatMap((owner): CodeNode[] => {
    if (owner.length === 1) return [];
    const [kind, oid, name] = owner;
    if (kind === "schema") return [];
    if (kind === "call") return [`call:${nameKey(name)}`, `function:${oid}`];
    const before = model?.objects.relations.get(Number(oid))?.name ?? name;
    return [`${kind}:${nameKey(name)}`, `${kind}:${nameKey(before)}`];
  });
  // Renaming a schema changes what qualified names refer to.
  const isKnown = ([kind, oid, name]: Owner) =>
    kind === "schema"
      ? (model?.objects.schemas.get(Number(oid)) ?? name) === name
      : kind !== "unknown";
  const isComplete = changedOwners.length < CHANGES_MAX && changedOwners.every(isKnown);
  const { settings, hasUntrackedState, definesSettings } = stateOf(json);
  return {
    settings,
    hasUntrackedState: hasUntrackedState || definesSettings || json.hasHiddenState,
    nodes: since !== undefined && isComplete ? nodes : undefined,
  };
}
