/** Reads the settings that are compared between servers. It needs no privileges. */

import { BackendRefused } from "../../../core/auth/client.ts";
import {
  QUERIED_SETTINGS,
  type SettingValues,
} from "../../../core/failover/replication/result_settings.ts";
import type { Backend } from "../../server/backend.ts";
import { queryRows } from "../../server/backend_query.ts";
import { literal } from "../../server/internal_sql.ts";

const INSUFFICIENT_PRIVILEGE = "42501";

/** pg_settings omits custom settings, and those of libraries that are not loaded. */
const settingsSql = (names: readonly string[]) =>
  `SELECT ${names.map((name) => `pg_catalog.current_setting(${literal(name)}, true)`).join(", ")}`;

/** Skips the settings in `unreadable`, and adds those that an extension hides from this user. */
export async function querySettings(
  backend: Backend,
  customNames: readonly string[],
  unreadable: Set<string>,
): Promise<SettingValues> {
  const values = new Map<string, string>();
  const query = async (names: readonly string[]): Promise<void> => {
    try {
      const [row = []] = await queryRows(backend, settingsSql(names));
      for (const [at, name] of names.entries())
        if (row[at] !== undefined) values.set(name, row[at]);
    } catch (error) {
      if (!(error instanceof BackendRefused) || error.code !== INSUFFICIENT_PRIVILEGE) throw error;
      for (const name of names) {
        if (names.length === 1) unreadable.add(name);
        else await query([name]);
      }
    }
  };
  await query([...QUERIED_SETTINGS, ...customNames].filter((name) => !unreadable.has(name)));
  return values;
}
