/**
 * Transport using Bun's socket API, for non-Linux systems and for all TLS under Bun.
 *
 * Bun 1.4 quirks: handlers belong to the listener, so behavior is switched through `socket.data`,
 * never `reload`. After `upgradeTLS` the raw socket still reports ciphertext, so its `data` is
 * cleared. An exception in a handler leaves the socket open, so none may escape. The backlog is
 * always 512.
 */
import type { Socket, SocketHandler, TLSOptions } from "bun";
import { bindAll, connectAny, listenUnix, unmapIpv4 } from "./address.ts";
import {
  type CertInfoOptions,
  clientOptions,
  peerCertificate,
  serverOptions,
  tlsInfo,
  verifyServer,
} from "./bun_tls.ts";
import type {
  ClientTls,
  Conn,
  ConnHandler,
  Listener,
  PeerAddress,
  ServerTls,
  TcpOptions,
  TlsInfo,
  Transport,
} from "./conn.ts";
import { type DialAddress, withActualError } from "./connect_error.ts";
import { asError, Delivery, type DeliveryOwner, lingerMs } from "./delivery.ts";
import { countGarbage } from "./garbage.ts";
import { alpnMissing, plainBytesBeforeTls, postgresqlAlpn, tlsFailure } from "./handshake.ts";
import { trackHandshake } from "./pending_handshakes.ts";
import { SendQueue } from "./send_queue.ts";

/** `data` is undefined for the raw socket under TLS, whose events must be ignored. */
type BunSocket = Socket<BunConn | undefined>;
/** Typed with Buffer chunks, as `Bun.listen` requires; `binaryType` makes them Uint8Arrays. */
type BunHandler = SocketHandler<BunConn | undefined>;

/** A TLS handshake in progress. */
type Handshake = CertInfoOptions & {
  readonly resolve: () => void;
  readonly reject: (error: Error) => void;
  readonly verify: (
    socket: BunSocket,
    completed: boolean,
    verifyError: Error | null,
  ) => Error | undefined;
  readonly rejectionMessage?: ServerTls["rejectionMessage"];
};

export const bunTransport: Transport = {
  name: "bun",

  async listen(address, onConn) {
    if (address.kind === "unix")
      return await listenUnix(address, () => bindUnix(address.path, onConn));
    return await bindAll(address, (host, port) =>
      bindTcp(host, port, address.reusePort === true, onConn),
    );
  },

  async connect(target, options) {
    return await connectAny(target, options, withActualError(dial));
  },
};

const noBytes = new Uint8Array(0);

class BunConn implements Conn, DeliveryOwner {
  peer: PeerAddress;
  #tls: TlsInfo | undefined;
  #socket: BunSocket;
  /** `ending`: flushing queued data; new writes are ignored. */
  #phase: "open" | "ending" | "closed" = "open";
  #peerEnded = false;
  #handshake: Handshake | undefined;
  #linger: ReturnType<typeof setTimeout> | undefined;
  readonly #earlyData: Uint8Array;
  readonly #queue = new SendQueue();
  readonly #delivery = new Delivery(this);

  /** Callbacks shared by all connections. The listener or `dial` adds `open`. */
  static readonly handler: BunHandler = {
    binaryType: "uint8array",
    data(socket, chunk) {
      const conn = socket.data;
      if (conn !== undefined) conn.#delivery.data(chunk);
      countGarbage(chunk.length); // Bun allocates each chunk
    },
    drain(socket) {
      const conn = socket.data;
      if (conn !== undefined) conn.#flush();
    },
    end(socket) {
      const conn = socket.data;
      if (conn !== undefined) conn.#onPeerEnd();
    },
    close(socket, error) {
      const conn = socket.data;
      if (conn !== undefined) conn.#onClosed(error);
    },
    error(socket, error) {
      const conn = socket.data;
      if (conn !== undefined) conn.#abort(error);
    },
    handshake(socket, completed, verifyError) {
      const conn = socket.data;
      if (conn !== undefined) conn.#onHandshake(socket, completed, verifyError);
    },
    // Defined so that a failed connect only rejects its promise.
    connectError() {},
  };

