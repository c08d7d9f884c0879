/** The client state that one pooled connection has, and the statements that change or remove it. */
import { BackendRefused } from "../../core/auth/client.ts";
import { isParseNeutral } from "../../core/sql/analysis/set_values.ts";
import type { Backend } from "../server/backend.ts";
import { queryRows } from "../server/backend_query.ts";
import {
  internalQuery,
  isPermissionDenied,
  QUERY_TIMEOUT_MS,
  rowUnlessRefused,
} from "../server/internal_query.ts";
import { RepeatedQuery } from "../server/repeated_query.ts";
import {
  changedBetween,
  internParameters,
  matchesParameters,
  type ReportedParameters,
} from "../server/reported_parameters.ts";
import {
  AUTHORIZATION,
  hasRole,
  hasShortTimeout,
  noSettings,
  ROLE,
  type SessionSettings,
  settingsOf,
} from "../server/session_settings.ts";
import { StatementCache } from "../session/statements/statement_cache.ts";
import { CodeUse } from "./code/code_use.ts";
import { CompiledFunctions } from "./code/compiled_functions.ts";
import { DdlTracker } from "./code/pending_ddl.ts";
import type { Probe } from "./inspection/probe.ts";
import type { SessionObjects } from "./inspection/session_objects.ts";
import type { SessionState } from "./inspection/session_state.ts";
import { PlanOrigin } from "./plans/plan_origin.ts";
import type { SequenceState } from "./sequences/sequence_use.ts";
import { changeAsRoleSql, changeStatements, RESET_USER } from "./settings/change_statements.ts";
import { DeferredReports } from "./settings/deferred_reports.ts";
import { DefinedSettings } from "./settings/defined_settings.ts";
import {
  NamedChanges,
  type NamedState,
  namedStateSql,
  parseNamedState,
} from "./settings/named_changes.ts";
import { PipelinedSetup } from "./settings/pipelined_setup.ts";
import { SettingsCache } from "./settings/settings_cache.ts";

/** Older servers report a parameter as soon as it changes, which `DeferredReports` would delay. */
const DEFERRED_REPORTS_SINCE = 14;
const TEMP_BUFFERS = "temp_buffers";

/** PostgreSQL itself parses a statement again for another search_path or role. */
const isParseIndependent = (name: string): boolean =>
  isParseNeutral(name) || name === "search_path" || name === "is_superuser";

export class ConnectionState {
  readonly backend: Backend;
  #settings = noSettings;
  /** Named changes since `settings` was last determined, if any. */
  changes: NamedChanges | undefined;
  #mayHaveDefaultRole = true;
  /**
   * The temp_buffers value used with temporary objects: "" for the default or several values,
   * undefined if there were none.
   */
  #tempBuffers: string | undefined;
  /** Whether it may have client-named prepared statements. */
  #needsDeallocate = false;
  /** The prepared statements that all clients share. */
  readonly statements = new StatementCache();
  readonly planOrigin = new PlanOrigin();
  readonly codeUse = new CodeUse();
  readonly compiledFunctions = new CompiledFunctions();
  readonly definedSettings = new DefinedSettings();
  /** Whether its client got it although some statement could read one of those that the client lacks. */
  hasForeignSettings = false;
  readonly ddl: DdlTracker;
  sequenceState: SequenceState = "none";
  hasProbeStatement = false;
  readonly #accessCheck = new RepeatedQuery("pgpool_access_check");
  /**
   * Custom settings with unknown names can be neither listed nor copied. `own`: the current client may
   * have some. `foreign`: an earlier one, so the next setup must start with RESET ALL.
   */
  #unlisted: "none" | "own" | "foreign" = "none";
  #isUnknown = false;
  readonly #cache: SettingsCache;
  /** The actual settings while a pipelined setup is pending. */
  #previous: SessionSettings | undefined;

