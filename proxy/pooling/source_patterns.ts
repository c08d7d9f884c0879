/** Expressions with which a server searches the source of functions. */

/** Whether the row `function` of pg_proc belongs neither to PostgreSQL nor to an extension. */
export const isUsersFunction = `function.oid >= 16384 AND NOT EXISTS (SELECT FROM pg_catalog.pg_depend
  WHERE classid = function.tableoid AND objid = function.oid AND deptype = 'e')`;

export const isLasting = (schema: string): string =>
  `${schema} NOT IN (SELECT oid FROM pg_catalog.pg_namespace WHERE nspname ~ '^pg_temp_')`;

/** Whether a row of pg_rewrite is a user's and is not temporary, and whether reads run it. */
export const isLastingRule = `oid >= 16384 AND (SELECT ${isLasting("relnamespace")} FROM pg_catalog.pg_class WHERE oid = ev_class)`;
export const isViewRule = "ev_type = '1'";

export const oidOf = (catalog: string): string => `'pg_catalog.${catalog}'::pg_catalog.regclass`;

/** Whether the dependent object in a row of pg_depend is in one of these catalogs. */
export const isOf = (catalogs: readonly string[]): string =>
  `classid IN (${catalogs.map(oidOf).join(", ")})`;

/** An SQL expression: `prosrc` without its comments. The first group is a string, which stays. */
export const sourceWithoutComments = String.raw`pg_catalog.regexp_replace(prosrc,
  $pgpool$('[^']*')|--[^\n]*|/\*(?:[^*]|\*+[^*/])*\*+/$pgpool$, $pgpool$\1 $pgpool$, 'g')`;

/** What comes before a statement in SQL or PL/pgSQL. */
export const statementStart = String.raw`(^|;|\m(begin|then|else|loop)\M)\s*`;

/** The arguments of a call, with parentheses up to three levels deep. */
const anyArguments = [1, 2, 3].reduce((inner) => String.raw`(?:[^()]|\(${inner}\))*`, "[^()]*");

/** Code that most probably changes the session when it runs. A `set_config` counts unless its last argument is plainly `true`. */
export const settingPattern =
  String.raw`set_config\s*\((?!${anyArguments},\s*true\s*(?:::\s*\w+\s*)?\))|setseed|advisory_lock` +
  String.raw`|${statementStart}set\s+(?!\s|local\s)`;
