/** How the clients of one pool use custom settings. */
import { DefinedSettings } from "./defined_settings.ts";
import { SettingForecast } from "./setting_forecast.ts";

export class CustomSettingUsage {
  /** Whether the SQL of any client has read one. */
  areRead = false;
  /** Those for which such SQL can tell an undefined setting from an empty one. */
  readonly unguarded = new DefinedSettings();
  /** Those that any client has defined, also through stored code. */
  readonly defined = new DefinedSettings();
  readonly forecast = new SettingForecast();
}
