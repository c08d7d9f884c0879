/**
 * The settings to which a client's text has given a value. A server does not tell whether the role or a setting such as
 * `app.tenant` was reset, or was set to the value that it has after a reset. Only a reset returns to the client's start-up
 * parameter, so the text must decide.
 */

import type { SettingChange } from "../../core/sql/analysis/tree_findings.ts";
import { tokensOf } from "../../core/sql/syntax/tokens.ts";
import { AUTHORIZATION, isAboutRole, ROLE } from "./session_settings.ts";

export class Assignments {
  /** The text of the last assignment by the setting's name. Undefined stands for a computed name. */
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

  /** Whether the text may have given this setting a value. */
  has(name: string): boolean {
    return this.#texts.has(name) || this.#texts.has(undefined);
  }

  /** Whether the text has chosen this value. A role must be named, so that a doubt never gives the client more rights. */
  hasChosen(name: string, value: string): boolean {
    if (name !== ROLE) return this.has(name);
    const sql = this.#texts.get(name) ?? "";
    // SET SESSION AUTHORIZATION ends the role.
    if (value === "none" && sql === this.#texts.get(AUTHORIZATION)) return true;
    return tokensOf(sql).some(({ from, to }) => bare(sql.slice(from, to)) === bare(value));
  }
}

const bare = (token: string): string => token.replaceAll(/['"]/g, "").toLowerCase();
