/**
 * Tracks changes that the SQL names explicitly: SET, RESET, DISCARD, set_config() and advisory
 * locks. Infers the resulting settings with at most one short query, avoiding a pg_settings scan
 * that costs about 30. Falls back to a full inspection when uncertain.
 */

import { isSafeAscii } from "../../../core/sql/analysis/set_values.ts";
import { isTransactionMode, type SettingChange } from "../../../core/sql/analysis/tree_scan.ts";
import { inHex } from "../../../core/sql/syntax/any_encoding.ts";
import { fromHex, literal, SET_READ_COMMITTED } from "../../server/internal_sql.ts";
import {
  changedBetween,
  type ReportedParameters,
  reportedValue,
} from "../../server/reported_parameters.ts";
import {
  AUTHORIZATION,
  isRoleSetting,
  ROLE,
  type SessionSettings,
  settingsOf,
} from "../../server/session_settings.ts";
import { hasLocksSql } from "../inspection/session_objects.ts";
import type { CanonicalValues } from "./canonical_values.ts";
import { OutcomeReader } from "./outcome_reader.ts";
import type { SetCache, SettingsState } from "./set_cache.ts";

/** The connection's state before the first change. */
export type InitialState = {
  readonly settings: SessionSettings;
  readonly reported: ReportedParameters;
  /** Whether ALTER ROLE may have given the connection a role. */
  readonly mayHaveDefaultRole: boolean;
};

export type NamedState = { readonly settings: SessionSettings; readonly hasLocks: boolean };

/** The inferred settings, and those that must still be queried. */
export type InferredState = {
  readonly known: ReadonlyMap<string, string>;
  readonly unresolved: readonly (readonly [name: string, change: SettingChange])[];
};

/** The seed cannot be read, and the other two are obsolete aliases. */
const untrackableNames: ReadonlySet<string> = new Set(["seed", "sort_mem", "vacuum_mem"]);
/** The query has up to two columns per name, and PostgreSQL allows 1664. */
const NAMES_MAX = 500;
/** This setting may hide warnings from the client, and so from pgpool. */
const MESSAGES = "client_min_messages";

export class NamedChanges {
  /** Must receive all server data from now on. */
  readonly responses = new OutcomeReader();
  readonly #before: InitialState;
  /** The last change of each setting. */
  readonly #last = new Map<string, SettingChange>();
  #isUncertain = false;
  #changeCount = 0;
  #cacheableSql: string | undefined;

  constructor(before: InitialState) {
    this.#before = before;
  }

  /** Called when a statement is sent for execution. `cacheableSql`: its SQL, if `isCacheableSet`. */
  record(changes: readonly SettingChange[], cacheableSql?: string): void {
    this.#changeCount += changes.length;
    this.#cacheableSql ??= cacheableSql;
    for (const change of changes) {
      const { name, isLocal } = change;
      if (isLocal) continue;
      if (name === "") this.#resetAll(change);
      else if (name !== undefined && this.#canTrack(name, change)) this.#last.set(name, change);
      else this.#isUncertain = true;
    }
  }

  /** Caches the state `after`, if a single SET produced it without a notice. */
  addTo(cache: SetCache, after: SettingsState): void {
    const { outcome, hasNotice } = this.responses;
    if (this.#cacheableSql === undefined || this.#changeCount !== 1) return;
    if (outcome === "committed" && !hasNotice) cache.add(this.#cacheableSql, this.#before, after);
  }

  #resetAll(reset: SettingChange): void {
    for (const name of [...this.#before.settings.values.keys(), ...this.#last.keys()])
      if (!isRoleSetting(name)) this.#last.set(name, reset);
  }

  #canTrack(name: string, { to, isCall }: SettingChange): boolean {
    if (this.#last.size >= NAMES_MAX) return false;
    // Whether this restores the default role depends on the PostgreSQL minor version.
    if (name === AUTHORIZATION) return to === "reset" && !this.#before.mayHaveDefaultRole;
    if (name === ROLE) return isCall !== true && !this.#before.settings.values.has(AUTHORIZATION);
    return isSafeAscii(name) && !untrackableNames.has(name) && !isTransactionMode(name);
  }

  /** Call when no responses are pending. Undefined if a full inspection is needed. */
  infer(reported: ReportedParameters, canonical: CanonicalValues): InferredState | undefined {
    const { outcome } = this.responses;
    if (this.#isUncertain || outcome === "unknown") return undefined;
    const committed = outcome === "committed" ? this.#last : new Map<string, SettingChange>();
    const isExpected = (name: string) => committed.has(name === "is_superuser" ? ROLE : name);
    if (!changedBetween(this.#before.reported, reported).every(isExpected)) return undefined;
    const known = new Map(this.#before.settings.values);
    const unresolved: [string, SettingChange][] = [];
    const mayHaveWarned =
      this.responses.hasNotice || known.get(MESSAGES) === "error" || committed.has(MESSAGES);
    for (const [name, change] of committed) {
      known.delete(name);
      if (change.to === "reset") continue;
      // A library loaded later in the transaction rejects an invalid custom setting with only a
      // warning.
      const mayBeRejected = mayHaveWarned && name.includes(".");
      const value = mayBeRejected
        ? undefined
        : (valueAfter(name, change, reported) ?? canonical.get(change));
      if (value === undefined) unresolved.push([name, change]);
      else known.set(name, value);
    }
    return { known, unresolved };
  }
}

/**
 * ParameterStatus is in the client encoding, and does not show whether set_config() set or reset
 * the value.
 */
function valueAfter(
  name: string,
  change: SettingChange,
  reported: ReportedParameters,
): string | undefined {
  if (change.isCall) return undefined;
  const value = reportedValue(reported, name);
  return value !== undefined && isSafeAscii(value) ? value : change.value;
}

/** set_config() may not have run, so a built-in setting is compared with its default. */
const needsDefault = (name: string, { isCall }: SettingChange): boolean =>
  isCall === true && !name.includes(".");

/** A query with one row; undefined when everything is known. */
export function namedStateSql(
  { unresolved }: InferredState,
  checksLocks: boolean,
): string | undefined {
  const columns = unresolved.flatMap(([name, change]) => [
    inHex(`pg_catalog.current_setting(${literal(name)}, true)`),
    needsDefault(name, change)
      ? inHex(`pg_catalog.set_config(${literal(name)}, NULL, true)`)
      : "NULL",
  ]);
  if (checksLocks) columns.push(hasLocksSql);
  return columns.length === 0 ? undefined : `${SET_READ_COMMITTED}; SELECT ${columns.join(", ")}`;
}

/** Parses the row of `namedStateSql`. Undefined if a full inspection is needed. */
export function parseNamedState(
  { known, unresolved }: InferredState,
  row: readonly (string | undefined)[],
): NamedState | undefined {
  const values = new Map(known);
  for (const [at, [name, change]] of unresolved.entries()) {
    const value = row[2 * at];
    if (needsDefault(name, change)) {
      if (value === row[2 * at + 1]) return undefined;
    } else if (value === "" && change.to === "maybe_reset") continue;
    if (value !== undefined) values.set(name, fromHex(value));
  }
  return { settings: settingsOf(values), hasLocks: row[2 * unresolved.length] === "t" };
}
