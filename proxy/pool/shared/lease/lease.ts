/**
 * A client's virtual connection to one server in transaction pooling. The session sees it as
 * permanent, but a server connection is acquired on demand and released when no statement or
 * transaction is active.
 */
import { BackendRefused } from "../../../../core/auth/client.ts";
import type { PgpoolError } from "../../../../core/base/errors.ts";
import type { NodeId } from "../../../../core/base/state.ts";
import type { StatementAnalysis } from "../../../../core/sql/analysis/analyze.ts";
import {
  isBegin,
  isOnlyControl,
  transactionEndOf,
} from "../../../../core/sql/analysis/transaction_end.ts";
import { FRONTEND } from "../../../../core/wire/codes.ts";
import { CatalogsUnreadable } from "../../../catalog/catalog_errors.ts";
import type {
  ClientHost,
  ClientLease,
  ClientState,
  ResponseObserver,
} from "../../../isolation/client_state.ts";
import { ConnectionSetup, type SetupObserver } from "../../../isolation/connection_setup.ts";
import type { ConnectionState } from "../../../isolation/connection_state.ts";
import type { PinReason } from "../../../isolation/pin_reason.ts";
import type { SessionSettings } from "../../../server/session_settings.ts";
import type { NodeStatementLabel } from "../../../session/handler/ports.ts";
import { flushMessage } from "../../../session/protocol/internal_messages.ts";
import { cancelled } from "../../../session/protocol/messages.ts";
import type { PrefixedRequest } from "../../../session/protocol/prefixed_request.ts";
import { type Conn, type ConnHandler, noopHandler } from "../../../transport/conn.ts";
import type { Borrower } from "../borrower.ts";
import type { ServerConnection } from "../connections/server_connection.ts";
import type { QueuePosition } from "../queue/queue_position.ts";
import type { ServerPool } from "../server_pool.ts";
import { Affinity } from "./affinity.ts";
import { CurrvalPin } from "./currval_pin.ts";

/** See `Listener`. */
interface LeaseListener {
  readonly lease: Lease;
  readonly isShared: boolean;
  restore(server: ServerConnection): Promise<void>;
}

/** The client that owns the leases. */
export interface LeaseHost extends ClientHost {
  readonly conn: { readonly buffered: number };
  readonly monitors: {
    /** Measures the time that a statement waits for a connection. */
    readonly tracker?:
      | (ClientHost["monitors"]["tracker"] & { beginWait(): void; endWait(): void })
      | undefined;
    readonly timeouts?: { readonly settings: { readonly queryTimeoutMs: number } } | undefined;
  };
  readonly meter?: { recordAssignment(): void } | undefined;
  /** A statement could not acquire a connection although the server is up. */
  failed(error: PgpoolError): void;
}

export interface LeaseOwner {
  readonly host: LeaseHost;
  readonly state: ClientState;
  readonly position: QueuePosition;
  /** Whether any lease of the client waits for a connection. */
  readonly isWaiting: boolean;
  readonly listener: LeaseListener | undefined;
  queryIdOf(analysis: StatementAnalysis): string;
  /** The awaited connection is ready. */
  onAcquired(lease: Lease): void;
  /** Acquiring the connection failed. */
  refused(lease: Lease, error: Error): void;
  /** The session has processed data from the server. */
  onResponse(from: Lease): void;
}

type LeaseState =
  /** No acquire or release is in progress. The session may use `server`, if there is one. */
  | "idle"
  /** In the pool's wait queue. */
  | "waiting"
  /** Checking the acquired connection or applying the client's settings. */
  | "configuring"
  /** Inspecting and removing session state, usually before release. */
  | "cleaning";

const noPeer = { kind: "unix" } as const;

