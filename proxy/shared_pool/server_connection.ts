/** A connection in a transaction pool, with its current settings. */
import { BackendRefused } from "../../core/auth/client.ts";
import { isParseNeutral } from "../../core/sql/analysis/set_values.ts";
import type { Backend } from "../backend/backend.ts";
import { queryRows, skipUntilSync } from "../backend/backend_query.ts";
import {
  type CodeSummary,
  codeSummarySql,
  parseCodeSummary,
} from "../client_state/code/code_summary.ts";
import type { FunctionReader } from "../client_state/code/function_cache.ts";
import { readFunctions, type StoredFunction } from "../client_state/code/stored_functions.ts";
import {
  type InspectOptions,
  parseSessionState,
  type SessionState,
  sessionStateSql,
} from "../client_state/inspection/session_state.ts";
import { PlanOrigin } from "../client_state/plans/plan_origin.ts";
import type { Assignments } from "../client_state/settings/assignments.ts";
import { DeferredReports } from "../client_state/settings/deferred_reports.ts";
import {
  NamedChanges,
  type NamedState,
  namedStateSql,
  parseNamedState,
} from "../client_state/settings/named_changes.ts";
import { PipelinedSetup } from "../client_state/settings/pipelined_setup.ts";
import {
  changedBetween,
  internParameters,
  matchesParameters,
  type ReportedParameters,
} from "../client_state/settings/reported_parameters.ts";
import {
  AUTHORIZATION,
  changeAsRoleSql,
  changeSql,
  changeStatements,
  hasRole,
  hasShortTimeout,
  noSettings,
  RESET_USER,
  ROLE,
  SET_READ_COMMITTED,
  type SessionSettings,
  settingsOf,
} from "../client_state/settings/session_settings.ts";
import type { SetCache } from "../client_state/settings/set_cache.ts";
import { SettingsCache } from "../client_state/settings/settings_cache.ts";
import { StatementCache } from "../session/statements/shared_statements.ts";
import type { LoginInfo } from "../slot_pool/access_validator.ts";

/** Timeout for internal queries. */
const QUERY_TIMEOUT_MS = 10_000;

/** Older servers report a parameter as soon as it changes, which `DeferredReports` would delay. */
const DEFERRED_REPORTS_SINCE = 14;

const TEMP_BUFFERS = "temp_buffers";
const QUERY_CANCELED = "57014";
const INSUFFICIENT_PRIVILEGE = "42501";
export const isPermissionDenied = (error: unknown): boolean =>
  error instanceof BackendRefused && error.code === INSUFFICIENT_PRIVILEGE;
const TIMED_ATTEMPTS = 2;
const ATTEMPTS_MAX = 8;
/** statement_timeout applies separately to each statement in a query string. */
const DISABLE_TIMEOUT = "SHOW statement_timeout; SET LOCAL statement_timeout = 0; ";
/**
 * The server must time out before pgpool does, or the connection is lost. JIT would cost more than
 * it saves. Returns one row.
 */
const CATALOG_QUERY_LIMITS = `SET LOCAL statement_timeout = ${QUERY_TIMEOUT_MS / 2}; SELECT CASE
  WHEN pg_catalog.current_setting('jit', true) IS NOT NULL THEN pg_catalog.set_config('jit', 'off', true) END`;
/** Prevents user-defined operators and functions from shadowing built-in ones. */
const SAFE_SEARCH_PATH = "SET LOCAL search_path = pg_catalog, pg_temp";

