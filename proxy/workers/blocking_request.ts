/**
 * A synchronous request to the main process, as for SHOW pool_processes. Blocks the worker for a
 * few milliseconds.
 */
import { receiveNow, sendNow } from "../transport/kernel/waiting.ts";
import { Pieces, packed } from "./calls.ts";
import type { AllReports, Question } from "./duties.ts";

/** Must exceed the main process's timeout for the other workers. */
const LIMIT_MS = 2000;

export class BlockingRequest {
  readonly #descriptor: number;
  readonly #pieces = new Pieces();
  #isAwaited = false;
  /** The unsent part of the pending request. */
  #unsent: Uint8Array = new Uint8Array();

  constructor(descriptor: number) {
    this.#descriptor = descriptor;
  }

  /**
   * Undefined on timeout. Until the late response arrives, further requests fail immediately
   * instead of blocking clients again.
   */
  ask(question: Question): AllReports | undefined {
    if (this.#isAwaited && this.#answerBy(0) === undefined) return undefined;
    this.#isAwaited = true;
    this.#unsent = packed(question);
    return this.#answerBy(performance.now() + LIMIT_MS);
  }

  #answerBy(untilMs: number): AllReports | undefined {
    this.#unsent = sendNow(this.#descriptor, this.#unsent, untilMs);
    if (this.#unsent.length > 0) return undefined;
    for (;;) {
      const chunk = receiveNow(this.#descriptor, untilMs);
      if (chunk === undefined) return undefined;
      const [answer] = [...this.#pieces.add(chunk)] as AllReports[];
      if (answer === undefined) continue;
      this.#isAwaited = false;
      return answer;
    }
  }
}