  /** `earlyData` holds TLS bytes that were already read from the socket. */
  constructor(socket: BunSocket, peer: PeerAddress, earlyData: Uint8Array = noBytes) {
    this.#socket = socket;
    this.peer = peer;
    this.#earlyData = earlyData;
    if (peer.kind === "tcp") {
      socket.setNoDelay(true);
      socket.setKeepAlive(true);
    }
  }

  get local(): PeerAddress | undefined {
    if (this.#phase === "closed") return undefined;
    if (this.peer.kind === "unix") return this.peer;
    const { localAddress: host, localPort: port } = this.#socket;
    return host && port ? { kind: "tcp", host: unmapIpv4(host), port } : undefined;
  }

  get tls(): TlsInfo | undefined {
    return this.#tls;
  }

  get handler(): ConnHandler {
    return this.#delivery.handler;
  }

  set handler(handler: ConnHandler) {
    this.#delivery.handler = handler;
  }

  get buffered(): number {
    return this.#queue.bytes;
  }

  send(bytes: Uint8Array): boolean {
    if (this.#phase !== "open" || bytes.length === 0) return this.#queue.bytes === 0;
    if (this.#queue.bytes > 0) {
      this.#queue.push(bytes);
      return false;
    }
    const written = this.#socket.write(bytes);
    if (written === bytes.length) return true;
    if (written < 0) {
      this.#abort(new Error("connection is closed for writing"));
      return true;
    }
    this.#queue.push(written === 0 ? bytes : bytes.subarray(written));
    return false;
  }

  setTcpOptions({ idleSeconds }: TcpOptions): void {
    this.#socket.setKeepAlive(true, idleSeconds * 1000);
  }

  coalesce(expectsMore: (chunk: Uint8Array) => boolean): void {
    this.#delivery.coalesce(expectsMore);
  }

  pause(): void {
    if (this.#phase !== "open" || this.#delivery.paused) return;
    this.#delivery.pause();
    if (this.#handshake === undefined) this.#socket.pause();
  }

  /** If the peer disconnected while paused, delivers the remaining data and then the close. */
  resume(): void {
    if (!this.#delivery.paused) return;
    this.#delivery.resume();
    if (this.#phase === "open") this.#socket.resume();
  }

  onHandlerError(error: Error): void {
    this.#abort(error);
  }

  end(): void {
    if (this.#phase !== "open") return;
    this.#phase = "ending";
    this.#delivery.mute();
    this.#failHandshake(() => new Error("connection was ended during the TLS handshake"));
    // Keep reading and discarding: closing with unread data sends an RST, which may overtake the
    // last message.
    this.#socket.resume();
    if (this.#queue.bytes === 0) this.#finishSending();
  }

  halfClose(): void {
    if (this.#phase === "open" && this.#queue.bytes === 0) this.#socket.shutdown();
  }

  destroy(): void {
    this.#abort(undefined);
  }

  startServerTls(options: ServerTls, received?: Uint8Array): Promise<void> {
    const verify: Handshake["verify"] = (socket, completed, verifyError) => {
      if (!completed) return tlsFailure(verifyError);
      if (received !== undefined && socket.alpnProtocol !== postgresqlAlpn) return alpnMissing();
      // A client certificate is optional, but must be valid if presented.
      const presented = options.ca !== undefined && peerCertificate(socket) !== undefined;
      return presented && !socket.authorized ? tlsFailure(verifyError) : undefined;
    };
    const initialData =
      received === undefined
        ? this.#earlyData
        : new Uint8Array(Buffer.concat([received, this.#earlyData]));
    const { endPoint, rejectionMessage } = options;
    const handshakeOptions = {
      verify,
      withPeerName: options.ca !== undefined,
      endPoint,
      rejectionMessage,
    };
    return this.#upgrade(handshakeOptions, {
      isServer: true,
      tls: serverOptions(options),
      ...(initialData.length === 0 ? {} : { initialData }),
    });
  }

  startClientTls(options: ClientTls): Promise<void> {
    const verify: Handshake["verify"] = (socket, completed, verifyError) =>
      verifyServer(options, socket, completed, verifyError);
    return this.#upgrade(
      { verify, withPeerName: false, endPoint: "the peer's" },
      { tls: clientOptions(options) },
    );
  }

  #upgrade(
    handshakeOptions: Omit<Handshake, "resolve" | "reject">,
    options: {
      readonly tls: TLSOptions;
      readonly isServer?: true;
      readonly initialData?: Uint8Array;
    },
  ): Promise<void> {
    const handshake = new Promise<void>((resolve, reject) => {
      if (this.#phase !== "open") return reject(new Error("connection is closed"));
      const isServer = options.isServer === true;
      if (this.#delivery.hasQueuedData || (this.#earlyData.length > 0 && !isServer)) {
        const refusal = plainBytesBeforeTls();
        reject(refusal);
        this.#abort(refusal);
        return;
      }
      const raw = this.#socket;
      this.#handshake = { ...handshakeOptions, resolve, reject };
      this.#delivery.beginHandshake();
      raw.resume();
      try {
        raw.data = undefined;
        const [, secured] = raw.upgradeTLS({ ...options, data: this, socket: BunConn.handler });
        this.#socket = secured;
      } catch (error) {
        raw.data = this;
        this.#abort(asError(error));
      }
    });
    return trackHandshake(handshake);
  }

  #onHandshake(socket: BunSocket, completed: boolean, verifyError: Error | null): void {
    const handshake = this.#handshake;
    if (handshake === undefined) return;
    this.#socket = socket;
    const failure = handshake.verify(socket, completed, verifyError);
    if (failure !== undefined) {
      if (completed && handshake.rejectionMessage !== undefined)
        this.#rejectClient(handshake.rejectionMessage(failure), failure);
      else this.#abort(failure);
      return;
    }
    this.#handshake = undefined;
    this.#tls = tlsInfo(socket, handshake);
    if (this.#delivery.paused) socket.pause();
    handshake.resolve();
    this.#delivery.endHandshake();
  }

  #flush(): void {
    if (this.#phase === "closed" || this.#queue.bytes === 0) return;
    for (let chunk = this.#queue.next(); chunk !== undefined; chunk = this.#queue.next()) {
      const written = this.#socket.write(chunk);
      if (written < 0) {
        this.#abort(new Error("connection is closed for writing"));
        return;
      }
      this.#queue.consume(written);
      if (written < chunk.length) return;
    }
    if (this.#phase === "ending") this.#finishSending();
    else this.#delivery.drained();
  }

  /** Everything is written. Linger so that the peer can read it and close. */
  #finishSending(): void {
    if (this.#peerEnded) {
      this.#socket.end();
      return;
    }
    this.#socket.shutdown();
    this.#startLinger();
  }

  /**
   * Handles EOF. The protocol does not use half-open connections, so flush queued data while the
   * peer keeps reading, then close.
   */
  #onPeerEnd(): void {
    if (this.#peerEnded) return;
    this.#peerEnded = true;
    if (this.#phase !== "open") {
      if (this.#queue.bytes === 0) this.#socket.end();
      return;
    }
    this.#phase = "ending";
    this.#failHandshake(() => tlsFailure(null));
    this.#delivery.close();
    if (this.#queue.bytes === 0) this.#socket.end();
    else this.#startLinger();
  }

  #startLinger(): void {
    this.#linger ??= setTimeout(() => this.#socket.terminate(), lingerMs);
  }

  #onClosed(error: Error | undefined): void {
    clearTimeout(this.#linger);
    if (this.#phase === "closed") return;
    this.#phase = "closed";
    this.#queue.clear();
    this.#failHandshake(() => tlsFailure(error ?? null));
    this.#delivery.close(error);
  }

  #abort(error: Error | undefined): void {
    if (this.#phase === "closed") return;
    this.#phase = "closed";
    clearTimeout(this.#linger);
    this.#queue.clear();
    this.#failHandshake(
      () => error ?? new Error("connection was destroyed during the TLS handshake"),
    );
    this.#delivery.closeSoon(error);
    this.#socket.terminate();
  }

  /**
   * The runtime sends no TLS alert for an invalid certificate, but the handshake is complete, so
   * send an error message. The owner sees a closed connection, and further input is discarded.
   */
  #rejectClient(rejectionMessage: Uint8Array, failure: Error): void {
    this.#phase = "closed";
    this.#failHandshake(() => failure);
    this.#delivery.closeSoon(failure);
    this.#socket.write(rejectionMessage); // a short write to an empty buffer
    this.#socket.shutdown();
    this.#startLinger();
  }

  /** The error is created lazily, since usually no handshake is in progress. */
  #failHandshake(error: () => Error): void {
    const handshake = this.#handshake;
    this.#handshake = undefined;
    handshake?.reject(error());
  }
}

/** Takes over a connected socket of another transport, for TLS. */
export async function adoptDescriptor(
  fd: number,
  peer: PeerAddress,
  earlyData: Uint8Array,
): Promise<Conn> {
  const options = {
    fd,
    allowHalfOpen: true,
    data: undefined,
    socket: {
      ...BunConn.handler,
      open(socket: BunSocket) {
        socket.data = new BunConn(socket, peer, earlyData);
      },
    },
  };
  const socket = await Bun.connect(
    options as unknown as Bun.UnixSocketOptions<BunConn | undefined>,
  );
  const conn = socket.data;
  if (conn === undefined) throw new Error("connection was closed during socket handover");
  return conn;
}

/** Connects to one address. If aborted, closes the connection as soon as it opens. */
async function dial(address: DialAddress, signal: AbortSignal): Promise<Conn> {
  const peer: PeerAddress = address.kind === "unix" ? { kind: "unix" } : address;
  const options = {
    allowHalfOpen: true,
    data: undefined,
    socket: {
      ...BunConn.handler,
      open(socket: BunSocket) {
        socket.data = new BunConn(socket, peer);
      },
    },
  };
  const socket = await (address.kind === "unix"
    ? Bun.connect<BunConn | undefined>({ ...options, unix: address.path })
    : Bun.connect<BunConn | undefined>({ ...options, hostname: address.host, port: address.port }));
  const conn = socket.data;
  if (conn === undefined) throw new Error("connection was closed while connecting");
  if (signal.aborted) conn.destroy();
  return conn;
}

/** The shared callbacks, plus an `open` that calls `onConn`. */
function listenerHandler(kind: "tcp" | "unix", onConn: (conn: Conn) => void): BunHandler {
  return {
    ...BunConn.handler,
    open(socket) {
      const peer = kind === "unix" ? { kind } : remotePeer(socket);
      if (peer === undefined) {
        socket.terminate();
        return;
      }
      const conn = new BunConn(socket, peer);
      socket.data = conn;
      try {
        onConn(conn);
      } catch {
        // Do not leave the client hanging if `onConn` throws.
        conn.destroy();
      }
    },
  };
}

/** Undefined, despite Bun's types, if the client reset the connection before accept. */
function remotePeer(socket: BunSocket): PeerAddress | undefined {
  const address: string | undefined = socket.remoteAddress;
  if (address === undefined) return undefined;
  return { kind: "tcp", host: unmapIpv4(address), port: socket.remotePort };
}

async function bindUnix(path: string, onConn: (conn: Conn) => void): Promise<Listener> {
  const server = Bun.listen<BunConn | undefined>({
    unix: path,
    allowHalfOpen: true,
    data: undefined,
    socket: listenerHandler("unix", onConn),
  });
  return {
    port: undefined,
    async close() {
      server.stop();
    },
  };
}

/** `exclusive` prevents a second pgpool from sharing the port. */
async function bindTcp(
  hostname: string,
  port: number,
  reusePort: boolean,
  onConn: (conn: Conn) => void,
): Promise<Listener> {
  const server = Bun.listen<BunConn | undefined>({
    hostname,
    port,
    ...(reusePort ? { reusePort } : { exclusive: true }),
    allowHalfOpen: true,
    data: undefined,
    socket: listenerHandler("tcp", onConn),
  });
  return {
    port: server.port,
    async close() {
      server.stop();
    },
  };
}
