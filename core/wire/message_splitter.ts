/**
 * Splits a byte stream into length-prefixed messages. A message within one chunk is returned as a
 * view; one spanning chunks is buffered. Each byte is copied only a few times, and allocation stays
 * within about twice the bytes received.
 */

const EMPTY = new Uint8Array(0);
/** The largest buffer that is allocated for an announced size before the bytes have arrived. */
const PREALLOCATE_MAX = 8192;

/**
 * Returns the size, including the header, of the message whose header begins at `at`. It throws to refuse
 * the message. It is called again with each chunk until the message is complete, and may have a stricter
 * limit then.
 */
export type SizeOf = (bytes: Uint8Array, at: number) => number;

export class MessageSplitter {
  readonly #headerSize: number;
  readonly #sizeOf: SizeOf;
  /** Chunks that were not read yet. */
  readonly #queue: Uint8Array[] = [];
  #chunk: Uint8Array = EMPTY;
  #at = 0;
  /**
   * The beginning of a message that is spread over several chunks. It comes before the bytes in `#chunk`.
   */
  #partial: Uint8Array = EMPTY;
  #partialLength = 0;

  constructor(headerSize: number, sizeOf: SizeOf) {
    this.#headerSize = headerSize;
    this.#sizeOf = sizeOf;
  }

  push(chunk: Uint8Array): void {
    if (this.#at < this.#chunk.length || this.#queue.length > 0) {
      this.#queue.push(chunk);
      return;
    }
    this.#chunk = chunk;
    this.#at = 0;
  }

  /** The next complete message, or undefined if more bytes are needed. */
  next(): Uint8Array | undefined {
    for (;;) {
      const available = this.#chunk.length - this.#at;
      if (available === 0) {
        const next = this.#queue.shift();
        if (next === undefined) {
          this.#release();
          return undefined;
        }
        this.#chunk = next;
        this.#at = 0;
        continue;
      }
      const message = this.#partialLength === 0 ? this.#takeComplete(available) : undefined;
      if (message !== undefined) return message;
      const gathered = this.#gather();
      if (gathered !== undefined) return gathered;
    }
  }

  /** The first byte not taken yet. */
  peek(): number | undefined {
    return this.#partialLength > 0 ? this.#partial[0] : this.#chunk[this.#at];
  }

  /** Bytes pushed and not taken yet. */
  get buffered(): number {
    let size = this.#partialLength + this.#chunk.length - this.#at;
    for (const chunk of this.#queue) size += chunk.length;
    return size;
  }

  /** How many bytes are missing in the incomplete message, as far as known; 0 when there is none. */
  get missing(): number {
    if (this.#partialLength === 0) return 0;
    const isKnown = this.#partialLength >= this.#headerSize;
    const size = isKnown ? this.#sizeOf(this.#partial, 0) : this.#headerSize;
    return size - this.#partialLength;
  }

  /** At most `PREALLOCATE_MAX`, or twice the received part of the message. */
  get allocated(): number {
    return this.#partial.length;
  }

  /** Removes and returns all remaining bytes. */
  rest(): Uint8Array {
    const { buffered } = this;
    if (buffered === 0) return EMPTY;
    const rest = new Uint8Array(buffered);
    rest.set(this.#partial.subarray(0, this.#partialLength));
    let length = this.#partialLength;
    for (const chunk of [this.#chunk.subarray(this.#at), ...this.#queue.splice(0)]) {
      rest.set(chunk, length);
      length += chunk.length;
    }
    this.#release();
    this.#partial = EMPTY;
    this.#partialLength = 0;
    return rest;
  }

  /** The next message, if the chunk contains all of it. */
  #takeComplete(available: number): Uint8Array | undefined {
    if (available < this.#headerSize) return undefined;
    const size = this.#sizeOf(this.#chunk, this.#at);
    if (available < size) return undefined;
    const from = this.#at;
    this.#at = from + size;
    return this.#chunk.subarray(from, from + size);
  }

  /** Adds bytes of the chunk to the incomplete message: first its header, then the rest. */
  #gather(): Uint8Array | undefined {
    this.#gatherUpTo(this.#headerSize, this.#headerSize);
    if (this.#partialLength < this.#headerSize) return undefined;
    const size = this.#sizeOf(this.#partial, 0);
    this.#gatherUpTo(size, size);
    if (this.#partialLength < size) return undefined;
    const whole = this.#partial;
    const message = whole.length === size ? whole : whole.subarray(0, size);
    // The buffer is not used again, because the caller may still be sending it.
    this.#partial = EMPTY;
    this.#partialLength = 0;
    return message;
  }

  #gatherUpTo(length: number, size: number): void {
    const taken = Math.min(length - this.#partialLength, this.#chunk.length - this.#at);
    if (taken <= 0) return;
    this.#reserve(this.#partialLength + taken, size);
    this.#partial.set(this.#chunk.subarray(this.#at, this.#at + taken), this.#partialLength);
    this.#partialLength += taken;
    this.#at += taken;
  }

  #reserve(length: number, size: number): void {
    if (length <= this.#partial.length) return;
    const doubled = Math.max(length, this.#partial.length * 2, PREALLOCATE_MAX);
    const grown = new Uint8Array(Math.min(size, doubled));
    grown.set(this.#partial.subarray(0, this.#partialLength));
    this.#partial = grown;
  }

  /** Releases the memory of the last chunk while the connection is idle. */
  #release(): void {
    this.#chunk = EMPTY;
    this.#at = 0;
  }
}
