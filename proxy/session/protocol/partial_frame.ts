import { copyOfChunk, countGarbage } from "../../transport/garbage.ts";

/** Buffers an incomplete message. */
export class PartialFrame {
  readonly #pieces: Uint8Array[];
  #bytes: number;
  readonly #needed: number;

  /** Copies the beginning of a message, which can be read when `needed` bytes have arrived. */
  constructor(bytes: Uint8Array, needed: number) {
    this.#pieces = [copyOfChunk(bytes)];
    this.#bytes = bytes.length;
    this.#needed = needed;
  }

  /** Returns the buffered and new bytes once there are enough. Each message is joined once. */
  join(chunk: Uint8Array): Uint8Array | undefined {
    this.#bytes += chunk.length;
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

/** Always copies, as the received bytes may be a small part of a large buffer. */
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
