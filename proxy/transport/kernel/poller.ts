/**
 * The interface to the kernel for connections, listeners and the event loop, which io_uring and epoll
 * implement. Descriptors that are passed to it belong to it.
 */

/** One connected socket. */
export interface StreamSocket {
  /** Sends bytes, like `Conn.send`. Returns false when much is buffered: stop until `onSent`. */
  send(bytes: Uint8Array): boolean;
  /** Gives the kernel the bytes that wait for the end of the turn, if the socket can do so now. */
  writeGathered(): void;
  /** The number of buffered bytes. */
  readonly unsent: number;
  /** Stops reading soon. Data that were read meanwhile are still reported. */
  pause(): void;
  resume(): void;
  /** Makes the socket call `onSent` when all data were sent, even if `send` has not returned false. */
  tellWhenSent(): void;
  /** Ends the sending direction. Call this only when all data were sent. */
  shutDown(): void;
  /** Closes the socket. The owner gets no more events. */
  close(): void;
  /**
   * Stops without closing the socket, after all data were sent. Resolves to the descriptor and the
   * unreported data of the peer; undefined when the peer has disconnected.
   */
  detach(): Promise<Detached | undefined>;
}

export type Detached = { readonly descriptor: number; readonly received: Uint8Array };

/** Receives the events of a connected socket. */
export interface SocketOwner {
  /** Receives the data. A socket calls it directly, so that nothing else of its owner has to be in a cache. */
  readonly delivery: {
    /** `chunk` is valid until this function returns. */
    data(chunk: Uint8Array): void;
  };
  /** All data were sent. Called after `send` has returned false, or after `tellWhenSent`. */
  onSent(): void;
  /** The peer will send no more. */
  onPeerFinished(): void;
  /** The same during a pause. `onPeerFinished` follows after the pause. */
  onFinishedInPause(): void;
  /** The connection is broken. The descriptor is closed already. */
  onBroken(error: Error): void;
}

/** A listening socket whose clients are accepted. */
export interface Acceptor {
  /** Resolves when the socket is closed. */
  close(): Promise<void>;
}

export interface Poller {
  readonly name: "io_uring" | "epoll";
  /** The flags for socket(2). */
  readonly socketFlags: number;
  /** The number of sockets, listeners and unfinished connects. While it is 0 the loop need not run. */
  readonly subjects: number;
  /** Called when there are new requests for the kernel, so that the loop does not sleep. */
  onWork: () => void;
  /** Passes all requests to the kernel, waits for events, and reports them. Returns their number. */
  turn(limitMs: number): number;
  /** Whether the runtime's own event loop has events. */
  runtimeIsReady(): boolean;
  open(descriptor: number, owner: SocketOwner): StreamSocket;
  /** Accepts clients. `onAccepted` gets their descriptors. */
  accept(descriptor: number, onAccepted: (descriptor: number) => void): Acceptor;
  /** As `RawSockets.watch`. */
  watch(descriptor: number, onReadable: () => void): void;
  /**
   * Connects the socket. Rejects with the system's error. When `signal` is aborted the descriptor is
   * closed.
   */
  connect(descriptor: number, address: Uint8Array, signal: AbortSignal): Promise<void>;
}
