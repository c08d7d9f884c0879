/**
 * Tracks settings that a client's SQL assigned. For the role and custom settings such as
 * `app.tenant`, the server cannot distinguish RESET from SET to the default. Only RESET restores
 * the startup parameter, so the SQL must decide.
 */

import type { SettingChange } from "../../../core/sql/analysis/tree_scan.ts";
import { tokensOf } from "../../../core/sql/syntax/tokens.ts";
import { AUTHORIZATION, isRoleSetting, ROLE } from "../../server/session_settings.ts";

export class Assignments {
  /** The last assignment of each setting. The key undefined stands for a computed name. */
  readonly #sqlByName = new Map<string | undefined, string>();

  record(changes: readonly SettingChange[], sql: string): void {
    const sqlByName = this.#sqlByName;
    for (const { name, to, isLocal } of changes) {
      if (isLocal) continue;
      if (to === "value") sqlByName.set(name, sql);
      else if (name !== "") sqlByName.delete(name);
      else
        for (const each of sqlByName.keys()) if (!isRoleSetting(each ?? "")) sqlByName.delete(each);
    }
  }

  /** Whether the SQL may have assigned this setting. */
  has(name: string): boolean {
    return this.#sqlByName.has(name) || this.#sqlByName.has(undefined);
  }

  /**
   * Whether the SQL explicitly set this value. A role must appear literally, so ambiguity never
   * escalates privileges.
   */
  hasChosen(name: string, value: string): boolean {
    if (name !== ROLE) return this.has(name);
    const sql = this.#sqlByName.get(name) ?? "";
    // SET SESSION AUTHORIZATION resets the role.
    if (value === "none" && sql === this.#sqlByName.get(AUTHORIZATION)) return true;
    return tokensOf(sql).some(({ from, to }) => unquote(sql.slice(from, to)) === unquote(value));
  }
}

const unquote = (token: string): string => token.replaceAll(/['"]/g, "").toLowerCase();
