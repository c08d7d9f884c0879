/**
 * The statements that make a shared connection fit for its next client, sent in one write with that client's request.
 * The client waits for no round trip, and its session sees none of their answers.
 *
 * Nothing of the client runs unless they have succeeded. They form a transaction block in the extended protocol without
 * a Sync, so after an error the server skips all up to the client's first Sync. Messages behind that Sync wait for the answers.
 */
import { BACKEND, FRONTEND } from "../../core/wire/codes.ts";
import { HEADER_SIZE } from "../../core/wire/frame.ts";
import { type ByteSink, IDLE } from "../session/protocol/due_response.ts";
import {
  closeOf,
  flushMessage,
  parseOf,
  runMessagesOf,
  syncMessage,
} from "../session/protocol/own_messages.ts";
import { concatenated } from "../session/protocol/partial_frame.ts";
import { fieldOf, int32 } from "../session/protocol/server_frames.ts";
import type { LateReports } from "./late_reports.ts";

/** pgpool keeps the client's bytes until the statements have succeeded. Beyond this size it stops reading the client. */
const KEPT_SIZE_MAX = 64 * 1024;

const run = concatenated(runMessagesOf(""));
const opening = concatenated([parseOf("", "BEGIN"), run]);
/** A cancel request may cause an error behind the answer to the COMMIT. So only the CloseComplete shows the success. */
const closing = concatenated([parseOf("", "COMMIT"), run, closeOf("")]);
const nothing = new Uint8Array();

type State =
  | "unsent"
  | "sent"
  /** They have succeeded. The server reports the new parameters in front of its next ReadyForQuery. */
  | "committed"
  | "done"
  /** One has failed, and the server has not answered the Sync yet. */
  | "skipping"
  | "failed"
  | "failed in a block";

export class LeadingStatements {
  #state: State = "unsent";
  readonly #statements: readonly string[];
  readonly #server: Pick<ByteSink, "send">;
  readonly #reports: LateReports;
  /** The client's bytes that were sent behind the statements, and those that wait. */
  readonly #unconfirmed: Uint8Array[] = [];
  readonly #held: Uint8Array[] = [];
  #room = KEPT_SIZE_MAX;
  #isSynced = false;
  /** Whether the held bytes were sent, and the connection has room for more. */
  #owesDrain = false;
  /** The beginning of a message that must be read whole. */
  #partial: Uint8Array = nothing;
  /** The number of bytes that are still to come of a message for the session. */
  #passing = 0;

  constructor(statements: readonly string[], server: Pick<ByteSink, "send">, reports: LateReports) {
    this.#statements = statements;
    this.#server = server;
    this.#reports = reports;
  }

  get state(): State {
    return this.#state;
  }

