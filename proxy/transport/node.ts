/**
 * Transport using `node:net` and `node:tls`, for Deno and as a fallback for Bun.
 *
 * Unlike the other transports, `send` returns false only above the stream's high-water mark.
 * Server-side TLS uses `tls.createServer`, because `new TLSSocket` hangs under Deno.
 */
import { connect, createServer, type Server, type Socket } from "node:net";
import {
  checkServerIdentity,
  createServer as createTlsServer,
  type PeerCertificate,
  type TLSSocket,
  type TlsOptions,
  connect as tlsConnect,
} from "node:tls";
import { bindAll, connectAny, listenUnix, unmapIpv4 } from "./address.ts";
import { channelBindingHash, subjectCommonName } from "./certificate.ts";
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
import { asError, Delivery, lingerMs } from "./delivery.ts";
import { subjectDistinguishedName } from "./distinguished_name.ts";
import {
  alpnMissing,
  CertificateRejected,
  plainBytesBeforeTls,
  postgresqlAlpn,
  secureOptionsOf,
  tlsFailure,
} from "./handshake.ts";

export const nodeTransport: Transport = {
  name: "node",

  async listen(address, onConn) {
    if (address.kind === "unix")
      return await listenUnix(address, () => bind({ path: address.path }, onConn));
    return await bindAll(address, (host, port) =>
      bind({ host, port, backlog: address.backlog, reusePort: address.reusePort === true }, onConn),
    );
  },

  async connect(target, options) {
    return await connectAny(target, options, withActualError(dial));
  },
};

const underDeno = "Deno" in globalThis;

/** A TLS handshake in progress. */
type Handshake = {
  readonly resolve: () => void;
  readonly reject: (error: Error) => void;
  readonly verify: (socket: TLSSocket) => Error | undefined;
  readonly withPeerName: boolean;
  /** The local certificate's hash. A TLS client uses the peer's. */
  readonly endPoint: Uint8Array | undefined | "the peer's";
  readonly rejectionMessage?: ServerTls["rejectionMessage"];
};

class NodeConn implements Conn {
  peer: PeerAddress;
  #tls: TlsInfo | undefined;
  #socket: Socket;
  /** The underlying socket, which some runtimes do not close with the TLS socket. */
  readonly #raw: Socket;
  /** `ending`: flushing queued data; new writes are ignored. */
  #phase: "open" | "ending" | "closed" = "open";
  #error: Error | undefined;
  #handshake: Handshake | undefined;
  #linger: ReturnType<typeof setTimeout> | undefined;
  readonly #delivery = new Delivery({ onHandlerError: (error) => this.#abort(error) });

  constructor(socket: Socket, peer: PeerAddress) {
    this.peer = peer;
    this.#socket = socket;
    this.#raw = socket;
    this.#listenTo(socket);
    if (peer.kind === "tcp") {
      socket.setNoDelay(true);
      socket.setKeepAlive(true);
    }
  }

