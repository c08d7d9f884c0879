/**
 * A connection on the kernel transport. For TLS, the descriptor is handed to the runtime and this
 * object delegates to it.
 */
import { adoptDescriptor } from "../bun.ts";
import {
  type ClientTls,
  type Conn,
  type ConnHandler,
  noopHandler,
  type PeerAddress,
  type ServerTls,
  type TcpOptions,
  type TlsInfo,
} from "../conn.ts";
import { Delivery, type DeliveryOwner, lingerMs } from "../delivery.ts";
import { plainBytesBeforeTls, tlsFailure } from "../handshake.ts";
import type { EpollPoller } from "./epoll.ts";
import type { EpollSocket, SocketOwner } from "./epoll_socket.ts";
import {
  F_GETFL,
  F_SETFL,
  IPPROTO_TCP,
  O_NONBLOCK,
  SO_PEERCRED,
  SOL_SOCKET,
  TCP_KEEPCNT,
  TCP_KEEPIDLE,
  TCP_KEEPINTVL,
  TCP_USER_TIMEOUT,
} from "./layout.ts";
import { addressOf, libc } from "./libc.ts";
import { nameOf } from "./socket_name.ts";

const optionValue = new Int32Array(1);

export class KernelConn implements Conn, SocketOwner, DeliveryOwner {
  peer: PeerAddress;
  readonly #socket: EpollSocket;
  readonly #descriptor: number;
  /**
   * `ending`: flushing queued data; new writes are ignored. `securing`: the descriptor is being
   * handed to the runtime. `secured`: the runtime owns it.
   */
  #phase: "open" | "ending" | "closed" | "securing" | "secured" = "open";
  #peerEnded = false;
  #tlsConn: Conn | undefined;
  #linger: ReturnType<typeof setTimeout> | undefined;
  readonly delivery = new Delivery(this);

  constructor(poller: EpollPoller, descriptor: number, peer: PeerAddress) {
    this.peer = peer;
    this.#descriptor = descriptor;
    this.#socket = poller.open(descriptor, this);
  }