export class Lease implements Conn, Borrower, ConnHandler, ClientLease, SetupObserver {
  /** The currently acquired connection, if any. */
  server: ServerConnection | undefined;
  readonly pool: ServerPool;
  readonly #owner: LeaseOwner;
  handler: ConnHandler = noopHandler;
  readonly position: QueuePosition;
  readonly node: NodeId;
  #state: LeaseState = "idle";
  readonly setup: ConnectionSetup;
  readonly affinity: Affinity;
  readonly currvalPin: CurrvalPin;
  #guarded: PrefixedRequest | undefined;
  #observer: ResponseObserver | undefined;
  /** Data buffered until a connection is acquired. */
  #unsent: Uint8Array[] | undefined;
  #paused = false;
  /** Not a `LeaseState`: configuring and cleaning continue after the lease is closed. */
  #closed = false;
  /** The connection that the server closed, if any. */
  lost: { readonly openedAt: number; readonly processId: number } | undefined;
  readonly peer = noPeer;
  readonly tls = undefined;

  constructor(node: NodeId, pool: ServerPool, owner: LeaseOwner) {
    this.node = node;
    this.pool = pool;
    this.#owner = owner;
    this.position = owner.position;
    this.setup = new ConnectionSetup(owner.state, node);
    this.affinity = new Affinity(owner.state, this.setup, pool.connections.pins);
    this.currvalPin = new CurrvalPin(pool, this.setup);
  }

  get connection(): ConnectionState | undefined {
    return this.server?.state;
  }

  get host(): LeaseHost {
    return this.#owner.host;
  }

  get closed(): boolean {
    return this.#closed;
  }

  get isWaiting(): boolean {
    return this.#state === "waiting";
  }

  /** Whether internal queries are using the connection. */
  get isBusy(): boolean {
    return this.#state === "configuring" || this.#state === "cleaning";
  }

  get isCleaning(): boolean {
    return this.#state === "cleaning";
  }

  /** Buffers the session's messages. After `endCleaning`, `release` or `resumeServer` sends them. */
  beginCleaning(): void {
    this.#state = "cleaning";
  }

  endCleaning(): void {
    this.#state = "idle";
  }

  recordStatement(label: NodeStatementLabel, analysis: StatementAnalysis, sql: string): void {
    if (isBegin(analysis.statement) || analysis.multiStatement) this.setup.onBegin();
    if (label === "Parse") return;
    const action = this.setup.onExecute(analysis, sql, this.connection);
    if (action === "pin") this.currvalPin.expectCall();
    else if (action === "unpin") this.currvalPin.end();
  }

  pin(reason: PinReason): void {
    const { server, affinity } = this;
    if (server) this.pool.connections.pins.add(server, { clientId: affinity.clientId, reason });
  }

  // ---------------------------------------------------------------- acquire

  get settings(): SessionSettings {
    return this.#owner.state.settings;
  }

  beforeStatement(analysis: StatementAnalysis, sql: string, isAlone: boolean): void {
    this.#owner.state.beforeStatement(analysis, sql, isAlone, false);
    this.setup.isInFastPathBlock = !isAlone;
  }

