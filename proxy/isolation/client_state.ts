/**
 * The session state of one client of a shared pool: its settings, which follow it to each
 * connection, and the objects that pin one. The pool reports statements and idle connections, and
 * this layer says what must be applied, inspected or reset.
 */

import type { PgpoolError } from "../../core/base/errors.ts";
import type { Log } from "../../core/base/ports.ts";
import type { NodeId } from "../../core/base/state.ts";
import type { PoolMode } from "../../core/config/pool_modes.ts";
import type { SessionStateLevel, StatementAnalysis } from "../../core/sql/analysis/analyze.ts";
import type { GuardingLease, OutcomeTracker } from "../auto_prepare/preparing_client.ts";
import { unscanned } from "../catalog/code_effects.ts";
import { usesCatalog } from "../catalog/statement_reach.ts";
import type { StatementText } from "../protocol/statement_text.ts";
import { changedParameters, reportsHotStandby } from "../server/backend.ts";
import type { ReportedParameters } from "../server/reported_parameters.ts";
import { createsInTemp, ISOLATION, type SessionSettings } from "../server/session_settings.ts";
import type { NodeStatementLabel, PooledState, Restoration } from "../session/handler/ports.ts";
import type { Session } from "../session/session.ts";
import { ConnectionCompatibility } from "./connection_compatibility.ts";
import type { ConnectionState } from "./connection_state.ts";
import { DeferredInspection } from "./inspection/deferred_inspection.ts";
import { sessionEffectOf } from "./inspection/session_effect.ts";
import { mayDeallocateAll, SessionStateLost } from "./inspection/session_state.ts";
import { SessionStateTracker } from "./inspection/session_state_tracker.ts";
import { describePin, type PinReason } from "./pin_reason.ts";
import { ClientStatements } from "./plans/client_statements.ts";
import { needsOwnPlans, recordPlannedStatement } from "./plans/plan_isolation.ts";
import type { PoolContext } from "./pool_context.ts";
import { selectsProcessId } from "./process_id.ts";
import { LocalSettings } from "./settings/local_settings.ts";
import { type ConnectionChange, mergeSettings } from "./settings/merge_settings.ts";
import type { NamedChanges } from "./settings/named_changes.ts";
import { restorationAfter, type StartupState } from "./settings/restored_settings.ts";
import { isCacheableSet } from "./settings/set_cache.ts";

export type { ResponseObserver } from "../auto_prepare/execution_timer.ts";

export interface ClientHost {
  readonly log: Log;
  /** Also contains exceptions from server and pool events, so they fail only this client. */
  readonly session: Session;
  /** Undefined after the session has ended. */
  readonly activeSession: Session | undefined;
  readonly input: { readonly awaitsMove: boolean };
  readonly monitors: { readonly tracker?: OutcomeTracker | undefined };
  terminate(error: PgpoolError): void;
}

/** The client's virtual connection to one server. */
export interface ClientLease extends GuardingLease {
  readonly connection: ConnectionState | undefined;
  readonly status: {
    /** Whether it is open, and neither holds nor awaits a connection. */
    readonly isFree: boolean;
    /** Whether internal queries are using the connection. */
    readonly isBusy: boolean;
    readonly isCleaning: boolean;
  };
}

/** What this layer needs from the pool. */
export interface ClientConnections {
  readonly mode: PoolMode;
  readonly host: ClientHost;
  readonly nodesInUse: readonly NodeId[];
  readonly isWaiting: boolean;
  readonly listener: { readonly isShared: boolean } | undefined;
  leaseOf(node: NodeId): ClientLease | undefined;
  /** Called when a statement is sent. */
  onStatement(
    node: NodeId,
    label: NodeStatementLabel,
    analysis: StatementAnalysis,
    sql: string,
  ): void;
  /** Pins the acquired connection until it is closed. */
  pin(node: NodeId, reason: PinReason): void;
  /** Whether the client keeps this connection even without session state. */
  retains(node: NodeId): boolean;
  poolOf(node: NodeId): {
    readonly connections: { hasIdleWith(settings: SessionSettings): boolean };
  };
}

/** How the session state has changed since the connection was last idle. */
export type StateChange = "none" | "inferred" | "unknown";

let clientCount = 0;

