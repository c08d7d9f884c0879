/**
 * Sends other messages in place of a client's request, and gives the session the response to the
 * original. They start with checks that execute nothing. If one fails, the server skips the rest,
 * and the original is sent instead, so that the client gets the server's own result or error.
 */

import { BACKEND, FRONTEND } from "../../core/wire/codes.ts";
import { HEADER_SIZE } from "../../core/wire/frame.ts";
import { describeOf, flushMessage, syncMessage } from "../session/protocol/internal_messages.ts";
import { concatenated } from "../session/protocol/partial_frame.ts";
import { IDLE } from "../session/protocol/pending_response.ts";
import {
  endOfFrame,
  fieldOf,
  int32,
  isFatal,
  isValidHeader,
} from "../session/protocol/server_frames.ts";
import type { RequestStart } from "../session/statements/statement_sharing.ts";
import { rollBackSavepoint } from "./savepoint.ts";
import { SimpleResponse } from "./simple_response.ts";

/** What replaces the first messages of a request. */
export interface Substitution {
  readonly messages: Uint8Array;
  /** The size of the client's messages that they replace. */
  readonly replacedSize: number;
  /** The number of response messages that confirm the checks. */
  readonly responses: number;
  /** After this many, a failure can be undone. */
  readonly retryableAfter: number;
  /** Called for each ParameterDescription, RowDescription and NoData of the checks. */
  onDescription(position: number, frame: Uint8Array): void;
  /** Returns the response to the replaced messages. */
  onSuccess(): Uint8Array;
  /** Returns that response for a check that failed after `position` messages. */
  onFailure(position: number, error: Uint8Array, isRetried: boolean): Uint8Array;
}

/** The connection, and the session that writes to it. */
export interface GuardedTransport {
  transmit(bytes: Uint8Array): boolean;
  onDrain(): void;
}

type State =
  | "unsent"
  /** The response to the preceding BEGIN is pending. */
  | "beginning"
  | "checking"
  /** A check failed, and the server skips to the Sync. */
  | "failed"
  /** The failed check is being undone. */
  | "rolling_back"
  /** The BEGIN failed, and the server must skip messages as it would have after a Query. */
  | "skipping"
  | "resolved";

/**
 * Recovery conflicts, resource limits, timeouts and cancel requests must reach the client. A deadlock
 * need not: a prepared statement can lock its tables in another order than the original.
 */
const notRetried = /^(400|53|55|57)/;
/** Later client data is queued until the outcome is known. Backpressure applies beyond this size. */
const QUEUE_SIZE_MAX = 64 * 1024;
const failingMessage = describeOf("pgpool_skip");
const noBytes: Uint8Array = new Uint8Array();

export class GuardedRequest {
  readonly #substitution: Substitution;
  readonly #start: RequestStart;
  readonly #transport: GuardedTransport;
  #state: State = "unsent";
  /** The client's messages that were sent. A copy, since its buffer is reused. */
  #original = noBytes;
  #isSynced = false;
  #queued: Uint8Array[] | undefined;
  #queuedSize = 0;
  /** The number of responses to the checks so far. */
  #position = 0;
  /** The statements of the opening that have completed. */
  #openedCount = 0;
  /** The ROLLBACK that was sent with the request, and whether the response to it is still to come. */
  #rollback = noBytes;
  #awaitsRollback = false;
  /** The beginning of a message whose end has not arrived. */
  #partial = noBytes;
  /** Set once the checks of a Query have passed. */
  #simple: SimpleResponse | undefined;

  constructor(substitution: Substitution, start: RequestStart, transport: GuardedTransport) {
    this.#substitution = substitution;
    this.#start = start;
    this.#transport = transport;
  }

  /** Whether messages of the client may still have to be sent, or sent again. */
  get isUnconfirmed(): boolean {
    return this.#state !== "resolved";
  }

  /** If true, `send` and `read` need not be called. */
  get isFinished(): boolean {
    return this.#state === "resolved" && this.#simple?.isComplete !== false;
  }

