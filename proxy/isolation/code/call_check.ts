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
import {
  closeOf,
  parseOf,
  runMessagesOf,
  syncMessage,
} from "../../session/protocol/internal_messages.ts";
import { latin1Text, readyWith } from "../../session/protocol/messages.ts";
import { concatenated } from "../../session/protocol/partial_frame.ts";
import { IDLE, IN_TRANSACTION } from "../../session/protocol/pending_response.ts";
import { fieldOf, int32 } from "../../session/protocol/server_frames.ts";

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
const noBytes = new Uint8Array();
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
export class CallCheck {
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
  /** Remaining bytes of the message being sent, and of the one being forwarded. */
  #sending = 0;
  #passing = 0;
  readonly #pending: PendingCheck[] = [];
  /** While a check's response is read: the end of the client's response, and its transaction status. */
  #delayed: { readonly pieces: Uint8Array[]; readonly status: number } | undefined;
  /** The beginning of a message that must be read whole. */
  #partial: Uint8Array = noBytes;

  get preparedCount(): number {
    return this.isPrepared ? 2 : 0;
  }

  /** If false, no check can be added until `start`. */
  get isCounting(): boolean {
    return this.isActive && this.#canCount;
  }

  /** Must be called between messages, while no ReadyForQuery is outstanding. */
  start(isInSegment: boolean): void {
    if (!this.isActive) [this.#passing, this.#partial] = [0, noBytes];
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
    this.#delayed = undefined;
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
    const isSimple = type === FRONTEND.Query || type === FRONTEND.FunctionCall;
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

  /** Returns the session's bytes as one buffer, so that it can match a success response. */
  read(chunk: Uint8Array): Uint8Array {
    const bytes = this.#partial.length === 0 ? chunk : concatenated([this.#partial, chunk]);
    const passed: Uint8Array[] = [];
    let from = 0;
    let at = this.#passing;
    while (at + HEADER_SIZE <= bytes.length) {
      const end = at + Math.max(HEADER_SIZE, 1 + int32(bytes, at + 1));
      const isReady = bytes[at] === BACKEND.ReadyForQuery;
      if ((isReady || this.#delayed !== undefined) && end > bytes.length) break;
      if (this.#delayed !== undefined) {
        this.#readResponse(bytes.subarray(at, end), passed);
        from = end;
      } else if (isReady && ++this.#completedCount === this.#pending[0]?.position) {
        // The preceding messages are delayed too, which saves a write to the client.
        this.#delayed = { pieces: [bytes.slice(from, at)], status: bytes[end - 1] ?? IDLE };
        from = end;
      }
      at = end;
    }
    if (from < at) passed.push(bytes.subarray(from, at));
    this.#passing = Math.max(0, at - bytes.length);
    this.#partial = at < bytes.length ? bytes.slice(at) : noBytes;
    return passed.length > 1 ? concatenated(passed) : (passed[0] ?? noBytes);
  }

  /** Adds the client's messages to `passed` when the response ends. */
  #readResponse(message: Uint8Array, passed: Uint8Array[]): void {
    const [check, delayed] = [this.#pending[0], this.#delayed];
    if (check === undefined || delayed === undefined) return;
    switch (message[0]) {
      case BACKEND.DataRow:
        check.found = latin1Text(message, VALUE_OFFSET, message.length);
        return;
      case BACKEND.ParameterStatus:
      case BACKEND.NotificationResponse:
        delayed.pieces.push(message.slice());
        return;
      case BACKEND.ErrorResponse:
        this.isPrepared = false;
        this.isDenied ||= fieldOf(message, "C") === INSUFFICIENT_PRIVILEGE;
        if (fieldOf(message, "V") !== "ERROR") {
          // The client's request is complete, although the connection ends.
          passed.push(...delayed.pieces.splice(0), readyWith(delayed.status), message);
        } else if (delayed.status === IN_TRANSACTION) delayed.pieces.push(message.slice());
        return;
      case BACKEND.ReadyForQuery:
        passed.push(...delayed.pieces, message);
        this.#onCompleted(check);
        return;
    }
  }

  #onCompleted({ found, expected }: PendingCheck): void {
    this.#delayed = undefined;
    this.#pending.shift();
    if (found === undefined || this.#result === "changed") return;
    if (found !== expected) this.#result = "changed";
    else if (this.#isLastSent && this.#pending.length === 0) this.#result = "unchanged";
  }
}
