/**
 * Sockets by epoll(7). The kernel reports which sockets are ready,
 * and these are read and written in batches (`EpollBatch`). The poller owns the descriptors passed to it.
 */
import { EpollShared } from "./epoll_shared.ts";
import { EpollSocket, type SocketOwner } from "./epoll_socket.ts";
import {
  type CpuArch,
  EAGAIN,
  ECONNABORTED,
  EINPROGRESS,
  EINTR,
  EPOLLIN,
  EPOLLOUT,
  SO_ERROR,
  SOCK_CLOEXEC,
  SOCK_NONBLOCK,
  SOL_SOCKET,
} from "./layout.ts";
import { addressOf, errno, errorOf } from "./libc.ts";

/** A listening socket whose clients are accepted. */
export interface Acceptor {
  /** Resolves when the socket is closed. */
  close(): Promise<void>;
}

/** Maximum accepts per listener and loop iteration. The rest wait in the backlog. */
const ACCEPTED_MAX = 64;
/** Backoff after a failed accept, for example when out of descriptors or memory. */
const ACCEPT_PAUSE_MS = 100;

export class EpollPoller {
  readonly #shared: EpollShared;
  #runtimeReady = false;

  /** `runtimeDescriptor` is the epoll descriptor on which the runtime waits for its own events. */
  constructor(runtimeDescriptor: number, cpuArch: CpuArch) {
    this.#shared = new EpollShared(cpuArch);
    this.#shared.watch(runtimeDescriptor, EPOLLIN, {
      ready: () => {
        this.#runtimeReady = true;
      },
    });
  }

  /** The number of sockets, listeners and unfinished connects. While it is 0 the loop need not run. */
  get handleCount(): number {
    return this.#shared.watched - 1;
  }

  /** Called when a descriptor is added, so that a stopped loop restarts. */
  set onWork(onWork: () => void) {
    this.#shared.onWork = onWork;
  }

  /** Waits for events and reports them. Returns their number. */
  turn(timeoutMs: number): number {
    this.#runtimeReady = false;
    return this.#shared.wait(timeoutMs);
  }

  /** Whether the runtime's own event loop has events. */
  runtimeIsReady(): boolean {
    return this.#runtimeReady;
  }

  open(descriptor: number, owner: SocketOwner): EpollSocket {
    return new EpollSocket(this.#shared, descriptor, owner);
  }

  /** Accepts clients. `onAccepted` gets their descriptors. */
  accept(descriptor: number, onAccepted: (descriptor: number) => void): Acceptor {
    const shared = this.#shared;
    const { libc } = shared;
    let retry: ReturnType<typeof setTimeout> | undefined;
    const watcher = {
      ready() {
        for (let count = 0; count < ACCEPTED_MAX; count++) {
          const client = libc.accept4(descriptor, null, null, SOCK_NONBLOCK | SOCK_CLOEXEC);
          if (client >= 0) {
            onAccepted(client);
            continue;
          }
          const error = errno();
          if (error === EAGAIN || error === EINTR || error === ECONNABORTED) return;
          shared.unwatch(descriptor);
          retry = setTimeout(begin, ACCEPT_PAUSE_MS);
          return;
        }
      },
    };
    const begin = () => {
      retry = undefined;
      shared.watch(descriptor, EPOLLIN, watcher);
    };
    begin();
    return {
      async close() {
        clearTimeout(retry);
        shared.unwatch(descriptor);
        libc.close(descriptor);
      },
    };
  }

  /** As `RawSockets.watch`. */
  watch(descriptor: number, onReadable: () => void): void {
    this.#shared.watch(descriptor, EPOLLIN, { ready: onReadable });
  }

  /**
   * Connects the socket. Rejects with the system's error. When `signal` is aborted the descriptor is
   * closed.
   */
  connect(descriptor: number, address: Uint8Array, signal: AbortSignal): Promise<void> {
    const shared = this.#shared;
    const { libc } = shared;
    return new Promise((resolve, reject) => {
      const fail = (reason: unknown) => {
        signal.removeEventListener("abort", abort);
        shared.unwatch(descriptor);
        libc.close(descriptor);
        reject(reason);
      };
      const abort = () => fail(signal.reason);
      if (libc.connect(descriptor, addressOf(address), address.length) === 0) return resolve();
      const error = errno();
      if (error !== EINPROGRESS) return fail(errorOf(error, "connect"));
      signal.addEventListener("abort", abort, { once: true });
      const ready = () => {
        const failure = errorOfSocket(libc, descriptor);
        if (failure !== 0) return fail(errorOf(failure, "connect"));
        signal.removeEventListener("abort", abort);
        shared.unwatch(descriptor);
        resolve();
      };
      shared.watch(descriptor, EPOLLOUT, { ready });
    });
  }
}

function errorOfSocket(libc: EpollShared["libc"], descriptor: number): number {
  const error = new Int32Array(1);
  const size = new Int32Array([4]);
  libc.getsockopt(descriptor, SOL_SOCKET, SO_ERROR, addressOf(error), addressOf(size));
  return error[0] ?? 0;
}
