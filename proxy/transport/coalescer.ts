/**
 * Joins chunks that the peer is known to continue at once. The handler then gets a whole response
 * in one call and forwards it in one write. To the handler this looks like a short network delay.
 */
import { markAsBorrowed } from "./borrowed_memory.ts";
import { setPreciseTimeout } from "./precise_timer.ts";

const BUFFER_SIZE = 64 * 1024;
const DELAY_MAX_MS = 1;
const SPARE_BUFFERS_MAX = 16;

/** Shared by all connections, since each needs one only briefly. */
const spareBuffers: Uint8Array[] = [];

function newBuffer(): Uint8Array {
  const buffer = new Uint8Array(BUFFER_SIZE);
  markAsBorrowed(buffer);
  return buffer;
}

type Batch = { readonly buffer: Uint8Array; size: number; readonly cancelTimer: () => void };

export class Coalescer {
  readonly #expectsMore: (chunk: Uint8Array) => boolean;
  readonly #deliver: (chunk: Uint8Array) => void;
  #batch: Batch | undefined;

  /** `deliver` gets borrowed memory. */
  constructor(expectsMore: (chunk: Uint8Array) => boolean, deliver: (chunk: Uint8Array) => void) {
    this.#expectsMore = expectsMore;
    this.#deliver = deliver;
  }

  add(chunk: Uint8Array): void {
    const expectsMore = this.#expectsMore(chunk);
    const fits = (this.#batch?.size ?? 0) + chunk.length < BUFFER_SIZE;
    if (!fits || (this.#batch === undefined && !expectsMore)) {
      this.flush();
      this.#deliver(chunk);
      return;
    }
    this.#batch ??= {
      buffer: spareBuffers.pop() ?? newBuffer(),
      size: 0,
      cancelTimer: setPreciseTimeout(() => this.flush(), DELAY_MAX_MS),
    };
    this.#batch.buffer.set(chunk, this.#batch.size);
    this.#batch.size += chunk.length;
    if (!expectsMore) this.flush();
  }

  flush(): void {
    if (this.#batch === undefined) return;
    const { buffer, size, cancelTimer } = this.#batch;
    this.#batch = undefined;
    cancelTimer();
    this.#deliver(buffer.subarray(0, size));
    if (spareBuffers.length < SPARE_BUFFERS_MAX) spareBuffers.push(buffer);
  }
}
