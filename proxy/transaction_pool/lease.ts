/**
 * A client's virtual connection to one server in transaction pooling. The session sees it as
 * permanent, but a server connection is acquired on demand and released when no statement or
 * transaction is active.
 */
import { BackendRefused } from "../../core/auth/client.ts";
import type { NodeId } from "../../core/base/state.ts";
import { cancelled } from "../session/protocol/messages.ts";
import { type Conn, type ConnHandler, deaf } from "../transport/conn.ts";
import { type LeadingStatements, withFirstRequestEnded } from "./leading_statements.ts";
import type { Reported } from "./reported.ts";
import type { ServerConnection } from "./server_connection.ts";
import type { Lessee, ServerPool } from "./server_pool.ts";
import type { SessionSettings } from "./session_settings.ts";

export interface Tenant {
  readonly settings: SessionSettings;
  /** The running query for the client's session settings, if any. */
  readonly learning: Promise<void> | undefined;
  readonly awaits: ServerPool | undefined;
  readonly awaitsDrain?: boolean;
  readonly hasSaidGoodbye: boolean;
  /** Whether the client must not reuse plans cached for another client. */
  readonly needsOwnPlans: boolean;
  /** Whether other leases of the client have a connection. */
  holdsOther(lease: Lease): boolean;
  /**
   * Whether `onAcquired` must send these parameters to the client before it uses the connection.
   */
  lacksReports(lease: Lease, reported: Reported): boolean;
  /** The awaited connection is ready. */
  obtained(lease: Lease): void;
  /** Acquiring the connection failed. */
  refused(lease: Lease, error: Error): void;
  /** The session has processed data from the server. */
  heard(from: Lease): void;
}

const nobody = { kind: "unix" } as const;
const FLUSH = 0x48;
/** Generates acquire ids. */
let lendings = 0;

export class Lease implements Conn, Lessee, ConnHandler {
  /** The currently acquired connection, if any. */
  server: ServerConnection | undefined;
  waitsFor: ServerPool | undefined;
  readonly #pool: ServerPool;
  readonly #tenant: Tenant;
  handler: ConnHandler = deaf;
  position = 0;
  readonly node: NodeId;
  /**
   * `adapting`: applying the client's settings. `examining`: inspecting session state, usually
   * before release.
   */
  ownWork: "none" | "adapting" | "examining" = "none";
  /** Set until the first request on this connection completes. */
  #leading: LeadingStatements | undefined;
  /**
   * Whether the client sent a cancel request since the setup was created. `void`: one that hits the
   * setup is ignored.
   */
  #cancel: "none" | "sent" | "void" = "none";
  /** The last connection's parameters when it was acquired. */
  #reported: Reported | undefined;
  /** Data buffered until a connection is acquired. */
  #unsent: Uint8Array[] | undefined;
  #paused = false;
  closed = false;
  /** When the lost connection was opened, as a `performance.now()` timestamp. */
  lostOpenedAt = 0;
  /** Whether the client calls currval() or lastval() in a later transaction than nextval(). */
  #readsLastNumbers = false;
  /** Applies to the last connection, since another client last used it. */
  #mayHaveDrawn = false;
  /** The `acquireId` of the client's last connection. */
  #lending = 0;
  readonly peer = nobody;
  readonly tls = undefined;

  constructor(node: NodeId, pool: ServerPool, tenant: Tenant) {
    this.node = node;
    this.#pool = pool;
    this.#tenant = tenant;
  }

  get isBusy(): boolean {
    return this.ownWork !== "none";
  }

  get settings(): SessionSettings {
    return this.#tenant.settings;
  }

  get preferredLending(): number | undefined {
    return this.#readsLastNumbers || this.#tenant.needsOwnPlans ? this.#lending : undefined;
  }

  /** Treats the next connection as used by another client. */
  forgetLending(): void {
    this.#lending = -1;
  }

  /** Called for a statement that may advance a sequence. */
  noteDrawing(): void {
    if (this.server !== undefined) this.#mayHaveDrawn = true;
  }

