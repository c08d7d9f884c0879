/**
 * A client's virtual connection to one server in transaction pooling. The session sees it as
 * permanent, but a server connection is acquired on demand and released when no statement or
 * transaction is active.
 */
import { BackendRefused } from "../../../core/auth/client.ts";
import type { NodeId } from "../../../core/base/state.ts";
import type { PlanScope } from "../../client_state/code/plan_scope.ts";
import { RESERVATION_MS } from "../../client_state/sequences/currval_usage.ts";
import {
  type PipelinedSetup,
  withFirstRequestEnded,
} from "../../client_state/settings/pipelined_setup.ts";
import type { ReportedParameters } from "../../client_state/settings/reported_parameters.ts";
import { hasTenant, type SessionSettings } from "../../client_state/settings/session_settings.ts";
import { cancelled } from "../../session/protocol/messages.ts";
import { type Conn, type ConnHandler, noopHandler } from "../../transport/conn.ts";
import type { ServerConnection } from "../server_connection.ts";
import type { Borrower, ServerPool } from "../server_pool.ts";

/** See `Listener`. */
interface LeaseListener {
  readonly lease: Lease;
  readonly isShared: boolean;
  restore(server: ServerConnection): Promise<void>;
}

/** See `DeferredInspection`. */
interface LostStateCheck {
  readonly isLost: boolean;
  checkLostState(replacement: ServerConnection): Promise<void>;
}

/** Measures the time that a statement waits for a connection. */
export interface WaitTimer {
  beginWait(): void;
  endWait(): void;
}

export interface LeaseOwner {
  readonly meter?: { recordAssignment(): void } | undefined;
  readonly waitTimer?: WaitTimer | undefined;
  readonly settings: SessionSettings;
  /** The running query for the client's session settings, if any. */
  readonly pendingInspection: Promise<void> | undefined;
  readonly awaitedPool: ServerPool | undefined;
  readonly awaitsDrain?: boolean;
  readonly hasSentTerminate: boolean;
  readonly planScope: PlanScope;
  readonly listener?: LeaseListener | undefined;
  readonly deferredInspection?: LostStateCheck | undefined;
  isPinned?(node: NodeId): boolean;
  /** Whether other leases of the client have a connection. */
  holdsOther(lease: Lease): boolean;
  /**
   * Whether `onAcquired` must send these parameters to the client before it uses the connection.
   */
  hasUnreportedParameters(lease: Lease, reported: ReportedParameters): boolean;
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

/** Keeps a client's connection between an INSERT and the expected currval() or lastval(). */
type Reservation = {
  /** Undefined while the client uses the connection. */
  server: ServerConnection | undefined;
  /** Later requests wait their turn, so that a series of INSERTs cannot starve other clients. */
  deadline: number | undefined;
};

const noPeer = { kind: "unix" } as const;
const noDiscards: readonly string[] = [];
const FLUSH = 0x48;
/** Generates acquire ids. */
let acquireCount = 0;

export class Lease implements Conn, Borrower, ConnHandler {
  /** The currently acquired connection, if any. */
  server: ServerConnection | undefined;
  readonly #pool: ServerPool;
  readonly #owner: LeaseOwner;
  handler: ConnHandler = noopHandler;
  position = 0;
  readonly node: NodeId;
  #state: LeaseState = "idle";
  /** Set until the first request on this connection completes. */
  #setup: PipelinedSetup | undefined;
  /**
   * Whether the client sent a cancel request since the setup was created. `ignored`: one that hits the
   * setup is ignored.
   */
  #cancel: "none" | "sent" | "ignored" = "none";
  /** The last connection's parameters when it was acquired. */
  #reported: ReportedParameters | undefined;
  /** Data buffered until a connection is acquired. */
  #unsent: Uint8Array[] | undefined;
  #paused = false;
  /** Not a `LeaseState`: configuring and cleaning continue after the lease is closed. */
  #closed = false;
  /** When the lost connection was opened, as a `performance.now()` timestamp. */
  lostOpenedAt = 0;
  lostProcessId = 0;
  /** Whether the client calls currval() or lastval() in a later transaction than nextval(). */
  #usesCurrval = false;
  /** Applies to the last connection, since another client last used it. */
  #mayHaveCalledNextval = false;
  /** The target of the last INSERT, until currval() or lastval() follows. */
  #insertTable: string | undefined;
  #reservation: Reservation | undefined;
  /** Tables for which other clients need a reservation, but this client let one expire. */
  #expiredTables: Set<string> | undefined;
  /** The `acquireId` of the client's last connection. */
  #acquireId = 0;
  readonly peer = noPeer;
  readonly tls = undefined;

