/** Whether the client's message waits for internal messages, so that a cancel request must fail it. */

export class InternalWait {
  #state: "none" | "running" | "cancelled" = "none";

  /** False once a cancel request has arrived. */
  get isRunning(): boolean {
    return this.#state === "running";
  }

  begin(): void {
    if (this.#state === "none") this.#state = "running";
  }

  /** Like `begin`, and forgets a cancel request that has no message left to fail. */
  restart(): void {
    this.#state = "running";
  }

  /** Returns whether a message was waiting. `awaitsRetry`: it waits for the rollback before a retry. */
  cancel(awaitsRetry: boolean): boolean {
    if (this.#state === "running" || awaitsRetry) this.#state = "cancelled";
    return this.#state === "cancelled";
  }

  /** Returns whether a cancel request has missed the internal messages. */
  end(): boolean {
    const isCancelled = this.#state === "cancelled";
    this.#state = "none";
    return isCancelled;
  }
}
