/**
 * Sockets by io_uring (io_uring(7)): one system call in each turn submits all requests and returns all
 * results. Needs Linux 6.1.
 */
import { release } from "node:os";
import {
  EPOLLIN,
  IORING_ACCEPT_MULTISHOT,
  IORING_CQE_F_MORE,
  IORING_OP_ACCEPT,
  IORING_OP_CONNECT,
  IORING_OP_POLL_ADD,
  SOCK_CLOEXEC,
} from "./layout.ts";
import { addressOf, errorOf, libc } from "./libc.ts";
import type { Acceptor, Poller, SocketOwner, StreamSocket } from "./poller.ts";
import { modifiers } from "./ring.ts";
import { outcomeOf, type Subject, UringRequests } from "./uring_requests.ts";
import { UringSocket } from "./uring_socket.ts";

const ACCEPT = IORING_OP_ACCEPT | modifiers(0, IORING_ACCEPT_MULTISHOT);
/** The pause after a failed accept, in milliseconds. There may be no free descriptor or memory. */
const ACCEPT_PAUSE_MS = 100;

export class UringPoller implements Poller {
  readonly name = "io_uring";
  /** No flags, because with SOCK_NONBLOCK requests would fail instead of waiting. */
  readonly socketFlags = 0;
  readonly #shared: UringRequests;
  readonly #runtime: number;
  #runtimeWatched = false;
  #runtimeReady = false;
  readonly #runtimeSubject: number;

  /**
   * `runtimeDescriptor` is the epoll descriptor on which the runtime waits for its own events. Throws when
   * the kernel cannot do all that is needed.
   */
  constructor(runtimeDescriptor: number) {
    // Linux 6.0 does not tell how much it has sent when a send request must not wait.
    if (Number.parseFloat(release()) < 6.1) throw new Error("io_uring is used from Linux 6.1 on");
    this.#shared = new UringRequests();
    this.#runtime = runtimeDescriptor;
    this.#runtimeSubject = this.#shared.add({
      outcome: () => {
        this.#runtimeWatched = false;
        this.#runtimeReady = true;
      },
    });
  }

  /** The descriptor of the io_uring, which can be polled for results. */
  get descriptor(): number {
    return this.#shared.ring.fd;
  }

  get subjects(): number {
    return this.#shared.subjects - 1;
  }

  set onWork(onWork: () => void) {
    this.#shared.onWork = onWork;
  }

  turn(limitMs: number): number {
    this.#runtimeReady = false;
    if (!this.#runtimeWatched) {
      this.#runtimeWatched = true;
      const { ring } = this.#shared;
      const { runtime } = outcomeOf;
      ring.request(IORING_OP_POLL_ADD, this.#runtime, 0, 0, EPOLLIN, this.#runtimeSubject, runtime);
    }
    return this.#shared.turn(limitMs);
  }

  runtimeIsReady(): boolean {
    return this.#runtimeReady;
  }

  open(descriptor: number, owner: SocketOwner): StreamSocket {
    return new UringSocket(this.#shared, descriptor, owner);
  }

  accept(descriptor: number, onAccepted: (descriptor: number) => void): Acceptor {
    return new UringAcceptor(this.#shared, descriptor, onAccepted);
  }

  watch(descriptor: number, onReadable: () => void): void {
    const shared = this.#shared;
    const poll = () =>
      shared.request(IORING_OP_POLL_ADD, descriptor, 0, 0, EPOLLIN, subject, outcomeOf.readable);
    const subject = shared.add({
      outcome() {
        poll();
        onReadable();
      },
    });
    poll();
  }

  connect(descriptor: number, address: Uint8Array, signal: AbortSignal): Promise<void> {
    const shared = this.#shared;
    return new Promise((resolve, reject) => {
      const giveUp = () => shared.cancel(subject, outcomeOf.connect);
      const subject = shared.add({
        outcome(_kind, result) {
          shared.remove(subject);
          signal.removeEventListener("abort", giveUp);
          if (result === 0 && !signal.aborted) return resolve();
          libc().close(descriptor);
          reject(result < 0 ? errorOf(-result, "connect") : signal.reason);
        },
      });
      signal.addEventListener("abort", giveUp, { once: true });
      const { length } = address;
      const { connect } = outcomeOf;
      const at = addressOf(address);
      shared.request(IORING_OP_CONNECT, descriptor, at, 0, 0, subject, connect, length);
      shared.ring.submit(); // the kernel copies the address now, as its memory is used again
    });
  }
}

class UringAcceptor implements Acceptor, Subject {
  readonly #shared: UringRequests;
  readonly #descriptor: number;
  readonly #onAccepted: (descriptor: number) => void;
  readonly #subject: number;
  #retry: ReturnType<typeof setTimeout> | undefined;
  #onCancelled: (() => void) | undefined;

  constructor(shared: UringRequests, descriptor: number, onAccepted: (descriptor: number) => void) {
    this.#shared = shared;
    this.#descriptor = descriptor;
    this.#onAccepted = onAccepted;
    this.#subject = shared.add(this);
    this.#accept();
  }

  #accept(): void {
    const { accept } = outcomeOf;
    this.#retry = undefined;
    this.#shared.request(ACCEPT, this.#descriptor, 0, 0, SOCK_CLOEXEC, this.#subject, accept);
  }

  outcome(_kind: number, result: number, flags: number): void {
    if (result >= 0) this.#onAccepted(result);
    if ((flags & IORING_CQE_F_MORE) !== 0) return;
    if (this.#onCancelled !== undefined) this.#onCancelled();
    else if (result >= 0) this.#accept();
    else this.#retry = setTimeout(() => this.#accept(), ACCEPT_PAUSE_MS);
  }

  /**
   * For a new client the kernel wakes only the oldest request, even if that is just being cancelled. Another process that
   * shares the socket would not hear of that client, so one more request takes it.
   */
  async close(): Promise<void> {
    if (this.#retry === undefined) {
      await this.#cancel();
      this.#accept();
      await this.#cancel();
    }
    clearTimeout(this.#retry);
    this.#shared.remove(this.#subject);
    libc().close(this.#descriptor);
  }

  #cancel(): Promise<void> {
    return new Promise((resolve) => {
      this.#onCancelled = resolve;
      this.#shared.cancel(this.#subject, outcomeOf.accept);
    });
  }
}
