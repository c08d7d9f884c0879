/**
 * The life cycle of a client after login (`ClientLogin`): creates its parts, and starts, moves and
 * ends its session.
 */

import { type PgpoolError, ShuttingDown } from "../../../core/base/errors.ts";
import type { Log } from "../../../core/base/ports.ts";
import type { NodeId } from "../../../core/base/state.ts";
import {
  clientError,
  disconnectResponse,
  withSettingNames,
} from "../../../core/config/client_errors.ts";
import type { Config } from "../../../core/config/schema.ts";
import type { WaitingView } from "../../../core/reports/view/view.ts";
import type { StartupRequest } from "../../auth/startup.ts";
import { BackendSet } from "../../pool/backend_set.ts";
import {
  ClientLeases,
  type PoolClient,
  type SharedAccess,
} from "../../pool/shared/lease/client_leases.ts";
import { QueryWaitTimeout } from "../../pool/shared/queue/acquire_errors.ts";
import type { UserPools } from "../../pool/shared/user_pools.ts";
import { SessionRelease } from "../../pool/slots/session_release.ts";
import type { Slot, SlotActivity } from "../../pool/slots/slots.ts";
import { OwnPid } from "../../protocol/own_pid.ts";
import { isDenied } from "../../server/login_refused.ts";
import { encodeLoginResponse } from "../../server/login_response.ts";
import type { SessionEnd } from "../../session/handler/ports.ts";
import type { Session } from "../../session/session.ts";
import { Meter } from "../../stats/meter.ts";
import { type Channel, ChannelClosed } from "../../transport/channel.ts";
import { type Conn, noopHandler } from "../../transport/conn.ts";
import type { ChangingSet } from "../../util/changing_set.ts";
import type { ClientDirectory } from "../signals/other_engines.ts";
import { type ClientSource, logDisconnection, logError } from "../tracking/client_log.ts";
import { type NoticeRecipient, SessionLog } from "../tracking/session_log.ts";
import { StatementRecorder } from "../tracking/statement_recorder.ts";
import { ClientCancellation } from "./client_cancellation.ts";
import { ClientConfig } from "./client_config.ts";
import { ClientInput } from "./client_input.ts";
import { ClientMonitors } from "./client_monitors.ts";
import { ClientPorts, type PortsEngine } from "./client_ports.ts";
import { ClientServers } from "./client_servers.ts";
import { IdleTracker } from "./idle_tracker.ts";
import { isUnfinished } from "./paused_messages.ts";
import { newSession, type SessionOwner } from "./session_start.ts";

/** Engine services for logged-in clients. */
export interface ClientServices extends PortsEngine<Client> {
  readonly process: PortsEngine<Client>["process"] & {
    readonly clients: {
      readonly watched: ChangingSet<IdleTracker<Client>>;
      readonly signals: ClientDirectory;
      readonly unreservedSlots: number;
      remove(client: Client): void;
      replace(previous: Client, next: Client): void;
    };
  };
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
  /** Set if the client has moved here. */
  readonly ownPid?: OwnPid | undefined;
};

export class Client implements SessionOwner, PoolClient, NoticeRecipient {
  readonly cluster: ClientServices;
  readonly conn: Conn;
  readonly source: ClientSource;
  readonly startedAt: number;
  readonly request: StartupRequest;
  readonly slot: Slot | undefined;
  readonly log: Log;
  readonly set: BackendSet;
  /** Undefined in the slot pool. */
  readonly leases: ClientLeases | undefined;
  readonly session: Session;
  readonly meter: Meter;
  readonly recorder: StatementRecorder;
  readonly idle: IdleTracker<Client>;
  readonly monitors: ClientMonitors;
  readonly input: ClientInput;
  readonly servers: ClientServers;
  readonly cancellation: ClientCancellation;
  /** Created by the first PGPOOL command that sets the configuration. */
  #config: ClientConfig | undefined;
  /** Only the `ChangingSet` of `Clients` uses this. */
  indexInSet = -1;
  #done = false;
  /** Created when the session ends. */
  #release: SessionRelease | undefined;