  constructor(backend: Backend, cache = new SettingsCache()) {
    this.backend = backend;
    this.ddl = new DdlTracker(backend);
    this.#cache = cache;
    this.#baseline = this.reported;
    cache.reported.set(noSettings, this.#baseline);
  }

  get settings(): SessionSettings {
    return this.#settings;
  }

  get preparedStatementCount(): number {
    return this.statements.size;
  }

  /** Whether `deallocateAll` must run before another client gets the connection. */
  get needsDeallocate(): boolean {
    return this.#needsDeallocate;
  }

  /** The client leaves prepared statements under its own names. */
  requireDeallocate(): void {
    this.#needsDeallocate = true;
  }

  /** Called with each response that the client's session receives. */
  onResponse(chunk: Uint8Array): void {
    this.changes?.responses.read(chunk);
  }

  /** If true, no other client may use the connection. */
  get isUnknown(): boolean {
    return this.#isUnknown;
  }

  /** Records the reported parameters as matching `settings`. */
  #updateBaseline(): void {
    this.definedSettings.addSettings(this.#settings);
    this.#baseline = this.reported;
    this.#cache.reported.set(this.#settings, this.#baseline);
  }

  /** Records settings that the server already has. */
  assumeSettings(settings: SessionSettings): void {
    this.#settings = settings;
    this.#updateBaseline();
  }

  /** PostgreSQL refuses another value of temp_buffers when a process has used a temporary table. */
  canApply(settings: SessionSettings): boolean {
    const fixed = this.#tempBuffers;
    return fixed === undefined || (settings.values.get(TEMP_BUFFERS) ?? fixed) === fixed;
  }

  /** Whether a client with these settings needs no setup. */
  hasSettings({ key }: SessionSettings): boolean {
    return this.#settings.key === key && this.#unlisted !== "foreign";
  }

  #statementsFor(settings: SessionSettings): readonly string[] {
    return changeStatements(this.#settings, settings, this.#unlisted === "foreign");
  }

  /** Atomic: if the server rejects one setting, none is applied. */
  async applySettings(settings: SessionSettings): Promise<void> {
    if (!this.hasSettings(settings)) {
      const resetsAll = this.#unlisted === "foreign";
      this.definedSettings.addSettings(settings);
      await internalQuery(this.backend, this.#statementsFor(settings).join("; ")).catch(
        (error: unknown) => {
          if (error instanceof BackendRefused) this.#cache.refused.add(settings);
          // A setting may need the role's privileges rather than the user's. Or a library removed one
          // of the previous client's settings, or it cannot be reset by name.
          const mayHelp =
            this.#settings.values.size > 0 || (isPermissionDenied(error) && hasRole(settings));
          if (!(error instanceof BackendRefused) || !mayHelp) throw error;
          return internalQuery(this.backend, changeAsRoleSql(this.#settings, settings));
        },
      );
      this.#settings = settings;
      if (resetsAll) this.#unlisted = "none";
    }
    this.#updateBaseline();
  }

  /** The client has run code that may have made settings which no inspection finds. */
  suspectUnlisted(): void {
    this.#unlisted = "own";
  }

  /** Returns whether this makes a RESET ALL necessary. */
  onRelease(): boolean {
    return this.#unlisted === "own" && this.requireReset();
  }

  /** Makes the next setup start with RESET ALL. Returns false if it would anyway. */
  requireReset(): boolean {
    if (this.#unlisted === "foreign") return false;
    this.#unlisted = "foreign";
    return true;
  }

  /** Resets the previous client's settings if their timeout could cancel internal queries. */
  async clearShortTimeout(): Promise<void> {
    if (hasShortTimeout(this.#settings)) await this.applySettings(noSettings);
  }

  /** Restores the login user. Returns the function that runs the query of a login's access check. */
  async beginAccessCheck(): Promise<RepeatedQuery["run"]> {
    if (this.#settings.values.has(AUTHORIZATION)) await this.applySettings(noSettings);
    await this.clearShortTimeout();
    return this.#accessCheck.run.bind(this.#accessCheck);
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
    const statements = this.#statementsFor(settings);
    this.definedSettings.addSettings(settings);
    this.#previous = previous;
    this.#settings = settings;
    this.#baseline = expected;
    // An unexpected report may mean that the server's defaults changed.
    const reports = new DeferredReports(backend, expected, () => reported.delete(settings));
    return new PipelinedSetup([...statements, ...discards], backend.conn, reports);
  }

  /** Called when the setup has finished or will not be sent. */
  endSetup({ state, outcome }: PipelinedSetup): void {
    const previous = this.#previous ?? this.#settings;
    this.#previous = undefined;
    if (outcome === "succeeded") {
      if (this.#unlisted === "foreign") this.#unlisted = "none";
      return;
    }
    this.#settings = previous;
    this.#baseline = this.reported;
    // The server may have committed them before an error, so no other client may rely on its settings.
    if (state !== "unsent") this.#isUnknown = true;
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
      this.hasParameterDrift &&
      !changedBetween(this.#baseline, this.reported).every(isParseIndependent)
    );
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
    const used = this.#settings.values.get(TEMP_BUFFERS) ?? "";
    this.#tempBuffers = (this.#tempBuffers ?? used) === used ? used : "";
  }

  /** Updates `settings` from the named changes. Returns false if that needs a query. */
  inferSettings(): boolean {
    const inferred = this.changes?.infer(this.reported, this.#cache.values);
    if (inferred === undefined || inferred.unresolved.length > 0) return false;
    this.assumeSettings(settingsOf(inferred.known));
    this.changes?.addTo(this.#cache.sets, this);
    this.changes = undefined;
    return true;
  }

  /** Derives session state from named changes. Undefined if `inspect` is needed. */
  async inspectNamed(changes: NamedChanges, checksLocks: boolean): Promise<NamedState | undefined> {
    const inferred = changes.infer(this.reported, this.#cache.values);
    if (inferred === undefined) return undefined;
    const query = namedStateSql(inferred, checksLocks);
    const row =
      query === undefined
        ? []
        : await rowUnlessRefused(queryRows(this.backend, query, QUERY_TIMEOUT_MS));
    const after = row && parseNamedState(inferred, row);
    if (after === undefined) return undefined;
    for (const [name, change] of inferred.unresolved)
      this.#cache.values.set(change, after.settings.values.get(name));
    this.assumeSettings(after.settings);
    changes.addTo(this.#cache.sets, this);
    return after;
  }

  /** Records the result of a full inspection. */
  onInspected(found: SessionState): void {
    // A reload changed a default such as TimeZone, and prepared statements retain their literals.
    if (found.settings.key === this.#settings.key && this.driftAffectsParsing)
      this.#needsDeallocate = true;
    this.#settings = found.settings;
    this.definedSettings.addSettings(found.settings);
    this.#mayHaveDefaultRole = found.hasDefaultRole;
    this.#recordObjects(found, found.hasTemporarySchema);
  }

  get probe(): Probe {
    return this.#cache.probe;
  }

  onProbed(found: SessionObjects): void {
    this.#recordObjects(found, found.temporarySchema);
  }

  #recordObjects(
    { statements, bySql }: Pick<SessionObjects, "statements" | "bySql">,
    hasTemporarySchema: boolean,
  ): void {
    if (hasTemporarySchema) this.#recordTempBuffers();
    // A function may have prepared or deallocated statements, and it is unknown which.
    const expected =
      this.statements.size +
      Number(this.hasProbeStatement) +
      Number(this.#accessCheck.isPrepared) +
      this.codeUse.callCheck.preparedCount;
    if (bySql || statements !== expected) this.#needsDeallocate = true;
  }

  /** Called when DEALLOCATE ALL or DISCARD ALL is sent. */
  onDeallocateAll(): void {
    this.statements.clear();
    this.hasProbeStatement = this.codeUse.callCheck.isPrepared = false;
    this.#accessCheck.onDeallocated();
  }

  /**
   * Resets all settings, including custom ones that pg_settings omits. The role is reset only if
   * the session user changed too. The connection is not reused if the login user cannot be
   * restored.
   */
  async resetSettings(): Promise<void> {
    const { values } = this.#settings;
    const resetsUser = values.has(AUTHORIZATION);
    await internalQuery(this.backend, resetsUser ? `RESET ALL; ${RESET_USER}` : "RESET ALL");
    this.#unlisted = "none";
    const role = resetsUser ? undefined : values.get(ROLE);
    this.#settings = role === undefined ? noSettings : settingsOf(new Map([[ROLE, role]]));
    this.#updateBaseline();
    if (this.backend.hasUserChanged) this.#isUnknown = true;
  }

  /** Clears the session state of a login trigger or a session-mode client. */
  async discardAll(): Promise<void> {
    await internalQuery(this.backend, "DISCARD ALL");
    this.planOrigin.clear();
    this.onDeallocateAll();
    this.#unlisted = "none";
    this.changes = undefined;
    this.#needsDeallocate = false;
    this.sequenceState = "none";
    this.#settings = noSettings;
    this.#updateBaseline();
  }

  /** Runs statements that change no settings. */
  async run(statements: readonly string[]): Promise<void> {
    await internalQuery(this.backend, statements.join("; "));
  }

  async deallocateAll(): Promise<void> {
    if (!this.#needsDeallocate) return;
    this.onDeallocateAll();
    await internalQuery(this.backend, "DEALLOCATE ALL");
    this.#needsDeallocate = false;
  }

  get reported(): ReportedParameters {
    if (this.#previous !== undefined) return this.#baseline;
    const { parameters, parameterChanges } = this.backend;
    if (this.#reported === undefined || this.#changes !== parameterChanges) {
      this.#changes = parameterChanges;
      const likely = this.#cache.reported.get(this.#settings);
      this.#reported =
        likely && matchesParameters(likely, parameters) ? likely : internParameters(parameters);
    }
    return this.#reported;
  }
  #reported: ReportedParameters | undefined;
  #changes = 0;
}
