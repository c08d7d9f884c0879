/**
 * A client's virtual connection to one server. The session sees it as permanent, while its traffic
 * goes to whichever connection `LeaseBorrower` has acquired.
 */
import type { NodeId } from "../../../../core/base/state.ts";
import type { StatementAnalysis } from "../../../../core/sql/analysis/analyze.ts";
import { FRONTEND } from "../../../../core/wire/codes.ts";
import type { ClientLease, ResponseObserver } from "../../../isolation/client_state.ts";
import type { ConnectionSetup, SetupObserver } from "../../../isolation/connection_setup.ts";
import type { ConnectionState } from "../../../isolation/connection_state.ts";
import { flushMessage } from "../../../protocol/internal_messages.ts";
import { cancelled } from "../../../protocol/messages.ts";
import type { PrefixedRequest } from "../../../protocol/prefixed_request.ts";
import { type Conn, type ConnHandler, noopHandler } from "../../../transport/conn.ts";
import type { ServerConnection } from "../connections/server_connection.ts";
import type { ServerPool } from "../server_pool.ts";
import { type AcquireHandler, LeaseBorrower, type SetupOutcome } from "./lease_borrower.ts";
import type { LeaseClient } from "./lease_client.ts";
import type { LeaseStatus } from "./lease_status.ts";

export interface LeaseOwner extends LeaseClient {
  /** The awaited connection is ready. */
  onAcquired(lease: Lease): void;
  /** Acquiring the connection failed. */
  refused(lease: Lease, error: Error): void;
  /** The session has processed data from the server. */
  onResponse(from: Lease): void;
}

const noPeer = { kind: "unix" } as const;

export class Lease implements Conn, ConnHandler, AcquireHandler, ClientLease, SetupObserver {
  readonly node: NodeId;
  readonly pool: ServerPool;
  readonly borrower: LeaseBorrower;
  readonly status: LeaseStatus;
  readonly setup: ConnectionSetup;
  readonly #owner: LeaseOwner;
  handler: ConnHandler = noopHandler;
  #guarded: PrefixedRequest | undefined;
  #observer: ResponseObserver | undefined;
  #paused = false;
  /** The connection that the server closed, if any. */
  lost: { readonly openedAt: number; readonly processId: number } | undefined;
  readonly peer = noPeer;
  readonly tls = undefined;

  constructor(node: NodeId, pool: ServerPool, owner: LeaseOwner) {
    this.node = node;
    this.pool = pool;
    this.borrower = new LeaseBorrower(owner, node, pool, this);
    this.status = this.borrower.status;
    this.setup = this.borrower.setup;
    this.#owner = owner;
  }

  get connection(): ConnectionState | undefined {
    return this.status.server?.state;
  }

  // ---------------------------------------------------------------- changing the connection

  beforeStatement(analysis: StatementAnalysis, sql: string, isAlone: boolean): void {
    this.#owner.state.beforeStatement(analysis, sql, isAlone, false);
    this.setup.isInFastPathBlock = !isAlone;
  }

  /** Returns whether the connection is ready. If not, the client waits for it. */
  acquire(): boolean {
    const { status } = this;
    if (status.isClosed) return true; // the session falls back to another server
    const acquired = status.isFree ? this.borrower.acquire() : undefined;
    if (acquired !== undefined) this.attach(acquired);
    return status.readyServer !== undefined;
  }

  onReady(server: ServerConnection, outcome: SetupOutcome, unsolicited?: Uint8Array[]): void {
    if (this.status.isClosed) {
      if (unsolicited !== undefined) server.markOutdated(); // it has the client's channels
      this.#finishAfterClose(server);
      return;
    }
    this.attach(server, unsolicited);
    if (outcome === "cancel") this.#receive(cancelled);
    if (outcome !== "done") this.onDrain();
    this.#owner.onAcquired(this);
  }

  onRefused(error: Error): void {
    this.#owner.refused(this, error);
  }

