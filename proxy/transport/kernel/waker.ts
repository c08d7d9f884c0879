/**
 * Wakes the runtime's event loop when an io_uring has results, so that an idle thread can wait in the
 * runtime's loop alone, which also knows its timers. A second, small io_uring watches the first one, and
 * the kernel then writes the byte that wakes the runtime.
 */
import {
  EPOLLIN,
  IORING_OP_ASYNC_CANCEL,
  IORING_OP_POLL_ADD,
  IORING_OP_SEND,
  IORING_SETUP_SINGLE_ISSUER,
  IOSQE_IO_LINK,
  MSG_NOSIGNAL,
} from "./layout.ts";
import { fixedMemory } from "./libc.ts";
import { modifiers, Ring } from "./ring.ts";
import type { RuntimeLoop } from "./runtime_loop.ts";

const WATCH = IORING_OP_POLL_ADD | modifiers(IOSQE_IO_LINK);
const watching = 1;

export class RuntimeWaker {
  readonly #ring = new Ring({ requests: 8, outcomes: 16, flags: IORING_SETUP_SINGLE_ISSUER });
  readonly #byte = fixedMemory(4096);
  readonly #watched: number;
  readonly #runtime: RuntimeLoop;
  onWake: () => void = () => {};

  /** `watched` is the io_uring's descriptor. */
  constructor(watched: number, runtime: RuntimeLoop) {
    this.#watched = watched;
    this.#runtime = runtime;
    runtime.onWoken = () => {
      runtime.keepAlive(false);
      this.onWake();
    };
  }

  /** Wakes the runtime at the next result, once. */
  arm(): void {
    const ring = this.#ring;
    ring.dropOutcomes();
    ring.request(WATCH, this.#watched, 0, 0, EPOLLIN, watching, 0);
    const { wakeDescriptor } = this.#runtime;
    ring.request(IORING_OP_SEND, wakeDescriptor, this.#byte.address, 1, MSG_NOSIGNAL, 0, 0);
    ring.submit();
    this.#runtime.keepAlive(true);
  }

  /** Stops waking the runtime. */
  disarm(): void {
    this.#ring.request(IORING_OP_ASYNC_CANCEL, -1, watching, 0, 0, 0, 0);
    this.#ring.submit();
    this.#runtime.keepAlive(false);
  }
}