export class ClientState implements PooledState {
  readonly #id = ++clientCount;
  readonly pool: PoolContext;
  readonly #connections: ClientConnections;
  readonly #startup: StartupState;
  /** Applied to each connection that the client acquires. */
  #settings: SessionSettings;
  /** The ParameterStatus values that the client has received. */
  #reported: ReportedParameters;
  /** The running query for the client's session state, if any. */
  #pendingInspection: Promise<void> | undefined;
  /** Whether it has selected the real ID of any server process. */
  hasSelectedPid = false;
  readonly localSettings = new LocalSettings();
  readonly compatibility = new ConnectionCompatibility(this);
  readonly statements = new ClientStatements(this);
  /** Created lazily, since most clients have no session state. */
  #tracker: SessionStateTracker | undefined;
  /** Defined in session mode. */
  readonly deferredInspection: DeferredInspection | undefined;

  constructor(pool: PoolContext, connections: ClientConnections, startup: StartupState) {
    this.pool = pool;
    this.#connections = connections;
    this.#startup = startup;
    this.#settings = startup.settings;
    this.#reported = startup.reported;
    if (connections.mode === "session") this.deferredInspection = new DeferredInspection(this);
  }

  /** Continues a client that has moved here from other pools. */
  inherit(from: ClientState): void {
    const tracker = from.#tracker;
    const { deferredInspection } = from;
    this.#settings = from.#settings;
    this.compatibility.inherit(from.compatibility);
    if (tracker !== undefined) this.#ensureTracker().inherit(tracker);
    if (deferredInspection !== undefined) this.deferredInspection?.inherit(deferredInspection);
  }

  get id(): number {
    return this.#id;
  }

  get settings(): SessionSettings {
    return this.#settings;
  }

  get reported(): ReportedParameters {
    return this.#reported;
  }

  get mode(): PoolMode {
    return this.#connections.mode;
  }

  get host(): ClientHost {
    return this.#connections.host;
  }

  retains(node: NodeId): boolean {
    return this.#connections.retains(node);
  }

  leaseOf(node: NodeId): ClientLease | undefined {
    return this.#connections.leaseOf(node);
  }

  connectionOf(node: NodeId): ConnectionState | undefined {
    return this.#connections.leaseOf(node)?.connection;
  }

