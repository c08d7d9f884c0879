/**
 * Tracks for which clients and settings a connection may have cached plans, in prepared statements
 * or inside functions.
 */
import type { PlanScope } from "../code/plan_scope.ts";

export class PlanOrigin {
  #clients: "none" | "one" | "several" = "none";
  /** Undefined if the settings are unknown or have varied. */
  #settingsKey: string | undefined;
  #hasTenants = false;

  /** Records an acquire. Returns whether the caller must run DISCARD PLANS first. */
  onAcquire(scope: PlanScope, settingsKey: string | undefined, isOtherClient: boolean): boolean {
    if (this.#clients === "none") {
      this.#restart(settingsKey);
      return false;
    }
    if (isOtherClient) this.#clients = "several";
    if (settingsKey !== this.#settingsKey) this.onSettingChange();
    // A client keeps its own plans, as on a direct connection.
    if (this.#clients === "one") return false;
    if (scope === "pool" && !this.#hasTenants) return false;
    if (scope !== "client" && this.#settingsKey !== undefined) return false;
    this.#restart(settingsKey);
    return true;
  }

  #restart(settingsKey: string | undefined): void {
    this.#clients = "one";
    this.#settingsKey = settingsKey;
  }

  onSettingChange(): void {
    this.#settingsKey = undefined;
  }

  /**
   * From now on, only clients with equal settings share plans. The scope can miss an IMMUTABLE
   * function that was just created on the server, which would expose another tenant's rows.
   */
  onTenant(): void {
    this.#hasTenants = true;
  }

  /** The requested DISCARD PLANS may not have run. */
  invalidate(): void {
    this.#clients = "several";
    this.#settingsKey = undefined;
  }

  /** Called after DISCARD ALL. */
  clear(): void {
    this.#clients = "none";
  }
}
