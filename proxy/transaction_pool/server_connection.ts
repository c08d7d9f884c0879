/** A connection in a transaction pool, with its current settings. */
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

/** Timeout for internal queries. */
const ANSWER_WITHIN_MS = 10_000;

/** Older servers report a parameter as soon as it changes, which `DeferredReports` would delay. */
const LATE_REPORTS_SINCE = 14;

const TEMP_BUFFERS = "temp_buffers";
const QUERY_CANCELED = "57014";
const INSUFFICIENT_PRIVILEGE = "42501";
export const lacksRight = (error: unknown): boolean =>
  error instanceof BackendRefused && error.code === INSUFFICIENT_PRIVILEGE;
const TIMED_ATTEMPTS = 2;
const ATTEMPTS_MAX = 8;
/** statement_timeout applies separately to each statement in a query string. */
const UNTIMED = "SHOW statement_timeout; SET LOCAL statement_timeout = 0; ";
/**
 * The server must time out before pgpool does, or the connection is lost. JIT would cost more than
 * it saves. Returns one row.
 */
const BOUNDED = `SET LOCAL statement_timeout = ${ANSWER_WITHIN_MS / 2}; SELECT CASE
  WHEN pg_catalog.current_setting('jit', true) IS NOT NULL THEN pg_catalog.set_config('jit', 'off', true) END`;
/** Prevents user-defined operators and functions from shadowing built-in ones. */
const OWN_PATH = "SET LOCAL search_path = pg_catalog, pg_temp";

export class ServerConnection implements FunctionReader {
  readonly backend: Backend;
  /** Undefined if the connection is not reusable. */
  readonly openedAs: OpenedAs | undefined;
  /** Monotonic milliseconds. */
  readonly openedAt: number;
  idleSince: number;
  /** It has been idle for server_check_delay. The tick sets this, so that acquiring it reads no clock. */
  needsCheck = false;
  settings: SessionSettings = noSettings;
  /** Named changes since `settings` was last determined, if any. */
  changes: NamedChanges | undefined;
  #mayHaveFirstRole = true;
  /**
   * The temp_buffers value used with temporary objects: "" for the default or several values,
   * undefined if there were none.
   */
  #tempBuffers: string | undefined;
  /** Whether it may have client-named prepared statements. */
  hasNames = false;
  /** The prepared statements that all clients share. */
  readonly statements = new KeptStatements();
  /** Identifies the latest acquire; 0 before the first. */
  lending = 0;
  /** Whether to close it on release. */
  isOutdated = false;
  /** Removes it from its pool. Cached, since the connection goes idle after nearly every query. */
  onIdleLost: (() => void) | undefined;
  readonly #known: KnownSettings;
  /** The actual settings while a pipelined setup is pending. */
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

  /** Records the reported parameters as matching `settings`. */
  #settle(): void {
    this.#settled = this.reported;
    this.#known.reported.set(this.settings, this.#settled);
  }

  /** PostgreSQL refuses another value of temp_buffers when a process has used a temporary table. */
  mayBecome(settings: SessionSettings): boolean {
    const fixed = this.#tempBuffers;
    return fixed === undefined || (settings.values.get(TEMP_BUFFERS) ?? fixed) === fixed;
  }

  /** Atomic: if the server rejects one setting, none is applied. */
  async become(settings: SessionSettings): Promise<void> {
    const sql = changeSql(this.settings, settings);
    if (sql !== undefined) {
      await this.#query(sql).catch((error: unknown) => {
        if (error instanceof BackendRefused) this.#known.refused.add(settings);
        // A setting may need the role's privileges rather than the user's. Or a library removed one
        // of the previous client's settings, or it cannot be reset by name.
        const mayHelp = this.settings.values.size > 0 || (lacksRight(error) && hasRole(settings));
        if (!(error instanceof BackendRefused) || !mayHelp) throw error;
        return this.#query(changeAsRoleSql(this.settings, settings));
      });
      this.settings = settings;
    }
    this.#settle();
  }

  /** Resets the previous client's settings if their timeout could cancel internal queries. */
  async leaveShortTimeout(): Promise<void> {
    if (hasShortTimeout(this.settings)) await this.become(noSettings);
  }

  /**
   * Like `applySettings`, but pipelines the statements and `discards` with the client's request,
   * and updates `settings` optimistically. Undefined if success or the reported parameters cannot
   * be predicted.
   */
  becomeAhead(
    settings: SessionSettings,
    discards: readonly string[],
  ): LeadingStatements | undefined {
    const { backend, settings: former } = this;
    const { reported, refused } = this.#known;
    const expected = reported.get(settings);
    // Different parameters for the same settings mean that this connection has different defaults.
    const isLikeOthers = reported.get(former) === this.reported;
    if (expected === undefined || !isLikeOthers || refused.has(settings)) return undefined;
    if (backend.major < LATE_REPORTS_SINCE) return undefined;
    if (hasShortTimeout(former) || hasShortTimeout(settings)) return undefined;
    this.#former = former;
    this.settings = settings;
    this.#settled = expected;
    const statements = [...changeStatements(former, settings), ...discards];
    // An unexpected report may mean that the server's defaults changed.
    const reports = new LateReports(backend, expected, () => reported.delete(settings));
    return new LeadingStatements(statements, backend.conn, reports);
  }

  /** Called when the setup has finished or will not be sent. */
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
   * Whether reported parameters differ from the baseline, which suggests an undetected SET. SET
   * LOCAL has been reverted by then.
   */
  get mayHaveOthers(): boolean {
    return this.reported.text !== this.#settled.text;
  }
  #settled: Reported;

  get reportsOtherMeaning(): boolean {
    return (
      this.mayHaveOthers && !changedBetween(this.#settled, this.reported).every(isBesideMeaning)
    );
  }

  /** Starts tracking named changes. Must not be called mid-response. */
  beginChanges(): NamedChanges {
    const { settings } = this;
    const mayHaveFirstRole = this.#mayHaveFirstRole;
    this.changes = new NamedChanges({ settings, reported: this.#settled, mayHaveFirstRole });
    return this.changes;
  }

  /** Derives session state from named changes. Undefined if `inspect` is needed. */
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

  /**
   * The client's role may lack the privilege to read a setting, or its statement_timeout may cancel
   * the query.
   */
  async #rowUnlessRefused(sql: string) {
    try {
      return (await queryRows(this.backend, sql, ANSWER_WITHIN_MS))[0];
    } catch (error) {
      if (error instanceof BackendRefused) return undefined;
      throw error;
    }
  }

  /** Queries the full session state. */
  async examine(question: Question, user: string, assignments?: Assignments): Promise<Remains> {
    const { hidden, functions, suspected } = question;
    const answer = await this.#query(remainsSql(question)).catch((error: unknown) => {
      if (!lacksRight(error) || !(hidden || functions || suspected.length > 0)) throw error;
      return undefined;
    });
    if (answer === undefined) {
      // The user cannot read function source, or an extension hides a setting.
      const less = hidden || functions ? { hidden: false, functions: false } : { suspected: [] };
      const remains = await this.examine({ ...question, ...less }, user, assignments);
      // Assume that any write may change state implicitly.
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

  /** Runs an optional and possibly slow catalog lookup. */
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
   * Runs an internal query and returns its last row. Retries if a late cancel request or the
   * client's statement_timeout cancels it. Later attempts disable the timeout and return its value.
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
   * Resets all settings, including custom ones that pg_settings omits. The role is reset only if
   * the session user changed too. The connection is not reused if the login user cannot be
   * restored.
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

  /** Clears a login trigger's session state. Only for connections that no client has used. */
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
