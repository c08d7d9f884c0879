/**
 * A set of custom settings, such as `app.tenant`. PostgreSQL defines one at its first assignment, and
 * no command undefines it: after RESET, a rollback or DISCARD ALL it reads as '' instead of NULL.
 */

import { SETTINGS_MAX, type SettingName } from "../../catalog/code_properties.ts";
import { customNamesOf, noSettings, type SessionSettings } from "../../server/session_settings.ts";

const none: readonly SettingName[] = [];

export class DefinedSettings {
  /** Undefined, a computed name, stands for all settings. */
  names = none;
  #lastAdded = noSettings;

  has(name: SettingName): boolean {
    return this.names.includes(name) || this.names.includes(undefined);
  }

  add(name: SettingName): void {
    if (this.has(name)) return;
    this.names = [...this.names, this.names.length < SETTINGS_MAX ? name : undefined];
  }

  delete(name: SettingName): void {
    this.names = this.names.filter((each) => each !== name);
  }

  addSettings(settings: SessionSettings): void {
    if (settings === this.#lastAdded) return;
    this.#lastAdded = settings;
    for (const name of customNamesOf(settings.values)) this.add(name);
  }
}
