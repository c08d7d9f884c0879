/**
 * A client's leases in a shared pool, one per node. Acquires connections for statements and releases
 * them when idle (lease_release.ts). In session mode the connection to the primary is released only
 * on disconnect.
 */

import { PgpoolError } from "../../../../core/base/errors.ts";
import { isLive, type NodeId, primaryOrMain } from "../../../../core/base/state.ts";
import type { PoolMode } from "../../../../core/config/pool_modes.ts";
import { standbyView } from "../../../../core/failover/servers/standby_target.ts";
import type { StatementAnalysis } from "../../../../core/sql/analysis/analyze.ts";
import { isBegin } from "../../../../core/sql/analysis/transaction_end.ts";
import type { StartupRequest } from "../../../auth/startup.ts";
import type { ClientConnections, ClientState } from "../../../isolation/client_state.ts";
import { describePin, type PinReason } from "../../../isolation/pin_reason.ts";
import { IDLE, type NodeLink } from "../../../protocol/pending_response.ts";
import type { StatementText } from "../../../protocol/statement_text.ts";
import type { PoolLoad, PoolLoads } from "../../../routing/adaptive_balance.ts";
import type { Backend } from "../../../server/backend.ts";
import type { NodeStatementLabel, PooledConnections } from "../../../session/handler/ports.ts";
import type { Session } from "../../../session/session.ts";
import { BackendSet } from "../../backend_set.ts";
import type { ServerConnection } from "../connections/server_connection.ts";
import { Listener } from "../listen/listener.ts";
import { QueuePosition } from "../queue/queue_position.ts";
import type { ServerPool } from "../server_pool.ts";
import type { LoginResult, PoolingEngine, UserPools } from "../user_pools.ts";
import { leaveExhaustedStandby, onAcquireFailed } from "./acquire_failure.ts";
import { Lease, type LeaseOwner } from "./lease.ts";
import type { ReleasingClient } from "./lease_cleanup.ts";
import type { LeaseHost } from "./lease_client.ts";
import { release, tryFastRelease } from "./lease_release.ts";
import { LeasedBackend } from "./leased_backend.ts";
import { isUnbalanced, Rebalancing } from "./rebalancing.ts";
import { resetAndRelease } from "./session_reset.ts";

export interface PoolClient extends LeaseHost {
  readonly input: LeaseHost["input"] & { readonly isPaused: boolean };
  readonly servers: {
    /** Adds a node's connection to the session. */
    joined(backend: LeasedBackend): void;
  };
}

/** The result of a login to a shared pool. */
export type SharedAccess = {
  readonly mode: PoolMode;
  readonly pools: UserPools;
  readonly login: LoginResult;
};