export class ServerConnection implements FunctionReader {
  readonly backend: Backend;
  /** Undefined if the connection is not reusable. */
  readonly loginInfo: LoginInfo | undefined;
  /** Monotonic milliseconds. */
  readonly openedAt: number;
  idleSince: number;
  /** It has been idle for server_check_delay. The tick sets this, so that acquiring it reads no clock. */
  needsCheck = false;
  settings: SessionSettings = noSettings;
  /** Named changes since `settings` was last determined, if any. */
  changes: NamedChanges | undefined;
  #mayHaveDefaultRole = true;
  /**
   * The temp_buffers value used with temporary objects: "" for the default or several values,
   * undefined if there were none.
   */
  #tempBuffers: string | undefined;
  /** Whether it may have client-named prepared statements. */
  needsDeallocate = false;
  /** The prepared statements that all clients share. */
  readonly statements = new StatementCache();
  readonly planOrigin = new PlanOrigin();
  /** Identifies the latest acquire; 0 before the first. */
  acquireId = 0;
  #sampledAcquireId = -1;
  #sampledAt = 0;
  /** Whether a client may have called nextval() since the last DISCARD SEQUENCES. */
  mayHaveSequenceState = false;
  #isOutdated = false;
  /** Removes it from its pool. Cached, since the connection goes idle after nearly every query. */
  onIdleLost: (() => void) | undefined;
  readonly #cache: SettingsCache;
  /** The actual settings while a pipelined setup is pending. */
  #previous: SessionSettings | undefined;

