/** Removes or replaces messages in a server's output before the session reads it. */
import { withItem } from "../../core/base/shared_empty.ts";
import { BACKEND } from "../../core/wire/codes.ts";
import { HEADER_SIZE } from "../../core/wire/frame.ts";
import { concatenated, noBytes, PartialFrame } from "./partial_frame.ts";
import { endOfFrame, int32, isFatal, isValidHeader } from "./server_frames.ts";

/** What the session receives for a message: the message, nothing, or these bytes. */
export type FilterAction = "forward" | "hide" | Uint8Array;

export abstract class ResponseFilter {
  /** The beginning of a header, or of an intercepted message. */
  #partial: PartialFrame | undefined;
  /** Remaining bytes of the message being forwarded. */
  #bodyLeft = 0;

  /** If true, all further output is forwarded, so `read` need not be called. */
  abstract get isFinished(): boolean;

  /** Whether `onMessage` gets the next message. If not, it is streamed without a copy. */
  protected abstract intercepts(type: number): boolean;

  /** The complete message is at [at, end). The bytes are valid only during the call. */
  protected abstract onMessage(bytes: Uint8Array, at: number, end: number): FilterAction;

  /** Replaces `onMessage` for an error that ends the connection, which must not be hidden. */
  protected onFatal(_error: Uint8Array): Exclude<FilterAction, "hide"> {
    return "forward";
  }

  /** The next chunk begins with a message. */
  protected resetFraming(): void {
    this.#partial = undefined;
    this.#bodyLeft = 0;
  }

  /** Returns the session's bytes as one buffer, so that it can match a success response. */
  read(chunk: Uint8Array): Uint8Array {
    const bytes = this.#partial === undefined ? chunk : this.#partial.join(chunk);
    if (bytes === undefined) return noBytes;
    let pieces: Uint8Array[] | undefined;
    // The bytes at [from, at) are forwarded.
    let from = 0;
    let at = this.#bodyLeft;
    let needed = HEADER_SIZE;
    while (at + HEADER_SIZE <= bytes.length) {
      const type = bytes[at] as number;
      // The session reports an invalid message.
      if (this.isFinished || !isValidHeader(type, int32(bytes, at + 1))) {
        at = Number.POSITIVE_INFINITY;
        break;
      }
      const end = endOfFrame(bytes, at);
      const isIntercepted = this.intercepts(type);
      if (isIntercepted && end > bytes.length) {
        needed = end - at;
        break;
      }
      const action = isIntercepted ? this.#actionFor(bytes, at, end) : "forward";
      if (action !== "forward") {
        if (from < at) pieces = withItem(pieces, bytes.subarray(from, at));
        if (action !== "hide" && action.length > 0) pieces = withItem(pieces, action);
        from = end;
      }
      at = end;
    }
    const to = this.isFinished ? bytes.length : Math.min(at, bytes.length);
    this.#bodyLeft = Math.max(0, at - bytes.length);
    this.#partial = to < bytes.length ? new PartialFrame(bytes.subarray(to), needed) : undefined;
    if (to - from === bytes.length) return bytes;
    if (from < to) pieces = withItem(pieces, bytes.subarray(from, to));
    if (pieces === undefined) return noBytes;
    return pieces.length === 1 ? (pieces[0] as Uint8Array) : concatenated(pieces);
  }

  #actionFor(bytes: Uint8Array, at: number, end: number): FilterAction {
    const error = bytes[at] === BACKEND.ErrorResponse ? bytes.subarray(at, end) : undefined;
    return error && isFatal(error) ? this.onFatal(error) : this.onMessage(bytes, at, end);
  }
}
