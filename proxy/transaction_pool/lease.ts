/**
 * A client's connection to one server, where connections are shared. To the session it seems to
 * exist all the time. In fact a server connection is lent to the client when a statement needs one,
 * and given back when no statement and no transaction is left on it.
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

/** The client to whom the leases belong. */
export interface Tenant {
  readonly settings: SessionSettings;
  /** Resolves when a server has told what the client has set; undefined when none is being asked. */
  readonly learning: Promise<void> | undefined;
  readonly awaits: ServerPool | undefined;
  readonly awaitsDrain?: boolean;
  /** Whether the client has sent a Terminate. */
  readonly hasSaidGoodbye: boolean;
  /** Whether the client must not run the plans that a connection has made for another one. */
  readonly needsOwnPlans: boolean;
  /** Whether other leases of the client have a connection. */
  holdsOther(lease: Lease): boolean;
  /** Whether the client must be told of these parameters before it uses the connection, which `obtained` does. */
  lacksReports(lease: Lease, reported: Reported): boolean;
  /** The client's statement need not wait for this connection any more. */
  obtained(lease: Lease): void;
  /** The client's statement cannot have the connection that it waits for. */
  refused(lease: Lease, error: Error): void;
  /** The session has processed data from the server. */
  heard(from: Lease): void;
}

const nobody = { kind: "unix" } as const;
const FLUSH = 0x48;
/** How often any client has got a connection. */
let lendings = 0;

export class Lease implements Conn, Lessee, ConnHandler {
  /** The connection that the client has now; undefined while it needs none. */
  server: ServerConnection | undefined;
  waitsFor: ServerPool | undefined;
  readonly #pool: ServerPool;
  readonly #tenant: Tenant;
  handler: ConnHandler = deaf;
  position = 0;
  readonly node: NodeId;
  /**
   * What pgpool itself does with the connection: it applies the client's settings, or it examines what the
   * client has left and probably gives the connection back then.
   */
  ownWork: "none" | "adapting" | "examining" = "none";
  /** The statements that go with the client's first request on this connection, until that is answered. */
  #leading: LeadingStatements | undefined;
  /** Whether the client has sent a cancel request since these statements were made. `void`: one that hits them has no effect. */
  #cancel: "none" | "sent" | "void" = "none";
  /** What the client's last connection has reported when the client got it. */
  #reported: Reported | undefined;
  /** Data of the client from before it had a connection. */
  #unsent: Uint8Array[] | undefined;
  #paused = false;
  closed = false;
  /** When the connection was opened that the client has lost, as a time of `performance.now()`. */
  lostOpenedAt = 0;
  /** Whether the client calls currval() or lastval() in a later transaction than that which has drawn the number. */
  #readsLastNumbers = false;
  /** Whether the client may have drawn a number on its last connection since another client has had that. */
  #mayHaveDrawn = false;
  /** The `lending` of the connection that the client has had last. */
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

  /** The next connection counts as one that another client has used. */
  forgetLending(): void {
    this.#lending = -1;
  }

  /** A statement that may draw a number goes to the connection. */
  noteDrawing(): void {
    if (this.server !== undefined) this.#mayHaveDrawn = true;
  }

  /**
   * The client calls currval() or lastval(). If it has its connection already, it may have drawn the number there, which must
   * not be discarded. If it has drawn none on its last connection, the numbers there are another client's.
   */
  willReadLastNumber(): void {
    if (this.server !== undefined || this.#readsLastNumbers) return;
    this.#readsLastNumbers = true;
    if (!this.#mayHaveDrawn) this.forgetLending();
  }

  /** Whether the client has a connection that may have other clients' numbers, and its texts show no number of its own. */
  get hasOthersNumbers(): boolean {
    return this.server !== undefined && !this.#readsLastNumbers && !this.#mayHaveDrawn;
  }

  /** The youngest connection that the client may be given at once. */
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

  /** Whether the client can send something now. If not, it waits for a connection. */
  hold(): boolean {
    if (this.closed) return true; // the session uses another server in its place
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

  /** The client no longer waits for this connection. */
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

  /** The statements that remove what the client must not find of other clients. */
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

  /** The client waits until pgpool's `work` on the connection is done. */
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

  /** The session has ended during pgpool's work. What it has sent in front of a Terminate must still run. */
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

  /** The client can use its connection again after pgpool has used it. `unasked`: see `Backend.unasked`. */
  resumeServer(unasked: readonly Uint8Array[]): void {
    if (this.server !== undefined) this.#begin(this.server, unasked);
  }

  /** Whether the client has no connection, and nothing waits for one. */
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

  /** Whether no request was answered on a connection that gets the client's settings with the first one. */
  get awaitsFirstAnswer(): boolean {
    return this.#leading !== undefined;
  }

  /** Returns the connection, which the client does not have any more. */
  #takeServer(): ServerConnection | undefined {
    const { server } = this;
    this.server = undefined;
    if (this.#leading === undefined) return server;
    server?.endAhead(this.#leading);
    this.#leading = undefined;
    this.forgetLending(); // the discards may not have run
    return server;
  }

  // ---------------------------------------------------------------- what the server says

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

  /** The server has skipped the client's messages. They are sent again when it has accepted the settings alone. */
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

  /** A cancel request of the client has hit pgpool's statements, and must end its request. Returns whether the server will skip that. */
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

  /** A text that may have a BEGIN goes to the connection. If it failed, the requests behind it would be committed one by one. */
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

  /** The server is lost or was never reached. The session is told. */
  close(error: Error | undefined): void {
    if (this.closed) return;
    this.closed = true;
    this.leave();
    this.handler.onClose(error);
  }

  // ---------------------------------------------------------------- as the session sees it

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

  /** The client has vanished while its statement runs here. */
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
    if (server === undefined || this.isBusy) return; // pgpool returns it when its own query is done
    if (this.#leading?.isUnconfirmed === true && this.#tenant.hasSaidGoodbye) {
      // All in front of a Terminate must run, so the connection stays open until the server has the settings.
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
