/**
 * Sockets by epoll(7), for systems that do not permit io_uring. The kernel reports which sockets are ready,
 * and these are read and written in batches (`EpollTurn`).
 */
import { EpollShared } from "./epoll_shared.ts";
import { EpollSocket } from "./epoll_socket.ts";
import {
  EAGAIN,
  ECONNABORTED,
  EINPROGRESS,
  EINTR,
  EPOLLIN,
  EPOLLOUT,
  type Processor,
  SO_ERROR,
  SOCK_CLOEXEC,
  SOCK_NONBLOCK,
  SOL_SOCKET,
} from "./layout.ts";
import { addressOf, errno, errorOf } from "./libc.ts";
import type { Acceptor, Poller, SocketOwner, StreamSocket } from "./poller.ts";

/** The most clients that are accepted from a listener in one turn. The others wait in its backlog. */
const ACCEPTED_MAX = 64;
/** The pause after a failed accept, in milliseconds. There may be no free descriptor or memory. */
const ACCEPT_PAUSE_MS = 100;

export class EpollPoller implements Poller {
  readonly name = "epoll";
  readonly socketFlags = SOCK_NONBLOCK;
  readonly #shared: EpollShared;
  #runtimeReady = false;

  /** `runtimeDescriptor` is the epoll descriptor on which the runtime waits for its own events. */
  constructor(runtimeDescriptor: number, processor: Processor) {
    this.#shared = new EpollShared(processor);
    this.#shared.watch(runtimeDescriptor, EPOLLIN, {
      ready: () => {
        this.#runtimeReady = true;
      },
    });
  }

  get subjects(): number {
    return this.#shared.watched - 1;
  }

  set onWork(onWork: () => void) {
    this.#shared.onWork = onWork;
  }

  turn(limitMs: number): number {
    this.#runtimeReady = false;
    return this.#shared.wait(limitMs);
  }

  runtimeIsReady(): boolean {
    return this.#runtimeReady;
  }

  open(descriptor: number, owner: SocketOwner): StreamSocket {
    return new EpollSocket(this.#shared, descriptor, owner);
  }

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
          shared.forget(descriptor);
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
        shared.forget(descriptor);
        libc.close(descriptor);
      },
    };
  }

  watch(descriptor: number, onReadable: () => void): void {
    this.#shared.watch(descriptor, EPOLLIN, { ready: onReadable });
  }

  connect(descriptor: number, address: Uint8Array, signal: AbortSignal): Promise<void> {
    const shared = this.#shared;
    const { libc } = shared;
    return new Promise((resolve, reject) => {
      const fail = (reason: unknown) => {
        signal.removeEventListener("abort", giveUp);
        shared.forget(descriptor);
        libc.close(descriptor);
        reject(reason);
      };
      const giveUp = () => fail(signal.reason);
      if (libc.connect(descriptor, addressOf(address), address.length) === 0) return resolve();
      const error = errno();
      if (error !== EINPROGRESS) return fail(errorOf(error, "connect"));
      signal.addEventListener("abort", giveUp, { once: true });
      const ready = () => {
        const failure = errorOfSocket(libc, descriptor);
        if (failure !== 0) return fail(errorOf(failure, "connect"));
        signal.removeEventListener("abort", giveUp);
        shared.forget(descriptor);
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