  /**
   * Called for currval() or lastval(). An already acquired connection may hold the client's
   * sequence state, which must not be discarded. If the client called no nextval() on its last
   * connection, the state there is another client's.
   */
  willReadLastNumber(): void {
    if (this.server !== undefined || this.#readsLastNumbers) return;
    this.#readsLastNumbers = true;
    if (!this.#mayHaveDrawn) this.forgetLending();
  }

  /**
   * Whether the connection may hold other clients' sequence state, and this client's SQL created
   * none.
   */
  get hasOthersNumbers(): boolean {
    return this.server !== undefined && !this.#readsLastNumbers && !this.#mayHaveDrawn;
  }

  /** The newest connection that the client could acquire now. */
  get youngest(): object {
    return this.#pool.newest ?? this;
  }

  /** The connection that a statement would use now. */
  get next(): ServerConnection | undefined {
    return this.server ?? this.#pool.peek(this);
  }

  /** The pool for which the client waits, which may be that of another server. */
  get awaits(): ServerPool | undefined {
    return this.#tenant.awaits;
  }

  get awaitsDrain(): boolean {
    return this.#tenant.awaitsDrain === true;
  }

  get holdsOther(): boolean {
    return this.#tenant.holdsOther(this);
  }

  /** Returns whether the connection is ready. If not, the client waits for it. */
  hold(): boolean {
    if (this.closed) return true; // the session falls back to another server
    if (this.server === undefined && this.waitsFor === undefined) this.#ask();
    return this.server !== undefined && !this.isBusy;
  }

  #ask(): void {
    const server = this.#pool.take(this);
    if (server !== undefined) {
      this.#prepare(server);
      return;
    }
    this.waitsFor = this.#pool;
    this.#pool.wait(this);
  }

  leave(): void {
    if (this.waitsFor === undefined) return;
    this.waitsFor = undefined;
    this.#pool.leave(this);
  }

  granted(server: ServerConnection): void {
    this.waitsFor = undefined;
    this.#prepare(server);
    if (!this.isBusy) this.#tenant.obtained(this);
  }

  refused(error: Error): void {
    this.waitsFor = undefined;
    this.#tenant.refused(this, error);
  }

  #prepare(server: ServerConnection): void {
    this.server = server;
    const { settings, learning, needsOwnPlans } = this.#tenant;
    const isShared = server.lending !== this.#lending;
    const mustDiscard = (this.#readsLastNumbers || needsOwnPlans) && isShared;
    if (isShared) this.#mayHaveDrawn = false;
    this.#lending = server.lending = ++lendings;
    if (server.needsCheck) void this.#beginChecked(server, mustDiscard ? this.#discards : []);
    else if (learning !== undefined || server.settings.key !== settings.key || mustDiscard)
      this.#beginChanged(server, mustDiscard ? this.#discards : []);
    else if (this.#hasNewReports(server)) this.#beginAfter(server, this.#adapt(server, []));
    else this.#begin(server);
  }

  /** Nothing of the client has been sent yet, so a dead connection is replaced without an error. */
  async #beginChecked(server: ServerConnection, discards: readonly string[]): Promise<void> {
    this.ownWork = "adapting";
    if (await this.#pool.check(server)) {
      this.#beginAfter(server, this.#adapt(server, discards));
      return;
    }
    this.ownWork = "none";
    this.server = undefined;
    if (!this.closed && this.hold()) this.#tenant.obtained(this);
  }

  /** A server reports a new default only once, to whichever client has the connection then. */
  #hasNewReports({ reported }: ServerConnection): boolean {
    if (reported === this.#reported) return false;
    this.#reported = reported;
    return this.#tenant.lacksReports(this, reported);
  }

  /** Statements that clear other clients' state. */
  get #discards(): readonly string[] {
    return [
      ...(this.#readsLastNumbers ? ["DISCARD SEQUENCES"] : []),
      ...(this.#tenant.needsOwnPlans ? ["DISCARD PLANS"] : []),
    ];
  }

  #beginChanged(server: ServerConnection, discards: readonly string[]): void {
    const { settings, learning } = this.#tenant;
    const leading = learning === undefined ? server.becomeAhead(settings, discards) : undefined;
    if (leading === undefined || this.#hasNewReports(server)) {
      if (leading !== undefined) server.endAhead(leading);
      this.#beginAfter(server, this.#adapt(server, discards));
      return;
    }
    this.#leading = leading;
    this.#cancel = "none";
    this.#begin(server);
  }

  /** Blocks the client until the internal `work` completes. */
  #beginAfter<T>(server: ServerConnection, work: Promise<T>, onBegun?: (result: T) => void): void {
    this.ownWork = "adapting";
    work.then(
      (result) => {
        this.ownWork = "none";
        if (this.closed) {
          this.#finishAlone(server);
          return;
        }
        this.#begin(server);
        onBegun?.(result);
        this.#tenant.obtained(this);
      },
      (error: Error) => {
        this.ownWork = "none";
        this.server = undefined;
        if (error instanceof BackendRefused && !server.isOutdated) this.#pool.give(server);
        else this.#pool.drop(server);
        if (!this.closed) this.#tenant.refused(this, error);
      },
    );
  }

