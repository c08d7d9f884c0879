/** Password lookup settings: `auth_user`, `auth_query` and related parameters. */

import type { DatabaseEntry } from "./pools/pools_file.ts";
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
export const hasAuthUser = ({ auth_user, pools }: Config): boolean =>
  auth_user !== "" ||
  [...(pools?.databases.values() ?? [])].some((entry) => entry.auth_user !== undefined);

/** Selects the lookup for console users. A client's database name is never empty. */
export const CONSOLE_LOOKUP = "";

/** `database` is the name that the client used. Undefined when it has no `auth_user`. */
export function authQuerySpecOf(config: Config, database: string): AuthQuerySpec | undefined {
  const spec = database === CONSOLE_LOOKUP ? consoleSpecOf(config) : poolSpecOf(config, database);
  return spec?.user === "" ? undefined : spec;
}

/** The entry whose server runs the lookups for `database`. Undefined for the client's own server. */
export function authEntryOf(config: Config, database: string): DatabaseEntry | undefined {
  const { pools, auth_query_server, auth_dbname } = config;
  if (auth_query_server === "database") return undefined;
  const entryOf = (name: string) =>
    name === "" ? undefined : (pools?.databases.get(name) ?? pools?.databases.get("*"));
  return entryOf(entryOf(database)?.auth_dbname ?? auth_dbname);
}

function poolSpecOf(config: Config, database: string): AuthQuerySpec | undefined {
  const pool = resolvePool(config, { database, user: "" });
  return pool && { user: pool.authUser, sql: pool.authQuery, database: pool.authDbname };
}

/** Ignores the options of pools_file entries, which may belong to another server or tenant. */
function consoleSpecOf(config: Config): AuthQuerySpec | undefined {
  const { auth_dbname: name, pools } = config;
  const auth_dbname = pools?.databases.get(name)?.dbname ?? name;
  return poolSpecOf({ ...config, auth_dbname, pools: undefined }, "postgres");
}
