/**
 * A synchronous request to the main process, as for SHOW pool_processes. Blocks the worker for a
 * few milliseconds.
 */
import { receiveBlocking, sendBlocking } from "../transport/kernel/blocking_io.ts";
import type { AllReports, ReportRequest } from "./rpc_api.ts";
import { encodeMessage, MessageDecoder } from "./rpc_channel.ts";

/** Must exceed the main process's timeout for the other workers. */
const TIMEOUT_MS = 2000;

export class BlockingRequest {
  readonly #descriptor: number;
  readonly #decoder = new MessageDecoder();
  #isPending = false;
  /** The unsent part of the pending request. */
  #unsent: Uint8Array = new Uint8Array();

  constructor(descriptor: number) {
    this.#descriptor = descriptor;
  }

  /**
   * Undefined on timeout. Until the late response arrives, further requests fail immediately
   * instead of blocking clients again.
   */
  send(request: ReportRequest): AllReports | undefined {
    if (this.#isPending && this.#waitForResponse(0) === undefined) return undefined;
    this.#isPending = true;
    this.#unsent = encodeMessage(request);
    return this.#waitForResponse(performance.now() + TIMEOUT_MS);
  }

  #waitForResponse(deadlineMs: number): AllReports | undefined {
    this.#unsent = sendBlocking(this.#descriptor, this.#unsent, deadlineMs);
    if (this.#unsent.length > 0) return undefined;
    for (;;) {
      const chunk = receiveBlocking(this.#descriptor, deadlineMs);
      if (chunk === undefined) return undefined;
      const [response] = [...this.#decoder.add(chunk)] as AllReports[];
      if (response === undefined) continue;
      this.#isPending = false;
      return response;
    }
  }
}
