import { copyOfChunk, countGarbage } from "../transport/garbage.ts";
import { BUFFERED_SIZE_MAX, LARGE_MESSAGE_SIZE } from "./messages.ts";

export const noBytes: Uint8Array = new Uint8Array(0);

/** Room for the short messages that usually follow, such as Execute and Sync. */
const TRAILING_SIZE = 1024;

/** Each holds one large message, and is never overwritten. */
const largeBuffers = new WeakSet<ArrayBufferLike>();

/** Buffers an incomplete message. */
export class PartialFrame {
  readonly #pieces: Uint8Array[];
  #bytes: number;
  readonly #needed: number;
  /** A large message is assembled in place, which halves its memory. It is then the only piece. */
  readonly #buffer: Uint8Array | undefined;

  /** Copies the beginning of a message, which can be read when `needed` bytes have arrived. */
  constructor(bytes: Uint8Array, needed: number) {
    if (needed > LARGE_MESSAGE_SIZE && needed <= BUFFERED_SIZE_MAX) {
      countGarbage(needed);
      this.#buffer = new Uint8Array(needed + TRAILING_SIZE);
      this.#buffer.set(bytes);
      largeBuffers.add(this.#buffer.buffer);
    }
    this.#pieces = [this.#buffer?.subarray(0, bytes.length) ?? copyOfChunk(bytes)];
    this.#bytes = bytes.length;
    this.#needed = needed;
  }

  /** Returns the buffered and new bytes once there are enough. Each message is joined once. */
  join(chunk: Uint8Array): Uint8Array | undefined {
    this.#bytes += chunk.length;
    if (this.#buffer !== undefined && this.#bytes <= this.#buffer.length) {
      this.#buffer.set(chunk, this.#bytes - chunk.length);
      this.#pieces[0] = this.#buffer.subarray(0, this.#bytes);
      return this.#bytes < this.#needed ? undefined : this.#pieces[0];
    }
    if (this.#bytes < this.#needed) {
      this.#pieces.push(copyOfChunk(chunk));
      return undefined;
    }
    this.#pieces.push(chunk);
    return this.bytes;
  }

  /** All bytes so far. */
  get bytes(): Uint8Array {
    return joined(this.#pieces, this.#bytes);
  }
}

/** The message at [at, end), safe to store. It is copied unless it has a buffer of its own. */
export function retainMessage(bytes: Uint8Array, at: number, end: number): Uint8Array {
  const hasOwnBuffer = end - at > LARGE_MESSAGE_SIZE && largeBuffers.has(bytes.buffer);
  return hasOwnBuffer ? bytes.subarray(at, end) : bytes.slice(at, end);
}

/**
 * Always copies, as the received bytes may be a small part of a large buffer. `Buffer.concat` would
 * not do: `retainMessage` needs a `slice` that copies, and a pooled Buffer retains its whole pool.
 */
export function joined(pieces: readonly Uint8Array[], size: number): Uint8Array {
  countGarbage(size);
  const whole = new Uint8Array(size);
  let at = 0;
  for (const piece of pieces) {
    whole.set(piece, at);
    at += piece.length;
  }
  return whole;
}

/** The same for pieces whose size is not known. */
export function concatenated(pieces: readonly Uint8Array[]): Uint8Array {
  let size = 0;
  for (const { length } of pieces) size += length;
  return joined(pieces, size);
}
