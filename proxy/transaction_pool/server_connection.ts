/** One connection of a shared pool, with the settings that it has at present. */
import { BackendRefused } from "../../core/auth/client.ts";
import { isBesideMeaning } from "../../core/sql/analysis/set_values.ts";
import type { Backend } from "../backend/backend.ts";
import { queryRows, skipUntilSync } from "../backend/backend_query.ts";
import type { OpenedAs } from "../pool/kept_access.ts";
import { KeptStatements } from "../session/statements/shared_statements.ts";
import type { Assignments } from "./assignments.ts";
import { type CodeSummary, codeSummaryIn, codeSummarySql } from "./code/code_summary.ts";
import { type FunctionEffect, readEffects } from "./code/function_effects.ts";
import type { FunctionReader } from "./code/known_functions.ts";
import { type Setters, settersIn, settersSql } from "./code/setting_calls.ts";
import { KnownSettings } from "./known_settings.ts";
import { LateReports } from "./late_reports.ts";
import { LeadingStatements } from "./leading_statements.ts";
import { NamedChanges, type NamedRemains, namedRemainsIn, questionFor } from "./named_changes.ts";
import { type Question, type Remains, remainsIn, remainsSql } from "./remains.ts";
import { changedBetween, isReported, type Reported, reportedOf } from "./reported.ts";
import {
  AUTHORIZATION,
  changeAsRoleSql,
  changeSql,
  changeStatements,
  hasRole,
  hasShortTimeout,
  noSettings,
  PLAINLY,
  RESET_USER,
  ROLE,
  type SessionSettings,
  settingsOf,
} from "./session_settings.ts";

/** How long the server may take for a question of ours. */
const ANSWER_WITHIN_MS = 10_000;

/** Older servers report a parameter as soon as it changes, which `LateReports` would delay. */
const LATE_REPORTS_SINCE = 14;

const TEMP_BUFFERS = "temp_buffers";
const QUERY_CANCELED = "57014";
const INSUFFICIENT_PRIVILEGE = "42501";
export const lacksRight = (error: unknown): boolean =>
  error instanceof BackendRefused && error.code === INSUFFICIENT_PRIVILEGE;
const TIMED_ATTEMPTS = 2;
const ATTEMPTS_MAX = 8;
/** Each statement of a query string has a timeout of its own. */
const UNTIMED = "SHOW statement_timeout; SET LOCAL statement_timeout = 0; ";
/**
 * The server must give up before pgpool does, or the connection would be lost. It would take longer to compile the
 * query than to run it. This returns one row.
 */
const BOUNDED = `SET LOCAL statement_timeout = ${ANSWER_WITHIN_MS / 2}; SELECT CASE
  WHEN pg_catalog.current_setting('jit', true) IS NOT NULL THEN pg_catalog.set_config('jit', 'off', true) END`;
/** With this path no operator or function of a user runs in place of PostgreSQL's. */
const OWN_PATH = "SET LOCAL search_path = pg_catalog, pg_temp";

export class ServerConnection implements FunctionReader {
  readonly backend: Backend;
  /** Undefined when no other client may get this connection. */
  readonly openedAs: OpenedAs | undefined;
  /** Milliseconds, by the engine's steady clock. */
  readonly openedAt: number;
  idleSince: number;
  /** It has been idle for server_check_delay. The tick sets this, so that acquiring it reads no clock. */
  needsCheck = false;
  settings: SessionSettings = noSettings;
  /** What its client has changed since `settings` were last known; undefined when it has named no change. */
  changes: NamedChanges | undefined;
  #mayHaveFirstRole = true;
  /** The value of temp_buffers with which it has had temporary objects; "" for the default or several, undefined without any. */
  #tempBuffers: string | undefined;
  /** Whether it may have prepared statements with names of clients. */
  hasNames = false;
  /** The prepared statements that all clients share. */
  readonly statements = new KeptStatements();
  /** Identifies the last time that a client has got this connection; 0 before the first. */
  lending = 0;
  /** Whether it must be closed when its client returns it. */
  isOutdated = false;
  /** Removes it from its pool. The function is kept, as the connection is idle after nearly every query. */
  onIdleLost: (() => void) | undefined;
  readonly #known: KnownSettings;
  /** The settings that it really has, while it counts as having those of `becomeAhead`. */
  #former: SessionSettings | undefined;

  constructor(
    backend: Backend,
    openedAs: OpenedAs | undefined,
    now: number,
    known = new KnownSettings(),
  ) {
    this.backend = backend;
    this.openedAs = openedAs;
    this.openedAt = now;
    this.idleSince = now;
    this.#known = known;
    this.#settled = this.reported;
    known.reported.set(noSettings, this.#settled);
  }

  /** The server reports what belongs to `settings`. */
  #settle(): void {
    this.#settled = this.reported;
    this.#known.reported.set(this.settings, this.#settled);
  }

