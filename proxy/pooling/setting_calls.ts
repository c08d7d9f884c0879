/**
 * Finds whether views, policies, defaults or constraints reach a function that most probably sets something. Each
 * statement is then followed by a question, so an overload that is not used, or a name in a message, does not count.
 */
import { calledNamesSql, codeOfFunction } from "./function_effects.ts";
import { literal } from "./session_settings.ts";
import { oidOf, settingPattern, sourceWithoutComments } from "./source_patterns.ts";

const usedBy = (users: string): string => `SELECT refobjid FROM pg_catalog.pg_depend
  WHERE refclassid = ${oidOf("pg_proc")} AND refobjid >= 16384 AND (${users})`;

/** Strings may be code behind an EXECUTE, and a backslash or a dollar quote may hide where they end. */
const callingCode = `SELECT CASE WHEN bare ~* ${literal(String.raw`\mexecute\M`)}
    OR whole ~ ${literal(String.raw`\\'|\$\w*\$`)} THEN whole ELSE bare END AS code
  FROM pg_catalog.pg_proc, ${sourceWithoutComments} AS whole,
    pg_catalog.regexp_replace(whole, ${literal("'[^']*'")}, '', 'g') AS bare
  WHERE oid = reached.id OFFSET 0`;

/** An SQL expression. `users` is a condition on pg_depend, which also has the calls of a body in SQL-standard form. */
export const reachesSetterSql = (users: string): string => `EXISTS (
  WITH RECURSIVE reached (id) AS (${usedBy(users)}
    UNION SELECT next.* FROM reached, LATERAL (
      ${usedBy(`classid = ${oidOf("pg_proc")} AND objid = reached.id`)}
      UNION ALL SELECT called.oid FROM (${callingCode}) AS caller, LATERAL (${calledNamesSql}) AS names,
        LATERAL (SELECT oid FROM pg_catalog.pg_proc WHERE proname = name::pg_catalog.name OFFSET 0) AS called
      WHERE called.oid >= 16384) AS next)
  SELECT FROM reached, LATERAL (SELECT code FROM pg_catalog.pg_proc AS function, ${codeOfFunction}
    WHERE function.oid = reached.id OFFSET 0) AS codes
  WHERE code ~* ${literal(settingPattern)})`;
