/** Turns the responses to Describe, Execute, Close and Sync into the response to a Query. */

import { BACKEND } from "../../core/wire/codes.ts";
import { HEADER_SIZE } from "../../core/wire/frame.ts";
import { concatenated } from "../session/protocol/partial_frame.ts";
import { endOfFrame, int32, isValidHeader } from "../session/protocol/server_frames.ts";

const noBytes: Uint8Array = new Uint8Array();

export class SimpleResponse {
  isComplete = false;
  /** A Query commits before its CommandComplete, and sends none if a deferred constraint fails. */
  #completion: Uint8Array | undefined;
  /** The beginning of a message that must be read whole. */
  #partial = noBytes;
  /** Remaining bytes of the message being forwarded. */
  #passing = 0;

  /** Adds the client's part of the chunk to `passed`. Rows are not copied. */
  read(chunk: Uint8Array, passed: Uint8Array[]): void {
    const bytes = this.#partial.length === 0 ? chunk : concatenated([this.#partial, chunk]);
    let from = 0;
    let at = this.#passing;
    while (!this.isComplete && at + HEADER_SIZE <= bytes.length) {
      const type = bytes[at] as number;
      const end = endOfFrame(bytes, at);
      if (isWithheld(type)) {
        if (end > bytes.length) break;
        passed.push(bytes.subarray(from, at));
        if (type === BACKEND.CommandComplete)
          this.#completion = new Uint8Array(bytes.subarray(at, end));
        from = end;
      } else if (this.#completion !== undefined && type !== BACKEND.NoticeResponse) {
        passed.push(bytes.subarray(from, at));
        if (type !== BACKEND.ErrorResponse) passed.push(this.#completion);
        this.#completion = undefined;
        from = at;
      }
      // The session reports an invalid message.
      this.isComplete =
        type === BACKEND.ReadyForQuery || !isValidHeader(type, int32(bytes, at + 1));
      at = end;
    }
    if (this.isComplete) at = bytes.length;
    passed.push(bytes.subarray(from, at));
    this.#passing = Math.max(0, at - bytes.length);
    this.#partial = at < bytes.length ? new Uint8Array(bytes.subarray(at)) : noBytes;
  }
}

const isWithheld = (type: number): boolean =>
  type === BACKEND.CommandComplete || type === BACKEND.NoData || type === BACKEND.CloseComplete;
