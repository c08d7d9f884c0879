/** Caches, per pool, how the server responded to each set of session settings. */

import type { ReportedParameters } from "../../server/reported_parameters.ts";
import type { SessionSettings } from "../../server/session_settings.ts";
import { Probe } from "../inspection/probe.ts";
import { CanonicalValues } from "./canonical_values.ts";
import { SetCache } from "./set_cache.ts";

export class SettingsCache {
  readonly sets = new SetCache();
  readonly values = new CanonicalValues();
  readonly probe = new Probe();
  /** The parameters that a connection has last reported with these settings. */
  readonly reported = new WeakMap<SessionSettings, ReportedParameters>();
  /** Settings for which `changeStatements` failed and would probably fail again. */
  readonly refused = new WeakSet<SessionSettings>();
}