export class ClientLeases
  implements LeaseOwner, ClientConnections, PooledConnections, PoolLoads, ReleasingClient
{
  readonly mode: PoolMode;
  readonly host: PoolClient;
  readonly pools: UserPools;
  readonly login: LoginResult;
  readonly state: ClientState;
  readonly position = new QueuePosition();
  /** By node id. */
  readonly #leases: (Lease | undefined)[] = [];
  #rebalancing: Rebalancing | undefined;
  hasLazyTransactions = false;
  /** Created after the first LISTEN. */
  listener: Listener | undefined;
  /** In session mode, the lease whose connection was idle when the client sent Terminate. */
  #resettable: Lease | undefined;

  constructor({ mode, pools, login }: SharedAccess, host: PoolClient) {
    this.mode = mode;
    this.host = host;
    this.pools = pools;
    this.login = login;
    this.state = pools.state.createClient(this, login);
  }

  /** Creates the session's leases without acquiring connections. */
  openAll(request: StartupRequest, { state: cluster, clock }: PoolingEngine): BackendSet {
    const state = standbyView(cluster, request.standby);
    const needed = primaryOrMain(state);
    const backends: Backend[] = [];
    for (const { id } of state.nodes.filter(isLive)) {
      if (state.mode !== "raw" || id === needed) backends[id] = this.open(id);
    }
    const { demand } = this.login;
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
    return { mode: this.mode, pools, login: { ...this.login, reported: this.state.reported } };
  }

  /** Continues a client that has moved here from other pools. */
  inherit({ pools, state }: ClientLeases): void {
    this.pools.admitMoved(pools);
    this.state.inherit(state);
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
    if (lease === undefined || lease.setup.isPipelined || !isQuiescent || fatal) return;
    this.#resettable = lease;
    if (!lease.status.isBusy) this.tryReset(lease);
  }

  tryReset(lease: Lease): boolean {
    const { node } = lease;
    const { server } = lease.status;
    if (lease !== this.#resettable || server === undefined) return false;
    const { config } = this.pools.engine;
    if (!config.connection_cache) return false;
    if (server.isOutdated || this.state.hasPermanentState(node)) return false;
    lease.detach();
    void resetAndRelease(server, lease.pool, config, this.host.log);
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

  leaseOf(node: NodeId): Lease | undefined {
    return this.#leases[node];
  }

  poolOf(node: NodeId): ServerPool {
    return this.pools.pool(node);
  }

  serverOf(node: NodeId): ServerConnection | undefined {
    return this.#leases[node]?.status.server;
  }

  /** Undefined during an internal query, after which another client may acquire the connection. */
  activeBackend(node: NodeId): Backend | undefined {
    return this.#leases[node]?.status.readyServer?.backend;
  }

  get rejectsBlocks(): boolean {
    return this.mode === "statement";
  }

  rejectBlock(): void {
    this.host.terminate(new NoTransactions());
  }

  terminate(error: PgpoolError): void {
    this.host.session.guard(() => this.host.terminate(error));
  }

  blockDefaults(): ReturnType<PooledConnections["blockDefaults"]> {
    return this.pools.blockDefaults.of(this.host.session.primaryLink.id, this.state.settings);
  }

  /** Returns a lease that the session uses like a dedicated connection. */
  open(node: NodeId): LeasedBackend {
    const lease = new Lease(node, this.pools.pool(node), this);
    this.#leases[node] = lease;
    const { loginResponse, demand } = this.login;
    return new LeasedBackend(lease, loginResponse, demand, this.state);
  }

  /**
   * Like `open`, but first verifies that the server responds. If the pool is exhausted the
   * statement waits instead, up to query_wait_timeout.
   */
  async openVerified(node: NodeId, signal: AbortSignal): Promise<LeasedBackend> {
    const pool = this.pools.pool(node);
    if (!pool.capacity.isExhausted)
      pool.release(await this.pools.lease(node, this.state.settings, signal));
    return this.open(node);
  }

  // ---------------------------------------------------------------- acquire

  acquire(link: NodeLink | undefined): boolean {
    const lease = link && this.#leases[link.id];
    const awaited = this.#awaited;
    if (awaited !== lease) awaited?.borrower.cancelWait({ isRerouted: true });
    if (lease?.acquire() !== false) return true;
    if (lease.status.isWaiting) this.#onWait();
    return false;
  }

  /** Releases idle connections to other servers, once the session has buffered the waiting message. */
  #onWait(): void {
    const { state } = this;
    for (const lease of this.#leases) {
      if (
        lease?.status.server === undefined ||
        state.isPinned(lease.node) ||
        this.retains(lease.node)
      )
        continue;
      queueMicrotask(this.onResponse.bind(this, undefined));
      return;
    }
  }

  expedite(): void {
    const lease = this.#awaited;
    lease?.pool.expedite(lease.borrower);
  }

  wouldWait(node: NodeId): boolean {
    const lease = this.#leases[node];
    return (
      lease !== undefined && lease.status.server === undefined && lease.pool.capacity.wouldWait
    );
  }

  get loads(): PoolLoads | undefined {
    for (const lease of this.#leases) if (lease?.status.server !== undefined) return undefined;
    return this;
  }

  loadOf(node: NodeId): PoolLoad | undefined {
    const lease = this.#leases[node];
    return lease?.status.isClosed === false && lease.pool.growth.probeAfterFailure()
      ? lease.pool.capacity
      : undefined;
  }

  beforeStatement(analysis: StatementAnalysis, sql: string, isAlone: boolean): "wait" | undefined {
    const { isReplayable } = this.host.session.router.transaction.block;
    this.state.beforeStatement(analysis, sql, isAlone, isReplayable);
    for (const lease of this.#leases) {
      const server = lease?.status.readyServer;
      if (lease === undefined || server === undefined) continue;
      // A pipelined statement follows on the connection that was chosen and set up for another.
      const link =
        lease.borrower.affinity.mustAcquireAgain(server, analysis) && this.#idleLinkOf(lease);
      if (link && link.queue.size > 0) return "wait";
      if (link) this.inspectNow();
    }
    // A connection that is still acquired may hold the client's own sequence state.
    const primary = this.#leases[this.host.session.primaryLink.id];
    if (primary?.status.server === undefined && primary?.setup.readsCurrval(analysis)) {
      primary.borrower.currvalPin.beforeCall();
      if (primary.setup.beforeCurrval()) primary.borrower.affinity.clear();
    }
    return undefined;
  }

  onStatement(
    node: NodeId,
    label: NodeStatementLabel,
    analysis: StatementAnalysis,
    sql: string,
  ): void {
    const lease = this.#leases[node];
    if (lease === undefined) return;
    if (isBegin(analysis.statement) || analysis.multiStatement) lease.setup.onBegin();
    if (label === "Parse") return;
    const action = lease.setup.onExecute(analysis, sql, lease.connection);
    if (action === "pin") lease.borrower.currvalPin.expectCall();
    else if (action === "unpin") lease.borrower.currvalPin.end();
  }

  pin(node: NodeId, reason: PinReason): void {
    const lease = this.#leases[node];
    if (lease?.status.server === undefined) return;
    lease.pool.connections.pins.add(lease.status.server, { clientId: this.state.id, reason });
  }

  setBlock(staysMovable: boolean, log: readonly StatementText[] | undefined): void {
    this.state.setBlock(staysMovable, log);
  }

  onSettingsSkipped(analysis: StatementAnalysis): void {
    this.state.onSettingsSkipped(analysis);
  }

  isCompatible({ id }: NodeLink): boolean {
    const lease = this.#leases[id];
    if (lease?.status.readyServer === undefined) return true;
    return lease.borrower.affinity.mayStayOn(lease.status.readyServer, lease.pool.now);
  }

  conflictOn({ id }: NodeLink): PgpoolError | undefined {
    const connection = this.#leases[id]?.status.readyServer?.state;
    return connection && this.state.conflictOn(connection);
  }

  /** Defined if the connection can be released once its pending responses have arrived. */
  #idleLinkOf({ node }: Lease): NodeLink | undefined {
    const { session } = this.host;
    const link = session.currentLinks()[node];
    if (link === undefined || this.state.isPinned(node) || this.retains(node)) return undefined;
    const isIdle =
      link.status === IDLE && !link.inSegment && session.router.transaction.status === "I";
    return isIdle ? link : undefined;
  }

  sequenceGuardOf(link: NodeLink, analysis: StatementAnalysis, sql: string) {
    const lease = this.#leases[link.id];
    return lease?.connection && lease.setup.sequenceGuardOf(lease.connection, link, analysis, sql);
  }

  discardSequenceValues(): void {
    for (const lease of this.#leases) lease?.borrower.affinity.clear();
  }

  isHeld(node: NodeId): boolean {
    return this.activeBackend(node) !== undefined;
  }

  isFree(node: NodeId): boolean {
    return this.#leases[node]?.status.isFree === true;
  }

  get mayMoveBlocks(): boolean {
    return this.mode !== "statement" && this.listener?.isShared !== true;
  }

  needsFirstStatement(link: NodeLink): boolean {
    return this.isStalled(link.id) || this.defersChoice(link);
  }

  defersChoice({ id }: NodeLink): boolean {
    return this.#leases[id]?.setup.defersChoice === true;
  }

  isStalled(node: NodeId): boolean {
    const lease = this.#leases[node];
    if (lease?.pool.stalls.isActive !== true) return false;
    return lease.status.server === undefined || lease.pool.stalls.owns(lease.status.server);
  }

  /** Releases the connections of a cancelled statement. */
  cancelWait(): void {
    for (const lease of this.#leases)
      if (lease?.status.hasUnsent === false) lease.borrower.cancelWait();
    this.onResponse();
  }

  get isClientWaiting(): boolean {
    return this.host.session.busy || this.host.input.isPaused;
  }

  /** Whether a statement waits for a connection. */
  get isWaiting(): boolean {
    return this.#awaited !== undefined;
  }

  /**
   * Whether an internal query is applying or inspecting settings, which can also delay a statement.
   */
  get hasInternalWork(): boolean {
    return this.#leases.some((lease) => lease?.status.isBusy);
  }

  get #awaited(): Lease | undefined {
    for (const lease of this.#leases) if (lease?.status.isWaiting) return lease;
    return undefined;
  }

  queryIdOf(analysis: StatementAnalysis): string {
    return this.pools.engine.parser.queryIds.of(analysis);
  }

  onAcquired(lease: Lease): void {
    const { activeSession: session } = this.host;
    if (session === undefined) return;
    try {
      const { server } = lease.status;
      if (server !== undefined && session.primaryLink.id === lease.node)
        this.state.sendChangedParameters(session, server.state);
      // Only the general path can fail a statement on a connection that was the last resort.
      const isCompatible =
        lease.pool.openFailures.refusal === undefined ||
        server?.compatibilityFor(lease.borrower) !== "incompatible";
      if (server !== undefined && isCompatible && session.connectionAcquired(lease)) return;
      session.nodesChanged();
      this.#releaseIfIdle(); // the route may have changed
    } catch (error) {
      session.fail(error);
    }
  }

  refused(lease: Lease, error: Error): void {
    this.host.session.run(() => onAcquireFailed(this.host, lease, error));
  }

  listenerToShare(lease: Lease, server: ServerConnection): Listener | undefined {
    if (this.mode === "session") return undefined;
    if (!this.state.isPinnedOnlyByChannels(lease.node)) return undefined;
    if (this.listener?.lease !== lease) {
      if (this.listener?.isShared === true) return undefined; // its next tick ends the session
      this.listener = new Listener(this, lease);
    }
    return this.listener.onIdle(server) ? this.listener : undefined;
  }

  /** Whether statements wait for a connection that this client has. PAUSE waits for those only. */
  get blocksStatements(): boolean {
    return this.#leases.some(
      (lease) =>
        lease?.borrower.isAwaited && lease.pool.waiters.count > lease.pool.waiters.internalCount,
    );
  }

  /** The nodes to which the client has a connection now. */
  get nodesInUse(): readonly NodeId[] {
    const nodes: NodeId[] = [];
    for (const lease of this.#leases)
      if (lease?.status.server !== undefined) nodes.push(lease.node);
    return nodes;
  }

  /** The reasons for all pins of the client, for SHOW. */
  get pinReasons(): readonly string[] {
    const { id, pinReason } = this.state;
    const inPools = this.#leases.flatMap((lease) =>
      [...(lease?.pool.connections.pins.reasonsOf(id) ?? [])].map(describePin),
    );
    return [...new Set(pinReason === undefined ? inPools : [pinReason, ...inPools])];
  }

  /** Called once a second. */
  tick(live: readonly NodeId[]): void {
    this.listener?.tick(this.host.session);
    const { activeSession: session } = this.host;
    if (session === undefined) return;
    if (isUnbalanced(session, live)) this.rebalance("client");
    this.#rebalancing?.tick();
    const awaited = this.#awaited;
    if (awaited?.pool.waiters.hasLongWait === true && this.serverOf(session.primaryLink.id))
      session.run(() => leaveExhaustedStandby(session, awaited));
    if (awaited?.status.hasUnsent === false)
      session.run(() => session.requests.rebalanceWaiting?.(awaited.node));
    if (session.busy) return;
    // A transaction may have to begin on a server that had no free connection.
    if (session.inTransaction) session.nodesChanged();
    else {
      for (const lease of this.#leases)
        if (lease?.borrower.isAwaited && !lease.status.isBusy)
          this.state.retryUnreadable(lease.node);
      this.onResponse();
    }
  }

  /** Called when nodes or weights change, or the client is missing a node. */
  rebalance(cause: "cluster" | "client"): void {
    if (this.host.session.router.cluster.mode === "raw") return;
    this.#rebalancing ??= new Rebalancing(this, this.pools);
    this.#rebalancing.request(cause);
  }

  join(node: NodeId): void {
    this.host.servers.joined(this.open(node));
  }

  // ---------------------------------------------------------------- release

  onResponse(from?: Lease): void {
    this.listener?.scheduleFlush();
    try {
      const { releasable } = this.host.session;
      if (from === undefined || releasable === "unknown") this.#releaseIfIdle();
      else if (releasable === "none") return;
      else this.#releaseDirectly(from);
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
    if (!session.busy) {
      this.#releaseIdleLeases(session, false);
      return;
    }
    // A busy client keeps its connections for the next message, unless it waits for another server.
    const isFenced = session.router.fence?.awaitedNode !== undefined;
    if (this.isWaiting || isFenced || session.primaryLink.lost)
      this.#releaseIdleLeases(session, true);
  }

  /** Starts a deferred inspection without waiting for the next response or tick. */
  inspectIfDue(): void {
    if (this.state.isInspectionDue) this.onResponse();
  }

  inspectNow(): void {
    const { activeSession: session } = this.host;
    if (session !== undefined) this.#releaseIdleLeases(session, true);
  }

  #releaseIdleLeases(session: Session, isMessageWaiting: boolean): void {
    const { state } = this;
    const fencedNode = isMessageWaiting ? session.router.fence?.awaitedNode : undefined;
    for (const lease of this.#leases) {
      if (lease?.status.readyServer === undefined || lease.node === fencedNode) continue;
      const link = session.currentLinks()[lease.node];
      if (link === undefined) lease.end();
      else if (link.isQuiescent) {
        if (session.primaryLink === link)
          state.onParametersForwarded(lease.status.readyServer.state);
        release(this, session, lease, link, isMessageWaiting);
      }
    }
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
