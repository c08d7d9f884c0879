/**
 * Reads the properties of roles and objects that must be equal on both clusters. A property that the
 * older cluster's version lacks or stores differently is omitted on both, so `major` is that version.
 */

import type { Property } from "../../core/move/facts.ts";
import { literal } from "../../core/sql/syntax/quoting.ts";
import {
  IN_THIS_DATABASE,
  OBJECT_NAME,
  OUTPUT_SETTINGS,
  SET_OUTPUT_FORMAT,
  sha256,
  userObjects,
} from "./catalog.ts";
import type { Session } from "./session.ts";

/** Each argument is an SQL expression. A property with a NULL value is omitted. */
const property = (
  name: string,
  value: string,
  kind: Property["kind"] = "plain",
  roles: readonly string[] = [],
) => `(${name}, (${value})::text, '${kind}', ARRAY[${roles}]::text[])`;

/** `from` provides the values, and `object` is the name of the object. */
const select = (object: string, from: string, ...properties: string[]) =>
  `SELECT ${object}, p.* FROM ${from}, LATERAL (VALUES ${properties}) p`;

/** Passwords and other secrets do not leave the server. */
const digest = (name: string, value: string, roles: readonly string[] = []) =>
  property(name, sha256(value), "digest", roles);

const roleName = (oid: string) => `pg_get_userbyid(NULLIF(${oid}, 0))::text`;
const granteeName = (oid: string) => `COALESCE('role ' || ${roleName(oid)}, 'PUBLIC')`;

/** `setting` is `name=value`. A restore changes the quoting and spacing of a list. */
const setting = (suffix = "''", roles: readonly string[] = []) =>
  digest(
    `'setting ' || lower(split_part(setting, '=', 1)) || ${suffix}`,
    `regexp_replace(substr(setting, strpos(setting, '=') + 1), ' *(,) *|"', '\\1', 'g')`,
    roles,
  );

/** One row per grantee. A restore does not preserve every grantor, and GRANT ALL includes MAINTAIN from 17 on. */
const grants = (acl: string, major: number) => `LATERAL (
    SELECT grantee, string_agg(privilege, ', ' ORDER BY privilege COLLATE "C") FROM (
      SELECT grantee, privilege_type || CASE WHEN bool_or(is_grantable) THEN ' WITH GRANT OPTION' ELSE '' END
      FROM aclexplode(${acl}) WHERE ${major >= 17} OR privilege_type <> 'MAINTAIN'
      GROUP BY grantee, privilege_type) x (grantee, privilege)
    GROUP BY grantee) g (grantee, privileges)`;

const ROLE = "'role ' || r.rolname";
const ROLE_ATTRIBUTES = {
  LOGIN: "rolcanlogin",
  SUPERUSER: "rolsuper",
  INHERIT: "rolinherit",
  CREATEROLE: "rolcreaterole",
  CREATEDB: "rolcreatedb",
  REPLICATION: "rolreplication",
  BYPASSRLS: "rolbypassrls",
  "CONNECTION LIMIT": "rolconnlimit",
  "VALID UNTIL": "NULLIF(rolvaliduntil, 'infinity')",
};

/** Before PostgreSQL 16, a membership has no INHERIT and SET options. */
function membershipsSql(major: number): string {
  const has = (option: string) => `bool_or(COALESCE(to_jsonb(m) ->> '${option}', 'true')::bool)`;
  const [admin, inherit, set] = ["admin_option", "inherit_option", "set_option"].map(has);
  const options =
    major >= 16
      ? `concat_ws(', ', 'granted', CASE WHEN ${admin} THEN 'ADMIN' END,
          CASE WHEN ${inherit} THEN 'INHERIT' END, CASE WHEN ${set} THEN 'SET' END)`
      : `CASE WHEN ${inherit} OR ${set} THEN concat_ws(', ', 'granted', CASE WHEN ${admin} THEN 'ADMIN' END) END`;
  return `(SELECT member, ${roleName("roleid")} AS granted, ${options} AS options
    FROM pg_auth_members m GROUP BY member, roleid) m`;
}