  /** Throws if the cluster changed during login; the caller then still owns the connections. */
  constructor(engine: ClientServices, admission: Admission) {
    const { conn, source, access, request } = admission;
    let { ownPid } = admission;
    this.cluster = engine;
    this.conn = conn;
    this.source = source;
    this.startedAt = admission.startedAt;
    this.request = request;
    this.slot = admission.slot;
    this.idle = new IdleTracker<Client>(
      this,
      engine.process.clients.watched,
      engine.process.coarseNow,
    );
    this.recorder = new StatementRecorder(this, engine);
    this.log = new SessionLog(admission.log, this);
    this.monitors = new ClientMonitors(this, engine);
    if (access instanceof BackendSet) this.set = access;
    else {
      this.leases = new ClientLeases(access, this);
      this.set = this.leases.openAll(request, engine);
      if (access.mode !== "session") ownPid ??= new OwnPid(source.pid);
    }
    this.session = newSession(this, new ClientPorts<Client>(this, engine, ownPid), engine);
    this.meter = new Meter(this.session, engine.meters, request.pool.name);

    const { log, set, leases, session, meter, idle, monitors } = this;
    const servers = new ClientServers(
      { request, source, log, set, leases, session, meter, lifecycle: this },
      engine,
    );
    const input = new ClientInput({
      engine,
      conn,
      request,
      log,
      leases,
      session,
      meter,
      idle,
      monitors,
      lifecycle: this,
    });
    this.servers = servers;
    this.input = input;
    this.cancellation = new ClientCancellation({
      engine,
      session,
      set,
      leases,
      servers,
      input,
      lifecycle: this,
    });
    if (leases === undefined) meter.recordAssignment();
    monitors.applyConfig();
  }

  /** Starts the session. `channel` may hold data pipelined after the login. */
  begin(channel: Channel): void {
    const { conn, set, session, input } = this;
    const main = set.backends[session.primaryLink.id];
    session.observer = this.recorder.observer;
    this.servers.attachAll();
    // The primary may have been lost meanwhile. Then the client has received an error.
    if (this.#done || main === undefined) return;
    const { processId, secretKey } = main;
    // In a shared pool the server process varies, so the client gets a virtual pid.
    const clientPid = this.leases === undefined ? processId : this.source.pid;
    const cancelKey = this.cancellation.issueKey({ processId: clientPid, secretKey });
    const rest = channel.takeRest();
    conn.handler = input;
    conn.resume();
    conn.send(encodeLoginResponse(main, cancelKey));
    for (const chunk of rest) input.onData(chunk);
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
    const { ownPid } = session.ports;
    const next = new Client(engine, {
      conn,
      source,
      log,
      startedAt,
      request,
      slot,
      access,
      ownPid,
    });
    next.#inherit(this, leases);
    const unread = [...session.stream.unhandled, ...(this.input.pausedMessages?.take() ?? [])];

    this.#done = true;
    this.servers.reconnection?.end(new ChannelClosed("the client has moved"));
    session.finish({ kind: "terminate" });
    this.recorder.end();
    leases.end();
    this.set.close();

    engine.process.clients.replace(this, next);
    conn.handler = next.input;
    conn.resume();
    for (const chunk of unread) next.input.onData(chunk);
  }

  #inherit(previous: Client, leases: ClientLeases): void {
    const { session } = this;
    this.leases?.inherit(leases);
    session.requests.inherit?.(previous.session.requests);
    session.admission.inherit(previous.session.admission);
    if (previous.#config) this.#ensureConfig().inherit(previous.#config, session.router);
    session.observer = this.recorder.observer;
    this.servers.attachAll();
    this.idle.inherit(previous.idle);

    this.cancellation.inherit(previous.cancellation);
  }

  /** Called once a second. */
  tick(live: readonly NodeId[]): void {
    const { session, idle, cluster } = this;
    session.tick();
    session.idleTimers.tick(idle.tick(), this.input.isPaused);
    const isLongIdle =
      cluster.process.coarseNow - idle.lastReceivedAt >= REQUEST_CACHE_TTL_MS && !session.busy;
    if (isLongIdle) session.requests.clearRequestCache();
    this.leases?.tick(this.request.standby === undefined ? live : []);
    if (cluster.process.isClosing) this.disconnectIfIdle();
    this.#release?.tick(cluster.process.coarseNow);
  }

  // ---------------------------------------------------------------- configuration

  get config(): Config {
    return this.#config?.current ?? this.cluster.config;
  }

  #ensureConfig(): ClientConfig {
    this.#config ??= new ClientConfig(this.cluster, this.request, this.source);
    return this.#config;
  }