  /** After a failure: all bytes of the client, of which the server has run nothing. */
  get skipped(): Uint8Array[] {
    return [...this.#unconfirmed, ...this.#held];
  }

  /** Whether bytes of the client may still have to be sent, or sent again. */
  get isUnconfirmed(): boolean {
    return this.#state === "sent" || this.#state === "skipping";
  }

  /** Returns true once when the bytes that had to wait are sent, and the session may send more. */
  takeDrain(): boolean {
    const owesDrain = this.#owesDrain;
    this.#owesDrain = false;
    return owesDrain;
  }

  // ---------------------------------------------------------------- what the client says

  /** Returns false when the session should send nothing more for now. */
  send(bytes: Uint8Array): boolean {
    if (this.#state === "committed") return this.#server.send(bytes);
    if (this.#isSynced || this.#held.length > 0) return this.#hold(bytes);
    const pieces: Uint8Array[] = [];
    if (this.#state === "unsent") {
      if (bytes.length === HEADER_SIZE && bytes[0] === FRONTEND.Flush) return true;
      this.#state = "sent";
      pieces.push(opening);
      for (const sql of this.#statements) pieces.push(parseOf("", sql), run);
      pieces.push(closing);
    }
    const skippable = this.#takeSkippable(bytes);
    pieces.push(skippable);
    if (skippable.length === bytes.length) return this.#server.send(concatenated(pieces));
    if (!this.#isSynced) pieces.push(flushMessage);
    this.#server.send(concatenated(pieces));
    return this.#hold(bytes.subarray(skippable.length));
  }

  /** Keeps and returns the whole messages up to the first Sync, as far as there is room for them. */
  #takeSkippable(bytes: Uint8Array): Uint8Array {
    const limit = Math.min(bytes.length, this.#room);
    let size = 0;
    while (!this.#isSynced && endOf(bytes, size) <= limit) {
      this.#isSynced = bytes[size] === FRONTEND.Sync;
      size = endOf(bytes, size);
    }
    const skippable = bytes.slice(0, size);
    this.#room -= size;
    if (size > 0) this.#unconfirmed.push(skippable);
    return skippable;
  }

  #hold(bytes: Uint8Array): boolean {
    this.#held.push(bytes.slice());
    this.#room -= bytes.length;
    return this.#room >= 0;
  }

  // ---------------------------------------------------------------- what the server says

  /** Returns the bytes for the session. They are in one piece, so that it recognizes a usual answer. */
  read(chunk: Uint8Array): Uint8Array {
    const bytes = this.#partial.length === 0 ? chunk : concatenated([this.#partial, chunk]);
    const passed: Uint8Array[] = [];
    let from = 0;
    let at = this.#passing;
    while (at + HEADER_SIZE <= bytes.length && !this.isOver) {
      const end = endOf(bytes, at);
      if (!this.#isForSession(bytes[at])) {
        if (end > bytes.length) break;
        if (from < at) passed.push(bytes.subarray(from, at));
        from = this.#readOwn(bytes, at, end, passed) ? at : end;
      }
      at = end;
    }
    if (this.isOver) at = bytes.length;
    if (from < at) passed.push(bytes.subarray(from, at));
    this.#passing = Math.max(0, at - bytes.length);
    this.#partial = at < bytes.length ? bytes.slice(at) : nothing;
    return passed.length > 1 ? concatenated(passed) : (passed[0] ?? nothing);
  }

  /** Whether neither `send` nor `read` may be called any more. */
  get isOver(): boolean {
    const state = this.#state;
    return state === "done" || state === "failed" || state === "failed in a block";
  }

  #isForSession(type: number | undefined): boolean {
    if (type === BACKEND.ParameterStatus || type === BACKEND.ReadyForQuery) return false;
    return this.#state === "committed" || this.#state === "unsent";
  }

  /** Returns whether the session gets this message too. Those that it must get first are added to `passed`. */
  #readOwn(bytes: Uint8Array, at: number, end: number, passed: Uint8Array[]): boolean {
    switch (bytes[at]) {
      case BACKEND.CloseComplete:
        this.#state = "committed";
        for (const held of this.#held.splice(0)) this.#owesDrain = this.#server.send(held);
        return false;
      case BACKEND.ParameterStatus:
        this.#reports.note(bytes.subarray(at, end));
        return false;
      case BACKEND.ErrorResponse:
        if (fieldOf(bytes.subarray(at, end), "V") !== "ERROR") return true; // the connection ends
        this.#state = "skipping";
        if (!this.#isSynced) this.#server.send(syncMessage);
        this.#isSynced = true;
        return false;
      case BACKEND.ReadyForQuery:
        if (this.#state !== "committed") {
          this.#state = bytes[end - 1] === IDLE ? "failed" : "failed in a block";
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
 * The client's bytes for a server that skips until a Sync, so that it leaves out their first request and no more.
 * Undefined when only a part of a first Query has come, during which PostgreSQL ignores a cancel request.
 */
export function withFirstRequestEnded(pieces: readonly Uint8Array[]): Uint8Array[] | undefined {
  const bytes = concatenated(pieces);
  if (bytes[0] !== FRONTEND.Query && bytes[0] !== FRONTEND.FunctionCall) return [bytes];
  const end = endOf(bytes, 0);
  return end > bytes.length ? undefined : [concatenated([syncMessage, bytes.subarray(end)])];
}

/** Where the message at this position ends; infinite when its length has not come yet. */
function endOf(bytes: Uint8Array, at: number): number {
  if (at + HEADER_SIZE > bytes.length) return Number.POSITIVE_INFINITY;
  return at + Math.max(HEADER_SIZE, 1 + int32(bytes, at + 1));
}