const roleQueries = (major: number) => [
  select(
    ROLE,
    "pg_authid r",
    ...Object.entries(ROLE_ATTRIBUTES).map(([name, value]) => property(literal(name), value)),
    // Each cluster's standbys may have their own password.
    digest("'password'", "CASE WHEN NOT rolreplication THEN rolpassword END"),
  ),
  select(
    ROLE,
    `pg_roles r JOIN ${membershipsSql(major)} ON m.member = r.oid`,
    property("'membership in role ' || granted", "options", "plain", ["granted"]),
  ),
  select(
    ROLE,
    "pg_roles r JOIN pg_db_role_setting ON setrole = r.oid AND setdatabase = 0, unnest(setconfig) setting",
    setting(),
  ),
];

/** Omits what belongs to an extension's table or type, which varies with the extension's version. */
const OBJECTS = `objects AS MATERIALIZED (
    SELECT class, id, ${OBJECT_NAME} AS name FROM ${userObjects({ withTables: true })}
      AND NOT EXISTS (SELECT FROM pg_depend d JOIN pg_depend e ON (e.classid, e.objid) = (d.refclassid, d.refobjid)
        WHERE (d.classid, d.objid) = (class, id) AND d.deptype IN ('a', 'i') AND e.deptype = 'e'))`;

const objectsIn = (catalog: string) =>
  `objects o JOIN ${catalog} c ON (c.tableoid, c.oid) = (o.class, o.id)`;

const DATABASE = "'database ' || current_database()";

const OWNED = `owned (name, owner, acl) AS (
    SELECT ${DATABASE}, datdba, COALESCE(datacl, acldefault('d', datdba)) FROM pg_database WHERE oid = ${IN_THIS_DATABASE}
    UNION ALL SELECT name, nspowner, COALESCE(nspacl, acldefault('n', nspowner)) FROM ${objectsIn("pg_namespace")}
    UNION ALL SELECT name, proowner, COALESCE(proacl, acldefault('f', proowner)) FROM ${objectsIn("pg_proc")}
    UNION ALL SELECT name, typowner, COALESCE(typacl, acldefault('T', typowner)) FROM ${objectsIn("pg_type")}
    UNION ALL SELECT name, relowner, COALESCE(relacl, acldefault(CASE relkind WHEN 'S' THEN 's' ELSE 'r' END::"char", relowner))
      FROM ${objectsIn("pg_class")} WHERE relkind NOT IN ('i', 'I'))`;

const COLUMNS = `${objectsIn("pg_class")} JOIN pg_attribute ON attrelid = c.oid AND NOT attisdropped`;

function accessQueries(major: number): string[] {
  // PostgreSQL 15 changed the owner and the default privileges of this schema.
  const hasSameDefaults = `(${major >= 15} OR name <> 'schema public')`;
  const grantee = roleName("grantee");
  return [
    select(
      "name",
      "owned",
      property(
        "'owner'",
        `CASE WHEN ${hasSameDefaults} THEN ${roleName("owner")} ELSE '' END`,
        "role",
      ),
    ),
    select(
      "name",
      `owned, ${grants("acl", major)}`,
      property(
        `'privileges of ' || CASE grantee WHEN owner THEN 'the owner' ELSE ${granteeName("grantee")} END`,
        `CASE WHEN ${hasSameDefaults} OR grantee NOT IN (0, owner) THEN privileges END`,
        "plain",
        [`CASE WHEN grantee <> owner THEN ${grantee} END`],
      ),
    ),
    select(
      "name",
      `${COLUMNS} AND cardinality(attacl) > 0, ${grants("attacl", major)}`,
      property(
        `format('privileges of %s on column %s', ${granteeName("grantee")}, attname)`,
        "privileges",
        "plain",
        [grantee],
      ),
    ),
    select(
      DATABASE,
      `pg_default_acl d, ${grants("NULLIF(defaclacl, '{}')", major)}`,
      property(
        `format('default privileges of %s %s', ${granteeName("grantee")},
          regexp_replace(replace((pg_identify_object(d.tableoid, d.oid, 0)).identity, '"', ''), '^for role', 'from role'))`,
        "CASE WHEN grantee <> defaclrole THEN privileges END",
        "plain",
        [grantee, roleName("defaclrole")],
      ),
    ),
    select(
      DATABASE,
      `pg_db_role_setting JOIN unnest(setconfig) setting ON setdatabase = ${IN_THIS_DATABASE}`,
      setting(`COALESCE(' of role ' || ${roleName("setrole")}, '')`, [roleName("setrole")]),
    ),
    select(
      "name",
      objectsIn("pg_class"),
      property("'row security'", "CASE WHEN relrowsecurity THEN 'enabled' END"),
      property("'FORCE ROW LEVEL SECURITY'", "CASE WHEN relforcerowsecurity THEN 'enabled' END"),
    ),
    select(
      "name",
      `${objectsIn("pg_class")} JOIN pg_options_to_table(reloptions) ON starts_with(option_name, 'security_')`,
      property("option_name", "CASE WHEN option_value::bool THEN 'enabled' END"),
    ),
  ];
}

