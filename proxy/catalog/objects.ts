/** Reads the relations of a database, the code that is attached to them, and the built-in functions. */
import type { WriteEvent } from "../../core/sql/analysis/code/references.ts";
import { canReadSequencesSql, mayHaveCachedSequences } from "./cached_sequences.ts";
import {
  FIRST_USER_OID,
  isInNoExtension,
  isPermanentSchema,
  isUserObject,
  rowsOf,
  typeDependencies,
} from "./catalog_filters.ts";
import { type CatalogRead, PAUSE, queryJson } from "./catalog_read.ts";
import type { CodeProperties } from "./code_properties.ts";
import { functionKeysSql } from "./stored_functions.ts";
import {
  analyzeTree,
  calledInTree,
  functionTrees,
  needsAnalysis,
  type TreeTrait,
  traitsOfTree,
} from "./stored_trees.ts";
import type { Volatility } from "./trusted_functions.ts";

export type Oid = number;

/** The values of pg_class.relkind for relations that a statement can read. */
export type RelationKind = "r" | "p" | "v" | "m" | "f" | "S";

export type Relation = {
  readonly oid: Oid;
  readonly schema: string;
  readonly name: string;
  readonly kind: RelationKind;
  readonly isUnlogged: boolean;
  readonly hasRowSecurity: boolean;
  readonly isInExtension: boolean;
};

/**
 * The owner of the first kinds is a relation. A `body` is the SQL-standard body and the parameter
 * defaults of its owner, a function, and an `aggregate` its support functions. The owner of the rest
 * is a user-defined type without which they cannot run, or 0.
 */
export type CodeKind =
  | ("view" | "select_policy" | "update_policy" | "write_policy")
  | ("rule" | "trigger" | "default" | "constraint")
  | ("body" | "aggregate")
  | ("domain" | "operator" | "cast");

/** Code that the server stores as a parse tree or as a reference to a function. */
export type AttachedCode = {
  readonly kind: CodeKind;
  readonly owner: Oid;
  /** The name of an owner that is a type. */
  readonly ownerType: string | undefined;
  /** Empty if it has none. That of an explicit cast is `::`. */
  readonly name: string;
  /** Those on which a trigger fires. Undefined for other code. */
  readonly events: readonly WriteEvent[] | undefined;
  /** Includes those of the operators that it uses. Built-in ones are omitted if only a write runs them. */
  readonly functions: readonly Oid[];
  /** Those that a view, rule, policy or body refers to. */
  readonly relations: readonly Oid[];
  /** The user-defined types that it refers to. */
  readonly types: readonly string[];
  readonly traits: readonly TreeTrait[];
  /** Undefined if the tree has nothing of interest. */
  readonly properties: CodeProperties | undefined;
};

export type BuiltinFunction = {
  readonly oid: Oid;
  readonly name: string;
  readonly volatility: Volatility;
};

export type Builtins = {
  readonly byOid: ReadonlyMap<Oid, BuiltinFunction>;
  readonly byName: ReadonlyMap<string, readonly BuiltinFunction[]>;
};

/** A function's signature, a relation's columns or another type has a user-defined type. */
export type TypeUse =
  | readonly [kind: "function", oid: string, type: string]
  | readonly [kind: "relation" | "type", name: string, type: string];

export type CatalogObjects = {
  readonly schemas: ReadonlyMap<Oid, string>;
  /** Includes the system catalogs and views, but no temporary relations. */
  readonly relations: ReadonlyMap<Oid, Relation>;
  readonly attached: readonly AttachedCode[];
  readonly inheritance: readonly (readonly [parent: Oid, child: Oid])[];
  /** Foreign keys whose action writes the referencing table. */
  readonly cascades: readonly (readonly [referenced: Oid, referencing: Oid])[];
  readonly typeUses: readonly TypeUse[];
  readonly builtins: Builtins;
  /** The keys of `StoredFunctions`. */
  readonly functionKeys: readonly string[];
  /** Whether the user may call pg_get_functiondef(). */
  readonly canDeparse: boolean;
  /** Whether a sequence has CACHE above 1. */
  readonly hasCachedSequences: boolean;
};

/** An array counts as its element type. */
const typeName = (oid: string): string =>
  `(SELECT coalesce((SELECT typname FROM pg_type WHERE oid = t.typelem AND t.typtype = 'b'), typname)
    FROM pg_type AS t WHERE t.oid = ${oid})`;

/**
 * An overload of a built-in operator needs an operand of its user-defined type, unless other values are
 * coerced to that type. Any other operator is recognized by its name.
 */
const operandType = `coalesce((SELECT oid FROM pg_type
  WHERE oid IN (oprleft, oprright) AND ${isUserObject} AND typtype <> 'd'
    AND oid NOT IN (SELECT casttarget FROM pg_cast WHERE castcontext = 'i')
    AND EXISTS (SELECT FROM pg_operator AS o WHERE o.oprname = pg_operator.oprname AND NOT ${isUserObject})
  LIMIT 1), 0)`;