  /** The messages that open the block, if it is rolled back right after the request. */
  get #opening(): Uint8Array | undefined {
    return typeof this.#start === "object" ? this.#start.rolledBack : undefined;
  }

  get #isQuery(): boolean {
    return this.#original[0] === FRONTEND.Query;
  }

  // ---------------------------------------------------------------- from the client

  /** Returns false for backpressure. */
  send(bytes: Uint8Array): boolean {
    if (this.#state === "resolved") return this.#transport.transmit(bytes);
    if (this.#state !== "unsent") return this.#enqueue(bytes);
    const { messages, replacedSize } = this.#substitution;
    const size = this.#endOfSkippable(bytes, replacedSize);
    this.#original = new Uint8Array(size === bytes.length ? bytes : bytes.subarray(0, size));
    this.#state = this.#start === "idle" || this.#start === "block" ? "checking" : "beginning";
    const pieces = [messages, bytes.subarray(replacedSize, size)];
    if (!this.#isSynced) pieces.push(flushMessage);
    // If a check fails, the opening is sent again, so the ROLLBACK need not wait.
    if (this.#opening !== undefined) this.#rollback = new Uint8Array(bytes.subarray(size));
    this.#awaitsRollback = this.#rollback.length > 0;
    const isWritable = this.#transport.transmit(concatenated([...pieces, this.#rollback]));
    const isAll = size + this.#rollback.length === bytes.length;
    return (isAll || this.#enqueue(bytes.subarray(size))) && isWritable;
  }

  /** The end of the complete messages that the server would skip after a failed check. */
  #endOfSkippable(bytes: Uint8Array, from: number): number {
    let at = from;
    this.#isSynced = bytes[0] === FRONTEND.Query;
    while (!this.#isSynced && at + HEADER_SIZE <= bytes.length) {
      const end = endOfFrame(bytes, at);
      if (end > bytes.length) break;
      this.#isSynced = bytes[at] === FRONTEND.Sync;
      at = end;
    }
    return at;
  }

  #enqueue(bytes: Uint8Array): boolean {
    this.#queued ??= [];
    this.#queued.push(new Uint8Array(bytes));
    this.#queuedSize += bytes.length;
    return this.#queuedSize <= QUEUE_SIZE_MAX;
  }

  /** The outcome is known, so later messages can follow. */
  #resolve(): void {
    this.#state = "resolved";
    if (this.#queued === undefined) return;
    const isWritable = this.#transport.transmit(concatenated(this.#queued));
    this.#queued = undefined;
    if (isWritable && this.#queuedSize > QUEUE_SIZE_MAX) this.#transport.onDrain();
  }

  // ---------------------------------------------------------------- from the server

  /** Returns the session's bytes as one buffer, so that it can match a success response. */
  read(chunk: Uint8Array): Uint8Array {
    const bytes = this.#partial.length === 0 ? chunk : concatenated([this.#partial, chunk]);
    const passed: Uint8Array[] = [];
    let at = 0;
    while (this.isUnconfirmed && at + HEADER_SIZE <= bytes.length) {
      const end = endOfFrame(bytes, at);
      // The session reports an invalid message.
      if (!isValidHeader(bytes[at] as number, int32(bytes, at + 1))) this.#state = "resolved";
      else if (end > bytes.length) break;
      else {
        if (this.#readMessage(bytes, at, end, passed)) passed.push(bytes.subarray(at, end));
        at = end;
      }
    }
    const rest = bytes.subarray(at);
    this.#partial = this.isUnconfirmed ? new Uint8Array(rest) : noBytes;
    if (this.#simple !== undefined) this.#simple.read(rest, passed);
    else if (!this.isUnconfirmed) passed.push(rest);
    return passed.length === 1 ? (passed[0] as Uint8Array) : concatenated(passed);
  }

  /** Returns whether to forward the message. Synthetic ones are added to `passed`. */
  #readMessage(bytes: Uint8Array, at: number, end: number, passed: Uint8Array[]): boolean {
    const type = bytes[at] as number;
    if (type === BACKEND.ParameterStatus || type === BACKEND.NotificationResponse) return true;
    if (type === BACKEND.NoticeResponse) return true;
    if (type === BACKEND.ErrorResponse) return this.#onError(bytes.subarray(at, end), passed);
    if (this.#state === "beginning") {
      const start = this.#start;
      const isLast =
        typeof start === "object"
          ? type === BACKEND.CommandComplete && ++this.#openedCount === start.statementCount
          : type === BACKEND.ReadyForQuery;
      if (isLast) this.#state = "checking";
      return true;
    }
    if (this.#state === "checking") {
      if (isDescription(type))
        this.#substitution.onDescription(this.#position, bytes.subarray(at, end));
      if (++this.#position < this.#substitution.responses) return false;
      passed.push(this.#substitution.onSuccess());
      if (this.#isQuery) this.#simple = new SimpleResponse();
      this.#resolve();
    } else if (type === BACKEND.ReadyForQuery) this.#onReady(bytes[end - 1] as number);
    return false;
  }

  #onError(error: Uint8Array, passed: Uint8Array[]): boolean {
    if (isFatal(error)) {
      this.#state = "resolved";
      return true;
    }
    if (this.#state === "beginning") {
      if (typeof this.#start === "object") this.#onBeginFailed(error);
      return true;
    }
    if (this.#state === "checking") this.#onCheckFailed(error, passed);
    else if (this.#state === "skipping") this.#resolve();
    return false;
  }

  /** The server skips the request, as the session expects, but a Query has no Sync to end that. */
  #onBeginFailed(error: Uint8Array): void {
    this.#substitution.onFailure(0, error, false);
    if (!this.#isQuery) this.#resolve();
    else {
      this.#state = "skipping";
      this.#transport.transmit(failingMessage);
    }
  }

  #onCheckFailed(error: Uint8Array, passed: Uint8Array[]): void {
    const substitution = this.#substitution;
    const isRetried =
      this.#position >= substitution.retryableAfter && !notRetried.test(fieldOf(error, "C") ?? "");
    const response = substitution.onFailure(this.#position, error, isRetried);
    if (isRetried) {
      this.#state = "failed";
      if (!this.#isSynced) this.#transport.transmit(syncMessage);
    } else {
      passed.push(response);
      this.#resolve();
    }
  }

  #onReady(status: number): void {
    if (this.#state === "skipping") return;
    const opening = this.#opening;
    if (this.#awaitsRollback) {
      this.#awaitsRollback = false;
      return;
    }
    // The original must not run in autocommit, even if a cancel request has hit the BEGIN.
    if (opening ? status === IDLE : this.#state === "failed" && status !== IDLE) {
      this.#state = "rolling_back";
      this.#transport.transmit(opening ? concatenated([opening, syncMessage]) : rollBackSavepoint);
      return;
    }
    this.#transport.transmit(concatenated([this.#original, this.#rollback]));
    this.#resolve();
  }
}

const isDescription = (type: number): boolean =>
  type === BACKEND.ParameterDescription ||
  type === BACKEND.RowDescription ||
  type === BACKEND.NoData;
