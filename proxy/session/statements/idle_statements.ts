/**
 * Limits the large unnamed statements that idle clients retain. The protocol allows another Bind
 * at any time, but drivers send a new Parse, so the text is almost always garbage.
 */
import { LARGE_MESSAGE_SIZE } from "../protocol/messages.ts";

/** Per process. */
const RETAINED_BYTES_MAX = 8 * 2 ** 20;

/** Counts the statements during one pass over all clients. */
export class IdleStatements {
  #bytes = 0;

  /** Returns false if a Parse message of this size must be discarded. */
  tryRetain(size: number): boolean {
    if (size <= LARGE_MESSAGE_SIZE) return true;
    if (this.#bytes + size > RETAINED_BYTES_MAX) return false;
    this.#bytes += size;
    return true;
  }
}
