/** The part of `pgpool doctor` that checks whether the users of the shared pools may read the catalogs. */

import type { Advice } from "../../core/failover/diagnosis/diagnosis.ts";
import {
  describeMissing,
  type MissingPrivileges,
  missingPrivilegesSql,
  preventsScan,
} from "../../core/reports/isolation/catalog_privileges.ts";
import type { Backend } from "../../proxy/server/backend.ts";
import { queryRows } from "../../proxy/server/backend_query.ts";

const PRIVILEGES_QUERY = `SELECT ${missingPrivilegesSql("$1::name")} WHERE to_regrole(quote_ident($1)) IS NOT NULL`;

/** Any user can check the privileges of the others. */
export async function privilegeAdvice(
  server: Backend,
  database: string,
  users: readonly string[],
): Promise<readonly Advice[]> {
  const advice: Advice[] = [];
  for (const user of users) {
    const [[json] = []] = await queryRows(server, PRIVILEGES_QUERY, undefined, [user]);
    const missing: MissingPrivileges | undefined = json && JSON.parse(json);
    if (!missing?.objects.length) continue;
    const { message, detail, hint } = describeMissing(missing, database);
    const impact = preventsScan(missing) ? "load" : "note";
    advice.push({ impact, message, fix: `${detail}\n${hint}` });
  }
  return advice;
}
