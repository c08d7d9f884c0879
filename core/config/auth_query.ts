/** Password lookup settings: `auth_user`, `auth_query` and related parameters. */

import { ConfigError } from "../base/errors.ts";
import { resolvePool } from "./pools/resolve.ts";
import type { Config } from "./schema.ts";

/** The role, SQL and database used to look up passwords for one client database. */
export type AuthQuerySpec = {
  readonly user: string;
  readonly sql: string;
  readonly database: string;
};

/**
 * Returns the role memberships of user `$1` as a JSON array. Superusers are not implicit members of
 * other roles.
 */
export const ROLES_QUERY = `
  WITH RECURSIVE own (oid) AS (
    SELECT oid FROM pg_roles WHERE rolname = $1
    UNION SELECT roleid FROM pg_auth_members JOIN own ON member = own.oid)
  SELECT coalesce(json_agg(rolname), '[]') FROM pg_roles JOIN own USING (oid)`;

/** Whether `auth_user` is set, at least for some databases. */
export const hasAuthUser = ({ auth_user, databaseAuth, pools }: Config): boolean =>
  auth_user !== "" ||
  databaseAuth.user.size > 0 ||
  [...(pools?.databases.values() ?? [])].some((entry) => entry.auth_user !== undefined);

/** `database` is the name that the client used. Undefined when it has no `auth_user`. */
export function authQuerySpecOf(config: Config, database: string): AuthQuerySpec | undefined {
  const pool = resolvePool(config, { database, user: "" });
  const spec = pool
    ? { user: pool.authUser, sql: pool.authQuery, database: pool.authDbname }
    : globalSpecOf(config, database);
  return spec.user === "" ? undefined : spec;
}

/** Console users are looked up in a database that pools_file need not list. */
function globalSpecOf(config: Config, database: string): AuthQuerySpec {
  const { auth_user: user, auth_query: sql, auth_dbname: name, pools } = config;
  return { user, sql, database: (pools?.databases.get(name)?.dbname ?? name) || database };
}

export type DatabaseAuthList =
  | "database_auth_user_list"
  | "database_auth_query_list"
  | "database_auth_dbname_list";

export const isDatabaseAuthList = (name: string): name is DatabaseAuthList =>
  /^database_auth_(?:user|query|dbname)_list$/.test(name);

/** Lists of queries are separated by semicolons, since a query may contain commas. @throws ConfigError */
export function parseDatabaseAuth(
  name: DatabaseAuthList,
  text: string,
): ReadonlyMap<string, string> {
  const separator = name === "database_auth_query_list" ? ";" : ",";
  const values = new Map<string, string>();
  for (const item of text.split(separator).map((each) => each.trim())) {
    if (item === "") continue;
    const colon = item.indexOf(":");
    const value = item.slice(colon + 1).trim();
    if (colon <= 0 || value === "") {
      throw new ConfigError(`invalid configuration for key "${name}"`, {
        detail: `"${item}" must have the form database:value`,
      });
    }
    values.set(item.slice(0, colon).trim(), value);
  }
  return values;
}
