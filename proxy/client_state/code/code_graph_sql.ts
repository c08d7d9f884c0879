/** Queries the code that is attached to relations, and how one relation leads to another. */
import { catalogOid } from "../../cache/catalog_names.ts";
import { isPermanentRule, isUserFunction, nameKeySql } from "./source_patterns.ts";
import { mayHaveStatefulCall } from "./stored_trees.ts";

/** An SQL expression: the `CodeNode` for this kind of access to a relation. */
const relationNode = (access: string, oid: string): string =>
  `(SELECT ${access} || ':' || ${nameKeySql("relname")} FROM pg_catalog.pg_class WHERE oid = ${oid} AND relkind <> 'm')`;
const writeOf = (oid: string): string => relationNode("'write'", oid);

/** Each object with code: its address in pg_depend, the node that runs it, and its parse trees. */
const objects = `
  SELECT tableoid, oid, ${relationNode("CASE ev_type WHEN '1' THEN 'read' ELSE 'write' END", "ev_class")}, ev_class, ev_action, ev_qual
    FROM pg_catalog.pg_rewrite WHERE ${isPermanentRule}
  UNION ALL SELECT tableoid, oid, ${relationNode("CASE WHEN polcmd IN ('a', 'd') THEN 'write' ELSE 'read' END", "polrelid")}, polrelid, polqual, polwithcheck
    FROM pg_catalog.pg_policy
  UNION ALL SELECT tableoid, oid, ${writeOf("tgrelid")}, tgrelid, tgqual, NULL FROM pg_catalog.pg_trigger WHERE tgfoid >= 16384 OR tgqual IS NOT NULL
  UNION ALL SELECT tableoid, oid, ${writeOf("adrelid")}, adrelid, adbin, NULL FROM pg_catalog.pg_attrdef
  UNION ALL SELECT tableoid, oid, CASE conrelid WHEN 0 THEN 'domains' ELSE ${writeOf("conrelid")} END, conrelid, conbin, NULL
    FROM pg_catalog.pg_constraint WHERE contype = 'c' AND oid >= 16384
  UNION ALL SELECT tableoid, oid, 'domains', 0, typdefaultbin, NULL FROM pg_catalog.pg_type WHERE typtype = 'd' AND oid >= 16384
  UNION ALL SELECT tableoid, oid, 'unnamed', 0, NULL, NULL FROM pg_catalog.pg_operator WHERE oid >= 16384
  UNION ALL SELECT tableoid, oid, 'unnamed', 0, NULL, NULL FROM pg_catalog.pg_cast WHERE oid >= 16384
  UNION ALL SELECT ${catalogOid("pg_proc")}, aggfnoid::pg_catalog.oid, 'unnamed', 0, NULL, NULL FROM pg_catalog.pg_aggregate WHERE aggfnoid::pg_catalog.oid >= 16384`;

const isTriggerOnUserTable = `catalog = ${catalogOid("pg_trigger")} AND NOT EXISTS (SELECT FROM pg_catalog.pg_depend
  WHERE classid = ${catalogOid("pg_class")} AND objid = relation AND deptype = 'e')`;

/** The WITH clause for `codeGraphFields`. OFFSET forces index lookups, as catalog statistics are often stale. */
export const codeGraphTables = `WITH objects (catalog, id, node, relation, first, second) AS (${objects}),
  uses AS (SELECT catalog, node, relation, used.* FROM objects, LATERAL (
    SELECT DISTINCT refclassid, refobjid FROM pg_catalog.pg_depend WHERE classid = catalog AND objid = id AND deptype = 'n' OFFSET 0) AS used
    WHERE node IS NOT NULL AND refobjid >= 16384),
  calls AS (SELECT node, called.* FROM uses, LATERAL (
    SELECT 'function:' || oid AS target, ${nameKeySql("proname")} AS name, ${isUserFunction} OR ${isTriggerOnUserTable} AS is_user
    FROM pg_catalog.pg_proc AS function WHERE oid = refobjid OFFSET 0) AS called
    WHERE refclassid = ${catalogOid("pg_proc")} AND (is_user OR node <> 'unnamed'))`;

const usesRelation = `refclassid = ${catalogOid("pg_class")} AND refobjid <> relation`;

const dependencies = `SELECT node, target FROM calls WHERE is_user
  UNION SELECT node, 'unnamed' FROM uses WHERE refclassid = ${catalogOid("pg_operator")}
  UNION SELECT node, 'domains' FROM uses WHERE refclassid = ${catalogOid("pg_type")}
  UNION SELECT node, ${relationNode("'read'", "refobjid")} FROM uses
    WHERE ${usesRelation} AND catalog IN (${catalogOid("pg_rewrite")}, ${catalogOid("pg_policy")})
  UNION SELECT ${writeOf("relation")}, ${writeOf("refobjid")} FROM uses WHERE ${usesRelation} AND catalog = ${catalogOid("pg_rewrite")}
  UNION SELECT ${writeOf("inhparent")}, ${writeOf("inhrelid")} FROM pg_catalog.pg_inherits
  UNION SELECT ${writeOf("confrelid")}, ${writeOf("conrelid")} FROM pg_catalog.pg_constraint
    WHERE confdeltype IN ('c', 'n', 'd') OR confupdtype IN ('c', 'n', 'd')`;

/** `concat` makes the server decompress each tree only once. */
const trees = `SELECT node, pg_catalog.regexp_replace(tree, '[^ -~]', '?', 'g')
  FROM (SELECT node, pg_catalog.concat(first, second) AS tree FROM objects OFFSET 0) AS trees WHERE ${mayHaveStatefulCall("tree")}`;

const pairs = (query: string): string =>
  `ARRAY(SELECT pg_catalog.json_build_array(a, b) FROM (${query} OFFSET 0) AS pairs (a, b) WHERE a IS NOT NULL AND b IS NOT NULL)`;

/** Arguments for json_build_object(). */
export const codeGraphFields = `'dependencies', ${pairs(dependencies)},
  'extensionCalls', ${pairs("SELECT DISTINCT node, target FROM calls WHERE NOT is_user")},
  'functions', ARRAY(SELECT DISTINCT name FROM calls),
  'trees', ${pairs(trees)}`;