/** PostgreSQL 14 changed how SQL-standard function syntax, such as EXTRACT, is deparsed. */
function definitionQueries(major: number, isSameMajor: boolean): string[] {
  const deparsed = (name: string, value: string) =>
    property(
      name,
      `CASE WHEN ${value} IS NOT NULL THEN ${isSameMajor || major >= 14 ? value : "''"} END`,
      "expression",
    );
  return [
    select(
      "name",
      objectsIn("pg_policy"),
      property(
        "'command'",
        "CASE polcmd WHEN 'r' THEN 'SELECT' WHEN 'a' THEN 'INSERT' WHEN 'w' THEN 'UPDATE' WHEN 'd' THEN 'DELETE' ELSE 'ALL' END",
      ),
      property("'type'", "CASE WHEN polpermissive THEN 'PERMISSIVE' ELSE 'RESTRICTIVE' END"),
      property(
        "'roles'",
        `SELECT string_agg(DISTINCT COALESCE(${roleName("r")}, 'PUBLIC') COLLATE "C", ', ') FROM unnest(polroles) r`,
      ),
      deparsed("'USING expression'", "pg_get_expr(polqual, polrelid)"),
      deparsed("'WITH CHECK expression'", "pg_get_expr(polwithcheck, polrelid)"),
    ),
    select(
      "name",
      objectsIn("pg_type"),
      property(
        "'enum labels'",
        "SELECT string_agg(quote_literal(enumlabel), ', ' ORDER BY enumsortorder) FROM pg_enum WHERE enumtypid = c.oid",
      ),
    ),
    select(
      "name",
      objectsIn("pg_proc"),
      digest("'body'", "prosrc"),
      property("'security'", "CASE WHEN prosecdef THEN 'DEFINER' ELSE 'INVOKER' END"),
    ),
    select("name", `${objectsIn("pg_proc")}, unnest(proconfig) setting`, setting()),
    select(
      "name",
      objectsIn("pg_constraint"),
      // A restore can validate the constraint of a child table.
      deparsed("'definition'", "regexp_replace(pg_get_constraintdef(c.oid), ' NOT VALID$', '')"),
    ),
    select(
      "name",
      `${objectsIn("pg_class")} JOIN pg_index ON indexrelid = c.oid AND indisunique`,
      deparsed("'definition'", "pg_get_indexdef(c.oid)"),
    ),
    select(
      "name",
      objectsIn("pg_trigger"),
      deparsed("'definition'", "pg_get_triggerdef(c.oid)"),
      property(
        "'state'",
        "CASE tgenabled WHEN 'D' THEN 'disabled' WHEN 'A' THEN 'ALWAYS' WHEN 'R' THEN 'REPLICA' ELSE 'enabled' END",
      ),
    ),
  ];
}

export const readRoleProperties = (session: Session, majors: readonly number[]) =>
  readProperties(session, "", roleQueries(Math.min(...majors)));

export function readObjectProperties(session: Session, majors: readonly number[]) {
  const major = Math.min(...majors);
  return readProperties(session, `WITH ${OBJECTS}, ${OWNED}`, [
    ...accessQueries(major),
    ...definitionQueries(major, major === Math.max(...majors)),
  ]);
}

async function readProperties(
  session: Session,
  withClause: string,
  queries: readonly string[],
): Promise<Property[]> {
  await session.rows(SET_OUTPUT_FORMAT);
  const rows = await session.column(`${withClause}
    SELECT json_build_object('object', object, 'name', name, 'value', value, 'kind', kind, 'roles', array_remove(roles, NULL))
    FROM (${queries.join("\nUNION ALL ")}) properties (object, name, value, kind, roles) WHERE value IS NOT NULL`);
  // Materialized views are refreshed with the database's own settings.
  await session.rows(
    Object.keys(OUTPUT_SETTINGS)
      .map((name) => `RESET ${name}`)
      .join(";"),
  );
  return rows.map((row) => JSON.parse(row) as Property);
}
