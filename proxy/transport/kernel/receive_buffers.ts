/**
 * The buffers into which io_uring receives data. The kernel has a ring of them, and uses one for each
 * received piece of any connection. A buffer returns to the ring when nobody reads it any more and no data
 * are being sent from it.
 */
import { markAsLent } from "../lent_memory.ts";
import { BufferViews } from "./buffer_views.ts";
import { IORING_REGISTER_PBUF_RING, ioUringBuf, ioUringBufReg } from "./layout.ts";
import { errorOf, type FixedMemory, fixedMemory, highHalf, lowHalf } from "./libc.ts";
import type { Ring } from "./ring.ts";

/** Large enough for what PostgreSQL and libpq write at once (8 KB and 16 KB). */
export const RECEIVE_BUFFER_SIZE = 16 * 1024;
const COUNT = 512;
/**
 * At first the kernel has only a few buffers. It uses them in turn, so they stay in the processor's cache.
 */
const LENT_AT_FIRST = 64;
const WORDS = ioUringBuf.size / 4;

export class ReceiveBuffers {
  readonly memory: FixedMemory = fixedMemory(COUNT * RECEIVE_BUFFER_SIZE);
  readonly #ring: Int32Array;
  readonly #ringTail: Uint16Array;
  /** The number of users of each buffer, who read it or send from it. */
  readonly #uses = new Uint16Array(COUNT);
  readonly views = new BufferViews(this.memory.bytes.buffer, COUNT, RECEIVE_BUFFER_SIZE);
  /** The address of each buffer, as two numbers of 32 bits. */
  readonly #addresses = new Int32Array(2 * COUNT);
  /** Free buffers that are not in the ring yet. */
  readonly #spare: number[] = [];
  #tail = 0;
  /** The number of free buffers in the ring. */
  #free = 0;

  /** Throws where the kernel knows no rings of buffers (before 5.19). */
  constructor(ring: Ring) {
    markAsLent(this.memory.bytes);
    const memory = fixedMemory(COUNT * ioUringBuf.size);
    this.#ring = new Int32Array(memory.bytes.buffer);
    this.#ringTail = new Uint16Array(memory.bytes.buffer);
    const argument = new Int32Array(ioUringBufReg.size / 4);
    argument[ioUringBufReg.ringAddr / 4] = lowHalf(memory.address);
    argument[ioUringBufReg.ringAddr / 4 + 1] = highHalf(memory.address);
    argument[ioUringBufReg.ringEntries / 4] = COUNT;
    const error = ring.register(IORING_REGISTER_PBUF_RING, argument);
    if (error !== 0) throw errorOf(error, "io_uring_register of receive buffers");
    for (let buffer = COUNT - 1; buffer >= 0; buffer--) {
      const address = this.addressOf(buffer);
      this.#addresses[2 * buffer] = lowHalf(address);
      this.#addresses[2 * buffer + 1] = highHalf(address);
      this.#spare.push(buffer);
    }
    this.lendMore();
  }

  /** Adds buffers to the ring. Call this when the kernel had none left. */
  lendMore(): void {
    for (let count = 0; count < LENT_AT_FIRST; count++) {
      const buffer = this.#spare.pop();
      if (buffer === undefined) return;
      this.#giveBack(buffer);
    }
  }

  addressOf(buffer: number): number {
    return this.memory.address + buffer * RECEIVE_BUFFER_SIZE;
  }

  /** The kernel has filled this buffer. It returns to the ring after the last `release`. */
  take(buffer: number): void {
    this.#uses[buffer] = 1;
    this.#free--;
    if (this.#free < LENT_AT_FIRST / 4) this.lendMore();
  }

  keep(buffer: number): void {
    this.#uses[buffer] = (this.#uses[buffer] as number) + 1;
  }

  release(buffer: number): void {
    const uses = (this.#uses[buffer] as number) - 1;
    this.#uses[buffer] = uses;
    if (uses === 0) this.#giveBack(buffer);
  }

  get anyFree(): boolean {
    return this.#free > 0;
  }

  /** Whether there are so many free buffers that a slow peer may keep one. */
  get arePlenty(): boolean {
    return this.#free + this.#spare.length > COUNT / 2;
  }

  #giveBack(buffer: number): void {
    const at = (this.#tail & (COUNT - 1)) * WORDS;
    this.#ring[at] = this.#addresses[2 * buffer] as number;
    this.#ring[at + 1] = this.#addresses[2 * buffer + 1] as number;
    this.#ring[at + 2] = RECEIVE_BUFFER_SIZE;
    // The first entry's last half word is the tail, which `publish` writes.
    this.#ringTail[2 * at + ioUringBuf.bid / 2] = buffer;
    this.#tail = (this.#tail + 1) & 0xffff;
    this.#free++;
  }

  /** Lets the kernel use the buffers that have returned to the ring. */
  publish(): void {
    Atomics.store(this.#ringTail, ioUringBuf.tail / 2, this.#tail);
  }
}
