/** An authenticated connection to a PostgreSQL server. */
import type { BackendSecret, RequestedAuth } from "../../core/auth/exchange.ts";
import type { ScramKeyCache } from "../../core/auth/key_cache.ts";
import type { Log } from "../../core/base/ports.ts";
import type { NodeId } from "../../core/base/state.ts";
import { clampDelay } from "../../core/base/timer.ts";
import type { EndpointServer } from "../../core/failover/servers/endpoint.ts";
import { encodeBackend } from "../../core/wire/backend.ts";
import { BACKEND } from "../../core/wire/codes.ts";
import { backendBodySizeMax } from "../../core/wire/frame.ts";
import { encodeFrontend } from "../../core/wire/frontend.ts";
import { Channel } from "../transport/channel.ts";
import {
  type Conn,
  type ConnectTarget,
  type ConnHandler,
  noopHandler,
  type Transport,
} from "../transport/conn.ts";
import { type BackendAddress, type OutgoingTls, resolveTls } from "./address.ts";
import { negotiateTls } from "./backend_tls.ts";
import type { PasswordSource } from "./passwords/source.ts";

const terminateMessage = encodeFrontend({ kind: "Terminate" });
const DISCARDED_BYTES_MAX = 1024 * 1024;

/** Dependencies of all server connections. */
export type BackendDeps = OutgoingTls & {
  readonly transport: Transport;
  readonly scramKeys: ScramKeyCache;
  readonly passwordSource?: PasswordSource;
  /** The socket directory of a server without a host name. */
  readonly defaultSocketDir: string;
  readonly log?: Log;
};

export type { BackendAddress };

export type BackendLogin = {
  /** The whole startup packet, including its length. */
  readonly startup: Uint8Array;
  readonly user: string;
  readonly isReplication?: boolean;
  /** Called when the server asks for authentication. */
  secretFor(demand: RequestedAuth): Promise<BackendSecret>;
};

/**
 * The authentication method that the server requested. A client that reuses the connection must use
 * the same one.
 */
export type BackendAuthMethod = RequestedAuth | "trust";

/** Resolves to whether the server process may be canceled now. */
export type CancelCheck = (backend: Backend) => Promise<boolean>;

/** Called when an idle connection can no longer be used. */
type IdleListener = (backend: Backend) => void;

const noNotices: readonly Uint8Array[] = [];

export class Backend implements ConnHandler {
  readonly node: NodeId;
  readonly conn: Conn;
  readonly target: ConnectTarget;
  /** For cancel requests. Undefined for a lease, which has no socket of its own. */
  readonly address: BackendAddress | undefined;
  readonly demand: BackendAuthMethod;
  readonly #processId: number;
  readonly #openedAt = performance.now();
  readonly secretKey: Uint8Array;
  readonly #parameters: Map<string, Uint8Array>;
  /** The session_authorization ParameterStatus at login. */
  readonly #loginUser: Uint8Array | undefined;
  /** Counts calls of `recordParameter`. */
  parameterChanges = 0;
  #parameterStatuses: Uint8Array | undefined;
  /** The server's NegotiateProtocolVersion, which each client of the connection gets. */
  readonly negotiated: Uint8Array | undefined;
  /** A standby rejected an internal query because the default isolation level is SERIALIZABLE. */
  refusesReads = false;
  /** The login used backend_password_file or backend_password_command. */
  hasExternalPassword = false;
  /** Repeats this connection's login without its client. Undefined after pass-through authentication. */
  login: BackendLogin | undefined;
  /** Set by `Endpoints`. */
  server: EndpointServer | undefined;
  onIdleLost: IdleListener | undefined;
  /** The internal query in progress, if any. */
  internalQuery: { abandon(): void } | undefined;
  /**
   * Buffers asynchronous messages while internal statements run on a client's connection; otherwise
   * undefined. May end mid-message.
   */
  unsolicited: Uint8Array[] | undefined;
  #notices: readonly Uint8Array[];
  /**
   * `ending`: the server sent a shutdown error that no session received. The socket is still open.
   */
  #phase: "open" | "ending" | "closed" = "open";
  #pendingCancels = 0;
  /** The server may still process a cancel request that timed out. */
  #hasFailedCancel = false;

  constructor(options: {
    readonly node: NodeId;
    readonly conn: Conn;
    readonly target: ConnectTarget;
    readonly address?: BackendAddress;
    readonly demand: BackendAuthMethod;
    readonly loginResponse: LoginResponse;
  }) {
    this.node = options.node;
    this.conn = options.conn;
    this.target = options.target;
    this.address = options.address;
    this.demand = options.demand;
    this.#processId = options.loginResponse.processId;
    this.secretKey = options.loginResponse.secretKey;
    this.#parameters = options.loginResponse.parameters;
    this.negotiated = options.loginResponse.negotiated;
    this.#notices = options.loginResponse.notices;
    this.#loginUser = this.#parameters.get(SESSION_USER);
  }

