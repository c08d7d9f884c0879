/** A session's requests to compare custom settings between the servers. */

import { isCustomName } from "../../core/base/setting_names.ts";
import type { ClusterState } from "../../core/base/state.ts";
import type { StatementAnalysis } from "../../core/sql/analysis/analyze.ts";

type Engine = {
  readonly state: ClusterState;
  compareSettings?(names: readonly string[]): void;
};

/** Clients can invent names. */
const ASSIGNED_MAX = 100;

export class SettingComparisons {
  readonly #engine: Engine;
  /** Only those that had not been compared yet. */
  #assigned: Set<string> | undefined;

  constructor(engine: Engine) {
    this.#engine = engine;
  }

  request(names: readonly string[]): void {
    this.#engine.compareSettings?.(names);
  }

  onStatement({ settingChanges }: StatementAnalysis): void {
    for (const { name } of settingChanges) {
      if (!isCustomName(name) || this.#engine.state.comparedSettings?.includes(name) !== false)
        continue;
      this.#assigned ??= new Set();
      if (this.#assigned.size < ASSIGNED_MAX) this.#assigned.add(name);
    }
  }

  /** The session reads its own value, so it need not wait for the first comparison. */
  isAssigned(name: string): boolean {
    return this.#assigned?.has(name) === true;
  }
}
