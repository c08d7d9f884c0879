/**
 * A client after login (`ClientLogin`). Forwards its data and performs I/O for the session.
 */

import type { AdminResponse } from "../../core/admin/response.ts";
import type { WaitingView } from "../../core/admin/view.ts";
import { CanceledWhileWaiting, type PgpoolError, ShuttingDown } from "../../core/base/errors.ts";
import type { Log } from "../../core/base/ports.ts";
import { type BackendNode, isLive, type NodeId } from "../../core/base/state.ts";
import { clampDelay } from "../../core/base/timer.ts";
import { isHotStandby } from "../../core/cluster/servers/standby_target.ts";
import { CommitOutcomeUnknown } from "../../core/cluster/synchronous/commit_waits.ts";
import {
  clientError,
  disconnectResponse,
  withSettingNames,
} from "../../core/config/client_errors.ts";
import type { Config } from "../../core/config/schema.ts";
import { rebase } from "../../core/config/session.ts";
import type { StatementAnalysis } from "../../core/sql/analysis/analyze.ts";
import type { SignalFunction } from "../../core/sql/analysis/signal_calls.ts";
import type { StartupRequest } from "../auth/startup.ts";
import { asPromoted, type Backend, changedParameters } from "../backend/backend.ts";
import {
  type CancelKey,
  type CancelKeys,
  type Cancellable,
  cancelOn,
  orphanedStatements,
} from "../backend/cancel_keys.ts";
import { isDraining } from "../backend/draining.ts";
import type { Role } from "../backend/login_identity.ts";
import { isDenied } from "../backend/login_refused.ts";
import { encodeLoginResponse } from "../backend/login_response.ts";
import { needsWarnings } from "../backend/warning_level.ts";
import { routingRules } from "../routing/rules.ts";
import type { SessionEnd } from "../session/handler/ports.ts";
import { OwnPid } from "../session/protocol/own_pid.ts";
import type { ByteSink, NodeLink } from "../session/protocol/pending_response.ts";
import { cancelledWithoutPrimary, type Session } from "../session/session.ts";
import type { StatementBlocks } from "../session/statements/statement_blocks.ts";
import type { StatementSharing } from "../session/statements/statement_sharing.ts";
import {
  ClientLeases,
  type PoolClient,
  type SharedAccess,
} from "../shared_pool/lease/client_leases.ts";
import { QueryWaitTimeout } from "../shared_pool/server_pool.ts";
import type { UserPools } from "../shared_pool/user_pools.ts";
import { BackendSet } from "../slot_pool/pool.ts";
import { SessionRelease } from "../slot_pool/session_release.ts";
import type { Slot, SlotActivity, SlotHolder, Slots } from "../slot_pool/slots.ts";
import { Meter } from "../stats/meter.ts";
import { type Channel, ChannelClosed } from "../transport/channel.ts";
import { type Conn, type ConnHandler, noopHandler } from "../transport/conn.ts";
import type { ChangingSet } from "../util/changing_set.ts";
import { type ClientSource, logDisconnection, logError, logInternalError } from "./client_log.ts";
import { ClientTimeouts, hasTimeout } from "./client_timeouts.ts";
import type { EngineServices } from "./engine_services.ts";
import { type ClientDirectory, roleDigest, serverDigest } from "./other_engines.ts";
import { isUnfinished, PausedMessages } from "./paused_messages.ts";
import { PeerDirectory } from "./peer_signals.ts";
import { resolveRequest } from "./pool_request.ts";
import { rulesFor, standbyLost } from "./pool_target.ts";
import { Reconnection } from "./reconnection.ts";
import { ServerHandler } from "./server_handler.ts";
import { type NoticeRecipient, SessionLog } from "./session_log.ts";
import { newSession, nodeAttachedError, type SessionOwner } from "./session_start.ts";
import { StatementRecorder } from "./statement_recorder.ts";
import { needsTracker, StatementTracker } from "./statement_tracker.ts";
import { TimeoutWatch } from "./timeout_watch.ts";

