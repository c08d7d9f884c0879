/** Observes the messages of a byte stream without delaying or validating it. */
import { int32At } from "./bytes.ts";

const HEADER_SIZE = 5;

/** `owner` is passed through so that all connections can share one listener. */
export interface TapListener<Owner> {
  /** How many bytes of the body `onMessage` needs. */
  prefixSize(type: number, size: number): number;
  /** The prefix of the body is at [from, to), and valid only during the call. */
  onMessage(owner: Owner, type: number, bytes: Uint8Array, from: number, to: number): void;
}

export class MessageTap<Owner> {
  readonly #listener: TapListener<Owner>;
  /** The remaining bytes of a message that was already reported. */
  #skipped = 0;
  /** An incomplete header or prefix, and the number of bytes that it lacks. */
  #parts: Uint8Array[] | undefined;
  #missing = 0;

  constructor(listener: TapListener<Owner>) {
    this.#listener = listener;
  }

  push(owner: Owner, chunk: Uint8Array): void {
    const bytes = this.#parts === undefined ? chunk : this.#join(this.#parts, chunk);
    if (bytes === undefined) return;
    let at = this.#skipped;
    while (at < bytes.length) {
      const type = bytes[at] as number;
      const from = at + HEADER_SIZE;
      const size = from > bytes.length ? 0 : Math.max(0, int32At(bytes, at + 1) - 4);
      const to = from + Math.min(size, this.#listener.prefixSize(type, size));
      if (to > bytes.length) {
        this.#parts = [new Uint8Array(bytes.subarray(at))];
        this.#missing = to - bytes.length;
        break;
      }
      this.#listener.onMessage(owner, type, bytes, from, to);
      at = from + size;
    }
    this.#skipped = Math.max(0, at - bytes.length);
  }

  #join(parts: Uint8Array[], chunk: Uint8Array): Uint8Array | undefined {
    this.#missing -= chunk.length;
    if (this.#missing > 0) {
      parts.push(new Uint8Array(chunk));
      return undefined;
    }
    this.#parts = undefined;
    return Buffer.concat([...parts, chunk]);
  }
}
