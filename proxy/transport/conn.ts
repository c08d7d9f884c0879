/**
 * The interface between the proxy and sockets. `kernel/` (Linux), `bun.ts` (Bun on other systems) and
 * `node.ts` (Deno) implement it, and nothing else in proxy/ uses sockets directly.
 */

/**
 * Receives the events of a connection. After the log-in the session's handler replaces that of the log-in.
 */
export interface ConnHandler {
  /**
   * `chunk` is valid until this function returns, because its memory may be used again. Copy what is needed
   * longer. The handler may pass it to `Conn.send`, and may change it before that.
   */
  onData(chunk: Uint8Array): void;
  /** All that `send` had buffered has been handed to the kernel. */
  onDrain(): void;
  /**
   * The peer has disconnected while reading is paused. Its remaining data and `onClose` follow later. Not
   * all transports report this.
   */
  onLeaving?(): void;
  /** Called exactly once, with an error unless one side has closed the connection normally. */
  onClose(error?: Error): void;
}

/** For a connection of which nobody wants to hear any more. */
export const deaf: ConnHandler = { onData() {}, onDrain() {}, onClose() {} };

export type PeerAddress =
  | { readonly kind: "tcp"; readonly host: string; readonly port: number }
  | { readonly kind: "unix" };

/** PEM texts (not paths), already read, so that a transport does no file I/O. */
export type ServerTls = {
  readonly key: string;
  readonly cert: string;
  readonly passphrase?: string | undefined;
  readonly ca?: string | undefined;
  readonly crl?: string[] | undefined;
  readonly ciphers?: string | undefined;
  readonly honorCipherOrder?: boolean | undefined;
  readonly ecdhCurve?: string | undefined;
  /** Hash of the certificate, to which clients may bind their log-in (`serverEndPoint`). */
  readonly endPoint?: Uint8Array | undefined;
  /** The error message for a client with a refused certificate. It is sent encrypted. */
  readonly farewell?: ((failure: Error) => Uint8Array) | undefined;
};

export type ClientTls = {
  /** TLS begins without an SSLRequest (`sslnegotiation=direct` of PostgreSQL 17). */
  readonly isDirect?: boolean | undefined;
  /** When set the peer's chain is verified against it. */
  readonly ca?: string | undefined;
  readonly crl?: string[] | undefined;
  readonly cert?: string | undefined;
  readonly key?: string | undefined;
  /** When set the certificate must also be for this name (verify-full). */
  readonly verifyName?: string | undefined;
  /** Sent as SNI. */
  readonly serverName?: string | undefined;
};

export type TlsInfo = {
  readonly version: string;
  readonly cipher: string;
  /** Whether the client has a certificate that was verified. */
  readonly hasPeerCertificate?: boolean | undefined;
  /** The verified client certificate's subject CN: the full text, NUL bytes included. */
  readonly peerCommonName?: string | undefined;
  /** The whole subject, as PostgreSQL writes it. */
  readonly peerDistinguishedName?: string | undefined;
  /** Hash of the server's certificate, which is that of pgpool or of the peer. */
  readonly endPoint?: Uint8Array | undefined;
  /** Set by ALPN, `postgresql` for direct TLS. */
  readonly alpn?: string | undefined;
};

/** 0 keeps the system default. */
export type TcpOptions = {
  readonly idleSeconds: number;
  readonly intervalSeconds: number;
  readonly count: number;
  readonly userTimeoutMs: number;
};

export interface Conn {
  readonly peer: PeerAddress;
  /** Undefined until TLS is established. */
  readonly tls: TlsInfo | undefined;
  /** The user id of the process at the other end of a Unix socket, if the system provides it. */
  readonly peerAccountId?: number | undefined;
  handler: ConnHandler;

