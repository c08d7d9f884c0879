/** How the clients of one pool use custom settings in their own SQL. */
import { DefinedSettings } from "./defined_settings.ts";

export class CustomSettingUsage {
  /** Whether any client has read one. */
  areRead = false;
  /** Those for which a client can tell an undefined setting from an empty one. */
  readonly unguarded = new DefinedSettings();
  /** Those that any client has defined, also through stored code. */
  readonly defined = new DefinedSettings();
}
