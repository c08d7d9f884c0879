/** The search path of a custom auth_query. */
import { ROLES_QUERY } from "../../core/config/auth_query.ts";
import { DEFAULT_AUTH_QUERY } from "../../core/config/parameters/params_session.ts";
import type { Backend } from "../server/backend.ts";
import { queryRows } from "../server/backend_query.ts";

/**
 * Uses the role's setting, or else its own schema, followed by public. A database owner must not be
 * able to redirect the lookup, so the database's setting and a "$user" schema of another owner are ignored.
 */
const SET_ROLE_SEARCH_PATH = `
  SET search_path = pg_catalog;
  SELECT set_config('search_path', concat_ws(', ', coalesce(
    (SELECT nullif(substring(setting FROM '=(.*)'), '')
       FROM pg_db_role_setting
       JOIN pg_roles ON pg_roles.oid = setrole
       LEFT JOIN pg_database ON pg_database.oid = setdatabase, unnest(setconfig) AS setting
      WHERE rolname = session_user AND (setdatabase = 0 OR datname = current_database())
        AND setting ~ '^search_path='
      ORDER BY setdatabase DESC LIMIT 1),
    (SELECT quote_ident(nspname) FROM pg_namespace JOIN pg_roles ON pg_roles.oid = nspowner
      WHERE nspname = current_user AND (rolsuper OR rolname = current_user))
  ), 'public'), false)`;

/** Prepares a new connection for `sql`. The built-in queries need only pg_catalog. */
export async function applyRoleSearchPath(
  backend: Backend,
  sql: string,
  timeoutMs?: number,
): Promise<void> {
  if (sql === DEFAULT_AUTH_QUERY || sql === ROLES_QUERY) return;
  await queryRows(backend, SET_ROLE_SEARCH_PATH, timeoutMs);
}