  get local(): PeerAddress | undefined {
    if (this.#phase !== "open") return this.#tlsConn?.local;
    return this.peer.kind === "unix" ? this.peer : nameOf(libc().getsockname, this.#descriptor);
  }

  get tls(): TlsInfo | undefined {
    return this.#tlsConn?.tls;
  }

  get reportsHangup(): boolean {
    return this.#tlsConn === undefined;
  }

  get peerUid(): number | undefined {
    if (this.peer.kind !== "unix" || this.#phase !== "open") return undefined;
    const credentials = new Int32Array(3); // pid, uid, gid: unix(7)
    const [into, size] = [addressOf(credentials), new Int32Array([credentials.byteLength])];
    const { getsockopt } = libc();
    const result = getsockopt(this.#descriptor, SOL_SOCKET, SO_PEERCRED, into, addressOf(size));
    return result === 0 ? credentials[1] : undefined;
  }

  get handler(): ConnHandler {
    return (this.#tlsConn ?? this.delivery).handler;
  }

  set handler(handler: ConnHandler) {
    (this.#tlsConn ?? this.delivery).handler = handler;
  }

  get buffered(): number {
    if (this.#tlsConn !== undefined) return this.#tlsConn.buffered;
    return this.#phase === "closed" ? 0 : this.#socket.unsent;
  }

  send(bytes: Uint8Array): boolean {
    if (this.#phase === "open") return bytes.length === 0 || this.#socket.send(bytes);
    return this.#tlsConn?.send(bytes) ?? this.buffered === 0;
  }

  setTcpOptions({ idleSeconds, intervalSeconds, count, userTimeoutMs }: TcpOptions): void {
    if (this.#phase !== "open") return;
    const set = (option: number, value: number) => {
      if (value === 0) return;
      optionValue[0] = value;
      libc().setsockopt(this.#descriptor, IPPROTO_TCP, option, addressOf(optionValue), 4);
    };
    set(TCP_KEEPIDLE, idleSeconds);
    set(TCP_KEEPINTVL, intervalSeconds);
    set(TCP_KEEPCNT, count);
    set(TCP_USER_TIMEOUT, userTimeoutMs);
  }

  coalesce(expectsMore: (chunk: Uint8Array) => boolean): void {
    (this.#tlsConn ?? this.delivery).coalesce?.(expectsMore);
  }

  pause(): void {
    if (this.#tlsConn !== undefined) {
      this.#tlsConn.pause();
      return;
    }
    if (this.delivery.paused || this.#phase === "closed" || this.#phase === "ending") return;
    this.delivery.pause();
    if (this.#phase === "open") this.#socket.pause();
  }

  /** If the peer disconnected while paused, delivers the remaining data and then the close. */
  resume(): void {
    if (this.#tlsConn !== undefined) {
      this.#tlsConn.resume();
      return;
    }
    if (!this.delivery.paused) return;
    this.delivery.resume();
    // Resume reading only after the queued data is delivered, or the queue would grow.
    if (!this.delivery.hasQueuedData) this.#resumeReading();
  }

  onHandlerError(error: Error): void {
    this.#abort(error);
  }

  onDelivered(): void {
    this.#resumeReading();
  }

  #resumeReading(): void {
    if (this.#phase === "open") this.#socket.resume();
  }

  end(peerIsClosing = false): void {
    if (this.#tlsConn !== undefined) {
      this.#tlsConn.end();
      return;
    }
    if (this.#phase === "securing") this.#abort(undefined);
    if (this.#phase !== "open") return;
    this.#socket.flushBatch();
    if (peerIsClosing && this.#socket.unsent === 0) {
      this.#close();
      return;
    }
    this.#phase = "ending";
    this.delivery.mute();
    // Keep reading and discarding: closing with unread data sends an RST, which may overtake the
    // last message.
    this.#socket.resume();
    if (this.#socket.unsent === 0) this.#finishSending();
    else this.#socket.notifyWhenSent();
  }

  halfClose(): void {
    if (this.#tlsConn !== undefined) this.#tlsConn.halfClose?.();
    else if (this.#phase === "open") {
      this.#socket.flushBatch();
      if (this.#socket.unsent === 0) this.#socket.shutDown();
    }
  }

  destroy(): void {
    if (this.#tlsConn !== undefined) this.#tlsConn.destroy();
    else this.#abort(undefined);
  }

  // ---------------------------------------------------------------- socket events

  onSent(): void {
    if (this.#phase === "open") this.delivery.drained();
    else this.#finishSending();
  }

  /**
   * Handles EOF. The protocol does not use half-open connections, so flush queued data while the
   * peer keeps reading, then close.
   */
  onPeerEnd(): void {
    this.#peerEnded = true;
    const wasOpen = this.#phase === "open";
    if (wasOpen) {
      this.#phase = "ending";
      this.delivery.close();
    }
    this.#socket.flushBatch();
    if (this.#socket.unsent === 0) this.#close();
    else if (wasOpen) {
      this.#socket.notifyWhenSent();
      this.#startLinger();
    }
  }

  onPeerEndWhilePaused(): void {
    if (this.#phase === "open") this.delivery.hangup();
  }

  onError(error: Error): void {
    if (this.#phase === "closed") return;
    this.#phase = "closed";
    clearTimeout(this.#linger);
    this.delivery.close(error);
  }

  // ---------------------------------------------------------------- closing

  /** Everything is sent. Linger so that the peer can read it and close. */
  #finishSending(): void {
    if (this.#peerEnded) {
      this.#close();
      return;
    }
    this.#socket.shutDown();
    this.#startLinger();
  }

  #startLinger(): void {
    this.#linger ??= setTimeout(() => this.#close(), lingerMs);
  }

  #close(): void {
    if (this.#phase === "closed") return;
    this.#phase = "closed";
    clearTimeout(this.#linger);
    this.#socket.close();
    this.delivery.close();
  }

  #abort(error: Error | undefined): void {
    if (this.#phase === "closed") return;
    this.#phase = "closed";
    clearTimeout(this.#linger);
    this.delivery.closeSoon(error);
    this.#socket.close();
  }

  // ---------------------------------------------------------------- TLS

  startServerTls(options: ServerTls, received?: Uint8Array): Promise<void> {
    return this.#startTls((conn) => conn.startServerTls(options, received));
  }

  startClientTls(options: ClientTls): Promise<void> {
    return this.#startTls((conn) => conn.startClientTls(options));
  }

  async #startTls(handshake: (conn: Conn) => Promise<void>): Promise<void> {
    if (this.#phase !== "open") throw new Error("connection is closed");
    if (this.delivery.hasQueuedData) {
      const refusal = plainBytesBeforeTls();
      this.#abort(refusal);
      throw refusal;
    }
    this.#phase = "securing";
    const detached = await this.#socket.detach();
    if (this.#isClosed()) {
      if (detached !== undefined) libc().close(detached.descriptor);
      throw new Error("connection was destroyed during the TLS handshake");
    }
    if (detached === undefined) {
      const failure = tlsFailure(null);
      this.#abort(failure);
      throw failure;
    }
    const { descriptor, received } = detached;
    // The runtime reads until EAGAIN, so the socket must be non-blocking.
    libc().fcntl(descriptor, F_SETFL, libc().fcntl(descriptor, F_GETFL, 0) | O_NONBLOCK);
    const conn = await adoptDescriptor(descriptor, this.peer, received);
    conn.handler = this.delivery.handler;
    if (this.delivery.paused) conn.pause();
    this.#tlsConn = conn;
    const wasClosed = this.#isClosed();
    this.#phase = "secured";
    if (wasClosed) conn.destroy();
    // The unused `delivery` would otherwise retain the login's state until disconnect.
    else this.delivery.handler = noopHandler;
    await handshake(conn);
  }

  /** Whether the owner has closed the connection meanwhile. */
  #isClosed(): boolean {
    return this.#phase === "closed";
  }
}