/** Each object with code: its address in pg_depend, `CodeKind`, owner, name, parse trees and function. */
const objects = `
  SELECT tableoid, oid, CASE ev_type WHEN '1' THEN 'view' ELSE 'rule' END, ev_class, rulename,
      concat(ev_action, ev_qual), 0::oid FROM pg_rewrite WHERE ${isUserObject}
  UNION ALL SELECT tableoid, oid, CASE WHEN polcmd IN ('r', '*') THEN 'select_policy'
      WHEN polcmd = 'w' THEN 'update_policy' ELSE 'write_policy' END,
      polrelid, polname, concat(polqual, polwithcheck), 0 FROM pg_policy
  UNION ALL SELECT tableoid, oid, 'trigger', tgrelid, tgname, concat(tgqual), tgfoid FROM pg_trigger
    WHERE NOT tgisinternal OR tgfoid >= ${FIRST_USER_OID}
  UNION ALL SELECT tableoid, oid, 'default', adrelid, '', concat(adbin), 0 FROM pg_attrdef
  UNION ALL SELECT tableoid, oid, CASE conrelid WHEN 0 THEN 'domain' ELSE 'constraint' END,
      greatest(conrelid, contypid), conname, concat(conbin), 0
    FROM pg_constraint WHERE contype = 'c' AND ${isUserObject}
  UNION ALL SELECT tableoid, oid, 'domain', oid, typname, concat(typdefaultbin), 0
    FROM pg_type WHERE typtype = 'd' AND ${isUserObject} AND typdefaultbin IS NOT NULL
  UNION ALL SELECT tableoid, oid, CASE prosrc WHEN 'aggregate_dummy' THEN 'aggregate' ELSE 'body' END, oid, proname,
      ${functionTrees("pg_proc")}, 0 FROM pg_proc
    WHERE ${isUserObject} AND ${isPermanentSchema("pronamespace")} AND (prosrc = 'aggregate_dummy' OR
      (prosrc = '' OR proargdefaults IS NOT NULL) AND (provolatile <> 'i' OR ${isInNoExtension("pg_proc", "pg_proc.oid")}))
  UNION ALL SELECT tableoid, 0, 'operator', ${operandType}, oprname, '', oprcode::oid
    FROM pg_operator WHERE ${isUserObject}
  UNION ALL SELECT tableoid, 0, 'cast',
      CASE WHEN castsource >= ${FIRST_USER_OID} THEN castsource WHEN casttarget >= ${FIRST_USER_OID} THEN casttarget ELSE 0 END,
      CASE castcontext WHEN 'e' THEN '::' ELSE '' END, '', castfunc FROM pg_cast WHERE ${isUserObject}`;

const readsRelations = "kind IN ('view', 'rule', 'body') OR kind LIKE '%policy'";
const refersTo = (catalog: string): string => `refclassid = '${catalog}'::regclass`;

/** OFFSET forces index lookups, as catalog statistics are often stale. */
const attached = `(SELECT kind, owner, name, types, relations,
    CASE WHEN kind IN ('domain', 'operator', 'cast') THEN ${typeName("owner")} END AS owner_type,
    CASE kind WHEN 'trigger' THEN (SELECT tgtype FROM pg_trigger WHERE oid = id) END AS trigger_type,
    CASE WHEN ${needsAnalysis("tree")} THEN tree END AS tree, ${traitsOfTree("tree")} AS traits,
    array_remove(function || functions || CASE WHEN ${readsRelations} THEN ${calledInTree("tree")} END, 0::oid) AS functions
  FROM (${objects} OFFSET 0) AS objects (catalog, id, kind, owner, name, tree, function), LATERAL (
    SELECT array_agg(${typeName("refobjid")}) FILTER (WHERE ${refersTo("pg_type")} AND refobjid >= ${FIRST_USER_OID}) AS types,
      array_agg(refobjid) FILTER (WHERE ${refersTo("pg_class")} AND (${readsRelations})) AS relations,
      array_agg(CASE WHEN ${refersTo("pg_proc")} THEN refobjid
        ELSE (SELECT oprcode::oid FROM pg_operator WHERE oid = refobjid) END)
        FILTER (WHERE ${refersTo("pg_proc")} OR ${refersTo("pg_operator")}) AS functions
    FROM pg_depend WHERE classid = catalog AND objid = id AND deptype = 'n') AS used OFFSET 0) AS attached
  WHERE kind = 'rule' OR functions <> '{}' OR relations IS NOT NULL OR types IS NOT NULL OR tree IS NOT NULL OR traits <> '{}'`;

const typeUsesSql = `(SELECT DISTINCT
    CASE classid WHEN 'pg_proc'::regclass THEN 'function' WHEN 'pg_type'::regclass THEN 'type' ELSE 'relation' END AS kind,
    CASE classid WHEN 'pg_proc'::regclass THEN objid::text
      WHEN 'pg_type'::regclass THEN (SELECT typname::text FROM pg_type WHERE oid = objid)
      ELSE (SELECT relname::text FROM pg_class WHERE oid = objid) END AS used_by, ${typeName("refobjid")} AS type
  FROM ${typeDependencies("pg_proc", "pg_type", "pg_class")} OFFSET 0) AS type_uses WHERE used_by IS NOT NULL AND type IS NOT NULL`;