  constructor(node: NodeId, pool: ServerPool, owner: LeaseOwner) {
    this.node = node;
    this.#pool = pool;
    this.#owner = owner;
  }

  get closed(): boolean {
    return this.#closed;
  }

  get waitsFor(): ServerPool | undefined {
    return this.#state === "waiting" ? this.#pool : undefined;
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

  get settings(): SessionSettings {
    return this.#owner.settings;
  }

  get preferredAcquireId(): number | undefined {
    return this.#usesCurrval || this.#owner.planScope === "client" ? this.#acquireId : undefined;
  }

  /** Treats the next connection as used by another client. */
  clearAffinity(): void {
    this.#acquireId = -1;
  }

  /** Called for a statement that may advance a sequence. */
  onNextval(): void {
    if (this.server === undefined) return;
    this.#mayHaveCalledNextval = this.server.mayHaveSequenceState = true;
  }

  onInsert(table: string): void {
    this.#insertTable = table;
    if (!this.#usesCurrval && this.#expiredTables?.has(table)) return;
    if (this.#pool.currvalUsage.isExpectedAfter(table))
      this.#reservation ??= { server: undefined, deadline: undefined };
  }

  /** Called when currval() or lastval() is sent for execution. */
  onCurrval(): void {
    // In a transaction block it is too late to discard, but later calls can be protected.
    if (this.hasForeignSequenceState)
      this.#pool.currvalUsage.onCall(this.#insertTable, this.#pool.now);
    this.#insertTable = undefined;
    this.#endReservation();
  }

  #endReservation(): void {
    const server = this.#reservation?.server;
    this.#reservation = undefined;
    if (server !== undefined && this.#pool.unreserve(server)) this.#pool.release(server);
  }

  #expireReservation(): void {
    const table = this.#insertTable;
    if (table !== undefined) {
      const { currvalUsage } = this.#pool;
      currvalUsage.onReservationExpired(table);
      if (currvalUsage.isExpectedAfter(table)) {
        this.#expiredTables ??= new Set();
        this.#expiredTables.add(table);
      }
    }
    this.#endReservation();
  }

  #reserve(reservation: Reservation, server: ServerConnection): void {
    reservation.server = server;
    reservation.deadline ??= this.#pool.now + RESERVATION_MS;
    this.#pool.reserve(server, () => this.#expireReservation());
  }

  #acquireReserved(): ServerConnection | undefined {
    const reservation = this.#reservation;
    if (reservation?.server === undefined) return undefined;
    const { server, deadline = Number.POSITIVE_INFINITY } = reservation;
    const mayUse = this.#pool.now < deadline && server.canApply(this.settings);
    if (mayUse && this.#pool.unreserve(server)) {
      reservation.server = undefined;
      return server;
    }
    this.#expireReservation();
    return undefined;
  }

