/**
 * Tracks settings that a client's SQL assigned. For the role and custom settings such as
 * `app.tenant`, the server cannot distinguish RESET from SET to the default. Only RESET restores
 * the startup parameter, so the SQL must decide.
 */

import type { SettingChange } from "../../core/sql/analysis/tree_findings.ts";
import { tokensOf } from "../../core/sql/syntax/tokens.ts";
import { AUTHORIZATION, isAboutRole, ROLE } from "./session_settings.ts";

export class Assignments {
  /** The last assignment of each setting. The key undefined stands for a computed name. */
  readonly #texts = new Map<string | undefined, string>();

  note(changes: readonly SettingChange[], sql: string): void {
    const texts = this.#texts;
    for (const { name, to, isLocal } of changes) {
      if (isLocal) continue;
      if (to === "value") texts.set(name, sql);
      else if (name !== "") texts.delete(name);
      else for (const each of texts.keys()) if (!isAboutRole(each ?? "")) texts.delete(each);
    }
  }

  /** Whether the SQL may have assigned this setting. */
  has(name: string): boolean {
    return this.#texts.has(name) || this.#texts.has(undefined);
  }

  /**
   * Whether the SQL explicitly set this value. A role must appear literally, so ambiguity never
   * escalates privileges.
   */
  hasChosen(name: string, value: string): boolean {
    if (name !== ROLE) return this.has(name);
    const sql = this.#texts.get(name) ?? "";
    // SET SESSION AUTHORIZATION resets the role.
    if (value === "none" && sql === this.#texts.get(AUTHORIZATION)) return true;
    return tokensOf(sql).some(({ from, to }) => bare(sql.slice(from, to)) === bare(value));
  }
}

const bare = (token: string): string => token.replaceAll(/['"]/g, "").toLowerCase();
