/** What the connections of one pool have shown about the settings of its clients. */
import type { Reported } from "./reported.ts";
import type { SessionSettings } from "./session_settings.ts";

export class KnownSettings {
  /** The parameters that a connection has last reported with these settings. */
  readonly reported = new WeakMap<SessionSettings, Reported>();
  /** The server has refused the usual change to these settings, and would probably do so again. */
  readonly refused = new WeakSet<SessionSettings>();
}