  /**
   * Sends `bytes`, which are part of the present chunk of `onData`, or must not be changed by the caller
   * any more. Returns false when much is buffered: stop until `onDrain`. Ignored after the connection is
   * closed.
   */
  send(bytes: Uint8Array): boolean;
  /** Bytes accepted by `send` and not yet handed to the kernel. */
  readonly buffered: number;
  /** Whether the handler's `onLeaving` is called. */
  readonly reportsLeaving?: boolean;
  /** For a new TCP connection, before TLS. The runtimes' sockets support only `idleSeconds`. */
  setTcpOptions?(options: TcpOptions): void;
  pause(): void;
  resume(): void;
  /**
   * Sends what is buffered, then closes. Nothing is received after this call. `peerLeaves`: the peer has
   * said that it closes, too, so nobody has to wait until it has read everything.
   */
  end(peerLeaves?: boolean): void;
  /** Closes at once. */
  destroy(): void;
  /**
   * Server side of TLS. `received` are bytes already read that belong to the handshake (direct TLS
   * without SSLRequest). Rejects when the handshake fails; the connection is then closed.
   */
  startServerTls(options: ServerTls, received?: Uint8Array): Promise<void>;
  /** Client side of TLS. Rejects when the handshake or verification fails. */
  startClientTls(options: ClientTls): Promise<void>;
}

export type ListenAddress =
  | { readonly kind: "tcp"; readonly host: string; readonly port: number; readonly backlog: number }
  | UnixListenAddress;

export type UnixListenAddress = {
  readonly kind: "unix";
  readonly path: string;
  readonly mode: number;
  /** The default is 512, which is all that the sockets of the runtimes have. */
  readonly backlog?: number | undefined;
  /** The group id of the file; by default that of the process. */
  readonly groupId?: number | undefined;
};

export type ConnectTarget =
  | {
      readonly kind: "tcp";
      readonly host: string;
      readonly port: number;
      /** Returns the addresses of `host`; undefined for the system's resolver. */
      readonly resolve?: ((host: string) => Promise<readonly string[]>) | undefined;
    }
  | { readonly kind: "unix"; readonly path: string };

/** A listening socket, by the address that it was opened for. */
export type SharedSocket = { readonly name: string; readonly descriptor: number };

/** Listening sockets that this process has inherited from another one. */
export interface InheritedSockets {
  has(name: string): boolean;
  /** Returns the descriptor, which the caller must close; undefined when there is none for this address. */
  take(name: string): number | undefined;
  /** Whether the other process still accepts clients there. */
  readonly areTheirs: boolean;
  /** Resolves when this process must accept clients. */
  readonly mayAccept: Promise<void>;
}

export interface Listener {
  /** The port bound, useful when 0 was asked. Undefined for Unix sockets. */
  readonly port: number | undefined;
  /** Stops accepting; connections already accepted live on. Removes a Unix socket's file. */
  close(): Promise<void>;
  /**
   * The sockets for another process that listens here too. Undefined when the transport cannot share them.
   */
  readonly sockets?: readonly SharedSocket[] | undefined;
  /** Stops accepting, but leaves the address to the other process. */
  leave?(): Promise<void>;
}

/** The socket of a client. Nothing was read from it yet, so any process can serve it. */
export type AcceptedSocket = { readonly descriptor: number; readonly kind: PeerAddress["kind"] };

/** What a transport can do when it knows the descriptors of its sockets. */
export interface RawSockets {
  /** As `Transport.listen`. Each socket belongs to `onSocket`. */
  listen(address: ListenAddress, onSocket: (socket: AcceptedSocket) => void): Promise<Listener>;
  /** Begins to read. `onConn` is not called when the client has disconnected already. */
  open(socket: AcceptedSocket, onConn: (conn: Conn) => void): void;
  /** The same for a socket that another process has accepted. */
  adopt(socket: AcceptedSocket, onConn: (conn: Conn) => void): void;
  close(socket: AcceptedSocket): void;
  /** Calls `onReadable` in each turn in which the descriptor has data, for the life of the process. */
  watch(descriptor: number, onReadable: () => void): void;
}

export interface Transport {
  readonly name: "kernel" | "bun" | "node";
  /** Only the kernel's transport has them. */
  readonly raw?: RawSockets;
  /** Rejects with the system's error (`code` EADDRINUSE, EACCES, …). TCP_NODELAY is set. */
  listen(address: ListenAddress, onConn: (conn: Conn) => void): Promise<Listener>;
  /** Rejects on refusal, on timeout (an Error whose `code` is ETIMEDOUT) and on abort. */
  connect(
    target: ConnectTarget,
    options: { readonly timeoutMs: number; readonly signal?: AbortSignal | undefined },
  ): Promise<Conn>;
}