  get processId(): number {
    return this.#processId;
  }

  /** A `performance.now()` timestamp. */
  get openedAt(): number {
    return this.#openedAt;
  }

  /**
   * Identity token for detecting server restarts. In transaction pooling, the newest connection
   * that the client may acquire.
   */
  get newest(): object {
    return this;
  }

  /** The server connection that would get a statement now. */
  get next(): Backend | undefined {
    return this;
  }

  /** Equal for connections to the same running server. Unique to this connection until `identify` is called. */
  get serverId(): string | undefined {
    this.#serverId ??= crypto.randomUUID();
    return this.#serverId;
  }
  #serverId: string | undefined;

  identify(serverId: string | undefined): void {
    this.#serverId = serverId;
  }

  /** ParameterStatus frames as last seen, by name, in the order first seen. */
  get parameters(): ReadonlyMap<string, Uint8Array> {
    return this.#parameters;
  }

  /** All of these frames, joined. */
  get parameterStatuses(): Uint8Array {
    this.#parameterStatuses ??= Buffer.concat([...this.parameters.values()]);
    return this.#parameterStatuses;
  }

  /** The value of standard_conforming_strings. */
  get standardStrings(): boolean {
    this.#standardStrings ??= hasStandardStrings(this.parameters);
    return this.#standardStrings;
  }
  #standardStrings: boolean | undefined;

