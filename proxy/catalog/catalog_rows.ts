/**
 * A checksum of all rows that the `CodeVersion` is computed from. It also changes with temporary
 * objects and ordinary tables, but needs no joins, which take most of the time to plan and execute.
 */
import { codeCatalogs, relationCatalogs } from "../../core/reports/isolation/catalog_privileges.ts";
import { FIRST_USER_OID, isUserObject } from "./catalog_filters.ts";

/** Skips rows that cannot affect the version. Other catalogs are read in full. */
const filters: Readonly<Record<string, string>> = {
  pg_cast: isUserObject,
  pg_constraint: "contype IN ('c', 'f')",
  // The dependencies of a rule, policy or function change together with its own row.
  pg_depend: `refclassid = 'pg_type'::regclass AND refobjid >= ${FIRST_USER_OID} AND deptype = 'n'`,
  pg_operator: isUserObject,
  pg_proc: isUserObject,
  pg_rewrite: isUserObject,
  pg_type: `${isUserObject} AND typtype IN ('d', 'e')`,
};

const scans = [...relationCatalogs, ...codeCatalogs].map(
  (name) => `SELECT ${name}.xmin FROM ${name} WHERE ${filters[name] ?? "true"}`,
);

/** An SQL expression of type text. OFFSET keeps the planner from merging the scans into the outer query. */
export const rowChecksumSql = `(SELECT concat(count(*), ' ', sum(version::text::int8))
  FROM (${scans.join(" UNION ALL ")} OFFSET 0) AS catalog_rows (version))`;
