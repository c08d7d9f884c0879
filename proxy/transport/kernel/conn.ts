/**
 * A connection on the kernel transport. For TLS, the descriptor is handed to the runtime and this
 * object delegates to it.
 */
import { adoptDescriptor } from "../bun.ts";
import type {
  ClientTls,
  Conn,
  ConnHandler,
  PeerAddress,
  ServerTls,
  TcpOptions,
  TlsInfo,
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

const optionValue = new Int32Array(1);

export class KernelConn implements Conn, SocketOwner, DeliveryOwner {
  readonly peer: PeerAddress;
  readonly #socket: EpollSocket;
  readonly #descriptor: number;
  /**
   * `ending`: flushing queued data; new writes are ignored. `securing`: the descriptor is being
   * handed to the runtime. `secured`: the runtime owns it.
   */
  #phase: "open" | "ending" | "closed" | "securing" | "secured" = "open";
  #peerFinished = false;
  #secured: Conn | undefined;
  #linger: ReturnType<typeof setTimeout> | undefined;
  readonly delivery = new Delivery(this);

  constructor(poller: EpollPoller, descriptor: number, peer: PeerAddress) {
    this.peer = peer;
    this.#descriptor = descriptor;
    this.#socket = poller.open(descriptor, this);
  }

  get tls(): TlsInfo | undefined {
    return this.#secured?.tls;
  }

  get reportsLeaving(): boolean {
    return this.#secured === undefined;
  }

  get peerAccountId(): number | undefined {
    if (this.peer.kind !== "unix" || this.#phase !== "open") return undefined;
    const credentials = new Int32Array(3); // pid, uid, gid: unix(7)
    const [into, size] = [addressOf(credentials), new Int32Array([credentials.byteLength])];
    const { getsockopt } = libc();
    const asked = getsockopt(this.#descriptor, SOL_SOCKET, SO_PEERCRED, into, addressOf(size));
    return asked === 0 ? credentials[1] : undefined;
  }

  get handler(): ConnHandler {
    return (this.#secured ?? this.delivery).handler;
  }

  set handler(handler: ConnHandler) {
    (this.#secured ?? this.delivery).handler = handler;
  }

  get buffered(): number {
    if (this.#secured !== undefined) return this.#secured.buffered;
    return this.#phase === "closed" ? 0 : this.#socket.unsent;
  }

  send(bytes: Uint8Array): boolean {
    if (this.#phase === "open") return bytes.length === 0 || this.#socket.send(bytes);
    return this.#secured?.send(bytes) ?? this.buffered === 0;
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

  pause(): void {
    if (this.#secured !== undefined) {
      this.#secured.pause();
      return;
    }
    if (this.delivery.paused || this.#phase === "closed" || this.#phase === "ending") return;
    this.delivery.pause();
    if (this.#phase === "open") this.#socket.pause();
  }

  /** If the peer disconnected while paused, delivers the remaining data and then the close. */
  resume(): void {
    if (this.#secured !== undefined) {
      this.#secured.resume();
      return;
    }
    if (!this.delivery.paused) return;
    this.delivery.resume();
    // Resume reading only after the queued data is delivered, or the queue would grow.
    if (!this.delivery.holdsData) this.#readOn();
  }

  onThrown(error: Error): void {
    this.#abort(error);
  }

  onDelivered(): void {
    this.#readOn();
  }

  #readOn(): void {
    if (this.#phase === "open") this.#socket.resume();
  }

  end(peerLeaves = false): void {
    if (this.#secured !== undefined) {
      this.#secured.end();
      return;
    }
    if (this.#phase === "securing") this.#abort(undefined);
    if (this.#phase !== "open") return;
    this.#socket.writeGathered();
    if (peerLeaves && this.#socket.unsent === 0) {
      this.#close();
      return;
    }
    this.#phase = "ending";
    this.delivery.mute();
    // Keep reading and discarding: closing with unread data sends an RST, which may overtake the
    // last message.
    this.#socket.resume();
    if (this.#socket.unsent === 0) this.#finishSending();
    else this.#socket.tellWhenSent();
  }

  destroy(): void {
    if (this.#secured !== undefined) this.#secured.destroy();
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
  onPeerFinished(): void {
    this.#peerFinished = true;
    const wasOpen = this.#phase === "open";
    if (wasOpen) {
      this.#phase = "ending";
      this.delivery.close();
    }
    this.#socket.writeGathered();
    if (this.#socket.unsent === 0) this.#close();
    else if (wasOpen) {
      this.#socket.tellWhenSent();
      this.#startLinger();
    }
  }

  onFinishedInPause(): void {
    if (this.#phase === "open") this.delivery.leaving();
  }

  onBroken(error: Error): void {
    if (this.#phase === "closed") return;
    this.#phase = "closed";
    clearTimeout(this.#linger);
    this.delivery.close(error);
  }

  // ---------------------------------------------------------------- closing

  /** Everything is sent. Linger so that the peer can read it and close. */
  #finishSending(): void {
    if (this.#peerFinished) {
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
    return this.#secure((conn) => conn.startServerTls(options, received));
  }

  startClientTls(options: ClientTls): Promise<void> {
    return this.#secure((conn) => conn.startClientTls(options));
  }

  async #secure(handshake: (conn: Conn) => Promise<void>): Promise<void> {
    if (this.#phase !== "open") throw new Error("connection is closed");
    if (this.delivery.holdsData) {
      const refusal = plainBytesBeforeTls();
      this.#abort(refusal);
      throw refusal;
    }
    this.#phase = "securing";
    const detached = await this.#socket.detach();
    if (this.#isGone()) {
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
    this.#secured = conn;
    const wasGivenUp = this.#isGone();
    this.#phase = "secured";
    if (wasGivenUp) conn.destroy();
    await handshake(conn);
  }

  /** Whether the owner has closed the connection meanwhile. */
  #isGone(): boolean {
    return this.#phase === "closed";
  }
}
