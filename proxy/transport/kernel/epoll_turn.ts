/**
 * Serves the sockets that epoll has found readable, up to 32 at a time: one batch reads them, then their owners
 * get the data, and a second batch writes what these have sent meanwhile.
 */
import { asError } from "../delivery.ts";
import { markAsLent } from "../lent_memory.ts";
import { BufferViews } from "./buffer_views.ts";
import { BATCH_MAX, CallBatch } from "./call_batch.ts";
import type { Processor } from "./layout.ts";
import { type FixedMemory, fixedMemory } from "./libc.ts";

export const EPOLL_BUFFER_SIZE = 64 * 1024;
/** The buffers begin at different places of their pages, so that they use different lines of the processor's cache. */
const BUFFER_DISTANCE = EPOLL_BUFFER_SIZE + 320;
/** The copies of data that wait for the batch lie behind the buffers. */
const COPIES_AT = BATCH_MAX * BUFFER_DISTANCE;
const COPIES_END = COPIES_AT + 64 * 1024;
/** More data for one socket are worth a system call of their own. */
const GATHERED_MAX = 8 * 1024;

/** A socket that is read and written in batches. */
export interface BatchedSocket {
  readonly descriptor: number;
  /** The data that wait for the batch: their place in the turn's memory, and their size, which is 0 without any. */
  gatheredAt: number;
  gatheredSize: number;
  /** Returns whether the socket still wants to be read. Then `received` follows. */
  beginReading(): boolean;
  /** `result` is the number of bytes in `buffer`, or a negated error. */
  received(result: number, buffer: number): void;
  /** `received` has thrown, so the socket's data are lost. */
  fail(error: Error): void;
  /** The kernel has not accepted these data; `error` is 0 when it has accepted others. This must not call the owner. */
  notSent(rest: Uint8Array, error: number): void;
}

export class EpollTurn {
  readonly memory: FixedMemory = fixedMemory(COPIES_END);
  readonly #views = new BufferViews(this.memory.bytes.buffer, BATCH_MAX, BUFFER_DISTANCE);
  readonly #reads: CallBatch;
  readonly #writes: CallBatch;
  /** The arrays keep their length, and these numbers tell how much of them is in use. */
  readonly #readers: (BatchedSocket | undefined)[] = new Array(BATCH_MAX).fill(undefined);
  #readerCount = 0;
  readonly #writers: (BatchedSocket | undefined)[] = new Array(BATCH_MAX).fill(undefined);
  #writerCount = 0;
  /** Whether the owners are getting their data, so that the batch of writes is still to come. */
  #isGathering = false;
  #copiesEnd = COPIES_AT;
  /** The view that an owner was given last, and its place in the memory. */
  #lent: Uint8Array | undefined;
  #lentAt = 0;

  constructor(processor: Processor) {
    markAsLent(this.memory.bytes);
    this.#reads = new CallBatch("read", processor);
    this.#writes = new CallBatch("write", processor);
  }

  /** The socket has data, or has ended. It is read by the next `serve` at the latest. */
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
      this.#reads.add(socket.descriptor, address + count * BUFFER_DISTANCE, EPOLL_BUFFER_SIZE);
      readers[count++] = socket;
    }
    this.#readerCount = 0;
    this.#reads.run();
    this.#isGathering = true;
    for (let buffer = 0; buffer < count; buffer++) {
      const socket = readers[buffer] as BatchedSocket;
      readers[buffer] = undefined;
      try {
        socket.received(this.#reads.results[buffer] as number, buffer);
      } catch (error) {
        socket.fail(asError(error)); // the data of the other sockets are only in these buffers
      }
    }
    this.#isGathering = false;
    this.write();
  }

  /** The data in a buffer, which are valid until the end of `serve`. */
  lend(buffer: number, length: number): Uint8Array {
    this.#lentAt = buffer * BUFFER_DISTANCE;
    this.#lent = this.#views.of(buffer, length);
    return this.#lent;
  }

  /** The place of received data in the memory; -1 for other data, and for short parts, which are quicker to copy. */
  placeOf(bytes: Uint8Array): number {
    if (bytes === this.#lent) return this.#lentAt;
    return bytes.length > 2048 && bytes.buffer === this.memory.bytes.buffer ? bytes.byteOffset : -1;
  }

  /** Adds data to those that the next batch writes to the socket. Returns false when they must be written alone. */
  gather(socket: BatchedSocket, bytes: Uint8Array): boolean {
    const before = socket.gatheredSize;
    const size = before + bytes.length;
    if (!this.#isGathering || size > GATHERED_MAX) return false;
    if (before === 0 && this.#writerCount === BATCH_MAX) this.write();
    const place = before === 0 ? this.placeOf(bytes) : -1;
    if (place >= 0) socket.gatheredAt = place;
    else if (!this.#copy(socket, bytes)) return false;
    if (before === 0) this.#writers[this.#writerCount++] = socket;
    socket.gatheredSize = size;
    return true;
  }

  /** Copies data behind the socket's earlier ones. Returns false when there is no room. */
  #copy(socket: BatchedSocket, bytes: Uint8Array): boolean {
    const { gatheredAt, gatheredSize } = socket;
    const memory = this.memory.bytes;
    const end = this.#copiesEnd;
    if (end + gatheredSize + bytes.length > COPIES_END) return false;
    if (gatheredAt + gatheredSize !== end) {
      if (gatheredSize > 0) memory.copyWithin(end, gatheredAt, gatheredAt + gatheredSize);
      socket.gatheredAt = end;
    }
    const at = socket.gatheredAt + gatheredSize;
    memory.set(bytes, at);
    this.#copiesEnd = at + bytes.length;
    return true;
  }

  /** Writes all gathered data. */
  write(): void {
    const writers = this.#writers;
    const count = this.#writerCount;
    const { address, bytes } = this.memory;
    for (let index = 0; index < count; index++) {
      const { descriptor, gatheredAt, gatheredSize } = writers[index] as BatchedSocket;
      this.#writes.add(descriptor, address + gatheredAt, gatheredSize);
    }
    this.#writes.run();
    for (let index = 0; index < count; index++) {
      const socket = writers[index] as BatchedSocket;
      const { gatheredAt, gatheredSize } = socket;
      const result = this.#writes.results[index] as number;
      const sent = Math.max(0, result);
      writers[index] = undefined;
      socket.gatheredSize = 0;
      if (sent === gatheredSize) continue;
      socket.notSent(bytes.subarray(gatheredAt + sent, gatheredAt + gatheredSize), sent - result);
    }
    this.#writerCount = 0;
    this.#copiesEnd = COPIES_AT;
  }
}