  /** The session ended during internal work. Requests sent before Terminate must still run. */
  #finishAlone(server: ServerConnection): void {
    if (this.hasUnsent && this.#tenant.hasSaidGoodbye) {
      this.#begin(server);
      this.end();
    } else this.giveBack();
  }

  /** Runs `first`, and applies the client's settings when they are known. */
  async #adapt(server: ServerConnection, first: readonly string[]): Promise<void> {
    if (first.length > 0) await server.run(first);
    while (this.#tenant.learning !== undefined) await this.#tenant.learning;
    const { settings } = this.#tenant;
    if (server.settings.key !== settings.key) await server.leaveShortTimeout();
    await server.become(settings);
  }

  #begin(server: ServerConnection, unasked?: readonly Uint8Array[]): void {
    const { backend } = server;
    backend.onIdleLost = undefined;
    backend.conn.handler = this;
    if (this.#paused) backend.conn.pause();
    else backend.conn.resume();
    const unsent = this.#unsent;
    this.#unsent = undefined;
    if (unsent !== undefined) for (const bytes of unsent) this.send(bytes);
    if (unasked !== undefined) for (const bytes of unasked) this.handler.onData(bytes);
    if (backend.closed) this.#lost(undefined);
  }

  /** Returns the connection to the client after internal queries. See `Backend.unsolicited`. */
  resumeServer(unasked: readonly Uint8Array[]): void {
    if (this.server !== undefined) this.#begin(this.server, unasked);
  }

  /** Whether the lease is open and neither holds nor awaits a connection. */
  get isFree(): boolean {
    return !this.closed && this.server === undefined && this.waitsFor === undefined;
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
  giveBack(): void {
    const server = this.#takeServer();
    if (server !== undefined) this.#pool.give(server);
    if (this.hasUnsent && !this.closed) this.hold();
  }

  /** Whether a pipelined setup is still pending. */
  get awaitsFirstAnswer(): boolean {
    return this.#leading !== undefined;
  }

  /** Detaches and returns the connection. */
  #takeServer(): ServerConnection | undefined {
    const { server } = this;
    this.server = undefined;
    if (this.#leading === undefined) return server;
    server?.endAhead(this.#leading);
    this.#leading = undefined;
    this.forgetLending(); // the discards may not have run
    return server;
  }

  // ---------------------------------------------------------------- from the server

  onData(chunk: Uint8Array): void {
    if (this.#leading === undefined) this.#pass(chunk);
    else this.#readBehind(this.#leading, this.server as ServerConnection, chunk);
  }

  #readBehind(leading: LeadingStatements, server: ServerConnection, chunk: Uint8Array): void {
    const answers = leading.read(chunk);
    if (leading.isOver) {
      this.#leading = undefined;
      server.endAhead(leading);
      if (leading.state !== "done") {
        this.#repeat(leading, server);
        return;
      }
    }
    if (this.closed) {
      this.end();
      return;
    }
    if (leading.takeDrain()) this.onDrain();
    if (answers.length > 0) this.#pass(answers);
  }

  /**
   * The setup failed, so the server skipped the client's messages. Applies the settings separately
   * and resends them.
   */
  #repeat({ skipped, state }: LeadingStatements, server: ServerConnection): void {
    this.#unsent = skipped;
    const rollback = state === "failed in a block" ? ["ROLLBACK"] : [];
    const adapted = this.#adapt(server, [...rollback, ...this.#discards]);
    const work = adapted.then(() => this.#skipIfCancelled(server));
    this.#beginAfter(server, work, (isSkipped) => {
      if (isSkipped) this.#pass(cancelled);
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
  noteCancel(): void {
    if (this.#cancel === "none" && !this.holdsOther) this.#cancel = "sent";
  }

  /** A query that may contain BEGIN must not be skipped, or later requests would autocommit. */
  noteBegin(): void {
    this.#cancel = "void";
  }

  #pass(chunk: Uint8Array): void {
    this.server?.changes?.answers.read(chunk);
    this.handler.onData(chunk);
    this.#tenant.heard(this);
  }

  onDrain(): void {
    this.handler.onDrain();
  }

  onClose(error: Error | undefined): void {
    this.#lost(error);
  }

  #lost(error: Error | undefined): void {
    const server = this.#takeServer();
    if (server === undefined) return;
    this.lostOpenedAt = server.backend.openedAt;
    server.backend.markClosed();
    this.#pool.drop(server);
    this.close(error);
  }

  /** Notifies the session that the server is lost or unreachable. */
  close(error: Error | undefined): void {
    if (this.closed) return;
    this.closed = true;
    this.leave();
    this.handler.onClose(error);
  }

  // ---------------------------------------------------------------- Conn interface

  send(bytes: Uint8Array): boolean {
    if (this.#leading !== undefined) return this.#leading.send(bytes);
    if (this.server !== undefined && !this.isBusy) return this.server.backend.conn.send(bytes);
    const isNothing = bytes[0] === FLUSH && !this.hasUnsent;
    if (this.closed || isNothing) return true;
    this.#unsent ??= [];
    this.#unsent.push(bytes.slice());
    this.hold();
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
    this.server = this.#leading = undefined;
    this.#pool.abandon(server);
  }

  /**
   * The session has ended, or does not need this server any more. The results of running statements are not
   * needed.
   */
  end(): void {
    this.closed = true;
    this.handler = deaf;
    this.leave();
    const { server } = this;
    if (server === undefined || this.isBusy) return; // released when the internal query completes
    if (this.#leading?.isUnconfirmed === true && this.#tenant.hasSaidGoodbye) {
      // Requests sent before Terminate must run, so stay connected until the setup is confirmed.
      this.#pool.dismiss(server);
      this.resume();
      return;
    }
    this.server = this.#leading = undefined;
    this.#pool.drop(server);
  }

  destroy(): void {
    this.end();
  }

  startServerTls(): Promise<void> {
    return Promise.reject(new Error("a lease is not encrypted by itself"));
  }

  startClientTls(): Promise<void> {
    return Promise.reject(new Error("a lease is not encrypted by itself"));
  }
}
