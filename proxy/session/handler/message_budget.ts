/**
 * Limits the memory for large messages of clients in shared pools, which may have to wait for a
 * connection. A message that does not fit is read only once its client has one. It thus waits in
 * the pool's queue, never for the budget, so slow clients and other pools cannot block it.
 */
import { LARGE_MESSAGE_SIZE } from "../../protocol/messages.ts";

/** Per process. */
const BUDGET_BYTES = 8 * 2 ** 20;

export class MessageBudget {
  /** Messages up to this size are not counted. */
  readonly exemptSize: number;
  #freeBytes: number;

  constructor(bytes = BUDGET_BYTES, exemptSize = LARGE_MESSAGE_SIZE) {
    this.#freeBytes = bytes;
    this.exemptSize = exemptSize;
  }

  get freeBytes(): number {
    return this.#freeBytes;
  }

  reserve(size: number): Reservation {
    if (size > this.#freeBytes) return denied;
    this.#freeBytes -= size;
    return {
      isGranted: true,
      release: () => {
        this.#freeBytes += size;
      },
    };
  }
}

export interface Reservation {
  readonly isGranted: boolean;
  /** Must be called exactly once. */
  release(): void;
}

const denied: Reservation = { isGranted: false, release() {} };
