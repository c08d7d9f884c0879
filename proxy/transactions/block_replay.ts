/**
 * Rolls back a `BlockOpening` and replays it before the client's next request, so that the block
 * acquires a connection again. That request is buffered meanwhile, so it is sent exactly once.
 */
import { latin1Text, queryMessage } from "../session/protocol/messages.ts";
import { concatenated } from "../session/protocol/partial_frame.ts";
import { FAILED, IDLE, IN_TRANSACTION } from "../session/protocol/pending_response.ts";
import type { BlockHost } from "./lazy_block.ts";
import { ResponseFilter } from "./response_filter.ts";

export type ReplayHost = Pick<BlockHost, "toSession" | "toClient" | "pauseClient" | "guard">;

export type ReplayPlan = {
  /** BEGIN and the local settings. */
  readonly requests: readonly Uint8Array[];
  readonly hasTakenSnapshot: boolean;
  beforeRollback(): void;
  /** Called before the buffered input is sent, whether or not the block has moved. */
  onEnd(): void;
};

/** Each step yields an internal request, and receives the transaction status after it. */
type Steps = Generator<Uint8Array, number, number>;

/** The client is paused beyond this. */
const INPUT_SIZE_MAX = 64 * 1024;
/** The offset of the first value in a DataRow. */
const FIRST_VALUE_AT = 11;

const showIsolation = queryMessage("SHOW transaction_isolation");
const rollback = queryMessage("ROLLBACK");

export class BlockReplay {
  readonly #host: ReplayHost;
  readonly #responses = new ResponseFilter((status) => this.#onReady(status));
  #running: { readonly plan: ReplayPlan; readonly steps: Steps; input: Uint8Array } | undefined;

  constructor(host: ReplayHost) {
    this.#host = host;
  }

  get isRunning(): boolean {
    return this.#running !== undefined;
  }

  /** The session must be idle in the block. */
  start(plan: ReplayPlan, request: Uint8Array): void {
    this.#running = { plan, steps: this.#steps(plan), input: new Uint8Array() };
    this.tryBuffer(request);
    this.#advance(IN_TRANSACTION);
  }

  /** Returns false if no replay is running. */
  tryBuffer(chunk: Uint8Array): boolean {
    const running = this.#running;
    if (running === undefined) return false;
    running.input = Buffer.concat([running.input, chunk]);
    if (running.input.length >= INPUT_SIZE_MAX) this.#host.pauseClient(true);
    return true;
  }

  /** Returns false for backpressure. */
  fromSession(chunk: Uint8Array): boolean {
    const bytes = this.#responses.read(chunk);
    return bytes.length === 0 || this.#host.toClient(bytes);
  }

  /** The session has ended. The error that ended it may have come during an internal request. */
  end(): void {
    if (this.#running === undefined) return;
    this.#running = undefined;
    const error = this.#responses.takeError();
    if (error !== undefined) this.#host.toClient(error);
  }

  *#steps({ requests, hasTakenSnapshot, beforeRollback }: ReplayPlan): Steps {
    const responses = this.#responses;
    if (hasTakenSnapshot) {
      const status = yield showIsolation;
      const row = responses.takeRow();
      const level = row && latin1Text(row, FIRST_VALUE_AT, row.length);
      if (status !== IN_TRANSACTION || level !== "read committed") return status;
    }
    beforeRollback();
    responses.isReverting = true;
    let status = yield rollback;
    responses.isReverting = false;
    if (status !== IDLE) return status;
    responses.takeError(); // the server may have been lost
    for (const request of requests) {
      status = yield request;
      if (status !== IN_TRANSACTION) break;
    }
    return status;
  }

  /** The session is still sending this response, so it cannot take the next request yet. */
  #onReady(status: number): void {
    queueMicrotask(() => this.#host.guard(() => this.#advance(status)));
  }

  #advance(status: number): void {
    const running = this.#running;
    if (running === undefined) return;
    const host = this.#host;
    const step = running.steps.next(status);
    if (!step.done) {
      this.#responses.mode = "hide";
      host.toSession(step.value);
      return;
    }
    // The client's statements must never run in autocommit.
    if (step.value === IDLE) throw new Error("could not begin the transaction");
    this.#running = undefined;
    running.plan.onEnd();
    if (step.value === FAILED) this.#responses.mode = "explain";
    const reverted = this.#responses.takeReverted();
    if (reverted.length > 0) host.toClient(concatenated(reverted));
    if (running.input.length >= INPUT_SIZE_MAX) host.pauseClient(false);
    host.toSession(running.input);
  }
}
