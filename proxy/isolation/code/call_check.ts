/**
 * Verifies that the functions which a transaction has called are those of the model. The query is
 * pipelined after the request that ends the transaction, and its response is hidden. That request's
 * ReadyForQuery is delayed until then, so the result is known before the connection is released.
 */
import { BACKEND, FRONTEND } from "../../../core/wire/codes.ts";
import { HEADER_SIZE } from "../../../core/wire/frame.ts";
import { encodeFrontend } from "../../../core/wire/frontend.ts";
import { encodeText } from "../../../core/wire/text.ts";
import { type FunctionChecksum, functionChecksumSql } from "../../catalog/function_checksums.ts";
import { closeOf, parseOf, runMessagesOf, syncMessage } from "../../protocol/internal_messages.ts";
import { latin1Text, readyWith } from "../../protocol/messages.ts";
import { concatenated, noBytes } from "../../protocol/partial_frame.ts";
import { IDLE, IN_TRANSACTION } from "../../protocol/pending_response.ts";
import { isSimpleRequest } from "../../protocol/request_boundaries.ts";
import { type FilterAction, ResponseFilter } from "../../protocol/response_filter.ts";
import { fieldOf, int32 } from "../../protocol/server_frames.ts";

/** Named, since the client may still use its unnamed statement. */
const STATEMENT = "pgpool_call_check";
const SET_STATEMENT = "pgpool_call_isolation";
/** A deferrable transaction would wait for a safe snapshot. SET TRANSACTION warns outside a block. */
const SET_ISOLATION = "SET transaction_isolation = 'read committed'";
const INSUFFICIENT_PRIVILEGE = "42501";
/** In a DataRow, after the column count and the length. */
const VALUE_OFFSET = HEADER_SIZE + 6;

const setMessages = concatenated(runMessagesOf(SET_STATEMENT));
/** The Parse of the query takes a snapshot, so it follows the SET. */
const prepareMessages = concatenated([
  ...[closeOf(SET_STATEMENT), parseOf(SET_STATEMENT, SET_ISOLATION), setMessages],
  ...[closeOf(STATEMENT), parseOf(STATEMENT, functionChecksumSql)],
]);
const messageCache = new WeakMap<FunctionChecksum, Uint8Array>();

function messagesOf(checksum: FunctionChecksum): Uint8Array {
  let messages = messageCache.get(checksum);
  if (messages === undefined) {
    messages = concatenated([
      encodeFrontend({
        kind: "Bind",
        portal: STATEMENT,
        statement: STATEMENT,
        parameterFormats: [],
        parameters: [encodeText(checksum.names)],
        resultFormats: [],
      }),
      encodeFrontend({ kind: "Execute", portal: STATEMENT, rowsMax: 0 }),
      syncMessage,
    ]);
    messageCache.set(checksum, messages);
  }
  return messages;
}

/** `unknown`: no check has succeeded since the client's last message. */
export type CheckResult = "unchanged" | "changed" | "unknown";

type PendingCheck = {
  /** The number of client requests that precede it. */
  readonly position: number;
  readonly expected: string;
  found: string | undefined;
};

/** One per connection. */
export class CallCheck extends ResponseFilter {
  /** If true, all traffic must pass through `onSend` and `read`. */
  isActive = false;
  isPrepared = false;
  /** Whether a role has lacked the privilege. Repeating the query would fill the server's log. */
  isDenied = false;
  #result: CheckResult = "unknown";
  /** False once the server may ignore a Query or Sync, so that responses cannot be counted. */
  #canCount = true;
  #sentCount = 0;
  #completedCount = 0;
  #isInSegment = false;
  #isLastSent = false;
  /** Remaining bytes of the message being sent. */
  #sending = 0;
  readonly #pending: PendingCheck[] = [];
  /** While a check's response is read: the transaction status after the client's request. */
  #clientStatus: number | undefined;
  #delayed = noBytes;

  get isFinished(): boolean {
    return !this.isActive;
  }

  get preparedCount(): number {
    return this.isPrepared ? 2 : 0;
  }

  /** If false, no check can be added until `start`. */
  get isCounting(): boolean {
    return this.isActive && this.#canCount;
  }

  /** Must be called between messages, while no ReadyForQuery is outstanding. */
  start(isInSegment: boolean): void {
    if (!this.isActive) this.resetFraming();
    this.isActive = this.#canCount = true;
    this.#isInSegment = isInSegment;
    this.#sentCount = this.#completedCount = this.#sending = 0;
  }