  /**
   * Whether the session user changed since login. Extensions can make this irreversible, as
   * set_session_auth() does.
   */
  get hasUserChanged(): boolean {
    const [first, now] = [this.#loginUser, this.#parameters.get(SESSION_USER)];
    return first !== now && (!first || !now || Buffer.compare(first, now) !== 0);
  }

  /** The server's major version; 0 if not reported. */
  get major(): number {
    this.#major ??= parseMajor(this.parameters);
    return this.#major;
  }
  #major: number | undefined;

  /** Whether the node's address no longer leads to this connection's server. */
  get isRetired(): boolean {
    return this.server?.retiredAt !== undefined;
  }

  /** Whether the connection is closed, or its server is closing it. */
  get closed(): boolean {
    return this.#phase !== "open";
  }

  /** An unsolicited ErrorResponse means that the server is closing the connection. */
  onUnsolicited(bytes: Uint8Array | undefined): void {
    if (bytes?.[0] === BACKEND.ErrorResponse && this.#phase === "open") this.#phase = "ending";
  }

  /** An in-flight cancel request may hit the next statement. */
  get mayBeCancelled(): boolean {
    return this.#pendingCancels > 0 || this.#hasFailedCancel;
  }

  get pendingCancels(): number {
    return this.#pendingCancels;
  }

  /**
   * Sends a cancel request for this connection. Resolves to false if `check` refuses it, and rejects
   * if the server may not have received it.
   */
  async cancel(deps: BackendDeps, timeoutMs: number, check?: CancelCheck): Promise<boolean> {
    this.#pendingCancels++;
    try {
      return await sendCancel(deps, this, timeoutMs, check);
    } catch (error) {
      this.#hasFailedCancel = true;
      throw error;
    } finally {
      this.#pendingCancels--;
    }
  }

  /** The connection is idle from now on. `onLost` is called when it can no longer be used. */
  watchIdle(onLost: IdleListener): void {
    this.onIdleLost = onLost;
    this.conn.handler = this;
    this.conn.resume();
  }

  /**
   * Sends Terminate and discards pending responses. Calls `onEnded` when the server closes the
   * connection, or sends a large result: closing the socket then ends that statement.
   */
  terminate(onEnded: IdleListener): void {
    this.onIdleLost = onEnded;
    let discarded = 0;
    const onData = ({ length }: Uint8Array) => {
      discarded += length;
      if (discarded <= DISCARDED_BYTES_MAX) return;
      this.#onLost();
      this.conn.destroy();
    };
    this.conn.handler = { ...noopHandler, onData, onClose: () => this.onClose() };
    // Before PostgreSQL 14 the first Terminate only makes a COPY FROM STDIN fail.
    this.conn.send(Buffer.concat([terminateMessage, terminateMessage]));
    this.conn.halfClose?.(); // for client_connection_check_interval
    this.conn.resume();
  }

  /** An idle server sends messages only when it shuts down or a parameter has changed. */
  onData(chunk: Uint8Array): void {
    if (this.unsolicited !== undefined) {
      this.unsolicited.push(chunk.slice());
      return;
    }
    if (chunk[0] === BACKEND.ParameterStatus) this.recordParameter(chunk);
    this.onUnsolicited(chunk);
    this.#onLost();
  }

  onDrain(): void {}

  onClose(): void {
    this.#phase = "closed";
    this.#onLost();
  }

  recordParameter(frame: Uint8Array): void {
    const nameEnd = frame.indexOf(0, 5);
    if (nameEnd < 0) return;
    this.parameterChanges++;
    this.#parameterStatuses = undefined;
    this.#standardStrings = undefined;
    this.#parameters.set(Buffer.from(frame.subarray(5, nameEnd)).toString(), frame.slice());
  }

  /** A server reports its promotion only with its next response. */
  onPromoted(): void {
    if (this.#parameters.has(HOT_STANDBY)) this.recordParameter(notInHotStandby);
  }

  close(): void {
    if (this.#phase === "closed") return;
    this.#phase = "closed";
    this.onIdleLost = undefined;
    this.internalQuery?.abandon();
    this.conn.handler = noopHandler;
    this.conn.send(terminateMessage);
    this.conn.end();
  }

  /** Login notices go to the connection's first client only. */
  takeNotices(): readonly Uint8Array[] {
    const notices = this.#notices;
    this.#notices = noNotices;
    return notices;
  }

  markClosed(): void {
    this.#phase = "closed";
  }

  #onLost(): void {
    const listener = this.onIdleLost;
    this.onIdleLost = undefined;
    listener?.(this);
  }
}

/** Reads the ParameterStatus of standard_conforming_strings, which is on by default. */
export function hasStandardStrings(parameters: ReadonlyMap<string, Uint8Array>): boolean {
  const frame = parameters.get("standard_conforming_strings");
  return frame === undefined || !Buffer.from(frame).toString("latin1").endsWith("\0off\0");
}

/** Reads the major version from the ParameterStatus of server_version. */
function parseMajor(parameters: ReadonlyMap<string, Uint8Array>): number {
  const frame = parameters.get("server_version");
  if (frame === undefined) return 0;
  return Number.parseInt(Buffer.from(frame).toString().split("\0").at(-2) ?? "", 10);
}

/**
 * The ParameterStatus messages for a client that switches servers, such as in_hot_standby and
 * server_version.
 */
export function changedParameters(
  before: Backend["parameters"] | undefined,
  now: Backend["parameters"] | undefined,
): readonly Uint8Array[] {
  if (before === undefined || now === undefined || before === now) return [];
  const changed: Uint8Array[] = [];
  for (const [name, frame] of now) {
    const old = before.get(name);
    if (old === undefined || !Buffer.from(old).equals(frame)) changed.push(frame);
  }
  return changed;
}

const SESSION_USER = "session_authorization";
const HOT_STANDBY = "in_hot_standby";
const notInHotStandby = encodeBackend({ kind: "ParameterStatus", name: HOT_STANDBY, value: "off" });

/** The parameters after a promotion, which the server reports only with its next response. */
export const asPromoted = (reported: Backend["parameters"]): Backend["parameters"] =>
  reported.has(HOT_STANDBY) ? new Map(reported).set(HOT_STANDBY, notInHotStandby) : reported;

const inHotStandby = encodeBackend({ kind: "ParameterStatus", name: HOT_STANDBY, value: "on" });

export const reportsHotStandby = (frame: Uint8Array): boolean =>
  Buffer.from(frame).equals(inHotStandby);

export type LoginResponse = {
  readonly processId: number;
  readonly secretKey: Uint8Array;
  readonly parameters: Map<string, Uint8Array>;
  readonly negotiated: Uint8Array | undefined;
  readonly notices: readonly Uint8Array[];
};

/** Sends a cancel request on a new connection. The server closes it when it has processed the request. */
async function sendCancel(
  deps: BackendDeps,
  backend: Backend,
  timeoutMs: number,
  check: CancelCheck | undefined,
): Promise<boolean> {
  const { address, target, processId, secretKey } = backend;
  // As in libpq 17, the key of an encrypted session is sent encrypted.
  const tls = backend.conn.tls && address && resolveTls(deps, address);
  // The host name may resolve to another server by now.
  const { peer } = backend.conn;
  const conn = await deps.transport.connect(peer.kind === "tcp" ? peer : target, { timeoutMs });
  const closed = Promise.withResolvers<void>();
  const timer = setTimeout(() => {
    closed.reject(new Error(`the server did not close the connection within ${timeoutMs} ms`));
  }, clampDelay(timeoutMs));
  try {
    if (tls && address && target.kind === "tcp") {
      const channel = new Channel(conn, { bodySizeMax: backendBodySizeMax });
      await Promise.race([negotiateTls(channel, tls, address), closed.promise]);
    }
    conn.handler = {
      ...noopHandler,
      onClose: (error) => (error ? closed.reject(error) : closed.resolve()),
    };
    // Checked last, so that the process has only one round trip in which to start a commit.
    if (check !== undefined && !(await Promise.race([check(backend), closed.promise]))) {
      conn.destroy();
      return false;
    }
    conn.send(encodeFrontend({ kind: "CancelRequest", processId, secretKey }));
    await closed.promise;
    return true;
  } catch (error) {
    conn.destroy();
    throw error;
  } finally {
    clearTimeout(timer);
  }
}
