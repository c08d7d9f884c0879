/**
 * FIFO of data that the kernel has not yet accepted. Borrowed chunks are copied and small ones are
 * coalesced.
 */

import { isBorrowed } from "./borrowed_memory.ts";
import { copyOfChunk, countGarbage } from "./garbage.ts";

/** Smaller chunks are coalesced, since a system call costs more than the copy. */
const smallBytes = 16 * 1024;
const joinedBytesMax = 64 * 1024;
/** The array is compacted after this many consumed entries. */
const CONSUMED_MAX = 1024;

/** Replaces a sent chunk so that it can be freed before compaction. */
const CONSUMED = new Uint8Array(0);

export class SendQueue {
  #chunks: Uint8Array[] = [];
  #head = 0;
  #bytes = 0;

  get bytes(): number {
    return this.#bytes;
  }

  push(chunk: Uint8Array): void {
    this.#chunks.push(isBorrowed(chunk) ? copyOfChunk(chunk) : chunk);
    this.#bytes += chunk.length;
  }

  /** The next data to write, or undefined when the queue is empty. Several small chunks are joined. */
  next(): Uint8Array | undefined {
    const head = this.#chunks[this.#head];
    if (head === undefined || head.length >= smallBytes) return head;
    return this.#joinFrom(head);
  }

  /** The kernel has accepted this many bytes of `next`. */
  consume(bytes: number): void {
    this.#bytes -= bytes;
    const head = this.#chunks[this.#head];
    if (head !== undefined && bytes < head.length) {
      this.#chunks[this.#head] = head.subarray(bytes);
      return;
    }
    this.#chunks[this.#head] = CONSUMED;
    this.#head += 1;
    if (this.#head === this.#chunks.length) {
      this.#chunks = [];
      this.#head = 0;
    } else if (this.#head >= CONSUMED_MAX) {
      this.#chunks = this.#chunks.slice(this.#head);
      this.#head = 0;
    }
  }

  clear(): void {
    this.#chunks = [];
    this.#head = 0;
    this.#bytes = 0;
  }

  #joinFrom(head: Uint8Array): Uint8Array {
    let end = this.#head + 1;
    let size = head.length;
    for (let next = this.#chunks[end]; next !== undefined; next = this.#chunks[++end]) {
      if (size + next.length > joinedBytesMax) break;
      size += next.length;
    }
    if (end === this.#head + 1) return head;
    countGarbage(size);
    const joined = Buffer.concat(this.#chunks.slice(this.#head, end), size);
    this.#head = end - 1;
    this.#chunks[this.#head] = joined;
    return joined;
  }
}