  /**
   * Called for currval() or lastval(). An already acquired connection may hold the client's
   * sequence state, which must not be discarded. If the client called no nextval() on its last
   * connection, the state there is another client's.
   */
  beforeCurrval(): void {
    if (this.server !== undefined) return;
    this.#pool.currvalUsage.onCall(this.#insertTable, this.#pool.now);
    if (this.#reservation !== undefined) this.#reservation.deadline = undefined;
    if (this.#usesCurrval) return;
    this.#usesCurrval = true;
    if (!this.#mayHaveCalledNextval) this.clearAffinity();
  }

  /**
   * Whether the connection may hold other clients' sequence state, and this client's SQL created
   * none.
   */
  get hasForeignSequenceState(): boolean {
    return this.server !== undefined && !this.#usesCurrval && !this.#mayHaveCalledNextval;
  }

  /** The newest connection that the client could acquire now. */
  get newest(): object {
    return this.#pool.newest ?? this;
  }

  /** The connection that a statement would use now. */
  get next(): ServerConnection | undefined {
    return this.server ?? this.#reservation?.server ?? this.#pool.peek(this);
  }

  /** The pool for which the client waits, which may be that of another server. */
  get awaitedPool(): ServerPool | undefined {
    return this.#owner.awaitedPool;
  }

  get awaitsDrain(): boolean {
    return this.#owner.awaitsDrain === true;
  }

  get isPinned(): boolean {
    return this.#owner.isPinned?.(this.node) === true;
  }

  get holdsOther(): boolean {
    return this.#owner.holdsOther(this);
  }

  /** Returns whether the connection is ready. If not, the client waits for it. */
  acquire(): boolean {
    if (this.#closed) return true; // the session falls back to another server
    if (this.server === undefined && this.#state !== "waiting") this.#request();
    return this.server !== undefined && !this.isBusy;
  }

  #request(): void {
    const server = this.#acquireReserved() ?? this.#pool.tryAcquire(this);
    if (server !== undefined) {
      this.#prepare(server);
      return;
    }
    this.#state = "waiting";
    this.#owner.waitTimer?.beginWait();
    this.#pool.wait(this);
  }

  cancelWait(): void {
    if (this.#state !== "waiting") return;
    this.#endWait();
    this.#pool.cancelWait(this);
  }

  onGranted(server: ServerConnection): void {
    this.#endWait();
    this.#prepare(server);
    if (!this.isBusy) this.#owner.onAcquired(this);
  }

  refused(error: Error): void {
    this.#endWait();
    this.#owner.refused(this, error);
  }

  #endWait(): void {
    this.#state = "idle";
    this.#owner.waitTimer?.endWait();
  }

  #prepare(server: ServerConnection): void {
    this.server = server;
    const { settings, pendingInspection } = this.#owner;
    const isShared = server.acquireId !== this.#acquireId;
    const discards = this.#takeDiscards(server, isShared);
    if (isShared) this.#mayHaveCalledNextval = false;
    this.#acquireId = server.acquireId = ++acquireCount;
    this.#owner.meter?.recordAssignment();
    if (server.needsCheck) void this.#beginChecked(server, discards);
    else if (this.hasSharedChannels || this.#owner.deferredInspection?.isLost === true)
      this.#beginAfter(server, this.#applySettings(server, discards));
    else if (
      pendingInspection !== undefined ||
      server.settings.key !== settings.key ||
      discards.length > 0
    )
      this.#beginChanged(server, discards);
    else if (this.#hasNewReports(server)) this.#beginAfter(server, this.#applySettings(server, []));
    else this.#begin(server);
  }

  /** Whether the next connection must take over channels from the shared LISTEN connection. */
  get hasSharedChannels(): boolean {
    const { listener } = this.#owner;
    return listener?.lease === this && listener.isShared;
  }

  /** Nothing of the client has been sent yet, so a dead connection is replaced without an error. */
  async #beginChecked(server: ServerConnection, discards: readonly string[]): Promise<void> {
    this.#state = "configuring";
    if (await this.#pool.check(server)) {
      this.#beginAfter(server, this.#applySettings(server, discards));
      return;
    }
    this.#state = "idle";
    this.server = undefined;
    if (!this.#closed && this.acquire()) this.#owner.onAcquired(this);
  }

  /** A server reports a new default only once, to whichever client has the connection then. */
  #hasNewReports({ reported }: ServerConnection): boolean {
    if (reported === this.#reported) return false;
    this.#reported = reported;
    return this.#owner.hasUnreportedParameters(this, reported);
  }

  /** Statements that clear other clients' state. The caller must run them. */
  #takeDiscards(server: ServerConnection, isShared: boolean): readonly string[] {
    const { settings, pendingInspection, planScope } = this.#owner;
    const key = pendingInspection === undefined ? settings.key : undefined;
    if (hasTenant(settings)) server.planOrigin.onTenant();
    const discards = server.planOrigin.onAcquire(planScope, key, isShared)
      ? ["DISCARD PLANS"]
      : noDiscards;
    // A client's first lastval() may follow an INSERT that advanced no sequence.
    const discardsSequences =
      this.#usesCurrval || (server.mayHaveSequenceState && this.#pool.currvalUsage.isActive);
    if (!discardsSequences || !isShared) return discards;
    server.mayHaveSequenceState = false;
    return ["DISCARD SEQUENCES", ...discards];
  }

  #beginChanged(server: ServerConnection, discards: readonly string[]): void {
    const { settings, pendingInspection } = this.#owner;
    const setup =
      pendingInspection === undefined ? server.beginSetup(settings, discards) : undefined;
    if (setup === undefined || this.#hasNewReports(server)) {
      if (setup !== undefined) server.endSetup(setup);
      this.#beginAfter(server, this.#applySettings(server, discards));
      return;
    }
    this.#setup = setup;
    this.#cancel = "none";
    this.#begin(server);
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
        if (error instanceof BackendRefused && !server.isOutdated) this.#pool.release(server);
        else this.#pool.drop(server);
        if (!this.#closed) this.#owner.refused(this, error);
      },
    );
  }

  /** The session ended during internal work. Requests sent before Terminate must still run. */
  #finishAfterClose(server: ServerConnection): void {
    if (this.hasUnsent && this.#owner.hasSentTerminate) {
      this.#begin(server);
      this.end();
    } else this.release();
  }

  /** Runs `first`, and applies the client's settings when they are known, then its channels. */
  async #applySettings(server: ServerConnection, first: readonly string[]): Promise<void> {
    if (first.length > 0) await server.run(first);
    while (this.#owner.pendingInspection !== undefined) await this.#owner.pendingInspection;
    const { settings } = this.#owner;
    if (server.settings.key !== settings.key) await server.clearShortTimeout();
    await server.applySettings(settings);
    await this.#owner.deferredInspection?.checkLostState(server);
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
    if (unsent !== undefined) for (const bytes of unsent) this.send(bytes);
    if (unsolicited !== undefined) for (const bytes of unsolicited) this.handler.onData(bytes);
    if (backend.closed) this.#onLost(undefined);
  }

  /** Returns the connection to the client after internal queries. See `Backend.unsolicited`. */
  resumeServer(unsolicited: readonly Uint8Array[]): void {
    if (this.server !== undefined) this.#begin(this.server, unsolicited);
  }

  /** Whether the lease is open and neither holds nor awaits a connection. */
  get isFree(): boolean {
    return !this.#closed && this.server === undefined && this.#state !== "waiting";
  }

  /** Whether any client's connection to the server is open. */
  get isServed(): boolean {
    return this.#pool.isServed;
  }

  /** Whether the client has a connection while others wait for one. */
  get isAwaited(): boolean {
    return this.server !== undefined && this.#pool.waitingCount > 0;
  }

  /** Whether the session has sent something that no server has received yet. */
  get hasUnsent(): boolean {
    return this.#unsent !== undefined;
  }

  /** Returns the connection to the pool. What the session has sent meanwhile goes to the next one. */
  release(): void {
    const server = this.#detachServer();
    if (server !== undefined) {
      if (this.#reservation === undefined || this.#closed) this.#pool.release(server);
      else this.#reserve(this.#reservation, server);
    }
    if (this.hasUnsent && !this.#closed) this.acquire();
  }

  /** Like `release`, for a connection that already has another borrower. */
  disown(): void {
    this.#detachServer();
    this.release();
  }

  /** Whether a pipelined setup is still pending. */
  get awaitsFirstResponse(): boolean {
    return this.#setup !== undefined;
  }

  /** Detaches and returns the connection. */
  #detachServer(): ServerConnection | undefined {
    const { server } = this;
    this.server = undefined;
    if (this.#setup === undefined) return server;
    server?.endSetup(this.#setup);
    this.#setup = undefined;
    this.#onSetupIncomplete(server);
    return server;
  }

  /** The discards may not have run. */
  #onSetupIncomplete(server: ServerConnection | undefined): void {
    this.clearAffinity();
    if (server === undefined) return;
    server.mayHaveSequenceState = true;
    server.planOrigin.invalidate();
  }

  // ---------------------------------------------------------------- from the server

  onData(chunk: Uint8Array): void {
    if (this.#setup === undefined) this.#forward(chunk);
    else this.#readAfterSetup(this.#setup, this.server as ServerConnection, chunk);
  }

  #readAfterSetup(setup: PipelinedSetup, server: ServerConnection, chunk: Uint8Array): void {
    const responses = setup.read(chunk);
    if (setup.isFinished) {
      this.#setup = undefined;
      server.endSetup(setup);
      if (setup.state !== "done") {
        this.#retry(setup, server);
        return;
      }
    }
    if (this.#closed) {
      this.end();
      return;
    }
    if (setup.takeDrain()) this.onDrain();
    if (responses.length > 0) this.#forward(responses);
  }

  /**
   * The setup failed, so the server skipped the client's messages. Applies the settings separately
   * and resends them.
   */
  #retry({ discards, skipped, state }: PipelinedSetup, server: ServerConnection): void {
    this.#unsent = skipped;
    const rollback = state === "failed_in_transaction" ? ["ROLLBACK"] : [];
    const applied = this.#applySettings(server, [...rollback, ...discards]);
    const work = applied.then(() => this.#skipIfCancelled(server));
    this.#beginAfter(server, work, (isSkipped) => {
      if (isSkipped) this.#forward(cancelled);
      this.onDrain();
    });
  }

  /**
   * A cancel request that hit the setup must cancel the client's request. Returns whether the
   * server will skip it.
   */
  async #skipIfCancelled(server: ServerConnection): Promise<boolean> {
    const rest = this.#cancel === "sent" ? withFirstRequestEnded(this.#unsent ?? []) : undefined;
    if (rest === undefined) return false;
    this.#unsent = rest;
    await server.skipUntilSync();
    return true;
  }

