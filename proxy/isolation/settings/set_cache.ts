/**
 * Caches the results of SET and RESET, per pool. Applications repeat the same ones after each
 * login or around a query. Running them would first reset a connection that already has their values.
 */
import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import { isAscii } from "../../../core/wire/encodings.ts";
import { type ReportedParameters, reportedValue } from "../../server/reported_parameters.ts";
import type { SessionSettings } from "../../server/session_settings.ts";
import { GenerationalCache } from "../../util/generational_cache.ts";

export type SettingsState = {
  readonly settings: SessionSettings;
  readonly reported: ReportedParameters;
};

/** No privilege or database object decides whether the server accepts a value of these. */
const cacheableNames: ReadonlySet<string> = new Set([
  "application_name",
  "bytea_output",
  "client_encoding",
  "client_min_messages",
  "datestyle",
  "extra_float_digits",
  "idle_in_transaction_session_timeout",
  "intervalstyle",
  "jit",
  "lock_timeout",
  "plan_cache_mode",
  "random_page_cost",
  "search_path",
  "standard_conforming_strings",
  "statement_timeout",
  "synchronous_commit",
  "timezone",
  "work_mem",
]);

const ENTRIES_MAX = 2000;
const KEY_LENGTH_MAX = 2000;

/** A partial DateStyle is merged with the server's default, which a reload can change. */
const completeDateStyle = /\b(?:iso|sql|postgres|german)\s*,\s*(?:ymd|dmy|mdy)'?[\s;]*$/i;
/** FROM CURRENT also depends on the default. set_config() is analyzed as a SET but returns a row. */
const uncacheableSyntax = /\b(?:current|set_config)\b/i;

/** Whether this is a SET or RESET whose result depends only on the session's settings. */
export function isCacheableSet(
  analysis: StatementAnalysis,
  sql: string,
  startup: SettingsState,
): boolean {
  const { statement, multiStatement } = analysis;
  if (statement.kind !== "set" || multiStatement) return false;
  const { name, form, local } = statement;
  if (local || !cacheableNames.has(name)) return false;
  // RESET restores the startup parameter, or reports a default that a reload can change.
  if (form === "reset")
    return (
      !startup.settings.values.has(name) && reportedValue(startup.reported, name) === undefined
    );
  if (form !== "value") return false;
  if (name === "datestyle" && !completeDateStyle.test(sql)) return false;
  return isAscii(sql) && !uncacheableSyntax.test(sql);
}

const keyOf = (sql: string, { settings }: SettingsState): string => `${settings.key}\0${sql}`;

export class SetCache {
  readonly #entries = new GenerationalCache<{ before: ReportedParameters; after: SettingsState }>({
    countMax: ENTRIES_MAX,
  });

  /** The state that `sql` produced when a server last ran it in the state `before`. */
  get(sql: string, before: SettingsState): SettingsState | undefined {
    const entry = this.#entries.get(keyOf(sql, before));
    return entry?.before.text === before.reported.text ? entry.after : undefined;
  }

  add(sql: string, before: SettingsState, { settings, reported }: SettingsState): void {
    const key = keyOf(sql, before);
    if (key.length > KEY_LENGTH_MAX) return;
    this.#entries.set(key, { before: before.reported, after: { settings, reported } });
  }
}