  constructor(
    backend: Backend,
    loginInfo: LoginInfo | undefined,
    now: number,
    cache = new SettingsCache(),
  ) {
    this.backend = backend;
    this.loginInfo = loginInfo;
    this.openedAt = now;
    this.idleSince = now;
    this.#cache = cache;
    this.#baseline = this.reported;
    cache.reported.set(noSettings, this.#baseline);
  }

  get isOutdated(): boolean {
    return this.#isOutdated;
  }

  /** Prevents reuse: the pool closes the connection on release. Cannot be undone. */
  markOutdated(): void {
    this.#isOutdated = true;
  }

  /** When the current `acquireId` was first seen. Sampled on each tick to keep the clock off the hot path. */
  acquiredAt(now: number): number {
    if (this.#sampledAcquireId !== this.acquireId) this.#sampledAt = now;
    this.#sampledAcquireId = this.acquireId;
    return this.#sampledAt;
  }

  /** Records the reported parameters as matching `settings`. */
  #updateBaseline(): void {
    this.#baseline = this.reported;
    this.#cache.reported.set(this.settings, this.#baseline);
  }

  /** Records settings that the server already has. */
  assumeSettings(settings: SessionSettings): void {
    this.settings = settings;
    this.#updateBaseline();
  }

  /** PostgreSQL refuses another value of temp_buffers when a process has used a temporary table. */
  canApply(settings: SessionSettings): boolean {
    const fixed = this.#tempBuffers;
    return fixed === undefined || (settings.values.get(TEMP_BUFFERS) ?? fixed) === fixed;
  }

  /** Atomic: if the server rejects one setting, none is applied. */
  async applySettings(settings: SessionSettings): Promise<void> {
    const sql = changeSql(this.settings, settings);
    if (sql !== undefined) {
      await this.#query(sql).catch((error: unknown) => {
        if (error instanceof BackendRefused) this.#cache.refused.add(settings);
        // A setting may need the role's privileges rather than the user's. Or a library removed one
        // of the previous client's settings, or it cannot be reset by name.
        const mayHelp =
          this.settings.values.size > 0 || (isPermissionDenied(error) && hasRole(settings));
        if (!(error instanceof BackendRefused) || !mayHelp) throw error;
        return this.#query(changeAsRoleSql(this.settings, settings));
      });
      this.settings = settings;
    }
    this.#updateBaseline();
  }

  /** Resets the previous client's settings if their timeout could cancel internal queries. */
  async clearShortTimeout(): Promise<void> {
    if (hasShortTimeout(this.settings)) await this.applySettings(noSettings);
  }

  /**
   * Like `applySettings`, but pipelines the statements and `discards` with the client's request,
   * and updates `settings` optimistically. Undefined if success or the reported parameters cannot
   * be predicted.
   */
  beginSetup(settings: SessionSettings, discards: readonly string[]): PipelinedSetup | undefined {
    const { backend, settings: previous } = this;
    const { reported, refused } = this.#cache;
    const expected = reported.get(settings);
    // Different parameters for the same settings mean that this connection has different defaults.
    const isLikeOthers = reported.get(previous) === this.reported;
    if (expected === undefined || !isLikeOthers || refused.has(settings)) return undefined;
    if (backend.major < DEFERRED_REPORTS_SINCE) return undefined;
    if (hasShortTimeout(previous) || hasShortTimeout(settings)) return undefined;
    this.#previous = previous;
    this.settings = settings;
    this.#baseline = expected;
    const statements = changeStatements(previous, settings);
    // An unexpected report may mean that the server's defaults changed.
    const reports = new DeferredReports(backend, expected, () => reported.delete(settings));
    return new PipelinedSetup(statements, backend.conn, reports, discards);
  }

  /** Called when the setup has finished or will not be sent. */
  endSetup({ state }: PipelinedSetup): void {
    const previous = this.#previous ?? this.settings;
    this.#previous = undefined;
    if (state === "done") return;
    this.settings = previous;
    this.#baseline = this.reported;
    // The server may have committed them before an error, so no other client may rely on its settings.
    if (state !== "unsent") this.markOutdated();
  }

  /**
   * Whether reported parameters differ from the baseline, which suggests an undetected SET. SET
   * LOCAL has been reverted by then.
   */
  get hasParameterDrift(): boolean {
    return this.reported.text !== this.#baseline.text;
  }
  #baseline: ReportedParameters;

  get driftAffectsParsing(): boolean {
    return (
      this.hasParameterDrift && !changedBetween(this.#baseline, this.reported).every(isParseNeutral)
    );
  }

  /** Shared by the pool's connections. */
  get setCache(): SetCache {
    return this.#cache.sets;
  }

  /** Starts tracking named changes. Must not be called mid-response. */
  beginChanges(): NamedChanges {
    const { settings } = this;
    const mayHaveDefaultRole = this.#mayHaveDefaultRole;
    this.changes = new NamedChanges({ settings, reported: this.#baseline, mayHaveDefaultRole });
    return this.changes;
  }

  /** The connection may be reset without an inspection, so assume that it used temporary tables. */
  onInspectionDeferred(): void {
    this.changes = undefined;
    this.#recordTempBuffers();
  }

  #recordTempBuffers(): void {
    const used = this.settings.values.get(TEMP_BUFFERS) ?? "";
    this.#tempBuffers = (this.#tempBuffers ?? used) === used ? used : "";
  }

  /** Updates `settings` from the named changes. Returns false if that needs a query. */
  inferSettings(): boolean {
    const inferred = this.changes?.infer(this.reported);
    if (inferred === undefined || inferred.checksLocks || inferred.unresolved.length > 0)
      return false;
    this.assumeSettings(settingsOf(inferred.known));
    this.changes?.addTo(this.setCache, this);
    this.changes = undefined;
    return true;
  }

  /** Derives session state from named changes. Undefined if `inspect` is needed. */
  async inspectNamed(changes: NamedChanges): Promise<NamedState | undefined> {
    const inferred = changes.infer(this.reported);
    if (inferred === undefined) return undefined;
    const query = namedStateSql(inferred);
    const row = query === undefined ? [] : await this.#rowUnlessRefused(query);
    const after = row && parseNamedState(inferred, row);
    if (after === undefined) return undefined;
    this.assumeSettings(after.settings);
    changes.addTo(this.setCache, this);
    return after;
  }

  /**
   * The client's role may lack the privilege to read a setting, or its statement_timeout may cancel
   * the query.
   */
  async #rowUnlessRefused(sql: string) {
    try {
      return (await queryRows(this.backend, sql, QUERY_TIMEOUT_MS))[0];
    } catch (error) {
      if (error instanceof BackendRefused) return undefined;
      throw error;
    }
  }

  /** Queries the full session state. */
  async inspect(
    query: InspectOptions,
    user: string,
    assignments?: Assignments,
  ): Promise<SessionState> {
    const { hidden, functions, suspected } = query;
    const result = await this.#query(sessionStateSql(query)).catch((error: unknown) => {
      if (!isPermissionDenied(error) || !(hidden || functions || suspected.length > 0)) throw error;
      return undefined;
    });
    if (result === undefined) {
      // The user cannot read function source, or an extension hides a setting.
      const less = hidden || functions ? { hidden: false, functions: false } : { suspected: [] };
      return this.inspect({ ...query, ...less }, user, assignments);
    }
    const { row, timeout } = result;
    const isChosen = (name: string, value: string) =>
      assignments?.hasChosen(name, value) === true || this.settings.values.get(name) === value;
    const isAssigned = (name: string) =>
      assignments?.has(name) === true || this.settings.values.has(name);
    const sessionState = parseSessionState(row?.[0], { user, isChosen, isAssigned, timeout });
    this.settings = sessionState.settings;
    this.#mayHaveDefaultRole = sessionState.hasDefaultRole;
    if (sessionState.hasTemporarySchema) this.#recordTempBuffers();
    // A function may have prepared or deallocated statements, and it is unknown which.
    if (sessionState.bySql || sessionState.statements !== this.statements.size)
      this.needsDeallocate = true;
    return sessionState;
  }

  async summary(): Promise<CodeSummary | undefined> {
    const [row] = (await this.#readCatalogs(codeSummarySql)) ?? [];
    return row && parseCodeSummary(row);
  }

  functions(names: readonly string[]): Promise<readonly StoredFunction[] | undefined> {
    return readFunctions(names, (sql) => this.#readCatalogs(sql));
  }

  /** Runs an optional and possibly slow catalog lookup. */
  async #readCatalogs(sql: string) {
    try {
      const rows = await queryRows(
        this.backend,
        `${SET_READ_COMMITTED}; ${SAFE_SEARCH_PATH}; ${CATALOG_QUERY_LIMITS}; ${sql}`,
        QUERY_TIMEOUT_MS,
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
          isUntimed ? DISABLE_TIMEOUT + sql : sql,
          QUERY_TIMEOUT_MS,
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
    this.#updateBaseline();
    if (this.backend.hasUserChanged) this.markOutdated();
  }

  /** Clears the session state of a login trigger or a session-mode client. */
  async discardAll(): Promise<void> {
    await this.#query("DISCARD ALL");
    this.planOrigin.clear();
    this.statements.clear();
    this.changes = undefined;
    this.needsDeallocate = this.mayHaveSequenceState = false;
    this.settings = noSettings;
    this.#updateBaseline();
  }

  /** Runs statements that change no settings. */
  async run(statements: readonly string[]): Promise<void> {
    await this.#query(statements.join("; "));
  }

  async skipUntilSync(): Promise<void> {
    await skipUntilSync(this.backend, QUERY_TIMEOUT_MS);
  }

  async deallocateAll(): Promise<void> {
    if (!this.needsDeallocate) return;
    this.statements.clear();
    await this.#query("DEALLOCATE ALL");
    this.needsDeallocate = false;
  }

  get reported(): ReportedParameters {
    if (this.#previous !== undefined) return this.#baseline;
    const { parameters, parameterChanges } = this.backend;
    if (this.#reported === undefined || this.#changes !== parameterChanges) {
      this.#changes = parameterChanges;
      const likely = this.#cache.reported.get(this.settings);
      this.#reported =
        likely && matchesParameters(likely, parameters) ? likely : internParameters(parameters);
    }
    return this.#reported;
  }
  #reported: ReportedParameters | undefined;
  #changes = 0;
}