  /** Returns the result of the checks since `start`. */
  stop(): CheckResult {
    const result = this.#result;
    // A pending check may have been skipped together with its Parse.
    if (this.#pending.splice(0).length > 0) this.isPrepared = false;
    this.isActive = false;
    this.#result = "unknown";
    this.#clientStatus = undefined;
    this.#delayed = noBytes;
    return result;
  }

  /** The server ignores a Sync during COPY FROM STDIN. */
  onCopy(): void {
    this.#canCount = false;
  }

  // ---------------------------------------------------------------- from the client

  /** Returns whether the bytes end a request, so that a check can follow. */
  onSend(bytes: Uint8Array): boolean {
    let at = this.#sending;
    for (; at + HEADER_SIZE <= bytes.length && this.#canCount; at += 1 + int32(bytes, at + 1))
      this.#onMessage(bytes[at]);
    if (at < bytes.length) {
      this.#canCount = false;
      this.#expireResult();
    }
    this.#sending = Math.max(0, at - bytes.length);
    return this.#canCount && this.#sending === 0 && !this.#isInSegment && !this.#isLastSent;
  }

  #onMessage(type: number | undefined): void {
    if (type === FRONTEND.Flush) return;
    this.#expireResult();
    const isSimple = isSimpleRequest(type);
    // After an error in the segment, the server would skip it.
    if (isSimple && this.#isInSegment) this.#canCount = false;
    this.#isInSegment = !isSimple && type !== FRONTEND.Sync;
    if (!this.#isInSegment) this.#sentCount++;
  }

  #expireResult(): void {
    this.#isLastSent = false;
    if (this.#result === "unchanged") this.#result = "unknown";
  }

  /** Returns the messages of a check, which must be sent next. */
  add(checksum: FunctionChecksum): Uint8Array {
    const { isPrepared } = this;
    this.#pending.push({
      position: this.#sentCount,
      expected: checksum.expected,
      found: undefined,
    });
    this.isPrepared = this.#isLastSent = true;
    return concatenated([isPrepared ? setMessages : prepareMessages, messagesOf(checksum)]);
  }

  // ---------------------------------------------------------------- from the server

  override read(chunk: Uint8Array): Uint8Array {
    const checkCount = this.#pending.length;
    const output = super.read(chunk);
    const responses = this.#delayed.length === 0 ? output : concatenated([this.#delayed, output]);
    // The end of the client's response waits for its ReadyForQuery, which saves a write.
    const mustWait = this.#clientStatus !== undefined && this.#pending.length === checkCount;
    this.#delayed = mustWait ? responses.slice() : noBytes;
    return mustWait ? noBytes : responses;
  }

  protected intercepts(type: number): boolean {
    return type === BACKEND.ReadyForQuery || this.#clientStatus !== undefined;
  }

  protected onMessage(bytes: Uint8Array, at: number, end: number): FilterAction {
    const check = this.#pending[0];
    if (check !== undefined && this.#clientStatus !== undefined)
      return this.#onCheckResponse(check, bytes.subarray(at, end));
    if (++this.#completedCount !== check?.position) return "forward";
    this.#clientStatus = bytes[end - 1];
    return "hide";
  }

  /** The client's request is complete, although the connection ends. */
  protected override onFatal(error: Uint8Array): Uint8Array {
    const ready = readyWith(this.#clientStatus ?? IDLE);
    this.#clientStatus = undefined;
    return concatenated([ready, error]);
  }

  #onCheckResponse(check: PendingCheck, message: Uint8Array): FilterAction {
    switch (message[0]) {
      case BACKEND.DataRow:
        check.found = latin1Text(message, VALUE_OFFSET, message.length);
        return "hide";
      case BACKEND.ErrorResponse:
        this.isPrepared = false;
        this.isDenied ||= fieldOf(message, "C") === INSUFFICIENT_PRIVILEGE;
        // It has aborted the client's transaction.
        return this.#clientStatus === IN_TRANSACTION ? "forward" : "hide";
      case BACKEND.ReadyForQuery:
        this.#onCompleted(check);
        return "forward";
      case BACKEND.ParameterStatus:
      case BACKEND.NotificationResponse:
        return "forward";
      default:
        return "hide";
    }
  }

  #onCompleted({ found, expected }: PendingCheck): void {
    this.#clientStatus = undefined;
    this.#pending.shift();
    if (found === undefined || this.#result === "changed") return;
    if (found !== expected) this.#result = "changed";
    else if (this.#isLastSent && this.#pending.length === 0) this.#result = "unchanged";
  }
}
