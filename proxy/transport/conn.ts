/**
 * The interface between the proxy and sockets. `kernel/` (Linux), `bun.ts` (Bun on other systems) and
 * `node.ts` (Deno) implement it, and nothing else in proxy/ uses sockets directly.
 */

/**
 * Receives connection events. The session's handler replaces the login handler after
 * authentication.
 */
export interface ConnHandler {
  /**
   * `chunk` is valid only during this call, because its buffer is reused. Copy it to retain it. The
   * handler may modify it and pass it to `Conn.send`.
   */
  onData(chunk: Uint8Array): void;
  /** The send buffer has been flushed to the kernel. */
  onDrain(): void;
  /**
   * The peer disconnected while reading was paused. Remaining data and `onClose` follow later. Not
   * all transports report this.
   */
  onHangup?(): void;
  /** Called exactly once, with an error unless one side has closed the connection normally. */
  onClose(error?: Error): void;
}

/** Ignores all events. */
export const noopHandler: ConnHandler = { onData() {}, onDrain() {}, onClose() {} };

export type PeerAddress =
  | { readonly kind: "tcp"; readonly host: string; readonly port: number }
  | { readonly kind: "unix" };

/** PEM contents rather than paths, so that transports do no file I/O. */
export type ServerTls = {
  readonly key: string;
  readonly cert: string;
  readonly passphrase?: string | undefined;
  readonly ca?: string | undefined;
  readonly crl?: string[] | undefined;
  readonly ciphers?: string | undefined;
  readonly requiresTls13?: boolean | undefined;
  readonly honorCipherOrder?: boolean | undefined;
  readonly ecdhCurve?: string | undefined;
  /** Certificate hash for channel binding (`channelBindingHash`). */
  readonly endPoint?: Uint8Array | undefined;
  /** Builds the error sent over TLS to a client whose certificate is rejected. */
  readonly rejectionMessage?: ((failure: Error) => Uint8Array) | undefined;
};

export type ClientTls = {
  /** TLS begins without an SSLRequest (`sslnegotiation=direct` of PostgreSQL 17). */
  readonly isDirect?: boolean | undefined;
  /** When set the peer's chain is verified against it. */
  readonly ca?: string | undefined;
  readonly crl?: string[] | undefined;
  readonly cert?: string | undefined;
  readonly key?: string | undefined;
  readonly ciphers?: string | undefined;
  readonly requiresTls13?: boolean | undefined;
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
  /** The full subject DN, in PostgreSQL's format. */
  readonly peerDistinguishedName?: string | undefined;
  /** Hash of the TLS server's certificate, whichever side that is. */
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
  /** A PROXY protocol header replaces it with the original client's address. */
  peer: PeerAddress;
  /** This end of the socket. Reading it may cost a system call. Undefined after close. */
  readonly local?: PeerAddress | undefined;
  /** Undefined until TLS is established. */
  readonly tls: TlsInfo | undefined;
  /** The peer's UID on a Unix socket, if available. */
  readonly peerUid?: number | undefined;
  handler: ConnHandler;

  /**
   * `bytes` must either be part of the current `onData` chunk or never be modified again. Returns
   * false on backpressure: wait for `onDrain`. Ignored after close.
   */
  send(bytes: Uint8Array): boolean;
  /** Bytes accepted by `send` and not yet handed to the kernel. */
  readonly buffered: number;
  /** Whether the transport calls `onHangup`. */
  readonly reportsHangup?: boolean;
  /** For a new TCP connection, before TLS. The runtimes' sockets support only `idleSeconds`. */
  setTcpOptions?(options: TcpOptions): void;
  /**
   * Delays a chunk that satisfies `expectsMore` for up to a millisecond, to deliver it together with
   * the next. Call it after TLS has started.
   */
  coalesce?(expectsMore: (chunk: Uint8Array) => boolean): void;
  pause(): void;
  resume(): void;
  /**
   * Flushes, then closes. No more data is delivered. `peerIsClosing`: the peer has announced that
   * it is closing too, so there is no need to linger.
   */
  end(peerIsClosing?: boolean): void;
  /** Sends EOF but keeps reading. May do nothing while output is buffered. */
  halfClose?(): void;
  /** Closes immediately. */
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
  | {
      readonly kind: "tcp";
      readonly host: string;
      readonly port: number;
      readonly backlog: number;
      /** Sets SO_REUSEPORT. */
      readonly reusePort?: boolean;
    }
  | UnixListenAddress;

export type UnixListenAddress = {
  readonly kind: "unix";
  readonly path: string;
  readonly mode: number;
  /** Defaults to 512, the only value that the runtimes' sockets support. */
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

/** A listening socket, named by its bind address. */
export type SharedSocket = { readonly name: string; readonly descriptor: number };

/** Listening sockets that this process has inherited from another one. */
export interface InheritedSockets {
  has(name: string): boolean;
  /** Returns the descriptor, which the caller must close; undefined when there is none for this address. */
  take(name: string): number | undefined;
  /** The descriptors of the TCP sockets on this port that have not been taken. */
  onPort(port: number): readonly number[];
  /** Whether the other process is still accepting on them. */
  readonly areShared: boolean;
  /** Resolves when this process must accept clients. */
  readonly mayAccept: Promise<void>;
}

export interface Listener {
  /** The bound port, useful when 0 was requested. Undefined for Unix sockets. */
  readonly port: number | undefined;
  /** Stops accepting and removes any Unix socket file. Existing connections stay open. */
  close(): Promise<void>;
  /** Undefined if the transport cannot share its sockets with another process. */
  readonly handover?: ListenerHandover | undefined;
}

export interface ListenerHandover {
  readonly sockets: readonly SharedSocket[];
  /** Leaves the address, and any Unix socket file, to the other process. */
  stopAccepting(): Promise<void>;
}

/** An accepted socket that has not been read, so any process can serve it. */
export type AcceptedSocket = { readonly descriptor: number; readonly kind: PeerAddress["kind"] };

/** Descriptor-level socket operations. */
export interface RawSockets {
  /** Like `Transport.listen`, but `onSocket` takes ownership of each descriptor. */
  listen(address: ListenAddress, onSocket: (socket: AcceptedSocket) => void): Promise<Listener>;
  /** Like `listen`, for a socket that the service manager has opened. */
  listenActivated(socket: SharedSocket, onSocket: (socket: AcceptedSocket) => void): Listener;
  /** Starts reading. `onConn` is not called if the client has already disconnected. */
  open(socket: AcceptedSocket, onConn: (conn: Conn) => void): void;
  close(socket: AcceptedSocket): void;
  /**
   * Calls `onReadable` on every loop iteration while the descriptor is readable, for the life of
   * the process.
   */
  watch(descriptor: number, onReadable: () => void): void;
}

export interface Transport {
  readonly name: "kernel" | "bun" | "node";
  /** Kernel transport only. */
  readonly raw?: RawSockets;
  /** Rejects with the system's error (`code` EADDRINUSE, EACCES, …). TCP_NODELAY is set. */
  listen(address: ListenAddress, onConn: (conn: Conn) => void): Promise<Listener>;
  /** Rejects on refusal, on timeout (an Error whose `code` is ETIMEDOUT) and on abort. */
  connect(
    target: ConnectTarget,
    options: { readonly timeoutMs: number; readonly signal?: AbortSignal | undefined },
  ): Promise<Conn>;
}
