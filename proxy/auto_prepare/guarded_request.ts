/**
 * Replaces the start of a client's request with a prefix of checks that execute nothing, and gives
 * the session the response to the original. If a check fails, the original is sent instead, so that
 * the client gets the server's own result or error.
 */

import { BACKEND, FRONTEND } from "../../core/wire/codes.ts";
import { describeOf, syncMessage } from "../protocol/internal_messages.ts";
import { concatenated } from "../protocol/partial_frame.ts";
import { IDLE } from "../protocol/pending_response.ts";
import { type Prefix, PrefixedRequest } from "../protocol/prefixed_request.ts";
import { endOfRequest } from "../protocol/request_boundaries.ts";
import type { FilterAction } from "../protocol/response_filter.ts";
import { fieldOf, isAsynchronous } from "../protocol/server_frames.ts";
import type { RequestStart } from "../session/statements/statement_sharing.ts";
import { rollBackSavepoint } from "./savepoint.ts";
import { SimpleResponse } from "./simple_response.ts";

/** What replaces the first messages of a request. */
export interface Substitution extends Prefix {
  /** After this many responses, a failure can be undone. */
  readonly retryableAfter: number;
  /** Called for each ParameterDescription, RowDescription and NoData of the checks. */
  onDescription(position: number, frame: Uint8Array): void;
  /** Returns the response to the replaced messages. */
  onSuccess(): Uint8Array;
  /** Returns that response for a check that failed after `position` messages. */
  onFailure(position: number, error: Uint8Array, isRetried: boolean): Uint8Array;
}

/** The connection, below the guard. */
export interface GuardedTransport {
  transmit(bytes: Uint8Array): boolean;
}

type Phase =
  /** The response to the preceding BEGIN is pending. */
  | "beginning"
  /** The BEGIN failed, and the server must skip messages as it would have after a Query. */
  | "skipping"
  | "checking"
  /** A failed check is being undone. */
  | "rolling_back";

/**
 * Recovery conflicts, resource limits, timeouts and cancel requests must reach the client. A deadlock
 * need not: a prepared statement can lock its tables in another order than the original.
 */
const notRetried = /^(400|53|55|57)/;
const failingMessage = describeOf("pgpool_skip");

export class GuardedRequest extends PrefixedRequest {
  readonly #substitution: Substitution;
  readonly #start: RequestStart;
  readonly #transport: GuardedTransport;
  #phase: Phase;
  #isQuery = false;
  /** How many of the statements that open the block have completed. */
  #completedCount = 0;
  /** Set once the checks of a Query have passed. */
  #simple: SimpleResponse | undefined;

  constructor(substitution: Substitution, start: RequestStart, transport: GuardedTransport) {
    super(substitution);
    this.#substitution = substitution;
    this.#start = start;
    this.#transport = transport;
    this.#phase = start === "idle" || start === "block" ? "checking" : "beginning";
  }

  override get isFinished(): boolean {
    return this.#simple?.isFinished ?? super.isFinished;
  }

  /** The messages that open the block, if it is rolled back right after the request. */
  get #replay(): Uint8Array | undefined {
    return typeof this.#start === "object" ? this.#start.rolledBack : undefined;
  }

  // ---------------------------------------------------------------- from the client

  override send(bytes: Uint8Array): boolean {
    if (this.state !== "unsent") return super.send(bytes);
    this.#isQuery = bytes[0] === FRONTEND.Query;
    // The messages of later writes wait for the checks.
    this.window = bytes.length;
    const end = this.#replay === undefined ? bytes.length : endOfRequest(bytes, 0);
    if (end >= bytes.length) return super.send(bytes);
    // If a check fails, the block is opened again, so the ROLLBACK need not wait.
    return super.send(bytes.subarray(0, end), new Uint8Array(bytes.subarray(end)));
  }

  protected transmit(bytes: Uint8Array): boolean {
    return this.#transport.transmit(bytes);
  }

  // ---------------------------------------------------------------- from the server

  protected override intercepts(type: number): boolean {
    return this.#simple?.intercepts(type) ?? super.intercepts(type);
  }

  protected override onMessage(bytes: Uint8Array, at: number, end: number): FilterAction {
    if (this.#simple !== undefined) return this.#simple.onMessage(bytes, at, end);
    const type = bytes[at] as number;
    if (this.#phase === "beginning") {
      this.#onBeginResponse(bytes, at, end);
      return "forward";
    }
    if (this.#phase === "skipping") {
      if (type === BACKEND.ErrorResponse) this.resolve();
      return isAsynchronous(type) ? "forward" : "hide";
    }
    if (isDescription(type) && this.state === "sent")
      this.#substitution.onDescription(this.position, bytes.subarray(at, end));
    return super.onMessage(bytes, at, end);
  }

  #onBeginResponse(bytes: Uint8Array, at: number, end: number): void {
    const start = this.#start;
    const type = bytes[at];
    if (typeof start !== "object") {
      if (type === BACKEND.ReadyForQuery) this.#phase = "checking";
    } else if (type === BACKEND.ErrorResponse) this.#onBeginFailed(bytes.subarray(at, end));
    else if (type === BACKEND.CommandComplete && ++this.#completedCount === start.statementCount)
      this.#phase = "checking";
  }

  /** The server skips the request, as the session expects, but a Query has no Sync to end that. */
  #onBeginFailed(error: Uint8Array): void {
    this.#substitution.onFailure(0, error, false);
    if (!this.#isQuery) this.resolve();
    else {
      this.#phase = "skipping";
      this.transmit(failingMessage);
    }
  }

  protected onSuccess(): FilterAction {
    if (this.#isQuery) this.#simple = new SimpleResponse();
    return this.#substitution.onSuccess();
  }

  protected onError(error: Uint8Array): Uint8Array | undefined {
    const { position } = this;
    const isRetried =
      position >= this.#substitution.retryableAfter && !notRetried.test(fieldOf(error, "C") ?? "");
    const response = this.#substitution.onFailure(position, error, isRetried);
    return isRetried ? undefined : response;
  }

  protected onSkipped(status: number): void {
    const repair = this.#repairFor(status);
    if (repair === undefined) this.resend();
    else {
      this.#phase = "rolling_back";
      this.transmit(repair);
    }
  }

  /** The request that restores the transaction as it was before the checks, if one is needed. */
  #repairFor(status: number): Uint8Array | undefined {
    const replay = this.#replay;
    // The original must not run in autocommit, even if a cancel request has hit the BEGIN.
    if (replay) return status === IDLE ? concatenated([replay, syncMessage]) : undefined;
    return status !== IDLE && this.#phase === "checking" ? rollBackSavepoint : undefined;
  }
}

const isDescription = (type: number): boolean =>
  type === BACKEND.ParameterDescription ||
  type === BACKEND.RowDescription ||
  type === BACKEND.NoData;
