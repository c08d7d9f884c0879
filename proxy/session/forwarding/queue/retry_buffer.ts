/**
 * Buffers the pending requests, to send them again if their server fails or they are evicted. The bytes
 * are copied because receive buffers are reused.
 */
import { noBytes } from "../../../protocol/partial_frame.ts";
import { endOfRequest } from "../../../protocol/request_boundaries.ts";

/** Longer requests are not retried. */
const SIZE_MAX = 1024 * 1024;
/** Limits the memory of an idle session. */
const RETAINED_SIZE_MAX = 16_384;
const SIZE_MIN = 512;

export class RetryBuffer {
  #bytes = noBytes;
  #size = 0;
  #isComplete = false;
  /** Where the buffered messages start in the current chunk. */
  #from = 0;

  /** Starts at offset `from` of the current chunk. Requires that the client awaits no response. */
  begin(isRetryable: boolean, from = 0): void {
    this.#size = 0;
    this.#from = from;
    this.#isComplete = isRetryable;
  }

  /** Called when no response is pending. */
  clear(): void {
    this.begin(false);
    if (this.#bytes.length > RETAINED_SIZE_MAX) this.#bytes = noBytes;
  }

  /** Called for a message that must not be retried. */
  invalidate(): void {
    this.#isComplete = false;
  }

  /** The messages at [at, to) were sent. Those for the primary are rarely retried, so only short ones are kept. */
  add(bytes: Uint8Array, at: number, to: number, isForPrimary: boolean): void {
    if (!this.#isComplete) return;
    const from = Math.max(at, this.#from);
    this.#from = 0;
    const size = this.#size + to - from;
    if (size > (isForPrimary ? RETAINED_SIZE_MAX : SIZE_MAX)) {
      this.#isComplete = false;
      return;
    }
    if (size > this.#bytes.length) this.#grow(size);
    const isAll = from === 0 && to === bytes.length;
    this.#bytes.set(isAll ? bytes : bytes.subarray(from, to), this.#size);
    this.#size = size;
  }

  #grow(size: number): void {
    const before = this.#bytes;
    let length = SIZE_MIN;
    while (length < size) length *= 2;
    this.#bytes = new Uint8Array(length);
    this.#bytes.set(before.subarray(0, this.#size));
  }

  /** The last `count` complete requests and any later messages. Undefined if not all are buffered. */
  last(count: number): Uint8Array | undefined {
    if (!this.#isComplete) return undefined;
    const bytes = this.#bytes.subarray(0, this.#size);
    const starts: number[] = [];
    for (let at = 0; at <= bytes.length; at = endOfRequest(bytes, at)) starts.push(at);
    const first = starts.at(-1 - count);
    return first !== undefined ? bytes.slice(first) : undefined;
  }
}