  /** Applies PGPOOL SET and RESET. */
  configure(config: Config): void {
    this.#ensureConfig().set(config, this.session.router);
    this.session.observer = this.recorder.observer;
  }

  /** Applies a reload. `base` is the cluster's previous configuration. */
  reconfigured(base: Config): void {
    this.#config?.reload(base, this.session.router);
    this.session.observer = this.recorder.observer;
    this.monitors.applyConfig();
  }

  // ---------------------------------------------------------------- status, as in `ClientLogin`

  get sharesConnections(): boolean {
    return this.leases !== undefined;
  }

  /** Set while a statement waits for a primary or RESUME. Pools count their own queues. */
  get wait(): ClientWait | undefined {
    const { session, leases } = this;
    const { reconnection } = this.servers;
    const { pausedMessages } = this.input;
    if (session.busy && reconnection?.isSearching && !leases?.isWaiting)
      return { since: reconnection.searchingSince, isLoggedIn: true, awaitsServer: true };
    if (session.busy || pausedMessages?.isEmpty !== false) return undefined;
    return { since: pausedMessages.since, isLoggedIn: true, awaitsServer: true };
  }

  get activity(): SlotActivity {
    if (this.wait !== undefined) return "Wait for server connection";
    if (this.session.busy) return "Execute command";
    return this.session.inTransaction ? "Idle in transaction" : "Idle";
  }

  // ---------------------------------------------------------------- errors and termination

  get activeSession(): Session | undefined {
    return this.#done ? undefined : this.session;
  }

  notice(notice: Uint8Array): void {
    this.activeSession?.sendAsync(notice);
  }

  logError(error: unknown): void {
    logError(this.log, withSettingNames(error, this.config));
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

  /** Terminates the session for a shutdown, idle timeout or admin command. */
  terminate(error: PgpoolError, severity = error.severity): void {
    if (!this.#done) {
      this.servers.reconnection?.end(error);
      this.logError(error);
      const response = disconnectResponse(error, this.config, this.request.client, severity);
      this.session.end({ kind: "broken", reason: error.message }, response);
    }
    this.#release?.closeAbandoned();
  }

  /** Applies disconnect_idle_on_shutdown. Returns whether the session was terminated. */
  disconnectIfIdle(): boolean {
    const { config, session, leases } = this;
    if (!config.disconnect_idle_on_shutdown || session.busy || isUnfinished(session)) return false;
    if (session.inTransaction) return false;
    // A running or deferred inspection may still find session state.
    if (session.stateLevel === "state" || leases?.hasInternalWork) return false;
    if (leases?.state.isInspectionDue) return false;
    this.terminate(adminShutdown());
    return true;
  }

  ended(end: SessionEnd): void {
    if (this.#done) return;
    this.#done = true;
    this.#release = new SessionRelease(this, this.cluster);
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
    const { config, clock } = this.cluster;
    this.servers.reconnection?.end(new ChannelClosed("the session is over"));

    conn.handler = noopHandler;
    conn.end(end.kind === "terminate");
    this.cancellation.revokeKey(end);
    this.recorder.end();
    this.monitors.tracker?.end(end.kind !== "terminate");
    if (config.log_disconnections)
      logDisconnection(this.log, request.client, conn.peer, clock() - startedAt);
  }

  onReleased(): void {
    this.cluster.process.clients.remove(this);
    // A pooled connection may still refer to its last client.
    this.session.router.statements.clear();
  }
}

/** For clients terminated by a shutdown or an operator. */
export const adminShutdown = (): PgpoolError =>
  new ShuttingDown("terminating connection due to administrator command");

/** How long an idle client's requests stay cached. */
const REQUEST_CACHE_TTL_MS = 5000;