  get queryId(): string | undefined {
    if (this.#closed || this.isBusy || (this.server !== undefined && this.#owner.isWaiting))
      return undefined;
    const session = this.#owner.host.activeSession;
    const analysis = session?.busy ? session.requests.lastStatement : undefined;
    if (session === undefined || analysis === undefined) return undefined;
    // A BEGIN that could not be deferred stands for its block, which may stall.
    if (this.isWaiting && this.awaitsBegin) return this.#owner.queryIdOf(analysis);
    // BEGIN itself does not stall, and COMMIT may wait for a standby.
    const { statement } = analysis;
    const isBoundary = isBegin(statement) || transactionEndOf(statement) !== "none";
    if (isBoundary && isOnlyControl(analysis)) return undefined;
    // In a block it may stand for later statements that stall, while it is quick by itself.
    const isInBlock = session.requests.isLastStatementInBlock === true;
    return this.#owner.queryIdOf(analysis) + (isInBlock ? " in a block" : "");
  }

  get isEvictable(): boolean | undefined {
    const session = this.#owner.host.activeSession;
    if (session === undefined || this.#owner.state.retains(this.node)) return false;
    return session.run(() => session.requests.isEvictable);
  }

  evict(done: Promise<boolean>): void {
    const { session } = this.#owner.host;
    session.run(() => session.requests.evict?.(done));
    // A connection that is pinned for currval() would stay with the evicted statement.
    void done.then((isCanceled) => isCanceled && this.currvalPin.end());
  }

  get awaitsBegin(): boolean {
    const analysis = this.#owner.host.activeSession?.requests.lastStatement;
    if (analysis === undefined || this.hasUnsent) return false;
    return isOnlyControl(analysis) && isBegin(analysis.statement);
  }

  retryBegin(): void {
    const session = this.#owner.host.activeSession;
    this.cancelWait({ isRerouted: true });
    session?.nodesChanged();
  }

  get isPinned(): boolean {
    return this.#owner.state.isPinned(this.node);
  }

  /** Returns whether the connection is ready. If not, the client waits for it. */
  acquire(): boolean {
    if (this.#closed) return true; // the session falls back to another server
    if (this.server === undefined && this.#state !== "waiting") this.#request();
    return this.server !== undefined && !this.isBusy;
  }

  #request(): void {
    const requests = this.#owner.host.activeSession?.requests;
    this.position.onRequest(requests?.transactionNumber ?? 0, requests?.inTransaction === true);
    const server = this.currvalPin.take(this) ?? this.pool.tryAcquire(this);
    if (server !== undefined) {
      this.#prepare(server);
      return;
    }
    this.#state = "waiting";
    this.#owner.host.monitors.tracker?.beginWait();
    this.pool.wait(this);
  }

  cancelWait(options?: { readonly isRerouted: boolean }): void {
    if (this.#state !== "waiting") return;
    this.#endWait();
    this.pool.cancelWait(this, options);
  }

  onGranted(server: ServerConnection): void {
    this.#endWait();
    this.#prepare(server);
    if (!this.isBusy) this.#owner.onAcquired(this);
  }

  /** An error cannot replace a Sync, or precede pending responses. */
  canReject(): boolean {
    const { activeSession: session } = this.#owner.host;
    const type = session?.run(() => session.stream.waitingType);
    if (type === undefined || type === FRONTEND.Sync || this.hasUnsent) return false;
    return session?.currentLinks().some((link) => link?.busy) === false;
  }

  refused(error: Error): void {
    this.#endWait();
    this.#owner.refused(this, error);
  }

  #endWait(): void {
    this.#state = "idle";
    this.#owner.host.monitors.tracker?.endWait();
  }

  #prepare(server: ServerConnection): void {
    this.server = server;
    if (this.setup.needsUndefinedSetting) server.neededAt = this.pool.now;
    this.setup.plan(server.state, this.affinity.onAcquire(server));
    this.#owner.host.meter?.recordAssignment();
    if (server.needsCheck) void this.#beginChecked(server);
    else if (!this.hasSharedChannels && this.setup.start(server.state)) this.#begin(server);
    else this.#beginAfter(server, this.#runSetup(server));
  }

  /** Whether the next connection must take over channels from the shared LISTEN connection. */
  get hasSharedChannels(): boolean {
    const { listener } = this.#owner;
    return listener?.lease === this && listener.isShared;
  }

  /** Nothing of the client has been sent yet, so a dead connection is replaced without an error. */
  async #beginChecked(server: ServerConnection): Promise<void> {
    this.#state = "configuring";
    if (await this.pool.closer.check(server)) {
      this.#beginAfter(server, this.#runSetup(server));
      return;
    }
    this.#state = "idle";
    this.server = undefined;
    if (!this.#closed && this.acquire()) this.#owner.onAcquired(this);
  }

  /** Blocks the client until the internal `work` completes. */
  #beginAfter<T>(server: ServerConnection, work: Promise<T>, onBegun?: (result: T) => void): void {
    this.#state = "configuring";
    work.then(
      (result) => {
        this.#state = "idle";
        const { unsolicited } = server.backend;
        server.backend.unsolicited = undefined;
        if (this.#closed) {
          if (unsolicited !== undefined) server.markOutdated(); // it has the client's channels
          this.#finishAfterClose(server);
          return;
        }
        this.#begin(server, unsolicited);
        onBegun?.(result);
        this.#owner.onAcquired(this);
      },
      (error: Error) => {
        this.#state = "idle";
        this.server = undefined;
        this.#onSetupIncomplete(server);
        const isIntact = error instanceof BackendRefused || error instanceof CatalogsUnreadable;
        if (isIntact && !server.isOutdated) this.pool.release(server);
        else this.pool.closer.drop(server);
        if (!this.#closed) this.#owner.refused(this, error);
      },
    );
  }

  /** The session ended during internal work. Requests sent before Terminate must still run. */
  #finishAfterClose(server: ServerConnection): void {
    if (this.hasUnsent && this.#owner.host.session.hasSentTerminate) {
      this.#begin(server);
      this.end();
    } else this.release();
  }

  async #runSetup(server: ServerConnection): Promise<void> {
    await this.setup.run(server.state);
    if (this.hasSharedChannels && !this.#closed) await this.#owner.listener?.restore(server);
  }

  #begin(server: ServerConnection, unsolicited?: readonly Uint8Array[]): void {
    const { backend } = server;
    backend.onIdleLost = undefined;
    backend.conn.handler = this;
    if (this.#paused) backend.conn.pause();
    else backend.conn.resume();
    const unsent = this.#unsent;
    this.#unsent = undefined;
    if (unsent !== undefined) for (const bytes of unsent) this.transmit(bytes);
    if (unsolicited !== undefined) for (const bytes of unsolicited) this.handler.onData(bytes);
    if (backend.closed) this.onClose(undefined);
  }

  /** Returns the connection to the client after internal queries. See `Backend.unsolicited`. */
  resumeServer(unsolicited: readonly Uint8Array[]): void {
    if (this.server !== undefined) this.#begin(this.server, unsolicited);
  }

  /** Whether the lease is open and neither holds nor awaits a connection. */
  get isFree(): boolean {
    return !this.#closed && this.server === undefined && this.#state !== "waiting";
  }

  /** Whether the client has a connection while others wait for one. */
  get isAwaited(): boolean {
    return this.server !== undefined && this.pool.waiters.count > 0;
  }

  /** Whether the session has sent something that no server has received yet. */
  get hasUnsent(): boolean {
    return this.#unsent !== undefined;
  }

  // ---------------------------------------------------------------- release

  /** Returns the connection to the pool. What the session has sent meanwhile goes to the next one. */
  release(): void {
    const server = this.#detachServer();
    if (
      server !== undefined &&
      (this.#closed || !this.currvalPin.tryKeep(server, this.affinity.clientId))
    )
      this.pool.release(server);
    if (this.hasUnsent && !this.#closed) this.acquire();
  }

  /** Like `release`, for a connection that already has another borrower. */
  detach(): void {
    this.#detachServer();
    this.release();
  }

  /** Whether a pipelined setup is still pending. */
  get awaitsFirstResponse(): boolean {
    return this.setup.isPipelined;
  }

  /** Detaches and returns the connection. */
  #detachServer(): ServerConnection | undefined {
    const { server } = this;
    this.server = this.#guarded = this.#observer = undefined;
    if (server === undefined) return undefined;
    if (!this.setup.onRelease(server.state)) this.#onSetupIncomplete(server);
    return server;
  }

  #onSetupIncomplete({ state }: ServerConnection): void {
    this.affinity.clear();
    this.setup.onIncomplete(state);
  }

  // ---------------------------------------------------------------- from the server

  onData(chunk: Uint8Array): void {
    const { server } = this;
    const responses = server === undefined ? chunk : this.setup.read(server.state, chunk, this);
    if (responses !== undefined) this.#receive(responses);
  }

  /**
   * The setup failed, so the server skipped the client's messages. Applies the settings separately
   * and resends them.
   */
  onSetupFailed(skipped: Uint8Array[]): void {
    const server = this.server as ServerConnection;
    this.#unsent = skipped;
    const work = this.#runSetup(server).then(() =>
      this.setup.skipIfCancelled(server.state, skipped),
    );
    this.#beginAfter(server, work, (isSkipped) => {
      if (isSkipped) this.#receive(cancelled);
      this.onDrain();
    });
  }

  #receive(chunk: Uint8Array): void {
    const guarded = this.#guarded;
    const responses = guarded === undefined ? chunk : guarded.read(chunk);
    if (guarded?.isFinished === true) this.#guarded = undefined;
    if (guarded?.takeDrain()) this.onDrain();
    if (this.#closed) this.end();
    else if (responses.length > 0) this.#forward(responses);
  }

  #forward(chunk: Uint8Array): void {
    if (this.#observer?.onResponse(chunk) === true) this.#observer = undefined;
    this.server?.state.onResponse(chunk);
    this.handler.onData(chunk);
    this.#owner.onResponse(this);
  }

  onDrain(): void {
    this.handler.onDrain();
  }

  onClose(error: Error | undefined): void {
    const server = this.#detachServer();
    if (server === undefined) return;
    const { openedAt, processId } = server.backend;
    this.lost = { openedAt, processId };
    server.backend.markClosed();
    this.pool.closer.drop(server);
    this.close(error);
  }

  /** Notifies the session that the server is lost or unreachable. */
  close(error: Error | undefined): void {
    if (this.#closed) return;
    this.#closed = true;
    this.cancelWait();
    this.currvalPin.end();
    this.handler.onClose(error);
  }

  // ---------------------------------------------------------------- Conn interface

  get canGuard(): boolean {
    return this.server !== undefined && !this.isBusy && this.#guarded === undefined;
  }

  guard(request: PrefixedRequest): void {
    this.#guarded = request;
  }

  observe(observer: ResponseObserver): void {
    this.#observer = observer;
  }

  send(bytes: Uint8Array): boolean {
    return this.#guarded === undefined ? this.transmit(bytes) : this.#guarded.send(bytes);
  }

  transmit(bytes: Uint8Array): boolean {
    if (this.server !== undefined && (this.setup.isPipelined || !this.isBusy))
      return this.setup.send(this.server.state, bytes);
    const isNoop = bytes[0] === FRONTEND.Flush && !this.hasUnsent;
    if (this.#closed || isNoop) return true;
    this.#unsent ??= [];
    this.#unsent.push(bytes.slice());
    this.acquire();
    return true;
  }

  get buffered(): number {
    return this.server?.backend.conn.buffered ?? 0;
  }

  pause(): void {
    this.#paused = true;
    if (!this.isBusy) this.server?.backend.conn.pause();
  }

  resume(): void {
    this.#paused = false;
    if (!this.isBusy) this.server?.backend.conn.resume();
  }

  /** The client disconnected mid-statement. */
  abandon(): void {
    const { server } = this;
    if (server === undefined || this.isBusy) return;
    this.server = this.#guarded = this.#observer = undefined;
    this.setup.abandon();
    this.pool.closer.abandon(server);
  }

  /**
   * The session has ended, or does not need this server any more. The results of running statements are not
   * needed.
   */
  end(): void {
    this.#closed = true;
    this.handler = noopHandler;
    this.cancelWait();
    this.currvalPin.end();
    const { server } = this;
    if (server === undefined || this.isBusy) return; // released when the internal query completes
    const { session, monitors } = this.#owner.host;
    const { timeouts } = monitors;
    const { hasSentTerminate } = session;
    const disconnect = { hasSentTerminate, queryTimeoutMs: timeouts?.settings.queryTimeoutMs ?? 0 };
    const isUnconfirmed = this.setup.isUnconfirmed || this.#guarded?.isUnconfirmed;
    if (isUnconfirmed === true && hasSentTerminate) {
      // Requests sent before Terminate must run, so stay connected until no retry can be needed.
      // The server buffers the confirmation until it reads a Flush or the statement ends.
      this.pool.abandoned.add(server, disconnect);
      this.transmit(flushMessage);
      this.resume();
      return;
    }
    this.server = this.#guarded = this.#observer = undefined;
    this.setup.abandon();
    const link = hasSentTerminate ? session.currentLinks()[this.node] : undefined;
    if (link?.busy && !link.lost) this.pool.closer.abandon(server, disconnect);
    else this.pool.closer.drop(server);
  }

  destroy(): void {
    this.end();
  }

  startServerTls(): Promise<void> {
    return Promise.reject(new Error("cannot start TLS on a lease"));
  }

  startClientTls(): Promise<void> {
    return Promise.reject(new Error("cannot start TLS on a lease"));
  }
}
