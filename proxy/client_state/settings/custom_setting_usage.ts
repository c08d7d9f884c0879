/** How the clients of one pool use custom settings. */
import { DefinedSettings } from "./defined_settings.ts";
import { SettingForecast } from "./setting_forecast.ts";

/** A pool defines a setting on some connections anyway, as it grows and replaces old ones. */
const REPORTED_PER_MINUTE = 100;

export class CustomSettingUsage {
  /** Whether the SQL of any client has read one. */
  areRead = false;
  /** Those for which such SQL can tell an undefined setting from an empty one. */
  readonly unguarded = new DefinedSettings();
  /** Those that any client has defined, also through stored code. */
  readonly defined = new DefinedSettings();
  readonly forecast = new SettingForecast();
  #usedUpCount = 0;
  #countedSince = Number.NEGATIVE_INFINITY;
  #isReported = false;

  /** A new client has defined a setting on a connection that lacked it. Returns true once, if that is frequent. */
  onConnectionUsedUp(now: number): boolean {
    if (now - this.#countedSince > 60_000) [this.#usedUpCount, this.#countedSince] = [0, now];
    if (this.#isReported || ++this.#usedUpCount < REPORTED_PER_MINUTE) return false;
    this.#isReported = true;
    return true;
  }
}