/** Engine services for logged-in clients. */
export interface ClientServices extends EngineServices {
  readonly isClosing: boolean;
  readonly slots: Slots;
  readonly cancelKeys: CancelKeys<Cancellable>;
  readonly clients: {
    readonly watched: ChangingSet<TimeoutWatch<Client>>;
    readonly signals: ClientDirectory;
    readonly unreservedSlots: number;
    remove(client: Client): void;
    replace(previous: Client, next: Client): void;
  };
  /** Handles SHOW pool_* and PGPOOL commands. */
  answer(client: Client, analysis: StatementAnalysis): AdminResponse;
}

export type ClientWait = Omit<WaitingView, "database" | "user">;

/** The result of a successful login. */
export type Admission = {
  readonly conn: Conn;
  readonly source: ClientSource;
  readonly log: Log;
  readonly startedAt: number;
  readonly request: StartupRequest;
  /** Undefined in a shared pool. */
  readonly slot: Slot | undefined;
  readonly access: BackendSet | SharedAccess;
};

/**
 * Implements all callback interfaces directly: separate closures would take a quarter of an idle
 * client's memory.
 */
export class Client implements SessionOwner, PoolClient, NoticeRecipient, ConnHandler, SlotHolder {
  readonly #engine: ClientServices;
  readonly conn: Conn;
  readonly source: ClientSource;
  readonly startedAt: number;
  readonly request: StartupRequest;
  readonly slot: Slot | undefined;
  readonly log: Log;
  readonly set: BackendSet;
  readonly session: Session;
  /** Undefined in the slot pool. */
  readonly leases: ClientLeases | undefined;
  ownPid: OwnPid | undefined;
  readonly meter: Meter;
  readonly recorder: StatementRecorder;
  /** The time of the client's last message in milliseconds, by the engine's coarse clock. */
  lastReceivedAt: number;
  #receivedAtLastTick = 0;
  readonly timeoutWatch: TimeoutWatch<Client>;
  /** The last time when the client was seen idle while others waited for a slot. */
  idleSeenAt = 0;
  /** Only the `ChangingSet` of `Clients` uses this. */
  indexInSet = -1;
  /** The configuration with PGPOOL SET overrides. */
  #sessionConfig: Config | undefined;
  #cancelKey: CancelKey | undefined;
  pausedMessages: PausedMessages | undefined;
  /** Undefined until a timeout is configured. */
  timeouts: ClientTimeouts | undefined;
  /** Undefined unless statements are timed. */
  tracker: StatementTracker | undefined;
  #isTrackerStale = false;
  /** Created when a server is lost. */
  #reconnection: Reconnection | undefined;
  #done = false;
  /** Created when the session ends. */
  #release: SessionRelease | undefined;

