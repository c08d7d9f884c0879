/** Turns the responses to Describe, Execute, Close and Sync into the response to a Query. */

import { BACKEND } from "../../core/wire/codes.ts";
import { concatenated } from "../protocol/partial_frame.ts";
import type { FilterAction } from "../protocol/response_filter.ts";

/** The methods are those of a `ResponseFilter`. */
export class SimpleResponse {
  isFinished = false;
  /** A Query commits before its CommandComplete, and sends none if a deferred constraint fails. */
  #completion: Uint8Array | undefined;

  intercepts(type: number): boolean {
    return isWithheld(type) || type === BACKEND.ReadyForQuery || this.#completion !== undefined;
  }

  onMessage(bytes: Uint8Array, at: number, end: number): FilterAction {
    const type = bytes[at] as number;
    if (type === BACKEND.CommandComplete)
      this.#completion = new Uint8Array(bytes.subarray(at, end));
    if (isWithheld(type)) return "hide";
    this.isFinished = type === BACKEND.ReadyForQuery;
    const completion = this.#completion;
    if (completion === undefined || type === BACKEND.NoticeResponse) return "forward";
    this.#completion = undefined;
    if (type === BACKEND.ErrorResponse) return "forward";
    return concatenated([completion, bytes.subarray(at, end)]);
  }
}

const isWithheld = (type: number): boolean =>
  type === BACKEND.CommandComplete || type === BACKEND.NoData || type === BACKEND.CloseComplete;