/** JSON has OIDs as strings unless they are cast. */
const objectsSql = `SELECT json_build_object(
  'schemas', ${rowsOf("oid::int8, nspname", "pg_namespace")},
  'relations', ${rowsOf(
    "oid::int8, relnamespace::int8, relname, relkind, relpersistence = 'u', relrowsecurity",
    "pg_class WHERE relkind IN ('r', 'p', 'v', 'm', 'f', 'S') AND relpersistence <> 't'",
  )},
  'extensionRelations', ARRAY(SELECT objid::int8 FROM pg_depend
    WHERE refclassid = 'pg_extension'::regclass AND classid = 'pg_class'::regclass AND deptype = 'e'),
  'attached', ${rowsOf("kind, owner::int8, name, functions::int8[], relations::int8[], types, tree, traits, owner_type, trigger_type", attached)},
  'inheritance', ${rowsOf("inhparent::int8, inhrelid::int8", "pg_inherits")},
  'cascades', ${rowsOf(
    "confrelid::int8, conrelid::int8",
    "pg_constraint WHERE confdeltype IN ('c', 'n', 'd') OR confupdtype IN ('c', 'n', 'd')",
  )},
  'typeUses', ${rowsOf("kind, used_by, type", typeUsesSql)},
  'functionKeys', ${functionKeysSql},
  'canDeparse', has_function_privilege('pg_get_functiondef(oid)', 'EXECUTE'),
  'canReadSequences', ${canReadSequencesSql},
  'builtins', (SELECT string_agg(concat(oid, ':', provolatile, ':', proname), ' ') FROM pg_proc WHERE NOT ${isUserObject}))`;

export type ObjectsJson = Pick<
  CatalogObjects,
  "inheritance" | "cascades" | "typeUses" | "functionKeys" | "canDeparse"
> & {
  readonly schemas: readonly (readonly [Oid, string])[];
  readonly relations: readonly (readonly [Oid, Oid, string, RelationKind, boolean, boolean])[];
  readonly extensionRelations: readonly Oid[];
  readonly attached: readonly (readonly [
    kind: CodeKind,
    owner: Oid,
    name: string,
    functions: readonly Oid[],
    relations: readonly Oid[] | null,
    types: readonly (string | null)[] | null,
    tree: string | null,
    traits?: readonly TreeTrait[],
    ownerType?: string | null,
    triggerType?: number | null,
  ])[];
  readonly builtins: string | null;
  readonly canReadSequences: boolean;
};

export function* readObjects(): CatalogRead<CatalogObjects> {
  const json = yield* queryJson<ObjectsJson>(objectsSql);
  const hasCachedSequences = yield* mayHaveCachedSequences(json.canReadSequences);
  yield PAUSE;
  const schemas = new Map(json.schemas);
  const inExtensions = new Set(json.extensionRelations);
  const relations = new Map<Oid, Relation>();
  for (const [oid, namespace, name, kind, isUnlogged, hasRowSecurity] of json.relations) {
    const [schema = "", isInExtension] = [schemas.get(namespace), inExtensions.has(oid)];
    relations.set(oid, { oid, schema, name, kind, isUnlogged, hasRowSecurity, isInExtension });
  }
  const attached = json.attached.map(
    ([
      kind,
      owner,
      name,
      functions,
      used,
      types,
      tree,
      traits = [],
      ownerType,
      triggerType,
    ]): AttachedCode => ({
      ...{ kind, owner, name, traits },
      events: triggerType ? eventsOf(triggerType) : undefined,
      functions: [...new Set(functions)],
      relations: [...new Set(used)].filter((oid) => oid !== owner),
      ownerType: ownerType ?? undefined,
      types: (types ?? []).filter((type) => type !== null),
      properties: tree === null ? undefined : analyzeTree(tree),
    }),
  );
  const { inheritance, cascades, typeUses, functionKeys, canDeparse } = json;
  const builtins = builtinsOf(json.builtins ?? "");
  return {
    schemas,
    relations,
    attached,
    inheritance,
    cascades,
    typeUses,
    builtins,
    functionKeys,
    canDeparse,
    hasCachedSequences,
  };
}

/** In the order of their bits in pg_trigger.tgtype, from the third. */
const triggerEvents = ["insert", "delete", "update", "truncate"] as const;
const eventsOf = (triggerType: number): readonly WriteEvent[] =>
  triggerEvents.filter((_, at) => triggerType & (4 << at));

/** The list has thousands of functions and depends only on the server version, so models share it. */
const builtinLists = new Map<string, Builtins>();

function builtinsOf(list: string): Builtins {
  const known = builtinLists.get(list);
  if (known !== undefined) return known;
  const all = [...list.matchAll(/(\d+):(\w):(\S+)/g)].map(([, oid, volatility, name = ""]) => ({
    oid: Number(oid),
    name,
    volatility: volatility as Volatility,
  }));
  const builtins = {
    byOid: new Map(all.map((each) => [each.oid, each])),
    byName: Map.groupBy(all, ({ name }) => name),
  };
  builtinLists.set(list, builtins);
  return builtins;
}
