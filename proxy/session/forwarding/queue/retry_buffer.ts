/**
 * Buffers the pending requests, to send them again if their server fails or they are evicted. The bytes
 * are copied because receive buffers are reused.
 */
import { FRONTEND } from "../../../../core/wire/codes.ts";
import { endOfFrame } from "../../protocol/server_frames.ts";

/** Longer requests are not retried. */
const SIZE_MAX = 1024 * 1024;
/** Limits the memory of an idle session. */
const RETAINED_SIZE_MAX = 16_384;
const SIZE_MIN = 512;
const empty = new Uint8Array(0);

export class RetryBuffer {
  #bytes = empty;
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
    if (this.#bytes.length > RETAINED_SIZE_MAX) this.#bytes = empty;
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
    const starts = [0];
    for (let at = 0; at < this.#size;) {
      const type = this.#bytes[at] as number;
      at = endOfFrame(this.#bytes, at);
      if (endsRequest(type)) starts.push(at);
    }
    const first = starts.at(-1 - count);
    return first !== undefined ? this.#bytes.slice(first, this.#size) : undefined;
  }
}

/** Query, Sync and FunctionCall are answered with ReadyForQuery. */
const endsRequest = (type: number): boolean =>
  type === FRONTEND.Query || type === FRONTEND.Sync || type === FRONTEND.FunctionCall;
