/** Queries the code that is attached to relations, and how one object leads to another. */
import {
  asAscii,
  isInExtension,
  isPermanentSchema,
  isUserObject,
  nameKeySql,
} from "./catalog_filters.ts";
import type { CodeNode, Dependency } from "./code_graph.ts";
import { functionKeysSql } from "./stored_functions.ts";
import { functionTrees, needsAnalysis } from "./stored_trees.ts";

/** The result of `codeGraphSql`. */
export type CodeGraphJson = {
  readonly dependencies: readonly Dependency[];
  /** Calls of an extension's function by a view or an expression. */
  readonly extensionCalls: readonly Dependency[];
  readonly trees: readonly (readonly [node: CodeNode, tree: string, via: string | null])[];
  readonly functionKeys: readonly string[];
  /** By OID. */
  readonly relationNames: Readonly<Record<string, string>> | null;
  /** Separated by spaces. */
  readonly builtinNames: string;
};

/** An SQL expression: the `CodeNode` for this kind of access to a relation; NULL if that runs no code. */
const relationNode = (access: string, oid: string): string =>
  `(SELECT ${access} || ':' || ${nameKeySql("relname")} FROM pg_class
    WHERE oid = ${oid} AND relkind <> 'm' AND relpersistence <> 't')`;
const readOf = (oid: string): string => relationNode("'read'", oid);
const writeOf = (oid: string): string => relationNode("'write'", oid);
const isIn = (column: string, catalog: string): string => `${column} = '${catalog}'::regclass`;

/** Each object with code: its address in pg_depend, the node that runs it, its description and its parse trees. */
const objects = `
  SELECT tableoid, oid, ${relationNode("CASE ev_type WHEN '1' THEN 'read' ELSE 'write' END", "ev_class")}, ev_class,
      CASE ev_type WHEN '1' THEN 'view ' ELSE concat('rule ', rulename, ' on ') END, concat(ev_action, ev_qual)
    FROM pg_rewrite WHERE ${isUserObject}
  UNION ALL SELECT tableoid, oid, ${relationNode("CASE WHEN polcmd IN ('a', 'd') THEN 'write' ELSE 'read' END", "polrelid")}, polrelid,
      concat('policy ', polname, ' on '), concat(polqual, polwithcheck) FROM pg_policy
  UNION ALL SELECT tableoid, oid, ${writeOf("tgrelid")}, tgrelid, concat('trigger ', tgname, ' on '), concat(tgqual)
    FROM pg_trigger WHERE tgfoid >= 16384 OR tgqual IS NOT NULL
  UNION ALL SELECT tableoid, oid, ${writeOf("adrelid")}, adrelid, 'a column default of ', concat(adbin) FROM pg_attrdef
  UNION ALL SELECT tableoid, oid, CASE conrelid WHEN 0 THEN 'domains' ELSE ${writeOf("conrelid")} END, conrelid,
      concat('constraint ', conname, CASE WHEN conrelid <> 0 THEN ' on ' END), concat(conbin)
    FROM pg_constraint WHERE contype = 'c' AND ${isUserObject}
  UNION ALL SELECT tableoid, oid, 'domains', 0, concat('domain ', typname), concat(typdefaultbin)
    FROM pg_type WHERE typtype = 'd' AND ${isUserObject}
  UNION ALL SELECT tableoid, oid, 'function:' || oid, 0, NULL, ${functionTrees("pg_proc")} FROM pg_proc
    WHERE ${isUserObject} AND (prosrc = '' OR proargdefaults IS NOT NULL) AND ${isPermanentSchema("pronamespace")}
      AND NOT (provolatile = 'i' AND ${isInExtension("pg_proc", "pg_proc.oid")})
  UNION ALL SELECT tableoid, oid, 'unnamed', 0, concat('operator ', oprname), '' FROM pg_operator WHERE ${isUserObject}
  UNION ALL SELECT tableoid, oid, 'unnamed', 0, 'a cast', '' FROM pg_cast WHERE ${isUserObject}
  UNION ALL SELECT 'pg_proc'::regclass, aggfnoid::oid, 'unnamed', 0, concat('aggregate ', aggfnoid), ''
    FROM pg_aggregate WHERE aggfnoid::oid >= 16384`;

