/**
 * Serves up to 32 readable sockets at a time: one batch reads them, their handlers run, and a
 * second batch writes the handlers' output.
 */

import { markAsBorrowed } from "../borrowed_memory.ts";
import { asError } from "../delivery.ts";
import { BufferViews } from "./buffer_views.ts";
import { BATCH_MAX, CallBatch } from "./call_batch.ts";
import type { CpuArch } from "./layout.ts";
import { type FixedMemory, fixedMemory } from "./libc.ts";

export const EPOLL_BUFFER_SIZE = 64 * 1024;
/** Staggers the buffers' page offsets to avoid CPU cache conflicts. */
const BUFFER_STRIDE = EPOLL_BUFFER_SIZE + 320;
/** The staging area for batched writes follows the receive buffers. */
const COPIES_AT = BATCH_MAX * BUFFER_STRIDE;
const COPIES_END = COPIES_AT + 64 * 1024;
/** Larger writes to one socket are worth a separate system call. */
const BATCHED_BYTES_MAX = 8 * 1024;

/** A socket that is read and written in batches. */
export interface BatchedSocket {
  readonly descriptor: number;
  /** Offset and size of the pending write in the batch memory. The size is 0 if there is none. */
  batchOffset: number;
  batchSize: number;
  /** Returns whether the socket should still be read. If so, `onRead` follows. */
  beginReading(): boolean;
  /** `result` is the byte count in `buffer`, or a negated errno. */
  onRead(result: number, buffer: number): void;
  /** `onRead` threw, so the socket's data is lost. */
  fail(error: Error): void;
  /**
   * Queues data that the kernel did not accept. `error` is 0 for a short write. Must not call the
   * owner.
   */
  queueUnsent(rest: Uint8Array, error: number): void;
}

export class EpollBatch {
  readonly memory: FixedMemory = fixedMemory(COPIES_END);
  readonly #views = new BufferViews(this.memory.bytes.buffer, BATCH_MAX, BUFFER_STRIDE);
  readonly #reads: CallBatch;
  readonly #writes: CallBatch;
  /** Fixed-length arrays with separate counts. */
  readonly #readers: (BatchedSocket | undefined)[] = new Array(BATCH_MAX).fill(undefined);
  #readerCount = 0;
  readonly #writers: (BatchedSocket | undefined)[] = new Array(BATCH_MAX).fill(undefined);
  #writerCount = 0;
  /** True while handlers run, before the write batch is flushed. */
  #isBatching = false;
  #copiesEnd = COPIES_AT;
  /** The last view passed to a handler, and its offset in `memory`. */
  #lastView: Uint8Array | undefined;
  #lastViewOffset = 0;

  constructor(cpuArch: CpuArch) {
    markAsBorrowed(this.memory.bytes);
    this.#reads = new CallBatch("read", cpuArch);
    this.#writes = new CallBatch("write", cpuArch);
  }

  /** Queues a readable socket. It is read no later than the next `serve`. */
  read(socket: BatchedSocket): void {
    this.#readers[this.#readerCount++] = socket;
    if (this.#readerCount === BATCH_MAX) this.serve();
  }

  serve(): void {
    const readers = this.#readers;
    const { address } = this.memory;
    let count = 0;
    for (let index = 0; index < this.#readerCount; index++) {
      const socket = readers[index] as BatchedSocket;
      readers[index] = undefined;
      if (!socket.beginReading()) continue;
      this.#reads.add(socket.descriptor, address + count * BUFFER_STRIDE, EPOLL_BUFFER_SIZE);
      readers[count++] = socket;
    }
    this.#readerCount = 0;
    this.#reads.run();
    this.#isBatching = true;
    for (let buffer = 0; buffer < count; buffer++) {
      const socket = readers[buffer] as BatchedSocket;
      readers[buffer] = undefined;
      try {
        socket.onRead(this.#reads.results[buffer] as number, buffer);
      } catch (error) {
        socket.fail(asError(error)); // continue, or the other sockets' data would be lost
      }
    }
    this.#isBatching = false;
    this.write();
  }

  /** A view of a receive buffer, valid until `serve` returns. */
  view(buffer: number, length: number): Uint8Array {
    this.#lastViewOffset = buffer * BUFFER_STRIDE;
    this.#lastView = this.#views.of(buffer, length);
    return this.#lastView;
  }

  /**
   * The offset of received data in `memory`; -1 for other data and for short slices, which are
   * cheaper to copy.
   */
  offsetOf(bytes: Uint8Array): number {
    if (bytes === this.#lastView) return this.#lastViewOffset;
    return bytes.length > 2048 && bytes.buffer === this.memory.bytes.buffer ? bytes.byteOffset : -1;
  }

  /** Adds data to the socket's batched write. Returns false if it must be written separately. */
  addToBatch(socket: BatchedSocket, bytes: Uint8Array): boolean {
    const before = socket.batchSize;
    const size = before + bytes.length;
    if (!this.#isBatching || size > BATCHED_BYTES_MAX) return false;
    if (before === 0 && this.#writerCount === BATCH_MAX) this.write();
    const offset = before === 0 ? this.offsetOf(bytes) : -1;
    if (offset >= 0) socket.batchOffset = offset;
    else if (!this.#copy(socket, bytes)) return false;
    if (before === 0) this.#writers[this.#writerCount++] = socket;
    socket.batchSize = size;
    return true;
  }

  /** Appends to the socket's staged data. Returns false if there is no room. */
  #copy(socket: BatchedSocket, bytes: Uint8Array): boolean {
    const { batchOffset, batchSize } = socket;
    const memory = this.memory.bytes;
    const end = this.#copiesEnd;
    if (end + batchSize + bytes.length > COPIES_END) return false;
    if (batchOffset + batchSize !== end) {
      if (batchSize > 0) memory.copyWithin(end, batchOffset, batchOffset + batchSize);
      socket.batchOffset = end;
    }
    const at = socket.batchOffset + batchSize;
    memory.set(bytes, at);
    this.#copiesEnd = at + bytes.length;
    return true;
  }

  /** Flushes the write batch. */
  write(): void {
    const writers = this.#writers;
    const count = this.#writerCount;
    const { address, bytes } = this.memory;
    for (let index = 0; index < count; index++) {
      const { descriptor, batchOffset, batchSize } = writers[index] as BatchedSocket;
      this.#writes.add(descriptor, address + batchOffset, batchSize);
    }
    this.#writes.run();
    for (let index = 0; index < count; index++) {
      const socket = writers[index] as BatchedSocket;
      const { batchOffset, batchSize } = socket;
      const result = this.#writes.results[index] as number;
      const sent = Math.max(0, result);
      writers[index] = undefined;
      socket.batchSize = 0;
      if (sent === batchSize) continue;
      socket.queueUnsent(
        bytes.subarray(batchOffset + sent, batchOffset + batchSize),
        sent - result,
      );
    }
    this.#writerCount = 0;
    this.#copiesEnd = COPIES_AT;
  }
}