  /** A request for several nodes must not fail on one alone. */
  onCancel(): void {
    if (this.#cancel === "none" && !this.holdsOther) this.#cancel = "sent";
  }

  /** A query that may contain BEGIN must not be skipped, or later requests would autocommit. */
  onBegin(): void {
    this.#cancel = "ignored";
  }

  #forward(chunk: Uint8Array): void {
    this.server?.changes?.responses.read(chunk);
    this.handler.onData(chunk);
    this.#owner.onResponse(this);
  }

  onDrain(): void {
    this.handler.onDrain();
  }

  onClose(error: Error | undefined): void {
    this.#onLost(error);
  }

  #onLost(error: Error | undefined): void {
    const server = this.#detachServer();
    if (server === undefined) return;
    this.lostOpenedAt = server.backend.openedAt;
    this.lostProcessId = server.backend.processId;
    server.backend.markClosed();
    this.#pool.drop(server);
    this.close(error);
  }

  /** Notifies the session that the server is lost or unreachable. */
  close(error: Error | undefined): void {
    if (this.#closed) return;
    this.#closed = true;
    this.cancelWait();
    this.#endReservation();
    this.handler.onClose(error);
  }

  // ---------------------------------------------------------------- Conn interface

  send(bytes: Uint8Array): boolean {
    if (this.#setup !== undefined) return this.#setup.send(bytes);
    if (this.server !== undefined && !this.isBusy) return this.server.backend.conn.send(bytes);
    const isNoop = bytes[0] === FLUSH && !this.hasUnsent;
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
    this.server = this.#setup = undefined;
    this.#pool.abandon(server);
  }

  /**
   * The session has ended, or does not need this server any more. The results of running statements are not
   * needed.
   */
  end(): void {
    this.#closed = true;
    this.handler = noopHandler;
    this.cancelWait();
    this.#endReservation();
    const { server } = this;
    if (server === undefined || this.isBusy) return; // released when the internal query completes
    if (this.#setup?.isUnconfirmed === true && this.#owner.hasSentTerminate) {
      // Requests sent before Terminate must run, so stay connected until the setup is confirmed.
      this.#pool.detach(server);
      this.resume();
      return;
    }
    this.server = this.#setup = undefined;
    this.#pool.drop(server);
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