  #ensureTracker(): SessionStateTracker {
    const { host, pool } = this;
    this.#tracker ??= new SessionStateTracker({
      client: this,
      host,
      pool,
      startup: this.#startup,
    });
    return this.#tracker;
  }

  // ---------------------------------------------------------------- statements

  get implicitCode(): PooledState["implicitCode"] {
    return this.pool.implicitCode;
  }

  mayParseDifferently(node: NodeId): boolean {
    const tracker = this.#tracker;
    if (this.localSettings.affectsParsingOn(node)) return true;
    if (tracker?.hasUnnamedChanges(node) || tracker?.mayBePinnedByTemporaries(node)) return true;
    return this.connectionOf(node)?.driftAffectsParsing === true;
  }

  /** See `ConnectionCompatibility.beforeStatement`. */
  beforeStatement(
    analysis: StatementAnalysis,
    sql: string,
    isAlone: boolean,
    isMovable: boolean,
  ): void {
    this.compatibility.beforeStatement(analysis, sql, isAlone, isMovable);
  }

  setBlock(staysMovable: boolean, log: readonly StatementText[] | undefined): void {
    this.compatibility.setBlock(staysMovable, log);
  }

  onSettingsSkipped(analysis: StatementAnalysis): void {
    this.compatibility.onSettingsSkipped(analysis);
  }

  /** Defined if that statement would see another client's state on the connection. */
  conflictOn(connection: ConnectionState): PgpoolError | undefined {
    return this.mode === "session" ? undefined : this.compatibility.conflictOn(connection);
  }

  recordStatement(
    node: NodeId,
    label: NodeStatementLabel,
    sql: string,
    analysis: StatementAnalysis,
  ): void {
    if (label === "Bind") return;
    if (this.deferredInspection && analysis.destination === "either" && !this.retains(node))
      this.deferredInspection.requestStandbyRead();
    const connection = this.connectionOf(node);
    this.#connections.onStatement(node, label, analysis, sql);
    if (label !== "Parse" && mayDeallocateAll(analysis)) connection?.onDeallocateAll();
    const runsNow =
      label !== "Parse" && (analysis.prepares.length === 0 || analysis.multiStatement);
    if (runsNow) this.localSettings.record(node, analysis, sql);
    const hasCalls = analysis.userFunctions.length > 0;
    const inspectsCalls = hasCalls && (this.isPinned(node) || createsInTemp(this.#settings));
    const effect = sessionEffectOf(this.pool, node, label, analysis, inspectsCalls);
    if (label !== "Parse" && connection !== undefined) {
      if (runsNow) this.#recordCodeUse(node, connection, analysis, sql);
      if (this.mode !== "session") this.#recordProcessState(node, connection, analysis, sql);
    }
    if (effect.kind !== "nothing" || analysis.settingChanges.length + analysis.prepares.length > 0)
      this.#ensureTracker();
    this.#tracker?.record(node, label, sql, analysis, effect);
    const hasUntracked = this.localSettings.hasChanges || this.#tracker?.isDirty === true;
    if (connection !== undefined)
      recordPlannedStatement(this.pool, connection, analysis, hasUntracked);
  }

  #recordProcessState(
    node: NodeId,
    connection: ConnectionState,
    analysis: StatementAnalysis,
    sql: string,
  ): void {
    // Includes PREPARE, since the connection was chosen for its SQL.
    this.#recordOnProcess(node, connection, analysis, sql);
    if (analysis.executed.length === 0) return;
    // EXECUTE may run on another connection than its PREPARE.
    for (const executed of this.host.session.router.executedBy(analysis)) {
      this.#recordCodeUse(node, connection, executed.analysis, executed.sql);
      this.#recordOnProcess(node, connection, executed.analysis, executed.sql);
    }
  }

  #recordOnProcess(
    node: NodeId,
    connection: ConnectionState,
    analysis: StatementAnalysis,
    sql: string,
  ): void {
    this.compatibility.record(connection, analysis, sql);
    if (!selectsProcessId(analysis, sql)) return;
    this.hasSelectedPid = true;
    this.#connections.pin(node, "process_id");
  }

  #recordCodeUse(
    node: NodeId,
    connection: ConnectionState,
    analysis: StatementAnalysis,
    sql: string,
  ): void {
    const { implicitCode } = this.pool;
    const hasCalls = analysis.userFunctions.length > 0;
    const callsDdl = hasCalls && implicitCode.changesCode(node, analysis);
    if (usesCatalog(analysis)) connection.codeUse.onUse(implicitCode, node, analysis, sql);
    if (callsDdl) connection.codeUse.onChange(implicitCode);
    connection.ddl.onStatement(implicitCode.pendingDdl, analysis, callsDdl);
  }

  ranUnknown(node: NodeId): void {
    this.#ensureTracker().ranUnknown(node);
    this.connectionOf(node)?.planOrigin.onSettingChange();
  }

  /**
   * Starts tracking named changes. Undefined without a ready connection, mid-response, or while the
   * server skips to Sync.
   */
  trackChanges(node: NodeId): NamedChanges | undefined {
    const [lease, link] = [this.#connections.leaseOf(node), this.host.activeSession?.linkTo(node)];
    const connection = lease?.status.isBusy === false ? lease.connection : undefined;
    if (connection === undefined || link === undefined) return undefined;
    return (
      connection.changes ??
      (link.hasReadAll && !link.skipping ? connection.beginChanges() : undefined)
    );
  }

  // ---------------------------------------------------------------- end of a transaction

  /** Called for an idle connection on the fast path. If false, `takeChange` must follow. */
  isUnchanged(node: NodeId, connection: ConnectionState): boolean {
    if (connection.hasParameterDrift) return false;
    this.#onIdle(node, connection);
    if (this.#tracker?.isDirty === true) return false;
    this.localSettings.onTransactionEnd(node);
    return !this.localSettings.hasChanges;
  }

  /** Called for an idle connection. If `mayInfer`, applies the changes that need no query. */
  takeChange(
    node: NodeId,
    connection: ConnectionState,
    isPrimary: boolean,
    mayInfer: boolean,
  ): StateChange {
    this.#onIdle(node, connection);
    this.localSettings.onTransactionEnd(node);
    const tracker = this.#tracker;
    const mayHaveChanged =
      tracker?.onIdle(node) === true || (connection.hasParameterDrift && !this.isPinned(node));
    if (!mayHaveChanged) return "none";
    return mayInfer && tracker?.tryInfer(node, connection, isPrimary) ? "inferred" : "unknown";
  }

  #onIdle(node: NodeId, connection: ConnectionState): void {
    const { implicitCode } = this.pool;
    connection.ddl.reset(implicitCode.pendingDdl);
    const suspect = connection.codeUse.takeSuspectCalls();
    if (suspect !== undefined && this.mode !== "session")
      this.#ensureTracker().onSuspectCalls(node, suspect);
    if (connection.codeUse.onTransactionEnd(implicitCode)) {
      // The catalogs may have been checked before the commit.
      if (implicitCode.pendingDdl.isCommitting) implicitCode.catalog.sourceOn(node).requestCheck();
      this.#ensureTracker().requireInspection(node, unscanned.cause);
    }
    this.deferredInspection?.onIdle(node, connection, this.#tracker);
  }

  /** Counts a reset that the client's last inspected statement has made necessary. */
  countReset(node: NodeId): void {
    this.pool.isolation.record("reset", this.#tracker?.lastCauseOn(node));
  }

  // ---------------------------------------------------------------- inspection

  needsInspection(node: NodeId): boolean {
    return this.#tracker?.needsInspection(node) === true;
  }

  /** Whether the client's settings are all that this connection has. */
  canReplaySettingsOf(node: NodeId): boolean {
    return !this.needsInspection(node) && this.#tracker?.hasUntrackedSettings(node) !== true;
  }

  /** Whether a session-mode client's deferred inspection must run now. */
  get isInspectionDue(): boolean {
    return this.deferredInspection?.isDue === true;
  }

  /** Keeps the connection until its next inspection. */
  requireInspection(node: NodeId): void {
    this.#tracker?.requireInspection(node);
  }

  /** Ends a pin for unreadable code without waiting for the client's next statement, if possible. */
  retryUnreadable(node: NodeId): void {
    this.#tracker?.retryUnreadable(node);
  }

  /** Queries an idle connection, and updates the client's settings and pin reason. */
  async inspect(node: NodeId, connection: ConnectionState, isPrimary: boolean): Promise<void> {
    const tracker = this.#ensureTracker();
    const hadTemporaries = tracker.mayBePinnedByTemporaries(node);
    await tracker.inspect(node, connection, isPrimary);
    this.compatibility.onInspected(connection);
    if (hadTemporaries || !tracker.mayBePinnedByTemporaries(node)) return;
    const { session } = this.host;
    // `run` leaves the fast path, which may have queued a read for a standby.
    session.run(() => session.router.invalidateTempTables());
  }

  get pendingInspection(): Promise<void> | undefined {
    return this.#pendingInspection;
  }

  /** Delays the setup of the client's next connections until `inspection` ends. */
  onInspectionStarted(inspection: Promise<void>): void {
    const pending = Promise.allSettled([this.#pendingInspection, inspection]).then(() => {
      if (this.#pendingInspection === pending) this.#pendingInspection = undefined;
    });
    this.#pendingInspection = pending;
  }

  awaitsInspection(node: NodeId): boolean {
    if (this.isInspectionDue && this.retains(node)) return true;
    const lease = this.#connections.leaseOf(node);
    if (this.#pendingInspection !== undefined && lease?.status.isCleaning) return true;
    return this.needsInspection(node) && lease?.connection !== undefined;
  }

  // ---------------------------------------------------------------- pinning

  isPinned(node: NodeId): boolean {
    return this.#tracker?.isPinned(node) === true;
  }

  isPinnedOnlyByChannels(node: NodeId): boolean {
    return this.#tracker?.isPinnedOnlyByChannels(node) === true;
  }

  /** The client's channels are back on its own connection. */
  pinChannels(node: NodeId): void {
    this.#ensureTracker().pinChannels(node);
  }

  /** The client's channels move to a shared connection, unless other state pins this one. */
  unpinChannels(node: NodeId): void {
    if (this.isPinnedOnlyByChannels(node)) this.#tracker?.unpinChannels(node);
  }

  /** Whether the connection has state that DISCARD ALL does not remove. */
  hasPermanentState(node: NodeId): boolean {
    return this.#tracker?.hasPermanentState(node) === true;
  }

  /** Whether the client's role lacks the privileges for an inspection. */
  get hasUnreadableSettings(): boolean {
    return this.#tracker?.pinReason === "unreadable_settings";
  }

  /** Terminates the client if the connection had state that cannot be restored. */
  onConnectionLost(node: NodeId): void {
    if (this.isPinned(node)) this.host.terminate(new SessionStateLost(node));
  }

  /** The session state that pins a connection, for SHOW and the log. */
  get pinReason(): string | undefined {
    const reason = this.#tracker?.pinReason;
    return reason && describePin(reason);
  }

  get stateLevel(): SessionStateLevel {
    return this.#tracker?.pinReason === undefined ? "nothing" : "state";
  }

  /** Temporary objects pin their connection, so the last inspection has already checked for them. */
  get mayHaveTemporaries(): boolean {
    const { id, isQuiescent } = this.host.session.primaryLink;
    if (this.#connections.leaseOf(id)?.status.isFree === true) return false;
    if (this.mode === "session" || !isQuiescent || this.awaitsInspection(id)) return true;
    return this.#tracker?.mayBePinnedByTemporaries(id) === true;
  }

  // ---------------------------------------------------------------- settings

  /** Adopts the changes that the client has made on a connection. */
  mergeSettings(change: ConnectionChange): void {
    this.#adoptSettings(mergeSettings(this.#settings, this.#startup.settings, change));
  }

  #adoptSettings(settings: SessionSettings): void {
    const isolation = settings.values.get(ISOLATION);
    const hasChanged = isolation !== this.#settings.values.get(ISOLATION);
    this.#settings = settings;
    if (!hasChanged) return;
    const { router } = this.host.session;
    router.session.serializable.isInSettings = isolation === "serializable";
    router.stateless.invalidate(); // cached routes depend on the isolation level
  }

  get setsIsolation(): boolean {
    return this.#settings.values.has(ISOLATION);
  }

  get isInLoginState(): boolean {
    const { listener, isWaiting, nodesInUse } = this.#connections;
    if (listener?.isShared === true || isWaiting || nodesInUse.length > 0) return false;
    if (needsOwnPlans(this.pool)) return false; // cached plans may embed earlier setting values
    return (
      this.#settings.key === this.#startup.settings.key && this.#pendingInspection === undefined
    );
  }

  get canDeferSettings(): boolean {
    const { mode, listener, nodesInUse } = this.#connections;
    if (mode === "session" || this.stateLevel === "state" || listener?.isShared === true)
      return false;
    const { id } = this.host.session.primaryLink;
    return nodesInUse.every((node) => node === id);
  }

  applyCachedSet(sql: string, analysis: StatementAnalysis): readonly Uint8Array[] | undefined {
    const connections = this.#connections;
    const { id } = this.host.session.primaryLink;
    if (connections.leaseOf(id)?.status.isFree !== true || connections.isWaiting) return undefined;
    const pooled = connections.poolOf(id).connections;
    const after = this.pool.nodeOf(id).settings.sets.get(sql, this);
    if (after === undefined || !isCacheableSet(analysis, sql, this.#startup)) return undefined;
    // One statement now costs less than a setup transaction before the next. A RESET is usually
    // followed by the same SET, so the connections should keep that value.
    const isReset = after.settings.values.size < this.#settings.values.size;
    if (!isReset && pooled.hasIdleWith(this.#settings) && !pooled.hasIdleWith(after.settings))
      return undefined;
    const reports = changedParameters(this.#reported.frames, after.reported.frames);
    this.#adoptSettings(after.settings);
    this.#reported = after.reported;
    return reports;
  }

  restorationAfter(analysis: StatementAnalysis): Restoration | undefined {
    return restorationAfter(analysis, this.#startup);
  }

  parameterStatusOf(node: NodeId, name: string): Uint8Array | undefined {
    return this.connectionOf(node)?.reported.frames.get(name);
  }

  /** Whether `sendChangedParameters` must run before the client uses this node's connection. */
  hasUnreported(node: NodeId, { text }: ReportedParameters): boolean {
    return text !== this.#reported.text && this.host.activeSession?.primaryLink.id === node;
  }

  /** The session has forwarded this connection's ParameterStatus messages to the client. */
  onParametersForwarded({ reported }: ConnectionState): void {
    this.#reported = reported;
  }

  /** Sends the client the parameters whose values differ from those of its last connection. */
  sendChangedParameters(session: Session, { reported }: ConnectionState): void {
    const before = this.#reported;
    if (reported === before || reported.text === before.text) return;
    this.#reported = reported;
    // A promoted server reports its new role only with its next response.
    const isPrimary = session.primaryLink.id === session.router.primary;
    for (const frame of changedParameters(before.frames, reported.frames))
      if (!isPrimary || !reportsHotStandby(frame)) session.sendAsync(frame);
  }
}
