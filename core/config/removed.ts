/** Parameters that pgpool has removed. They are errors, whereas an unknown name is only a warning. */

import { ConfigError } from "../base/errors.ts";

const poolOption = (option: string): string =>
  `Set ${option} in the database's entry in pools_file instead.`;

/** The hint for each name. */
const REMOVED: ReadonlyMap<string, string> = new Map([
  ["database_auth_user_list", poolOption("auth_user")],
  ["database_auth_query_list", poolOption("auth_query")],
  ["database_auth_dbname_list", poolOption("auth_dbname")],
]);

export const isRemoved = (name: string): boolean => REMOVED.has(name);

/** @throws ConfigError that names the replacement */
export function rejectRemoved(name: string): void {
  const hint = REMOVED.get(name);
  if (hint !== undefined)
    throw new ConfigError(`configuration parameter "${name}" has been removed`, { hint });
}
