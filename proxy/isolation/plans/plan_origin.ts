/**
 * Tracks for which clients and settings a connection may have cached plans, in prepared statements
 * or inside functions.
 */

import type { IsolationCause } from "../../../core/reports/isolation/isolation.ts";
import {
  differingClasses,
  type SettingClasses,
  settingClass,
} from "../../catalog/setting_classes.ts";
import type { SessionSettings } from "../../server/session_settings.ts";

export class PlanOrigin {
  #clients: "none" | "one" | "several" = "none";
  /** Undefined if no client has used the connection, or its settings were unknown. */
  #settings: SessionSettings | undefined;
  #varied: SettingClasses = settingClass.none;
  /** Counts the points at which a tenant may have changed, and those that a function guard has followed. */
  #tenantChanges = 0;
  #guardedChanges = 0;
  /** Whether one may have been set since the acquire. A local one ends with its transaction. */
  #hasSetTenant = false;
  /** Whether a function or an SQL prepared statement may have a plan, which is optimized for one tenant's data. */
  hasStoredPlans = false;
  /** Set if a plan may contain the time at which it was made, or a setting that pgpool cannot see. */
  privateCause: IsolationCause | undefined;

  /** Whether it may have another client's plans. A client keeps its own, as on a direct connection. */
  get isShared(): boolean {
    return this.#clients === "several";
  }

  /** The settings that have had more than one value since the plans were last discarded. */
  get varied(): SettingClasses {
    return this.#varied;
  }

  /** `settings` is undefined while an inspection may still change them. */
  onAcquire(settings: SessionSettings | undefined, isOtherClient: boolean): void {
    if (this.#hasSetTenant) this.#tenantChanges++;
    this.#hasSetTenant = false;
    if (this.#clients === "none") {
      this.restart(settings);
      return;
    }
    if (isOtherClient) this.#clients = "several";
    if (settings === undefined) this.onSettingChange();
    else this.onSettings(settings);
  }

  /** The connection has no plans, and now serves a client with these settings. */
  restart(settings: SessionSettings | undefined): void {
    this.#clients = "one";
    this.privateCause = undefined;
    this.hasStoredPlans = false;
    this.#settings = settings;
    this.#varied = settings === undefined ? settingClass.all : settingClass.none;
  }

  onSettings(settings: SessionSettings): void {
    const before = this.#settings;
    if (before !== undefined && before.key !== settings.key)
      this.#varied |= differingClasses(before, settings);
    this.#settings = settings;
  }

  onSettingChange(classes: SettingClasses = settingClass.all): void {
    this.#varied |= classes;
    if ((classes & settingClass.tenant) === 0) return;
    this.#tenantChanges++;
    this.#hasSetTenant = true;
  }

  /** Whether DDL that the model lacks may have put another tenant into a plan. */
  get needsFunctionGuard(): boolean {
    return this.#guardedChanges !== this.#tenantChanges;
  }

  /** Returns the function to call if the guard passes. */
  beginFunctionGuard(): () => void {
    const changes = this.#tenantChanges;
    return () => {
      this.#guardedChanges = changes;
    };
  }

  /** No function can have embedded a session's tenant in the plans so far. */
  onFunctionsVerified(): void {
    this.#varied &= ~settingClass.sessionTenant;
  }

  /** The requested DISCARD PLANS may not have run. */
  invalidate(): void {
    this.#clients = "several";
    this.#varied = settingClass.all;
  }

  /** Called after DISCARD ALL. */
  clear(): void {
    this.#clients = "none";
  }
}
