/**
 * Follows the changes of a shared connection that a client's statements name: SET, RESET, DISCARD, set_config() and
 * advisory locks. It decides which settings the connection has afterwards, and which short question that needs. So the
 * server need not list all its settings, which takes it as long as thirty short queries. In any doubt it decides nothing.
 */

import { isPlainText } from "../../core/sql/analysis/set_values.ts";
import { isTransactionMode, type SettingChange } from "../../core/sql/analysis/tree_findings.ts";
import { inHex } from "../../core/sql/syntax/any_encoding.ts";
import { OutcomeReader } from "./outcome_reader.ts";
import { fromHex, hasLocksSql } from "./remains.ts";
import { changedBetween, type Reported, reportedValue } from "./reported.ts";
import {
  AUTHORIZATION,
  isAboutRole,
  literal,
  PLAINLY,
  ROLE,
  type SessionSettings,
  settingsOf,
} from "./session_settings.ts";

/** The connection when the first change is sent. */
export type Before = {
  readonly settings: SessionSettings;
  readonly reported: Reported;
  /** Whether ALTER ROLE may have given the connection a role. */
  readonly mayHaveFirstRole: boolean;
};

export type NamedRemains = { readonly settings: SessionSettings; readonly hasLocks: boolean };

/** What is known of the connection, and what the server must still tell. */
export type Conclusion = {
  readonly known: ReadonlyMap<string, string>;
  readonly asked: readonly (readonly [name: string, change: SettingChange])[];
  readonly asksLocks: boolean;
};

/** The server does not tell the seed, and the other two are old names of other settings. */
const oddNames: ReadonlySet<string> = new Set(["seed", "sort_mem", "vacuum_mem"]);
/** A question has up to two columns for each name, and PostgreSQL allows 1664. */
const NAMES_MAX = 500;
/** This setting may hide warnings from the client, and so from pgpool. */
const MESSAGES = "client_min_messages";

export class NamedChanges {
  /** It must get all bytes of the server from now on. */
  readonly answers = new OutcomeReader();
  /** Whether the client may have advisory locks. No rollback releases them. */
  asksLocks = false;
  readonly #before: Before;
  /** The last change of each setting. */
  readonly #last = new Map<string, SettingChange>();
  #isInDoubt = false;

  constructor(before: Before) {
    this.#before = before;
  }

  /** A statement with these changes is sent to be executed. */
  note(changes: readonly SettingChange[]): void {
    for (const change of changes) {
      const { name, isLocal } = change;
      if (isLocal) continue;
      if (name === "") this.#resetAll(change);
      else if (name !== undefined && this.#canFollow(name, change)) this.#last.set(name, change);
      else this.#isInDoubt = true;
    }
  }

  #resetAll(reset: SettingChange): void {
    for (const name of [...this.#before.settings.values.keys(), ...this.#last.keys()])
      if (!isAboutRole(name)) this.#last.set(name, reset);
  }

  #canFollow(name: string, { to, isCall }: SettingChange): boolean {
    if (this.#last.size >= NAMES_MAX) return false;
    // Whether that role returns with the user depends on the minor version of PostgreSQL.
    if (name === AUTHORIZATION) return to === "reset" && !this.#before.mayHaveFirstRole;
    if (name === ROLE) return isCall !== true && !this.#before.settings.values.has(AUTHORIZATION);
    return isPlainText(name) && !oddNames.has(name) && !isTransactionMode(name);
  }

  /** All statements are answered, and the server reports these parameters. Undefined when it must list its settings. */
  conclude(reported: Reported): Conclusion | undefined {
    const { outcome } = this.answers;
    if (this.#isInDoubt || outcome === "unknown") return undefined;
    const lasting = outcome === "committed" ? this.#last : new Map<string, SettingChange>();
    const isExpected = (name: string) => lasting.has(name === "is_superuser" ? ROLE : name);
    if (!changedBetween(this.#before.reported, reported).every(isExpected)) return undefined;
    const known = new Map(this.#before.settings.values);
    const asked: [string, SettingChange][] = [];
    const mayHaveWarned =
      this.answers.hasNotice || known.get(MESSAGES) === "error" || lasting.has(MESSAGES);
    for (const [name, change] of lasting) {
      known.delete(name);
      if (change.to === "reset") continue;
      // A library that is loaded later in the transaction rejects a wrong setting of its own with a mere warning.
      const mayBeRejected = mayHaveWarned && name.includes(".");
      const value = mayBeRejected ? undefined : valueAfter(name, change, reported);
      if (value === undefined) asked.push([name, change]);
      else known.set(name, value);
    }
    return { known, asked, asksLocks: this.asksLocks };
  }
}

/** A report has the client's encoding. It does not show whether set_config() has set or reset the parameter. */
function valueAfter(name: string, change: SettingChange, reported: Reported): string | undefined {
  if (change.isCall) return undefined;
  const value = reportedValue(reported, name);
  return value !== undefined && isPlainText(value) ? value : change.value;
}

/** set_config() may not have run, so the value of a setting of PostgreSQL is compared with its default. */
const needsDefault = (name: string, { isCall }: SettingChange): boolean =>
  isCall === true && !name.includes(".");

/** A query with one row; undefined when everything is known. */
export function questionFor({ asked, asksLocks }: Conclusion): string | undefined {
  const columns = asked.flatMap(([name, change]) => [
    inHex(`pg_catalog.current_setting(${literal(name)}, true)`),
    needsDefault(name, change)
      ? inHex(`pg_catalog.set_config(${literal(name)}, NULL, true)`)
      : "NULL",
  ]);
  if (asksLocks) columns.push(hasLocksSql);
  return columns.length === 0 ? undefined : `${PLAINLY}; SELECT ${columns.join(", ")}`;
}

/** Reads the row of `questionFor`. Undefined when the server must list its settings. */
export function namedRemainsIn(
  { known, asked, asksLocks }: Conclusion,
  row: readonly (string | undefined)[],
): NamedRemains | undefined {
  const values = new Map(known);
  for (const [at, [name, change]] of asked.entries()) {
    const value = row[2 * at];
    if (needsDefault(name, change)) {
      if (value === row[2 * at + 1]) return undefined;
    } else if (value === "" && change.to === "maybe_reset") continue;
    if (value !== undefined) values.set(name, fromHex(value));
  }
  return { settings: settingsOf(values), hasLocks: asksLocks && row.at(-1) === "t" };
}