  /** The session ended during internal work. Requests sent before Terminate must still run. */
  #finishAfterClose(server: ServerConnection): void {
    if (this.status.hasUnsent && this.#owner.host.session.hasSentTerminate) {
      this.attach(server);
      this.end();
    } else this.release();
  }

  /** Connects the session to a ready connection, and delivers what each has sent meanwhile. */
  attach({ backend }: ServerConnection, unsolicited?: readonly Uint8Array[]): void {
    backend.onIdleLost = undefined;
    backend.conn.handler = this;
    if (this.#paused) backend.conn.pause();
    else backend.conn.resume();
    const { unsent } = this.status;
    this.status.unsent = undefined;
    if (unsent !== undefined) for (const bytes of unsent) this.transmit(bytes);
    if (unsolicited !== undefined) for (const bytes of unsolicited) this.handler.onData(bytes);
    if (backend.closed) this.onClose(undefined);
  }

  /** Returns the connection to the pool. What the session has sent meanwhile goes to the next one. */
  release(): void {
    this.#guarded = this.#observer = undefined;
    this.borrower.release();
    if (this.status.hasUnsent) this.acquire();
  }

  /** Like `release`, for a connection that already has another borrower. */
  detach(): void {
    this.borrower.detach();
    this.release();
  }

  // ---------------------------------------------------------------- from the server

  onData(chunk: Uint8Array): void {
    const { server } = this.status;
    const responses = server === undefined ? chunk : this.setup.read(server.state, chunk, this);
    if (responses !== undefined) this.#receive(responses);
  }

  onSetupFailed(skipped: Uint8Array[]): void {
    this.status.unsent = skipped;
    this.borrower.repeatSetup(this.status.server as ServerConnection, skipped);
  }

  #receive(chunk: Uint8Array): void {
    const guarded = this.#guarded;
    const responses = guarded === undefined ? chunk : guarded.read(chunk);
    if (guarded?.isFinished === true) this.#guarded = undefined;
    if (guarded?.takeDrain()) this.onDrain();
    if (this.status.isClosed) this.end();
    else if (responses.length > 0) this.#forward(responses);
  }

  #forward(chunk: Uint8Array): void {
    if (this.#observer?.onResponse(chunk) === true) this.#observer = undefined;
    this.status.server?.state.onResponse(chunk);
    this.handler.onData(chunk);
    this.#owner.onResponse(this);
  }

  onDrain(): void {
    this.handler.onDrain();
  }

  onClose(error: Error | undefined): void {
    this.#guarded = this.#observer = undefined;
    const server = this.borrower.detach();
    if (server === undefined) return;
    const { openedAt, processId } = server.backend;
    this.lost = { openedAt, processId };
    server.backend.markClosed();
    this.pool.closer.drop(server);
    this.close(error);
  }

  // ---------------------------------------------------------------- to the server

  get canGuard(): boolean {
    return this.status.readyServer !== undefined && this.#guarded === undefined;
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
    const { status } = this;
    if (status.server !== undefined && (this.setup.isPipelined || !status.isBusy))
      return this.setup.send(status.server.state, bytes);
    const isNoop = bytes[0] === FRONTEND.Flush && !status.hasUnsent;
    if (status.isClosed || isNoop) return true;
    status.unsent ??= [];
    status.unsent.push(bytes.slice());
    this.acquire();
    return true;
  }

  get buffered(): number {
    return this.status.server?.backend.conn.buffered ?? 0;
  }

  pause(): void {
    this.#paused = true;
    this.status.readyServer?.backend.conn.pause();
  }

  resume(): void {
    this.#paused = false;
    this.status.readyServer?.backend.conn.resume();
  }

  // ---------------------------------------------------------------- closing

  /** Notifies the session that the server is lost or unreachable. */
  close(error: Error | undefined): void {
    if (this.status.isClosed) return;
    this.borrower.close();
    this.handler.onClose(error);
  }

  /** The client disconnected mid-statement. */
  abandon(): void {
    const server = this.status.readyServer;
    if (server === undefined) return;
    this.#forgetServer();
    this.pool.closer.abandon(server);
  }

  /** The session has ended, or no longer needs this server or the results of running statements. */
  end(): void {
    this.handler = noopHandler;
    this.borrower.close();
    const server = this.status.readyServer;
    if (server === undefined) return; // a busy one is released when its internal query completes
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
    this.#forgetServer();
    const link = hasSentTerminate ? session.currentLinks()[this.node] : undefined;
    if (link?.busy && !link.lost) this.pool.closer.abandon(server, disconnect);
    else this.pool.closer.drop(server);
  }

  /** The connection will be closed, so its state does not matter. */
  #forgetServer(): void {
    this.status.server = this.#guarded = this.#observer = undefined;
    this.setup.abandon();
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
