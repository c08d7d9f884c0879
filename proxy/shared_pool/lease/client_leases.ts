/**
 * A client's leases in transaction pooling, one per node. Acquires connections for statements and
 * releases them when idle (lease_release.ts). `SessionStateTracker` tracks their session
 * state. In session mode the connection to the primary is released only on disconnect.
 */

import { BackendRefused } from "../../../core/auth/client.ts";
import { PgpoolError } from "../../../core/base/errors.ts";
import type { Log } from "../../../core/base/ports.ts";
import { isLive, type NodeId, primaryOrMain } from "../../../core/base/state.ts";
import { resourceErrorOf } from "../../../core/cluster/resource_errors.ts";
import { standbyView } from "../../../core/cluster/standby_target.ts";
import type { PoolMode } from "../../../core/config/pool_modes.ts";
import type { SessionStateLevel, StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import { isBegin } from "../../../core/sql/analysis/transaction_end.ts";
import type { StartupRequest } from "../../auth/startup.ts";
import { type Backend, changedParameters } from "../../backend/backend.ts";
import { reasonOf } from "../../backend/connection.ts";
import { isDenied, sessionDenied, settingsDenied } from "../../backend/login_refused.ts";
import type { PlanScope } from "../../client_state/code/plan_scope.ts";
import { DeferredInspection } from "../../client_state/inspection/deferred_inspection.ts";
import { describePin } from "../../client_state/inspection/pin_reason.ts";
import {
  mayCallNextval,
  preventsParseSharing,
  sessionEffectOf,
  setsTenant,
} from "../../client_state/inspection/session_effect.ts";
import { mayDeallocateAll } from "../../client_state/inspection/session_state.ts";
import { SessionStateTracker } from "../../client_state/inspection/session_state_tracker.ts";
import {
  ClientStatements,
  type StatementUser,
} from "../../client_state/plans/client_statements.ts";
import type { NamedChanges } from "../../client_state/settings/named_changes.ts";
import type { ReportedParameters } from "../../client_state/settings/reported_parameters.ts";
import { restorationAfter } from "../../client_state/settings/restored_settings.ts";
import { ISOLATION, type SessionSettings } from "../../client_state/settings/session_settings.ts";
import type {
  NodeStatementLabel,
  PooledConnections,
  Restoration,
} from "../../session/handler/ports.ts";
import { IDLE, type NodeLink } from "../../session/protocol/pending_response.ts";
import type { Session } from "../../session/session.ts";
import { BackendSet } from "../../slot_pool/pool.ts";
import { Listener } from "../listen/listener.ts";
import type { ServerConnection } from "../server_connection.ts";
import { AcquireTimeout, type ServerPool } from "../server_pool.ts";
import type { LoginResult, PoolingEngine, UserPools } from "../user_pools.ts";
import { Lease, type LeaseOwner, type WaitTimer } from "./lease.ts";
import type { ReleasingClient } from "./lease_cleanup.ts";
import { release, tryFastRelease } from "./lease_release.ts";
import { LeasedBackend } from "./leased_backend.ts";
import { isUnbalanced, Rebalancing } from "./rebalancing.ts";
import { resetAndRelease } from "./session_reset.ts";

/** The client that owns the leases. */
export interface LeaseHost {
  readonly log: Log;
  readonly conn: { readonly buffered: number };
  /** Also contains exceptions from server and pool events, so they fail only this client. */
  readonly session: Session;
  /** Undefined after the session has ended. */
  readonly activeSession: Session | undefined;
  readonly tracker?: WaitTimer | undefined;
  readonly meter?: LeaseOwner["meter"];
  readonly awaitsDrain?: boolean;
  readonly awaitsMove?: boolean;
  /** A statement could not acquire a connection although the server is up. */
  failed(error: PgpoolError): void;
  /** Adds a node's connection to the session. */
  joined(backend: LeasedBackend): void;
  terminate(error: PgpoolError): void;
}

/** The result of a login to a shared pool. */
export type SharedAccess = {
  readonly mode: PoolMode;
  readonly pools: UserPools;
  readonly login: LoginResult;
};

export class ClientLeases implements LeaseOwner, StatementUser, PooledConnections, ReleasingClient {
  readonly mode: PoolMode;
  readonly statements: ClientStatements;
  readonly host: LeaseHost;
  readonly pools: UserPools;
  readonly #login: LoginResult;
  settings: SessionSettings;
  pendingInspection: Promise<void> | undefined;
  /** The ParameterStatus values that the client has received. */
  #reported: ReportedParameters;
  /** By node id. */
  readonly #leases: (Lease | undefined)[] = [];
  /** Created lazily, since most clients have no session state. */
  sessionState: SessionStateTracker | undefined;
  /** Defined in session mode. */
  readonly deferredInspection: DeferredInspection | undefined;
  #rebalancing: Rebalancing | undefined;
  /** Created after the first LISTEN. */
  listener: Listener | undefined;
  /** In session mode, the lease whose connection was idle when the client sent Terminate. */
  #resettable: Lease | undefined;

  constructor({ mode, pools, login }: SharedAccess, host: LeaseHost) {
    this.mode = mode;
    this.host = host;
    this.pools = pools;
    this.#login = login;
    this.settings = login.settings;
    this.#reported = login.reported;
    if (mode === "session") this.deferredInspection = new DeferredInspection(this);
    this.statements = new ClientStatements(pools.statements, this);
  }

  /** Creates the session's leases without acquiring connections. */
  openAll(request: StartupRequest, { state: cluster, clock }: PoolingEngine): BackendSet {
    const state = standbyView(cluster, request.standby);
    const needed = primaryOrMain(state);
    const backends: Backend[] = [];
    for (const { id } of state.nodes.filter(isLive)) {
      if (state.mode !== "raw" || id === needed) backends[id] = this.open(id);
    }
    const { demand } = this.#login;
    return new BackendSet({
      identity: request,
      backends,
      demand,
      secret: undefined,
      loginInfo: undefined,
      now: clock(),
    });
  }

  /** The client's login, for its move to other pools. */
  accessTo(pools: UserPools): SharedAccess {
    return { mode: this.mode, pools, login: { ...this.#login, reported: this.#reported } };
  }

  /** Continues a client that has moved here from other pools. */
  inherit({ pools, settings, sessionState, deferredInspection }: ClientLeases): void {
    this.pools.admitMoved(pools);
    this.settings = settings;
    if (sessionState !== undefined) this.ensureSessionState().inherit(sessionState);
    if (deferredInspection !== undefined) this.deferredInspection?.inherit(deferredInspection);
  }

  /** Must be called on disconnect, before the connections are closed. */
  end(): void {
    this.pools.clientCount--;
    this.listener?.end();
    const { hasSentTerminate, stream } = this.host.session;
    const links = this.host.session.currentLinks();
    if (hasSentTerminate && this.mode === "session") this.#releaseRetained();
    if (hasSentTerminate) return; // PostgreSQL completes statements sent before Terminate
    if (stream.isMidMessage) return; // the server would wait for the rest
    for (const link of links) if (link?.isCancellable) this.#leases[link.id]?.abandon();
  }

  /** A connection that cannot be reset is closed when its lease ends. */
  #releaseRetained(): void {
    const { id, isQuiescent, fatal } = this.host.session.primaryLink;
    const lease = this.#leases[id];
    if (lease === undefined || lease.awaitsFirstResponse || !isQuiescent || fatal) return;
    this.#resettable = lease;
    if (!lease.isBusy) this.tryReset(lease);
  }

  tryReset(lease: Lease): boolean {
    const { node, server } = lease;
    if (lease !== this.#resettable || server === undefined) return false;
    const { config } = this.pools.engine;
    if (!config.connection_cache) return false;
    if (server.isOutdated || this.sessionState?.hasPermanentState(node) === true) return false;
    lease.disown();
    void resetAndRelease(server, this.pools.pool(node), config, this.host.log);
    return true;
  }

  retains(node: NodeId): boolean {
    return this.mode === "session" && this.host.session.primaryLink.id === node;
  }

  isDedicated({ destination }: StatementAnalysis): boolean {
    if (this.mode !== "session") return false;
    if (destination === "primary" || !this.host.session.router.rules.loadBalance) return true;
    return this.#leases.every((lease) => lease === undefined || this.retains(lease.node));
  }

  get hasSentTerminate(): boolean {
    return this.host.session.hasSentTerminate;
  }

  get reported(): ReportedParameters {
    return this.#reported;
  }

  serverOf(node: NodeId): ServerConnection | undefined {
    return this.#leases[node]?.server;
  }

  /** Undefined during an internal query, after which another client may acquire the connection. */
  activeBackend(node: NodeId): Backend | undefined {
    const lease = this.#leases[node];
    return lease?.isBusy === false ? lease.server?.backend : undefined;
  }

  #needsInspection(node: NodeId): boolean {
    return this.sessionState?.needsInspection(node) === true;
  }

  awaitsInspection(node: NodeId): boolean {
    if (this.deferredInspection?.isDue === true && this.retains(node)) return true;
    if (this.pendingInspection !== undefined && this.#leases[node]?.isCleaning) return true;
    return this.#needsInspection(node) && this.serverOf(node) !== undefined;
  }

  mayParseDifferently(node: NodeId): boolean {
    return (
      this.sessionState?.mayParseDifferently(node) === true ||
      this.serverOf(node)?.driftAffectsParsing === true
    );
  }

  canShareParse(node: NodeId): boolean {
    return this.sessionState?.canShareParse(node) !== false;
  }

  get hiddenCode(): UserPools["implicitCode"] {
    return this.pools.implicitCode;
  }

  get planScope(): PlanScope {
    return this.pools.implicitCode.summaries.planScope;
  }

  get needsOwnPlans(): boolean {
    return this.planScope === "client";
  }

  get setsIsolation(): boolean {
    return this.settings.values.has(ISOLATION);
  }

  get startsSerializable(): boolean {
    return this.#login.isSerializable;
  }

  get rejectsBlocks(): boolean {
    return this.mode === "statement";
  }

  rejectBlock(): void {
    this.host.terminate(new NoTransactions());
  }

  restorationAfter(analysis: StatementAnalysis): Restoration | undefined {
    return restorationAfter(analysis, this.#login);
  }

  parameterStatusOf(node: NodeId, name: string): Uint8Array | undefined {
    return this.serverOf(node)?.reported.frames.get(name);
  }

  deliverSynthetic(node: NodeId, bytes: Uint8Array): void {
    this.#leases[node]?.handler.onData(bytes);
    this.onResponse();
  }

  /** Returns a lease that the session uses like a dedicated connection. */
  open(node: NodeId): LeasedBackend {
    const lease = new Lease(node, this.pools.pool(node), this);
    this.#leases[node] = lease;
    const { loginResponse, demand } = this.#login;
    return new LeasedBackend(lease, loginResponse, demand, this);
  }

  /**
   * Like `open`, but first verifies that the server responds. If the pool is exhausted the
   * statement waits instead, up to query_wait_timeout.
   */
  async openVerified(node: NodeId, signal: AbortSignal): Promise<LeasedBackend> {
    const pool = this.pools.pool(node);
    if (!pool.isExhausted) pool.release(await this.pools.lease(node, this.settings, signal));
    return this.open(node);
  }

  // ---------------------------------------------------------------- acquire

  /** `links` must be ascending. All clients acquire in this order to avoid deadlocks. */
  acquire(links: readonly NodeLink[]): boolean {
    this.#wanted = links;
    for (const lease of this.#leases) {
      if (lease?.waitsFor !== undefined && !links.some(({ id }) => id === lease.node))
        lease.cancelWait();
    }
    let isReady = true;
    for (const { id } of links) {
      const lease = this.#leases[id];
      if (lease?.acquire() !== false) continue;
      if (lease.waitsFor !== undefined || lease.isCleaning) return false;
      isReady = false;
    }
    return isReady;
  }

  beforeCurrval(): "wait" | undefined {
    const { id, inSegment, status, queue } = this.host.session.primaryLink;
    const lease = this.#leases[id];
    // Sequence state is discarded on acquire, so release the connection first.
    if (
      lease?.hasForeignSequenceState === true &&
      status === IDLE &&
      !inSegment &&
      !this.isPinned(id)
    ) {
      if (queue.size > 0) return "wait";
      this.inspectNow();
    }
    lease?.beforeCurrval();
    return undefined;
  }

  discardSequenceValues(): void {
    for (const lease of this.#leases) lease?.clearAffinity();
  }

  get isInLoginState(): boolean {
    if (this.listener?.isShared === true) return false;
    if (this.needsOwnPlans) return false; // cached plans may embed earlier setting values
    if (this.settings.key !== this.#login.settings.key || this.pendingInspection !== undefined)
      return false;
    return this.#leases.every(
      (lease) => lease?.server === undefined && lease?.waitsFor === undefined,
    );
  }

  get canDeferSettings(): boolean {
    if (this.mode === "session" || this.pinReason !== undefined) return false;
    if (this.listener?.isShared === true) return false;
    const { id } = this.host.session.primaryLink;
    return this.nodesInUse.every((node) => node === id);
  }

  applyCachedSet(sql: string): readonly Uint8Array[] | undefined {
    const { id } = this.host.session.primaryLink;
    if (!this.isFree(id) || this.isWaiting) return undefined;
    const pool = this.pools.pool(id);
    const after = pool.newest?.setCache.get(sql, this);
    if (after === undefined) return undefined;
    // One SET now costs less than a setup transaction before the next statement.
    if (pool.hasIdleWith(this.settings) && !pool.hasIdleWith(after.settings)) return undefined;
    const reports = changedParameters(this.#reported.frames, after.reported.frames);
    this.settings = after.settings;
    this.#reported = after.reported;
    return reports;
  }

  /** Temporary objects pin their connection, so the last inspection has already checked for them. */
  get mayHaveTemporaries(): boolean {
    const { id, isQuiescent } = this.host.session.primaryLink;
    if (this.isFree(id)) return false;
    if (this.mode === "session" || !isQuiescent || this.awaitsInspection(id)) return true;
    return this.sessionState?.mayBePinnedByTemporaries(id) === true;
  }

  isFree(node: NodeId): boolean {
    return this.#leases[node]?.isFree === true;
  }

  /**
   * Whether BEGIN can be deferred on this node: the lease is open but has no connection. False in
   * statement mode, which detects transaction blocks from the response. Also false for a primary
   * without any connection: it may be down, so BEGIN waits for it or its successor.
   */
  canDeferBegin(node: NodeId): boolean {
    const lease = this.#leases[node];
    if (this.mode === "statement" || lease?.isFree !== true) return false;
    if (lease.hasSharedChannels) return false; // notifications must not follow the BEGIN
    return lease.isServed || this.host.activeSession?.primaryLink.id !== node;
  }

  /** The nodes that the last statement goes to, or waits for. */
  #wanted: readonly NodeLink[] = [];

  /** Releases the connections of a cancelled statement. */
  cancelWait(): void {
    for (const lease of this.#leases) if (lease?.hasUnsent === false) lease.cancelWait();
    this.onResponse();
  }

  /** Whether a statement waits for a connection. */
  get isWaiting(): boolean {
    return this.awaitedPool !== undefined;
  }

  /**
   * Whether an internal query is applying or inspecting settings, which can also delay a statement.
   */
  get hasInternalWork(): boolean {
    return this.#leases.some((lease) => lease?.isBusy);
  }

  get awaitedPool(): ServerPool | undefined {
    return this.#awaited?.waitsFor;
  }

  get waitTimer(): WaitTimer | undefined {
    return this.host.tracker;
  }

  get meter(): LeaseOwner["meter"] {
    return this.host.meter;
  }

  get awaitsDrain(): boolean {
    return this.host.awaitsDrain === true;
  }

  get #awaited(): Lease | undefined {
    for (const lease of this.#leases) if (lease?.waitsFor !== undefined) return lease;
    return undefined;
  }

  holdsOther(lease: Lease): boolean {
    return this.#leases.some((each) => each !== lease && each?.server !== undefined);
  }

  hasUnreportedParameters({ node }: Lease, { text }: ReportedParameters): boolean {
    return text !== this.#reported.text && this.host.activeSession?.primaryLink.id === node;
  }

  onAcquired(lease: Lease): void {
    const { activeSession: session } = this.host;
    if (session === undefined) return;
    try {
      const { server } = lease;
      if (server?.reported !== this.#reported && session.primaryLink.id === lease.node)
        this.sendChangedParameters(session, server);
      if (server !== undefined && session.connectionAcquired(lease)) return;
      session.nodesChanged();
      this.#releaseIfIdle(); // the route may have changed
    } catch (error) {
      session.fail(error);
    }
  }

  refused(lease: Lease, error: Error): void {
    this.host.session.run(() => this.#refused(lease, error));
  }

  #refused(lease: Lease, error: Error): void {
    const { session } = this.host;
    const isLogin = this.pools.pool(lease.node).refusal?.error === error;
    // A lagging standby may also reject a setting, such as a new role.
    const link = isLogin || isDenied(error) ? session.currentLinks()[lease.node] : undefined;
    // A server that is starting or stopping counts as one that is down.
    const isReachable = error instanceof AcquireTimeout || isDenied(error);
    if (link !== undefined && link !== session.primaryLink) session.nodeLost(link, reasonOf(error));
    else if (isLogin && isDenied(error)) this.host.failed(sessionDenied(error));
    else if (isReachable && error instanceof BackendRefused)
      this.host.failed(settingsDenied(error));
    else if (isReachable || resourceErrorOf(error) !== undefined)
      this.host.failed(error as PgpoolError);
    else {
      lease.close(error);
      this.host.activeSession?.nodesChanged(); // reroute the statement, or wait for another server
    }
  }

  /** Sends the client the parameters whose values differ from those of the last server. */
  sendChangedParameters(session: Session, server: ServerConnection | undefined): void {
    if (server === undefined) return;
    const { reported } = server;
    const before = this.#reported;
    if (reported.text === before.text) return;
    this.#reported = reported;
    for (const frame of changedParameters(before.frames, reported.frames)) session.sendAsync(frame);
  }

  // ---------------------------------------------------------------- session state

  /** A statement is about to be sent to a node. */
  recordStatement(
    node: NodeId,
    label: NodeStatementLabel,
    sql: string,
    analysis: StatementAnalysis,
  ): void {
    if (label === "Bind") return;
    if (this.deferredInspection && analysis.destination === "either" && !this.retains(node))
      this.deferredInspection.requestStandbyRead();
    if (isBegin(analysis.statement) || analysis.multiStatement) this.#leases[node]?.onBegin();
    if (label !== "Parse") this.#recordSequenceUse(node, analysis);
    if (label !== "Parse" && mayDeallocateAll(analysis)) this.serverOf(node)?.statements.clear();
    const effect = sessionEffectOf(this.pools, node, label, analysis, this.isPinned(node));
    const maySet = preventsParseSharing(analysis);
    const sessionState =
      effect !== "nothing" || maySet ? this.ensureSessionState() : this.sessionState;
    sessionState?.record(node, label, sql, analysis, effect);
    if (maySet && setsTenant(analysis)) this.serverOf(node)?.planOrigin.onTenant();
    // EXECUTE can hide a local set_config().
    if (sessionState?.isDirty === true || analysis.executed.length > 0)
      this.serverOf(node)?.planOrigin.onSettingChange();
  }

  #recordSequenceUse(node: NodeId, analysis: StatementAnalysis): void {
    const lease = this.#leases[node];
    if (mayCallNextval(analysis)) lease?.onNextval();
    if (analysis.readsCurrval) lease?.onCurrval();
    else if (analysis.counter === "insert") lease?.onInsert(analysis.changedTables[0] ?? "");
  }

  /**
   * Starts tracking named changes. Undefined without a ready connection, mid-response, or while the
   * server skips to Sync.
   */
  trackChanges(node: NodeId): NamedChanges | undefined {
    const [lease, link] = [this.#leases[node], this.host.activeSession?.linkTo(node)];
    if (lease?.server === undefined || lease.isBusy || link === undefined) return undefined;
    const { server } = lease;
    return (
      server.changes ?? (link.hasReadAll && !link.skipping ? server.beginChanges() : undefined)
    );
  }

  ranUnknown(node: NodeId): void {
    this.ensureSessionState().ranUnknown(node);
    this.serverOf(node)?.planOrigin.onSettingChange();
  }

  ensureSessionState(): SessionStateTracker {
    this.sessionState ??= new SessionStateTracker({
      client: this,
      host: this.host,
      pools: this.pools,
      startup: this.#login.settings,
    });
    return this.sessionState;
  }

  isPinned(node: NodeId): boolean {
    return this.sessionState?.isPinned(node) === true;
  }

  listenerToShare(lease: Lease, server: ServerConnection): Listener | undefined {
    if (this.mode === "session") return undefined;
    if (this.sessionState?.isPinnedOnlyByChannels(lease.node) !== true) return undefined;
    if (this.listener?.lease !== lease) {
      if (this.listener?.isShared === true) return undefined; // its next tick ends the session
      this.listener = new Listener(this, lease);
    }
    return this.listener.onIdle(server) ? this.listener : undefined;
  }

  /** For SHOW and the log. */
  get pinReason(): string | undefined {
    const reason = this.sessionState?.pinReason;
    return reason && describePin(reason);
  }

  /** Whether other clients wait for a connection that this one has. */
  get isAwaited(): boolean {
    return this.#leases.some((lease) => lease?.isAwaited);
  }

  get stateLevel(): SessionStateLevel {
    return this.pinReason === undefined ? "nothing" : "state";
  }

  /** The nodes to which the client has a connection now. */
  get nodesInUse(): readonly NodeId[] {
    const nodes: NodeId[] = [];
    for (const lease of this.#leases) if (lease?.server !== undefined) nodes.push(lease.node);
    return nodes;
  }

  /** Called once a second. */
  tick(live: readonly NodeId[]): void {
    this.listener?.tick(this.host.session);
    const { activeSession: session } = this.host;
    if (session === undefined) return;
    if (isUnbalanced(session, live)) this.rebalance("client");
    this.#rebalancing?.tick();
    if (this.awaitedPool?.isStalled === true) session.run(() => this.#leaveStalledStandby(session));
    if (session.busy) return;
    // A transaction may have to begin on a server that had no free connection.
    if (session.inTransaction) session.nodesChanged();
    else this.onResponse();
  }

  /**
   * Breaks a deadlock that no server can detect: the holders of all standby connections may be
   * waiting for this client's locks on the primary.
   */
  #leaveStalledStandby(session: Session): void {
    const { primaryLink, router } = session;
    const link = session
      .currentLinks()
      .find((each) => each !== undefined && each.id === this.#awaited?.node);
    // Outside a transaction block writes are not tracked, and their locks last until Sync.
    const { hasBegun, wroteData } = router.transaction;
    const mayHaveLocks =
      this.isPinned(primaryLink.id) || (hasBegun ? wroteData : primaryLink.inSegment);
    if (link === undefined || link === primaryLink || !mayHaveLocks) return;
    this.#awaited?.cancelWait();
    session.nodeLost(
      link,
      "its pool is exhausted, and other sessions may be waiting for this session's locks",
    );
  }

  /** Called when nodes or weights change, or the client is missing a node. */
  rebalance(cause: "cluster" | "client"): void {
    if (this.host.session.router.cluster.mode === "raw") return;
    this.#rebalancing ??= new Rebalancing(this, this.pools);
    this.#rebalancing.request(cause);
  }

  join(node: NodeId): void {
    this.host.joined(this.open(node));
  }

  // ---------------------------------------------------------------- release

  onResponse(from?: Lease): void {
    this.listener?.scheduleFlush();
    try {
      const { releasable } = this.host.session;
      if (from === undefined || releasable === "unknown") this.#releaseIfIdle();
      else if (releasable === "none") return;
      else if (releasable === "responder") this.#releaseDirectly(from);
      else for (const lease of this.#leases) if (lease?.server) this.#releaseDirectly(lease);
      if (this.#rebalancing?.isDue === true) this.#rebalancing.run(this.host.session);
    } catch (error) {
      this.host.session.fail(error);
    }
  }

  /** Releases without notifying the session, unless the connection needs cleanup. */
  #releaseDirectly(lease: Lease): void {
    if (!tryFastRelease(this, lease)) this.#releaseIfIdle();
  }

  #releaseIfIdle(): void {
    const { activeSession: session } = this.host;
    if (session === undefined) return;
    const awaited = session.busy ? this.#awaited : undefined;
    if (!session.busy || awaited !== undefined)
      this.#releaseIdleLeases(session, awaited, session.busy);
  }

  /** Starts a deferred inspection without waiting for the next response or tick. */
  inspectIfDue(): void {
    if (this.deferredInspection?.isDue === true) this.onResponse();
  }

  inspectNow(): void {
    const { activeSession: session } = this.host;
    if (session !== undefined) this.#releaseIdleLeases(session, this.#awaited, true);
  }

  #releaseIdleLeases(
    session: Session,
    awaited: Lease | undefined,
    isMessageWaiting: boolean,
  ): void {
    const isSetting = this.#isSettingOn(session.primaryLink);
    for (const lease of this.#leases) {
      if (lease?.server === undefined || lease.isBusy) continue;
      if (isSetting && this.#needsInspection(lease.node)) continue;
      if (awaited !== undefined && this.#isNext(lease, awaited)) continue;
      const link = session.currentLinks()[lease.node];
      if (link === undefined) lease.end();
      else if (link.isQuiescent) {
        if (session.primaryLink === link) this.#reported = lease.server.reported;
        release(this, session, lease, link, isMessageWaiting);
      }
    }
  }

  /**
   * Whether the primary may have setting changes, which can be inspected only after its transaction
   * or segment. Until then they cannot be replayed, so other connections with the same changes are
   * not released.
   */
  #isSettingOn(primary: NodeLink): boolean {
    return this.sessionState?.needsMultiNodeInspection(primary.id) === true && !primary.isQuiescent;
  }

  /** Whether the waiting statement has already acquired this lease, in node order. */
  #isNext(lease: Lease, awaited: Lease): boolean {
    return lease.node < awaited.node && this.#wanted.some(({ id }) => id === lease.node);
  }
}

class NoTransactions extends PgpoolError {
  override readonly sqlstate = "0A000";
  override readonly severity = "FATAL";

  constructor() {
    super("transaction blocks are not allowed where pool_mode is statement", {
      condition: "transaction_in_statement_mode",
      hint: "Set pool_mode = transaction, or database_pool_mode_list or user_pool_mode_list for this client.",
    });
  }
}
