/**
 * Statements that set up a pooled connection, pipelined with the client's first request to save a
 * round trip. The session does not see their responses.
 *
 * The request runs only if they succeed: they form an extended-protocol transaction block without
 * Sync, so on error the server skips to the client's first Sync. Later messages are queued until
 * the result is known.
 */
import { BACKEND, FRONTEND } from "../../../core/wire/codes.ts";
import { HEADER_SIZE } from "../../../core/wire/frame.ts";
import {
  closeOf,
  flushMessage,
  parseOf,
  runMessagesOf,
  syncMessage,
} from "../../session/protocol/internal_messages.ts";
import { concatenated } from "../../session/protocol/partial_frame.ts";
import { type ByteSink, IDLE } from "../../session/protocol/pending_response.ts";
import { fieldOf, int32 } from "../../session/protocol/server_frames.ts";
import { GenerationalCache } from "../../util/generational_cache.ts";
import type { DeferredReports } from "./deferred_reports.ts";

/** Client data is buffered until the setup succeeds. Backpressure applies beyond this size. */
const BUFFER_SIZE_MAX = 64 * 1024;

const run = concatenated(runMessagesOf(""));
const beginMessages = concatenated([parseOf("", "BEGIN"), run]);
/**
 * A cancel request can raise an error after the COMMIT response, so only CloseComplete confirms
 * success.
 */
const commitMessages = concatenated([parseOf("", "COMMIT"), run, closeOf("")]);
const noBytes = new Uint8Array();

const CACHE_SIZE_MAX = 2000;
const CACHED_SQL_LENGTH_MAX = 500;
/** The same statements precede nearly every transaction when tenants share a pool. */
const messagesBySql = new GenerationalCache<Uint8Array>({ countMax: CACHE_SIZE_MAX });

function messagesOf(sql: string): Uint8Array {
  let messages = messagesBySql.get(sql);
  if (messages === undefined) {
    messages = concatenated([parseOf("", sql), run]);
    if (sql.length <= CACHED_SQL_LENGTH_MAX) messagesBySql.set(sql, messages);
  }
  return messages;
}

type State =
  | "unsent"
  | "sent"
  /** Succeeded. ParameterStatus messages follow before the next ReadyForQuery. */
  | "committed"
  | "done"
  /** Failed; the response to Sync is pending. */
  | "skipping"
  | "failed"
  | "failed_in_transaction";

export class PipelinedSetup {
  #state: State = "unsent";
  readonly #statements: readonly string[];
  /** Run after the other statements. A retry must repeat them. */
  readonly discards: readonly string[];
  readonly #server: Pick<ByteSink, "send">;
  readonly #reports: DeferredReports;
  /** Client data sent after the setup, and data not yet sent. */
  readonly #unconfirmed: Uint8Array[] = [];
  readonly #queued: Uint8Array[] = [];
  #capacity = BUFFER_SIZE_MAX;
  #isSynced = false;
  /** Internal requests in `#queued`, which a retry omits. */
  #internal: Uint8Array[] | undefined;
  /** How many internal requests follow the first Sync, so that the server runs them even after a failure. */
  #trailingCount = 0;
  /** Whether the queue was flushed without backpressure. */
  #isDrainPending = false;
  /** The beginning of a message that must be read whole. */
  #partial: Uint8Array = noBytes;
  /** Remaining bytes of the message being forwarded. */
  #passing = 0;

  constructor(
    statements: readonly string[],
    server: Pick<ByteSink, "send">,
    reports: DeferredReports,
    discards: readonly string[] = [],
  ) {
    this.#statements = [...statements, ...discards];
    this.discards = discards;
    this.#server = server;
    this.#reports = reports;
  }

  get state(): State {
    return this.#state;
  }