  get local(): PeerAddress | undefined {
    if (this.#phase === "closed") return undefined;
    if (this.peer.kind === "unix") return this.peer;
    const { localAddress: host, localPort: port } = this.#raw;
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
    return this.#phase === "closed" ? 0 : this.#socket.writableLength;
  }

  send(bytes: Uint8Array): boolean {
    if (this.#phase !== "open" || bytes.length === 0) return this.buffered === 0;
    return this.#socket.write(bytes);
  }

  setTcpOptions({ idleSeconds }: TcpOptions): void {
    this.#socket.setKeepAlive(true, idleSeconds * 1000);
  }

  pause(): void {
    if (this.#phase !== "open" || this.#delivery.paused) return;
    this.#delivery.pause();
    if (this.#handshake === undefined) this.#stopReading();
  }

  /** If the peer disconnected while paused, delivers the remaining data and then the close. */
  resume(): void {
    if (!this.#delivery.paused) return;
    this.#delivery.resume();
    if (this.#phase === "open" && this.#handshake === undefined) this.#startReading();
  }

  end(): void {
    if (this.#phase !== "open") return;
    this.#phase = "ending";
    this.#delivery.mute();
    this.#failHandshake(() => new Error("connection was ended during the TLS handshake"));
    // Keep reading and discarding: closing with unread data sends an RST, which may overtake the
    // last message.
    this.#startReading();
    this.#socket.end(() => this.#startLinger());
  }

  halfClose(): void {
    if (this.#phase === "open") this.#socket.end();
  }

  destroy(): void {
    this.#abort(undefined);
  }

  startServerTls(options: ServerTls, received?: Uint8Array): Promise<void> {
    const verify = (socket: TLSSocket) => {
      const direct = received !== undefined;
      if (direct && socket.alpnProtocol !== postgresqlAlpn) return alpnMissing();
      // A client certificate is optional, but must be valid if presented.
      const presented = options.ca !== undefined && peerCertificate(socket) !== undefined;
      return presented && !socket.authorized
        ? tlsFailure(asError(socket.authorizationError))
        : undefined;
    };
    const { endPoint, rejectionMessage } = options;
    const handshakeOptions = {
      verify,
      withPeerName: options.ca !== undefined,
      endPoint,
      rejectionMessage,
    };
    return this.#upgrade(handshakeOptions, (raw) => {
      if (underDeno && options.crl !== undefined) {
        throw new Error("certificate revocation lists have no effect under Deno");
      }
      // One TLS server per connection, so that its events are unambiguous.
      const server = createTlsServer(serverOptions(options));
      server.once("secureConnection", (socket) => this.#onHandshake(socket));
      server.once("tlsClientError", (error, socket) => {
        socket.on("error", ignore);
        this.#abort(tlsFailure(error));
      });
      // Pause first, or the unshifted bytes would be lost.
      raw.pause();
      if (received !== undefined) raw.unshift(received);
      server.emit("connection", raw);
    });
  }

  startClientTls(options: ClientTls): Promise<void> {
    const verify = (socket: TLSSocket) => verifyServer(options, socket);
    return this.#upgrade({ verify, withPeerName: false, endPoint: "the peer's" }, (raw) => {
      const socket = tlsConnect({ socket: raw, ...clientOptions(options) });
      socket.once("secureConnect", () => this.#onHandshake(socket));
      socket.once("error", (error) => this.#abort(tlsFailure(error)));
      socket.on("error", ignore);
    });
  }

  #upgrade(
    handshakeOptions: Omit<Handshake, "resolve" | "reject">,
    begin: (raw: Socket) => void,
  ): Promise<void> {
    return new Promise((resolve, reject) => {
      if (this.#phase !== "open") return reject(new Error("connection is closed"));
      if (this.#delivery.hasQueuedData) {
        const refusal = plainBytesBeforeTls();
        reject(refusal);
        this.#abort(refusal);
        return;
      }
      const raw = this.#socket;
      this.#handshake = { ...handshakeOptions, resolve, reject };
      this.#delivery.beginHandshake();
      raw.removeAllListeners("data");
      raw.removeAllListeners("drain");
      raw.removeAllListeners("end");
      try {
        begin(raw);
        if (this.#delivery.paused) raw.resume();
      } catch (error) {
        this.#abort(asError(error));
      }
    });
  }

  #onHandshake(socket: TLSSocket): void {
    const handshake = this.#handshake;
    if (handshake === undefined) {
      socket.on("error", ignore);
      socket.destroy();
      return;
    }
    this.#socket.removeAllListeners("close");
    this.#socket = socket;
    const failure = handshake.verify(socket);
    if (failure !== undefined) {
      socket.on("error", ignore);
      if (handshake.rejectionMessage === undefined) this.#abort(failure);
      else this.#rejectClient(handshake.rejectionMessage(failure), failure);
      return;
    }
    this.#handshake = undefined;
    this.#tls = tlsInfo(socket, handshake);
    this.#listenTo(socket);
    if (this.#delivery.paused) this.#stopReading();
    handshake.resolve();
    this.#delivery.endHandshake();
  }

  #listenTo(socket: Socket): void {
    socket.on("data", (chunk: Buffer) => {
      // Handlers expect a Uint8Array; a Buffer's `slice` does not copy.
      this.#delivery.data(new Uint8Array(chunk.buffer, chunk.byteOffset, chunk.length));
    });
    socket.on("drain", () => {
      if (this.#phase === "open") this.#delivery.drained();
    });
    socket.on("end", () => this.#onPeerEnd());
    socket.on("error", (error) => {
      this.#error ??= error;
    });
    socket.on("close", () => this.#onClosed());
  }

  /**
   * Handles EOF. The protocol does not use half-open connections, so flush queued data while the
   * peer keeps reading, then close.
   */
  #onPeerEnd(): void {
    if (this.#phase !== "open") return;
    this.#phase = "ending";
    this.#delivery.close();
    if (this.#socket.writableLength > 0) this.#startLinger();
    this.#socket.end();
  }

  #startLinger(): void {
    if (this.#phase === "closed") return;
    this.#linger ??= setTimeout(() => this.#closeSockets(), lingerMs);
  }

  #onClosed(): void {
    if (this.#phase === "closed") return;
    this.#phase = "closed";
    clearTimeout(this.#linger);
    this.#raw.destroy();
    this.#failHandshake(() => tlsFailure(this.#error ?? null));
    this.#delivery.close(this.#error);
  }

  #abort(error: Error | undefined): void {
    if (this.#phase === "closed") return;
    this.#phase = "closed";
    clearTimeout(this.#linger);
    this.#failHandshake(
      () => error ?? new Error("connection was destroyed during the TLS handshake"),
    );
    this.#delivery.closeSoon(error);
    this.#closeSockets();
  }

  /**
   * The runtime sends no TLS alert for an invalid certificate, but the handshake is complete, so
   * send an error message. The owner sees a closed connection, and further input is discarded.
   */
  #rejectClient(rejectionMessage: Uint8Array, failure: Error): void {
    this.#phase = "closed";
    this.#failHandshake(() => failure);
    this.#delivery.closeSoon(failure);
    // Discard input, because closing with unread data sends an RST.
    this.#startReading();
    this.#socket.once("close", () => clearTimeout(this.#linger));
    this.#socket.end(rejectionMessage);
    this.#linger = setTimeout(() => this.#closeSockets(), lingerMs);
  }

  #stopReading(): void {
    this.#socket.pause();
    if (denoTls(this.#socket)) denoHandle(this.#raw)?.readStop();
  }

  #startReading(): void {
    this.#socket.resume();
    if (denoTls(this.#socket)) denoHandle(this.#raw)?.readStart();
  }

  #closeSockets(): void {
    this.#socket.destroy();
    this.#raw.destroy();
  }

  /** The error is created lazily, since usually no handshake is in progress. */
  #failHandshake(error: () => Error): void {
    const handshake = this.#handshake;
    this.#handshake = undefined;
    handshake?.reject(error());
  }
}

/**
 * Deno's TLS keeps reading without limit while paused, so it must be stopped through the raw
 * socket's internal handle.
 */
function denoTls(socket: Socket): boolean {
  return underDeno && "encrypted" in socket;
}

type DenoHandle = { readStop(): void; readStart(): void };

function denoHandle(raw: Socket & { readonly _handle?: DenoHandle | null }) {
  return raw._handle;
}

/** Ignores errors on a socket whose close was already reported. */
function ignore(): void {}

function verifyServer(options: ClientTls, socket: TLSSocket): Error | undefined {
  if (options.ca === undefined && options.verifyName === undefined) return undefined;
  if (!socket.authorized) return new CertificateRejected(asError(socket.authorizationError));
  if (options.verifyName === undefined) return undefined;
  const certificate = peerCertificate(socket);
  if (certificate === undefined) return tlsFailure(null);
  const mismatch = checkServerIdentity(options.verifyName, certificate);
  return mismatch === undefined ? undefined : new CertificateRejected(mismatch);
}

/** Node gives an empty object when there is none. */
function peerCertificate(socket: TLSSocket): PeerCertificate | undefined {
  const certificate: PeerCertificate | undefined = socket.getPeerCertificate();
  return certificate?.raw === undefined ? undefined : certificate;
}

function tlsInfo(
  socket: TLSSocket,
  { withPeerName, endPoint }: Pick<Handshake, "withPeerName" | "endPoint">,
): TlsInfo {
  const certificate = withPeerName ? peerCertificate(socket) : undefined;
  return {
    version: socket.getProtocol() ?? "unknown",
    cipher: socket.getCipher().name,
    hasPeerCertificate: certificate !== undefined,
    // Lazy, since few server logins need it.
    get endPoint() {
      if (endPoint !== "the peer's") return endPoint;
      const peerCert = peerCertificate(socket);
      return peerCert && channelBindingHash(peerCert.raw);
    },
    peerCommonName: certificate && subjectCommonName(certificate.raw),
    peerDistinguishedName: certificate && subjectDistinguishedName(certificate.raw),
    alpn: socket.alpnProtocol || undefined,
  };
}

/**
 * `rejectUnauthorized` is off because it would require a certificate from every client.
 * `startServerTls` rejects invalid ones.
 */
function serverOptions(options: ServerTls): TlsOptions {
  return {
    key: options.key,
    cert: options.cert,
    requestCert: options.ca !== undefined,
    rejectUnauthorized: false,
    ALPNProtocols: [postgresqlAlpn],
    passphrase: options.passphrase,
    ca: options.ca,
    crl: options.crl,
    ciphers: options.ciphers,
    ecdhCurve: options.ecdhCurve,
    minVersion: minVersionOf(options),
    secureOptions: secureOptionsOf(options),
  };
}

const minVersionOf = ({ requiresTls13 }: ClientTls | ServerTls): TlsOptions["minVersion"] =>
  requiresTls13 === true ? "TLSv1.3" : "TLSv1.2";

function clientOptions(options: ClientTls) {
  return {
    rejectUnauthorized: false,
    checkServerIdentity: () => undefined,
    ca: options.ca,
    crl: options.crl,
    cert: options.cert,
    key: options.key,
    ciphers: options.ciphers,
    minVersion: minVersionOf(options),
    servername: options.serverName,
    ...(options.isDirect === true && { ALPNProtocols: [postgresqlAlpn] }),
  };
}

function dial(address: DialAddress, signal: AbortSignal): Promise<Conn> {
  return new Promise((resolve, reject) => {
    const socket =
      address.kind === "unix" ? connect(address.path) : connect(address.port, address.host);
    const abort = () => socket.destroy();
    signal.addEventListener("abort", abort, { once: true });
    socket.once("error", reject);
    socket.once("connect", () => {
      signal.removeEventListener("abort", abort);
      socket.off("error", reject);
      resolve(new NodeConn(socket, address.kind === "unix" ? { kind: "unix" } : address));
    });
  });
}

type BindAddress = {
  readonly host: string;
  readonly port: number;
  readonly backlog: number;
  readonly reusePort: boolean;
};

async function bind(
  bindAddress: BindAddress | { readonly path: string },
  onConn: (conn: Conn) => void,
): Promise<Listener> {
  const server = createServer((socket) => accept(socket, bindAddress, onConn));
  await listening(server, bindAddress);
  const address = server.address();
  return {
    port: address !== null && typeof address === "object" ? address.port : undefined,
    // The `close` callback would wait for all connections to close.
    async close() {
      server.close();
    },
  };
}

function listening(
  server: Server,
  bindAddress: BindAddress | { readonly path: string },
): Promise<void> {
  return new Promise((resolve, reject) => {
    server.once("error", reject);
    server.listen(bindAddress, () => {
      server.off("error", reject);
      // A failed accept, such as EMFILE, affects only one client.
      server.on("error", ignore);
      resolve();
    });
  });
}

function accept(
  socket: Socket,
  bindAddress: BindAddress | { readonly path: string },
  onConn: (conn: Conn) => void,
): void {
  const peer = "path" in bindAddress ? ({ kind: "unix" } as const) : remotePeer(socket);
  if (peer === undefined) {
    socket.on("error", ignore);
    socket.destroy();
    return;
  }
  const conn = new NodeConn(socket, peer);
  try {
    onConn(conn);
  } catch {
    // Do not leave the client hanging if `onConn` throws.
    conn.destroy();
  }
}

/** Undefined when the client reset the connection before it was accepted. */
function remotePeer(socket: Socket): PeerAddress | undefined {
  const { remoteAddress, remotePort } = socket;
  if (remoteAddress === undefined || remotePort === undefined) return undefined;
  return { kind: "tcp", host: unmapIpv4(remoteAddress), port: remotePort };
}
