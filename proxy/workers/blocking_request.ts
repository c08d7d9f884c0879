/**
 * A request to the main process that a session needs at once, as for SHOW pool_processes. The worker blocks
 * until the answer comes, which takes some milliseconds.
 */
import { receiveNow, sendNow } from "../transport/kernel/waiting.ts";
import { Pieces, packed } from "./calls.ts";
import type { AllReports, Question } from "./duties.ts";

/** The time limit in milliseconds. The main process waits less than this for the other workers. */
const LIMIT_MS = 2000;

export class BlockingRequest {
  readonly #descriptor: number;
  readonly #pieces = new Pieces();
  /** Whether the last request has no answer yet. */
  #isAwaited = false;
  /** What is left to send of that request. */
  #unsent: Uint8Array = new Uint8Array();

  constructor(descriptor: number) {
    this.#descriptor = descriptor;
  }

  /**
   * Undefined when there is no answer in time. Until that has come after all, further requests fail at once,
   * or each of them would stop the worker's clients again.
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