  /** After a failure: all client data, none of which was executed. */
  get skipped(): Uint8Array[] {
    const queued = this.#queued.filter((bytes) => !this.#internal?.includes(bytes));
    return [...this.#unconfirmed, ...queued];
  }

  /** Whether bytes of the client may still have to be sent, or sent again. */
  get isUnconfirmed(): boolean {
    return this.#state === "sent" || this.#state === "skipping";
  }

  /** Returns true once after the queue is flushed and the session may send more. */
  takeDrain(): boolean {
    const isDrainPending = this.#isDrainPending;
    this.#isDrainPending = false;
    return isDrainPending;
  }

  // ---------------------------------------------------------------- from the client

  /** Returns false for backpressure. */
  send(bytes: Uint8Array): boolean {
    if (this.#state === "committed") return this.#server.send(bytes);
    if (this.#isSynced || this.#queued.length > 0) return this.#enqueue(bytes);
    const pieces: Uint8Array[] = [];
    if (this.#state === "unsent") {
      if (bytes.length === HEADER_SIZE && bytes[0] === FRONTEND.Flush) return true;
      this.#state = "sent";
      pieces.push(beginMessages);
      for (const sql of this.#statements) pieces.push(messagesOf(sql));
      pieces.push(commitMessages);
    }
    const skippable = this.#takeSkippable(bytes);
    pieces.push(skippable);
    if (skippable.length === bytes.length) return this.#server.send(concatenated(pieces));
    if (!this.#isSynced) pieces.push(flushMessage);
    this.#server.send(concatenated(pieces));
    return this.#enqueue(bytes.subarray(skippable.length));
  }

  /** Sends an internal request that ends with Sync, and is harmless without the setup. Must follow `send`. */
  sendInternal(request: Uint8Array): void {
    if (this.#state === "committed") this.#server.send(request);
    else if (this.#queued.length > 0) {
      this.#internal = [...(this.#internal ?? []), request];
      this.#queued.push(request);
    } else {
      if (this.#isSynced) this.#trailingCount++;
      this.#isSynced = true;
      this.#server.send(request);
    }
  }

  /** Buffers and returns complete messages through the first Sync, up to the capacity. */
  #takeSkippable(bytes: Uint8Array): Uint8Array {
    const limit = Math.min(bytes.length, this.#capacity);
    let size = 0;
    while (!this.#isSynced && endOf(bytes, size) <= limit) {
      this.#isSynced = bytes[size] === FRONTEND.Sync;
      size = endOf(bytes, size);
    }
    const skippable = bytes.slice(0, size);
    this.#capacity -= size;
    if (size > 0) this.#unconfirmed.push(skippable);
    return skippable;
  }

  #enqueue(bytes: Uint8Array): boolean {
    this.#queued.push(bytes.slice());
    this.#capacity -= bytes.length;
    return this.#capacity >= 0;
  }

  // ---------------------------------------------------------------- from the server

  /** Returns the session's bytes as one buffer, so that it can match a success response. */
  read(chunk: Uint8Array): Uint8Array {
    const bytes = this.#partial.length === 0 ? chunk : concatenated([this.#partial, chunk]);
    const passed: Uint8Array[] = [];
    let from = 0;
    let at = this.#passing;
    while (at + HEADER_SIZE <= bytes.length && !this.isFinished) {
      const end = endOf(bytes, at);
      if (!this.#isForSession(bytes[at])) {
        if (end > bytes.length) break;
        if (from < at) passed.push(bytes.subarray(from, at));
        from = this.#readInternal(bytes, at, end, passed) ? at : end;
      }
      at = end;
    }
    if (this.isFinished) at = bytes.length;
    if (from < at) passed.push(bytes.subarray(from, at));
    this.#passing = Math.max(0, at - bytes.length);
    this.#partial = at < bytes.length ? bytes.slice(at) : noBytes;
    return passed.length > 1 ? concatenated(passed) : (passed[0] ?? noBytes);
  }

  /** If true, `send` and `read` must not be called. */
  get isFinished(): boolean {
    const state = this.#state;
    return state === "done" || state === "failed" || state === "failed_in_transaction";
  }

  #isForSession(type: number | undefined): boolean {
    if (type === BACKEND.ParameterStatus || type === BACKEND.ReadyForQuery) return false;
    return this.#state === "committed" || this.#state === "unsent";
  }

  /**
   * Returns whether to forward this message too. Messages that must precede it are added to
   * `passed`.
   */
  #readInternal(bytes: Uint8Array, at: number, end: number, passed: Uint8Array[]): boolean {
    switch (bytes[at]) {
      case BACKEND.CloseComplete:
        if (this.#state === "skipping") return false;
        this.#state = "committed";
        for (const queued of this.#queued.splice(0))
          this.#isDrainPending = this.#server.send(queued);
        return false;
      case BACKEND.ParameterStatus:
        this.#reports.record(bytes.subarray(at, end));
        return false;
      case BACKEND.ErrorResponse:
        if (fieldOf(bytes.subarray(at, end), "V") !== "ERROR") return true; // fatal error
        this.#state = "skipping";
        if (!this.#isSynced) this.#server.send(syncMessage);
        this.#isSynced = true;
        return false;
      case BACKEND.ReadyForQuery:
        if (this.#state !== "committed") {
          if (this.#trailingCount-- > 0) return false;
          this.#state = bytes[end - 1] === IDLE ? "failed" : "failed_in_transaction";
          return false;
        }
        this.#state = "done";
        passed.push(...this.#reports.takeUnexpected());
        return true;
      default:
        return false;
    }
  }
}

/**
 * Rewrites client data so that a server skipping to Sync drops exactly the first request. Undefined
 * if the first Query is incomplete, when PostgreSQL would ignore a cancel request.
 */
export function withFirstRequestEnded(pieces: readonly Uint8Array[]): Uint8Array[] | undefined {
  const bytes = concatenated(pieces);
  if (bytes[0] !== FRONTEND.Query && bytes[0] !== FRONTEND.FunctionCall) return [bytes];
  const end = endOf(bytes, 0);
  return end > bytes.length ? undefined : [concatenated([syncMessage, bytes.subarray(end)])];
}

/** The end offset of the message; Infinity if its header is incomplete. */
function endOf(bytes: Uint8Array, at: number): number {
  if (at + HEADER_SIZE > bytes.length) return Number.POSITIVE_INFINITY;
  return at + Math.max(HEADER_SIZE, 1 + int32(bytes, at + 1));
}
