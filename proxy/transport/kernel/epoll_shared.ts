/** State shared by all sockets on an epoll descriptor: the watchers and the I/O batch. */
import { EPOLL_BUFFER_SIZE, EpollBatch } from "./epoll_batch.ts";
import {
  type CpuArch,
  EPOLL_CTL_ADD,
  EPOLL_CTL_DEL,
  EPOLL_CTL_MOD,
  epollEvent,
  SOCK_CLOEXEC,
} from "./layout.ts";
import { addressOf, errno, errorOf, fixedMemory, type Libc, libc } from "./libc.ts";

const EVENTS_MAX = 1024;

/** Notified when its descriptor is readable, writable or in error. */
export interface Watcher {
  ready(events: number): void;
}

export class EpollShared {
  readonly libc: Libc = libc();
  readonly #descriptor: number;
  /** By descriptor. */
  readonly #watchers: (Watcher | undefined)[] = [];
  watched = 0;
  onWork: () => void = () => {};

  readonly batch: EpollBatch;
  /** Staging buffer for unbatched writes. */
  readonly sendBuffer = fixedMemory(EPOLL_BUFFER_SIZE);

  readonly #eventWords: number;
  readonly #dataWord: number;
  readonly #events: Int32Array;
  readonly #eventsAt: ReturnType<typeof addressOf>;
  readonly #change: Int32Array;
  readonly #changeAt: ReturnType<typeof addressOf>;

  constructor(cpuArch: CpuArch) {
    const layout = epollEvent[cpuArch];
    this.batch = new EpollBatch(cpuArch);
    this.#eventWords = layout.size / 4;
    this.#dataWord = layout.data / 4;
    this.#events = new Int32Array(EVENTS_MAX * this.#eventWords);
    this.#eventsAt = addressOf(this.#events);
    this.#change = new Int32Array(this.#eventWords);
    this.#changeAt = addressOf(this.#change);
    this.#descriptor = this.libc.epoll_create1(SOCK_CLOEXEC);
    if (this.#descriptor < 0) throw errorOf(errno(), "epoll_create1");
  }

  watch(descriptor: number, events: number, watcher: Watcher): void {
    this.#watchers[descriptor] = watcher;
    this.watched++;
    this.#control(EPOLL_CTL_ADD, descriptor, events);
    this.onWork();
  }

  change(descriptor: number, events: number): void {
    this.#control(EPOLL_CTL_MOD, descriptor, events);
  }

  /** Must be called before the descriptor is closed or passed on. */
  unwatch(descriptor: number): void {
    if (this.#watchers[descriptor] === undefined) return;
    this.#watchers[descriptor] = undefined;
    this.watched--;
    this.#control(EPOLL_CTL_DEL, descriptor, 0);
  }

  #control(operation: number, descriptor: number, events: number): void {
    this.#change[0] = events;
    this.#change[this.#dataWord] = descriptor;
    this.libc.epoll_ctl(this.#descriptor, operation, descriptor, this.#changeAt);
  }

  /** Waits for events and calls their watchers. Returns the number of events. */
  wait(timeoutMs: number): number {
    const count = this.libc.epoll_wait(this.#descriptor, this.#eventsAt, EVENTS_MAX, timeoutMs);
    for (let index = 0; index < count; index++) {
      const at = index * this.#eventWords;
      const descriptor = this.#events[at + this.#dataWord] as number;
      this.#watchers[descriptor]?.ready(this.#events[at] as number);
    }
    this.batch.serve();
    return Math.max(0, count);
  }
}