  /** Throws if the cluster changed during login; the caller then still owns the connections. */
  constructor(engine: ClientServices, admission: Admission) {
    const { access, request } = admission;
    this.#engine = engine;
    this.conn = admission.conn;
    this.source = admission.source;
    this.startedAt = admission.startedAt;
    this.request = request;
    this.slot = admission.slot;
    this.lastReceivedAt = engine.coarseNow;
    this.timeoutWatch = new TimeoutWatch<Client>(this, engine.clients.watched);
    this.recorder = new StatementRecorder(this, engine);
    this.log = new SessionLog(admission.log, this);
    if (access instanceof BackendSet) this.set = access;
    else {
      this.leases = new ClientLeases(access, this);
      this.set = this.leases.openAll(request, engine);
      if (access.mode !== "session") this.ownPid = new OwnPid(this.source.pid);
    }
    if (this.#needsTracker) this.tracker = new StatementTracker(this, engine);
    this.session = newSession(this, engine);
    this.meter = new Meter(this.session, engine.meters, request.pool.name);
    if (this.leases === undefined) this.meter.recordAssignment();
    this.#updateTimeouts();
  }

  /** Starts the session. `channel` may hold data pipelined after the login. */
  begin(channel: Channel): void {
    const { conn, set, session } = this;
    const main = set.backends[session.primaryLink.id];
    this.session.observer = this.recorder.observer;
    for (const backend of set.backends) if (backend !== undefined) this.#attach(backend);
    // The primary may have been lost meanwhile. Then the client has received an error.
    if (this.#done || main === undefined) return;
    const { processId, secretKey } = main;
    // In a shared pool the server process varies, so the client gets a virtual pid.
    const clientPid = this.leases === undefined ? processId : this.source.pid;
    this.#cancelKey = this.#engine.cancelKeys.issue({ processId: clientPid, secretKey }, this);
    const rest = channel.takeRest();
    conn.handler = this;
    conn.resume();
    conn.send(encodeLoginResponse(main, this.#cancelKey));
    for (const chunk of rest) this.onData(chunk);
  }

  /**
   * Hands the socket to a new `Client` that uses `pools`, without a round trip. The client must be
   * movable; see client_move.ts.
   */
  moveTo(engine: ClientServices, request: StartupRequest, pools: UserPools): void {
    const { conn, source, startedAt, slot, session, leases } = this;
    if (leases === undefined) throw new Error("a client without leases cannot move");
    const log = engine.log.as(source, source);
    const access = leases.accessTo(pools);
    const next = new Client(engine, { conn, source, log, startedAt, request, slot, access });
    next.#inherit(this, leases);
    const input = [...session.stream.unhandled, ...(this.pausedMessages?.take() ?? [])];

    this.#done = true;
    this.#reconnection?.end(new ChannelClosed("the client has moved"));
    session.finish({ kind: "terminate" });
    this.recorder.end();
    leases.end();
    this.set.close();

    engine.clients.replace(this, next);
    conn.handler = next;
    conn.resume();
    for (const chunk of input) next.onData(chunk);
  }

  #inherit(previous: Client, leases: ClientLeases): void {
    const { config, cancelKeys } = this.#engine;
    this.leases?.inherit(leases);
    this.session.requests.inherit?.(previous.session.router);
    const overrides = previous.#sessionConfig;
    this.configure(overrides ? rebase(overrides, previous.#engine.config, config) : config);
    for (const backend of this.set.backends) if (backend !== undefined) this.#attach(backend);
    this.lastReceivedAt = previous.lastReceivedAt;
    this.timeoutWatch.idleSince = previous.timeoutWatch.idleSince;
    this.ownPid = previous.ownPid;
    this.#cancelKey = previous.#cancelKey;
    if (this.#cancelKey !== undefined) cancelKeys.transfer(this.#cancelKey, this);
  }

  // ---------------------------------------------------------------- configuration

  get cluster(): ClientServices {
    return this.#engine;
  }

  get config(): Config {
    return this.#sessionConfig ?? this.#engine.config;
  }

  /** Applies PGPOOL SET and RESET. */
  configure(config: Config): void {
    this.#sessionConfig = config === this.#engine.config ? undefined : config;
    this.source.sessionLogSettings = this.#sessionConfig;
    this.session.router.useRules(
      this.#sessionConfig && rulesFor(this.request, routingRules(this.#sessionConfig)),
    );
    this.session.observer = this.recorder.observer;
  }

  /** Applies a reload, preserving PGPOOL SET overrides. */
  reconfigured(base: Config): void {
    if (this.#sessionConfig !== undefined)
      this.configure(rebase(this.#sessionConfig, base, this.#engine.config));
    else this.session.observer = this.recorder.observer;
    this.#updateTimeouts();
    this.#isTrackerStale = this.#needsTracker !== (this.tracker !== undefined);
  }

  get #needsTracker(): boolean {
    return needsTracker(this.#engine.config) && !this.request.replication;
  }

  /** Tracking must start between requests, so a reload takes effect at the next one. */
  #updateTracker(): void {
    const { session } = this;
    if (session.busy) return;
    session.run(() => {
      const { requests, stream } = session;
      if (stream.hasUnhandled || stream.isMidMessage || requests.expects !== "request") return;
      if (requests.segmentState !== "closed" || !requests.refreshClientSink()) return;
      this.tracker = this.#needsTracker ? new StatementTracker(this, this.#engine) : undefined;
      this.#isTrackerStale = false;
      requests.refreshClientSink();
    });
  }

  #updateTimeouts(): void {
    const { pool, replication } =
      resolveRequest(this.#engine.config, this.request.client) ?? this.request;
    if (this.timeouts !== undefined) this.timeouts.settings = pool;
    else if (hasTimeout(pool) && !replication) {
      this.timeouts = new ClientTimeouts(this, this.#engine, pool);
      this.timeouts.start();
    }
  }

  // ---------------------------------------------------------------- status for SHOW

  get slotTakenAt(): number {
    return this.set.acquiredAt;
  }

  /** Set while a statement waits for a primary or RESUME. Pools count their own queues. */
  get wait(): ClientWait | undefined {
    const { session, pausedMessages, leases } = this;
    if (session.busy && this.#reconnection?.isSearching && !leases?.isWaiting)
      return { since: this.#reconnection.searchingSince, isLoggedIn: true, awaitsServer: true };
    if (session.busy || pausedMessages?.isEmpty !== false) return undefined;
    return { since: pausedMessages.since, isLoggedIn: true, awaitsServer: true };
  }

  get activity(): SlotActivity {
    if (this.wait !== undefined) return "Wait for server connection";
    if (this.session.busy) return "Execute command";
    return this.session.inTransaction ? "Idle in transaction" : "Idle";
  }

  // ---------------------------------------------------------------- client socket

  get client(): ByteSink {
    return this.tracker ?? this.timeouts ?? this.conn;
  }

  onData(chunk: Uint8Array): void {
    const engine = this.#engine;
    this.lastReceivedAt = engine.coarseNow;
    this.timeoutWatch.onClientData();
    this.timeouts?.onClientData();
    if (this.#isTrackerStale) this.#updateTracker();
    try {
      // A busy client may never be idle at a tick.
      if (engine.isClosing && this.#disconnectIfIdle()) return;
      const paused = engine.gate.isAnyPaused ? this.ensurePausedMessages() : this.pausedMessages;
      if (paused?.tryBuffer(chunk)) return;
      this.meter.fromClient(chunk);
    } catch (error) {
      this.session.fail(error);
    }
  }

  onDrain(): void {
    this.session.clientDrained();
    this.leases?.listener?.scheduleFlush();
  }

  /** A disconnecting client's queued statement must not run or delay other waiters. */
  onHangup(): void {
    if (this.isPaused || this.leases?.isWaiting)
      this.session.end({ kind: "broken", reason: "the client disconnected while waiting" });
  }

  onClose(error: Error | undefined): void {
    logInternalError(this.log, error);
    this.session.end({ kind: "broken", reason: "the client closed the connection" });
  }

  ensurePausedMessages(): PausedMessages {
    this.pausedMessages ??= new PausedMessages(this, this.#engine.gate, this.#engine.clock);
    return this.pausedMessages;
  }

  /** Whether messages are blocked by PAUSE. */
  get isPaused(): boolean {
    return this.pausedMessages?.isEmpty === false;
  }

  get needsWarnings(): boolean {
    return needsWarnings(this.#engine.config, this.#engine.server);
  }

  // ---------------------------------------------------------------- session tasks

  /** Called once a second. */
  tick(live: readonly NodeId[]): void {
    const { session } = this;
    session.tick();
    session.adjustIdleTimers(this.lastReceivedAt !== this.#receivedAtLastTick);
    this.#receivedAtLastTick = this.lastReceivedAt;
    const isLongIdle =
      this.#engine.coarseNow - this.lastReceivedAt >= REQUEST_CACHE_TTL_MS && !session.busy;
    if (isLongIdle) session.requests.clearRequestCache();
    this.leases?.tick(this.request.standby === undefined ? live : []);
    if (this.#engine.isClosing) this.#disconnectIfIdle();
    this.#release?.tick(this.#engine.coarseNow);
  }

  soon(task: () => void): void {
    queueMicrotask(() => this.session.run(task));
  }

  later(task: () => void, afterMs: number): void {
    setTimeout(() => this.session.guard(task), clampDelay(afterMs));
  }

  // ---------------------------------------------------------------- server connections

  #attach(backend: Backend): void {
    const link = this.session.currentLinks()[backend.node];
    if (link === undefined) return;
    backend.onIdleLost = undefined;
    backend.conn.handler = new ServerHandler(this, link, backend);
    if (backend.closed) this.session.nodeLost(link, lostByEof);
  }

  joined(backend: Backend): void {
    this.set.replace(backend);
    this.session.adopt(backend.node, backend.conn);
    this.#attach(backend);
  }

  serverClosed(link: NodeLink, error: Error | undefined): void {
    logInternalError(this.log, error);
    const message = error?.message ?? lostByEof;
    // Read this first: a lost link no longer has its shutdown error.
    const sign = link.fatal ? "shutdown" : error === undefined ? "eof" : "error";
    this.session.nodeLost(link, message);
    this.#engine.control.lost(link.id, sign, message);
  }

  dropped(link: NodeLink, why: string): void {
    const text = `DB node id: ${link.id} is not used by this session any more`;
    this.log.write("LOG", text, { detail: why });
    const isDrained = this.#engine.state.nodes[link.id]?.isDraining === true;
    if (link.awaitsFunctionCheck && this.#reconnect().retainNextPrimary(link)) return;
    if (!isDrained || !this.#reconnect().retainOldPrimary(link))
      this.set.backends[link.id]?.close();
  }

  parameterStatus(link: NodeLink, frame: Uint8Array): void {
    if (link === this.session.primaryLink) this.source.onParameterStatus(frame);
    this.set.backends[link.id]?.recordParameter(frame);
  }

  primaryMoved({ id: from }: NodeLink, { id: to }: NodeLink): void {
    const { backends } = this.set;
    this.#reconnection?.closeUnused();
    const reported = backends[to]?.parameters;
    const now = reported && to === this.#engine.state.primary ? asPromoted(reported) : reported;
    for (const frame of changedParameters(backends[from]?.parameters, now))
      this.session.sendAsync(frame);
  }

  async onMismatch(links: readonly NodeLink[], why: string): Promise<boolean> {
    const ids = links.map(({ id }) => id);
    return (await this.#engine.control.disagreed(ids, why)).kind === "done";
  }

  /**
   * `remove`: detached nodes or a deposed primary. `joined`: newly attached nodes in native
   * replication. A session without a connection to those must terminate, since its writes would
   * miss them.
   */
  clusterChanged(remove: readonly BackendNode[], joined: readonly BackendNode[]): void {
    const { session } = this;
    if (this.#done) return;
    const { standby } = this.request;
    if (standby !== undefined && !isHotStandby(this.#engine.state, standby)) {
      this.terminate(standbyLost(standby));
      return;
    }
    session.router.onClusterChanged();
    if (joined.some(({ id }) => session.currentLinks()[id] === undefined)) {
      this.terminate(nodeAttachedError());
      return;
    }
    for (const node of remove) {
      const link = session.currentLinks()[node.id];
      if (link === undefined) continue;
      if (node.isRetired) session.retire(link, node.isDraining);
      else if (node.isUnhealthy) session.nodeLost(link, "the node failed its health check");
      else session.nodeLost(link, `the node was ${isLive(node) ? "deposed" : "detached"}`);
    }
    this.#reconnection?.clusterChanged();
    if (this.#reconnection?.isSearching === true || this.leases !== undefined)
      session.nodesChanged();
    this.leases?.inspectIfDue();
  }

  /** Closes connections to replaced servers. */
  closeRetired(): void {
    const { session, leases, set } = this;
    for (const link of session.currentLinks()) {
      if (this.#done || link === undefined || link.lost) continue;
      const backend = leases ? leases.serverOf(link.id)?.backend : set.backends[link.id];
      if (backend?.isRetired !== true) continue;
      // A commit on a replaced primary would be lost, whereas a read may finish.
      if (link === session.primaryLink) {
        session.nodeLost(link, "the server was replaced");
        // A statement may be waiting for an internal query on that connection.
        if (leases !== undefined && !this.#done) session.nodesChanged();
      } else if (leases === undefined) session.retire(link, true);
    }
  }

  /** Stops using a node as soon as possible. Returns false while it is still in use. */
  leave(node: NodeId): boolean {
    const link = this.session.currentLinks()[node];
    if (link === undefined || link.lost || this.#done) return true;
    this.session.retire(link, true);
    return link.lost || this.session.currentLinks()[node] !== link;
  }

  abandoned({ id }: NodeLink): void {
    const pid = this.set.backends[id]?.lastProcessId;
    if (pid) this.#engine.untrackedWrites?.addOrphan(pid);
  }

  checkShutdown(link: NodeLink): void {
    this.session.guardAsync(this.#reconnect().checkServerAlive(link));
  }

  primaryNeeded(): void {
    const { standby } = this.request;
    if (standby !== undefined) {
      this.soon(() => this.terminate(standbyLost(standby)));
      return;
    }
    this.session.guardAsync(this.#reconnect().findPrimary());
    const { leases } = this;
    // The drain may be waiting for a connection that this client holds from now on.
    if (leases !== undefined && this.awaitsDrain)
      for (const node of leases.nodesInUse) leases.pools.pool(node).openWanted();
  }

  #reconnect(): Reconnection {
    this.#reconnection ??= new Reconnection(this, this.#engine);
    return this.#reconnection;
  }

  // ---------------------------------------------------------------- shared pools

  get sharesConnections(): boolean {
    return this.leases !== undefined;
  }

  get activeSession(): Session | undefined {
    return this.#done ? undefined : this.session;
  }

  get awaitsServer(): boolean {
    return this.leases?.isWaiting === true || this.#reconnection?.isSearching === true;
  }

  get awaitsMove(): boolean {
    return this.pausedMessages?.awaitsMove !== undefined;
  }

  get awaitsDrain(): boolean {
    return this.#reconnection?.isSearching === true && isDraining(this.#engine.state);
  }

  failed(error: PgpoolError): void {
    const isFatal =
      error instanceof QueryWaitTimeout ? this.config.disconnect_on_wait_timeout : isDenied(error);
    if (
      isFatal ||
      !this.session.cancelWaiting(clientError(error, this.config, this.request.client))
    )
      this.terminate(error, "FATAL");
    else this.logError(error);
  }

  get statements(): StatementSharing | undefined {
    return this.leases?.state.statements;
  }

  // ---------------------------------------------------------------- statements

  get blocks(): StatementBlocks {
    return this.#engine.blocks;
  }

  /** A statement that waits for a server does not get one after it is blocked. */
  rejectWaitingIfBlocked(): void {
    const { session } = this;
    if (!session.hasBlockedWaiting() || !this.awaitsServer) return;
    session.run(() => session.stream.resume());
    this.#endWait();
  }

  executeCommand(_sql: string, analysis: StatementAnalysis): AdminResponse {
    return this.#engine.answer(this, analysis);
  }

  notice(notice: Uint8Array): void {
    this.activeSession?.sendAsync(notice);
  }

  /** Logs an error that the client's own command has caused. */
  logFrontendError({ message, detail, hint }: PgpoolError): void {
    this.log.write("FRONTEND_ERROR", message, { detail, hint });
  }

  logError(error: unknown): void {
    logError(this.log, withSettingNames(error, this.config));
  }

  // ---------------------------------------------------------------- cancel and termination

  roleOfClient(pid: number): Promise<Role | undefined> {
    const server = serverDigest(this.#engine.server);
    return new PeerDirectory(this.#engine).roleOfClient({ pid, server });
  }

  signalClient(pid: number, role: Role, signal: SignalFunction): Promise<boolean> {
    const server = serverDigest(this.#engine.server);
    return new PeerDirectory(this.#engine).signalClient({ pid, server }, roleDigest(role), signal);
  }

  /** Cancels the statement that is running, or waits for a server. */
  async cancel(log: Log): Promise<void> {
    const { session, set } = this;
    const error = this.#waitCancelError();
    if (error !== undefined && session.cancelWaiting(error)) {
      this.#endWait();
      return;
    }
    const busy = set.backends.filter(
      (each) => each && session.currentLinks()[each.node]?.isCancellable,
    );
    const sending = Promise.all(busy.map((each) => cancelOn(each, this.#engine, log)));
    session.run(() => session.requests.onCancel(busy.length > 0 ? sending : undefined));
    // The client wants to stop waiting, and neither success nor an error would be true.
    if ((await sending).includes("withheld") && session.busy)
      this.terminate(new CommitOutcomeUnknown());
  }

  /** The waiting statement has failed. A later one in the pipeline may be waiting now. */
  #endWait(): void {
    const { session } = this;
    if (session.ended) return;
    if (!session.busy) this.#reconnection?.cancel();
    if (session.stream.waitingType === undefined) this.leases?.cancelWait();
  }

  /** The error for cancelling a statement that is not yet sent; undefined if none is waiting. */
  #waitCancelError(): PgpoolError | undefined {
    const { leases } = this;
    if (leases?.isWaiting) return cancelledInQueue;
    if (this.#reconnection?.isSearching) return cancelledWithoutPrimary;
    return leases?.hasInternalWork && !this.isPaused ? cancelledDuringInternalQuery : undefined;
  }

  /** Terminates the session for a shutdown, idle timeout or admin command. */
  terminate(error: PgpoolError, severity = error.severity): void {
    if (!this.#done) {
      this.#reconnection?.end(error);
      this.logError(error);
      const response = disconnectResponse(error, this.config, this.request.client, severity);
      this.session.end({ kind: "broken", reason: error.message }, response);
    }
    this.#release?.closeAbandoned();
  }

  /** Applies disconnect_idle_on_shutdown. Returns whether the session was terminated. */
  #disconnectIfIdle(): boolean {
    const { config, session, leases } = this;
    if (!config.disconnect_idle_on_shutdown || session.busy || isUnfinished(session)) return false;
    // A running or deferred inspection may still find session state.
    if (session.stateLevel === "state" || leases?.hasInternalWork) return false;
    if (leases?.state.isInspectionDue) return false;
    this.terminate(adminShutdown());
    return true;
  }

  ended(end: SessionEnd): void {
    if (this.#done) return;
    this.#done = true;
    this.#release = new SessionRelease(this, this.#engine);
    try {
      this.#closeFrontend(end);
      if (end.kind === "terminate" && this.#release.tryReset()) return;
    } catch (error) {
      this.session.fail(error);
    }
    this.#release.abandon();
  }

  /** Closes everything except the server connections. */
  #closeFrontend(end: SessionEnd): void {
    const { conn, request, startedAt } = this;
    const { config, clock } = this.#engine;
    this.#reconnection?.end(new ChannelClosed("the session is over"));
    conn.handler = noopHandler;
    conn.end(end.kind === "terminate");
    if (this.#cancelKey !== undefined) this.#revoke(this.#cancelKey, end);
    this.recorder.end();
    this.tracker?.end(end.kind !== "terminate");
    if (config.log_disconnections)
      logDisconnection(this.log, request.client, conn.peer, clock() - startedAt);
  }

  /** A driver that times out may disconnect before its cancel request arrives. */
  #revoke(key: CancelKey, end: SessionEnd): void {
    const { cancelKeys } = this.#engine;
    const running = end.kind === "terminate" ? [] : this.runningBackends();
    if (running.length === 0) cancelKeys.revoke(key);
    else cancelKeys.revokeLater(key, orphanedStatements(running, this.#engine));
  }

  /** The server connections that are running the client's statement. */
  runningBackends(): readonly Backend[] {
    const { leases, session, set } = this;
    return session.currentLinks().flatMap((link) => {
      if (link?.isCancellable !== true) return [];
      return (leases === undefined ? set.backends[link.id] : leases.activeBackend(link.id)) ?? [];
    });
  }

  onReleased(): void {
    this.#engine.clients.remove(this);
    // A pooled connection may still refer to its last client.
    this.session.router.statements.clear();
  }
}

/** For clients terminated by a shutdown or an operator. */
export const adminShutdown = (): PgpoolError =>
  new ShuttingDown("terminating connection due to administrator command");

/** How long an idle client's requests stay cached. */
const REQUEST_CACHE_TTL_MS = 5000;
const cancelledInQueue = new CanceledWhileWaiting("a free server connection");
const cancelledDuringInternalQuery = new CanceledWhileWaiting("an internal query");
const lostByEof = "EOF encountered with backend";