const via = asAscii("description || concat(NULLIF(relation, 0)::regclass)");

/** Functions, and triggers on the user's own tables, are checked in full even if they call an extension. */
const isCheckedInFull = `NOT ${isInExtension("pg_proc", "refobjid")} OR node LIKE 'function:%'
  OR ${isIn("catalog", "pg_trigger")} AND NOT ${isInExtension("pg_class", "relation")}`;

/** OFFSET forces index lookups, as catalog statistics are often stale. */
const tables = `WITH objects (catalog, id, node, relation, description, tree) AS (${objects}),
  uses AS (SELECT catalog, node, relation, description, used.* FROM objects, LATERAL (
    SELECT DISTINCT refclassid, refobjid FROM pg_depend WHERE classid = catalog AND objid = id AND deptype = 'n' OFFSET 0) AS used
    WHERE node IS NOT NULL AND refobjid >= 16384),
  calls AS (SELECT node, 'function:' || refobjid AS target, ${via} AS via, ${isCheckedInFull} AS is_checked
    FROM uses WHERE ${isIn("refclassid", "pg_proc")} OFFSET 0)`;

const usesRelation = `${isIn("refclassid", "pg_class")} AND refobjid <> relation`;
const mayWrite = `(${isIn("catalog", "pg_rewrite")} OR ${isIn("catalog", "pg_proc")})`;

const dependencies = `SELECT node, target, via FROM calls WHERE is_checked
  UNION SELECT node, 'unnamed', NULL FROM uses WHERE ${isIn("refclassid", "pg_operator")}
  UNION SELECT node, 'domains', NULL FROM uses WHERE ${isIn("refclassid", "pg_type")}
  UNION SELECT node, ${readOf("refobjid")}, NULL FROM uses
    WHERE ${usesRelation} AND (${mayWrite} OR ${isIn("catalog", "pg_policy")})
  UNION SELECT COALESCE(${writeOf("relation")}, CASE relation WHEN 0 THEN node END), ${writeOf("refobjid")}, NULL
    FROM uses WHERE ${usesRelation} AND ${mayWrite}
  UNION SELECT ${writeOf("inhparent")}, ${writeOf("inhrelid")}, NULL FROM pg_inherits
  UNION SELECT ${writeOf("confrelid")}, ${writeOf("conrelid")}, NULL FROM pg_constraint
    WHERE confdeltype IN ('c', 'n', 'd') OR confupdtype IN ('c', 'n', 'd')`;

const triples = (query: string): string =>
  `ARRAY(SELECT json_build_array(a, b, c) FROM (${query} OFFSET 0) AS triples (a, b, c) WHERE a IS NOT NULL AND b IS NOT NULL)`;

export const codeGraphSql = `${tables} SELECT json_build_object(
  'dependencies', ${triples(dependencies)},
  'extensionCalls', ${triples("SELECT node, target, via FROM calls WHERE NOT is_checked AND node <> 'unnamed'")},
  'trees', ${triples(`SELECT node, ${asAscii("tree")}, ${via} FROM objects WHERE ${needsAnalysis("tree")}`)},
  'functionKeys', ${functionKeysSql},
  'relationNames', (SELECT json_object_agg(oid, ${nameKeySql("relname")}) FROM pg_class
    WHERE ${isUserObject} AND relkind IN ('r', 'p', 'v', 'f') AND relpersistence <> 't'),
  'builtinNames', (SELECT string_agg(DISTINCT proname::text, ' ') FROM pg_proc WHERE NOT ${isUserObject}))`;