  /** PostgreSQL refuses another value of temp_buffers when a process has used a temporary table. */
  mayBecome(settings: SessionSettings): boolean {
    const fixed = this.#tempBuffers;
    return fixed === undefined || (settings.values.get(TEMP_BUFFERS) ?? fixed) === fixed;
  }

  /** Applies settings. Rejects when the server refuses one of them, and then none is applied. */
  async become(settings: SessionSettings): Promise<void> {
    const sql = changeSql(this.settings, settings);
    if (sql !== undefined) {
      await this.#query(sql).catch((error: unknown) => {
        if (error instanceof BackendRefused) this.#known.refused.add(settings);
        // A client may have set something with the rights of its role, which the user lacks. A library may also have
        // removed a setting of the last client, or the server may refuse to reset it by its name.
        const mayHelp = this.settings.values.size > 0 || (lacksRight(error) && hasRole(settings));
        if (!(error instanceof BackendRefused) || !mayHelp) throw error;
        return this.#query(changeAsRoleSql(this.settings, settings));
      });
      this.settings = settings;
    }
    this.#settle();
  }

  /** Removes the last client's settings if their timeout may end what pgpool runs for another client. */
  async leaveShortTimeout(): Promise<void> {
    if (hasShortTimeout(this.settings)) await this.become(noSettings);
  }

  /**
   * Like `become`, but the statements go with the client's request, and so do `discards`. The connection counts as having
   * the settings from now on. Returns undefined when pgpool cannot tell that the server will accept them, and what it will report.
   */
  becomeAhead(
    settings: SessionSettings,
    discards: readonly string[],
  ): LeadingStatements | undefined {
    const { backend, settings: former } = this;
    const { reported, refused } = this.#known;
    const expected = reported.get(settings);
    // A connection that differs from the others with its present settings has other defaults.
    const isLikeOthers = reported.get(former) === this.reported;
    if (expected === undefined || !isLikeOthers || refused.has(settings)) return undefined;
    if (backend.major < LATE_REPORTS_SINCE) return undefined;
    if (hasShortTimeout(former) || hasShortTimeout(settings)) return undefined;
    this.#former = former;
    this.settings = settings;
    this.#settled = expected;
    const statements = [...changeStatements(former, settings), ...discards];
    // An unexpected report may mean that the server has other defaults by now.
    const reports = new LateReports(backend, expected, () => reported.delete(settings));
    return new LeadingStatements(statements, backend.conn, reports);
  }

  /** The statements of `becomeAhead` are over, or will not be sent. */
  endAhead({ state }: LeadingStatements): void {
    const former = this.#former ?? this.settings;
    this.#former = undefined;
    if (state === "done") return;
    this.settings = former;
    this.#settled = this.reported;
    // The server may have committed them before an error, so no other client may rely on its settings.
    if (state !== "unsent") this.isOutdated = true;
  }

  /**
   * Whether the server reports another value than when it got its settings. Then the client may have set
   * something in a way that pgpool has not recognized. What SET LOCAL has changed is as before by then.
   */
  get mayHaveOthers(): boolean {
    return this.reported.text !== this.#settled.text;
  }
  #settled: Reported;

  /** Whether one of those values may change what a text means. */
  get reportsOtherMeaning(): boolean {
    return (
      this.mayHaveOthers && !changedBetween(this.#settled, this.reported).every(isBesideMeaning)
    );
  }

  /** The client sends a statement that names its changes. No answer may have arrived in part. */
  beginChanges(): NamedChanges {
    const { settings } = this;
    const mayHaveFirstRole = this.#mayHaveFirstRole;
    this.changes = new NamedChanges({ settings, reported: this.#settled, mayHaveFirstRole });
    return this.changes;
  }

  /** Finds what the client has left by such statements alone. Resolves to undefined when only `examine` can tell. */
  async examineNamed(changes: NamedChanges): Promise<NamedRemains | undefined> {
    const conclusion = changes.conclude(this.reported);
    if (conclusion === undefined) return undefined;
    const question = questionFor(conclusion);
    const row = question === undefined ? [] : await this.#rowUnlessRefused(question);
    const after = row && namedRemainsIn(conclusion, row);
    if (after === undefined) return undefined;
    this.settings = after.settings;
    this.#settle();
    return after;
  }

  /** The client's role may lack the right to read a setting, and its statement_timeout may end the query. */
  async #rowUnlessRefused(sql: string) {
    try {
      return (await queryRows(this.backend, sql, ANSWER_WITHIN_MS))[0];
    } catch (error) {
      if (error instanceof BackendRefused) return undefined;
      throw error;
    }
  }

  /** Asks the server what the client has left. */
  async examine(question: Question, user: string, assignments?: Assignments): Promise<Remains> {
    const { hidden, functions, suspected } = question;
    const answer = await this.#query(remainsSql(question)).catch((error: unknown) => {
      if (!lacksRight(error) || !(hidden || functions || suspected.length > 0)) throw error;
      return undefined;
    });
    if (answer === undefined) {
      // The user may not read the code of functions, or an extension hides one of the settings.
      const less = hidden || functions ? { hidden: false, functions: false } : { suspected: [] };
      const remains = await this.examine({ ...question, ...less }, user, assignments);
      // Then each write may have hidden effects.
      return hidden ? { ...remains, hidden } : remains;
    }
    const { row, timeout } = answer;
    const isChosen = (name: string, value: string) =>
      assignments?.hasChosen(name, value) === true || this.settings.values.get(name) === value;
    const isAssigned = (name: string) =>
      assignments?.has(name) === true || this.settings.values.has(name);
    const remains = remainsIn(row?.[0], { user, isChosen, isAssigned, timeout });
    this.settings = remains.settings;
    this.#mayHaveFirstRole = remains.hasFirstRole;
    if (remains.hasTemporarySchema) {
      const used = remains.settings.values.get(TEMP_BUFFERS) ?? "";
      this.#tempBuffers = (this.#tempBuffers ?? used) === used ? used : "";
    }
    // A function may have prepared or deallocated statements, and it is unknown which.
    if (remains.bySql || remains.statements !== this.statements.size) this.hasNames = true;
    return remains;
  }

  async summary(): Promise<CodeSummary | undefined> {
    const [row] = (await this.#readCatalogs(codeSummarySql)) ?? [];
    return row && codeSummaryIn(row);
  }

  effectsOf(names: readonly string[]): Promise<ReadonlyMap<string, FunctionEffect> | undefined> {
    return readEffects(names, (sql) => this.#readCatalogs(sql));
  }

  async settersAmong(names: readonly string[]): Promise<Setters | undefined> {
    const [row] = (await this.#readCatalogs(settersSql(names))) ?? [];
    return row && settersIn(row);
  }

  /** Runs a query that may be slow, and without whose answer the client can go on. */
  async #readCatalogs(sql: string) {
    try {
      const rows = await queryRows(
        this.backend,
        `${PLAINLY}; ${OWN_PATH}; ${BOUNDED}; ${sql}`,
        ANSWER_WITHIN_MS,
      );
      return rows.slice(1);
    } catch (error) {
      if (!(error instanceof BackendRefused)) this.backend.close();
      return undefined;
    }
  }

  /**
   * Runs a query of pgpool's own, and resolves to its last row. The query may be cancelled: once by a late cancel
   * request, and each time by a client's statement_timeout. So later attempts switch that off, and tell its value.
   */
  async #query(sql: string) {
    for (let attempt = 1; ; attempt++) {
      const isUntimed = attempt > TIMED_ATTEMPTS;
      try {
        const rows = await queryRows(
          this.backend,
          isUntimed ? UNTIMED + sql : sql,
          ANSWER_WITHIN_MS,
        );
        return { row: rows.at(-1), timeout: isUntimed ? rows[0]?.[0] : undefined };
      } catch (error) {
        const isCancelled = error instanceof BackendRefused && error.code === QUERY_CANCELED;
        if (!isCancelled || attempt === ATTEMPTS_MAX) throw error;
      }
    }
  }

  /**
   * Resets all settings, also the application's own ones, which no server lists. A role stays unless the session has
   * another user too. When the first user does not come back, no other client may get the connection.
   */
  async resetSettings(): Promise<void> {
    const { values } = this.settings;
    const resetsUser = values.has(AUTHORIZATION);
    await this.#query(resetsUser ? `RESET ALL; ${RESET_USER}` : "RESET ALL");
    const role = resetsUser ? undefined : values.get(ROLE);
    this.settings = role === undefined ? noSettings : settingsOf(new Map([[ROLE, role]]));
    this.#settle();
    this.isOutdated ||= this.backend.hasOtherUser;
  }

  /** Removes all that a login trigger has left. Callers use it only before the first client has the connection. */
  async discardAll(): Promise<void> {
    await this.#query("DISCARD ALL");
    this.settings = noSettings;
    this.#settle();
  }

  /** Runs statements that change no settings. */
  async run(statements: readonly string[]): Promise<void> {
    await this.#query(statements.join("; "));
  }

  async skipUntilSync(): Promise<void> {
    await skipUntilSync(this.backend, ANSWER_WITHIN_MS);
  }

  /** Deallocates all prepared statements. */
  async forgetNames(): Promise<void> {
    if (!this.hasNames) return;
    this.statements.clear();
    await this.#query("DEALLOCATE ALL");
    this.hasNames = false;
  }

  get reported(): Reported {
    if (this.#former !== undefined) return this.#settled;
    const { parameters, parameterChanges } = this.backend;
    if (this.#reported === undefined || this.#changes !== parameterChanges) {
      this.#changes = parameterChanges;
      const likely = this.#known.reported.get(this.settings);
      this.#reported = likely && isReported(likely, parameters) ? likely : reportedOf(parameters);
    }
    return this.#reported;
  }
  #reported: Reported | undefined;
  #changes = 0;
}
