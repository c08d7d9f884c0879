/**
 * Sends pgpool's own messages, the prefix, in one write with a client's request, and hides their
 * responses. No Sync separates the two, so if the prefix fails, the server skips the request, which
 * can then be sent again. Messages that the server would not skip wait for the outcome.
 */
import { withItem } from "../../core/base/shared_empty.ts";
import { BACKEND, FRONTEND } from "../../core/wire/codes.ts";
import { HEADER_SIZE } from "../../core/wire/frame.ts";
import { flushMessage, syncMessage } from "./internal_messages.ts";
import { concatenated } from "./partial_frame.ts";
import { endOfClientMessage, isSimpleRequest } from "./request_boundaries.ts";
import { type FilterAction, ResponseFilter } from "./response_filter.ts";
import { isAsynchronous } from "./server_frames.ts";

export interface Prefix {
  /** Extended-protocol messages. They contain a Sync only at the end, and only if they replace a Query. */
  readonly messages: readonly Uint8Array[];
  /** The number of response messages that confirm it, apart from rows and asynchronous messages. */
  readonly responses: number;
  /** The size of the client's first messages, if the prefix replaces them. */
  readonly replacedSize: number;
}

/** `failed`: the server skips the request. `resolved`: the request will not be sent again. */
type State = "unsent" | "sent" | "failed" | "resolved";

const WINDOW_SIZE = 64 * 1024;
/** Backpressure applies beyond this size. */
const QUEUE_SIZE_MAX = 64 * 1024;

export abstract class PrefixedRequest extends ResponseFilter {
  readonly #prefix: Prefix;
  #state: State = "unsent";
  #position = 0;
  /** How many more bytes of the client may be sent before the outcome is known. */
  protected window = WINDOW_SIZE;
  /** The number of ReadyForQuery messages that the server sends after a failure. */
  #pendingSyncs = 0;
  /** What followed the prefix, and what waits for its outcome. Copies, since buffers are reused. */
  readonly #sent: Uint8Array[] = [];
  #queued: Uint8Array[] | undefined;
  #queuedSize = 0;
  /** Those of them that are not the client's. */
  #trailers: Uint8Array[] | undefined;
  #isDrainPending = false;

  constructor(prefix: Prefix) {
    super();
    this.#prefix = prefix;
  }

  /** Writes to the server. Returns false for backpressure. */
  protected abstract transmit(bytes: Uint8Array): boolean;

  /** The prefix has succeeded. Returns the response to the messages that it replaced. */
  protected abstract onSuccess(): FilterAction;

  /** The prefix has failed. Returns the session's response, or undefined to send the request again. */
  protected abstract onError(error: Uint8Array): Uint8Array | undefined;

  /**
   * The server has skipped the request and is ready. Either `resend` it, take it from `skipped`, or
   * `transmit` a request that repairs the transaction, whose hidden response ends in another call.
   */
  protected abstract onSkipped(status: number): void;

  get state(): State {
    return this.#state;
  }

  /** Whether client messages may still have to be sent, or sent again. */
  get isUnconfirmed(): boolean {
    return this.#state === "sent" || this.#state === "failed";
  }

  /** The number of `Prefix.responses` that have arrived. */
  protected get position(): number {
    return this.#position;
  }

  /** After a failure: all client messages, none of which has run. */
  get skipped(): Uint8Array[] {
    const all = [...this.#sent, ...(this.#queued ?? [])];
    return all.filter((bytes) => !this.#trailers?.includes(bytes));
  }

  /** Returns true once when the backpressure of the queue has ended. */
  takeDrain(): boolean {
    const isDrainPending = this.#isDrainPending;
    this.#isDrainPending = false;
    return isDrainPending;
  }

  // ---------------------------------------------------------------- from the client

  /**
   * Returns false for backpressure. `trailer` is an internal request that follows, and is harmless
   * if the prefix fails. It is not copied, and must end with Sync unless one precedes it.
   */
  send(bytes: Uint8Array, trailer?: Uint8Array): boolean {
    if (this.#state === "resolved")
      return this.transmit(trailer === undefined ? bytes : concatenated([bytes, trailer]));
    if (trailer !== undefined) this.#trailers = withItem(this.#trailers, trailer);
    else if (this.#state === "unsent" && isFlush(bytes)) return true;
    return this.window === 0 ? this.#enqueue(bytes, trailer) : this.#sendSkippable(bytes, trailer);
  }

  #sendSkippable(bytes: Uint8Array, trailer: Uint8Array | undefined): boolean {
    const isFirst = this.#state === "unsent";
    this.#state = "sent";
    const pieces = isFirst ? [...this.#prefix.messages] : [];
    const from = isFirst ? this.#prefix.replacedSize : 0;
    const size = this.#takeSkippable(bytes, from);
    const isAll = size === bytes.length;
    const skippable = new Uint8Array(isAll ? bytes : bytes.subarray(0, size));
    this.#sent.push(skippable);
    pieces.push(from === 0 ? skippable : skippable.subarray(from));
    if (isAll && trailer !== undefined) {
      this.#sent.push(trailer);
      pieces.push(trailer);
      this.#pendingSyncs++;
    }
    this.window = isAll && this.#pendingSyncs === 0 ? this.window - size : 0;
    // Later messages wait for the response, which the server would otherwise buffer.
    if (this.window === 0 && this.#pendingSyncs === 0) pieces.push(flushMessage);
    const hasRoom = isAll || this.#enqueue(bytes.subarray(size), trailer);
    return this.transmit(concatenated(pieces)) && hasRoom;
  }

  /** Returns the end of the complete messages through the first Sync that are within the window. */
  #takeSkippable(bytes: Uint8Array, from: number): number {
    let at = from;
    let isSynced = from > 0 && isSimpleRequest(bytes[0]);
    while (!isSynced) {
      const end = endOfClientMessage(bytes, at);
      if (end > this.window) return at;
      isSynced = bytes[at] === FRONTEND.Sync;
      at = end;
    }
    this.#pendingSyncs++;
    return at;
  }

  #enqueue(bytes: Uint8Array, trailer: Uint8Array | undefined): boolean {
    this.#queued = withItem(this.#queued, new Uint8Array(bytes));
    if (trailer !== undefined) this.#queued.push(trailer);
    this.#queuedSize += bytes.length;
    return this.#queuedSize <= QUEUE_SIZE_MAX;
  }

  /** Sends the request again, without the prefix. */
  protected resend(): void {
    this.transmit(concatenated(this.#sent));
    this.resolve();
  }

  /** Sends the queued messages, and ends the hiding of responses. */
  protected resolve(): void {
    this.#state = "resolved";
    if (this.#queued === undefined) return;
    for (const bytes of this.#queued)
      this.#isDrainPending = this.transmit(bytes) && this.#queuedSize > QUEUE_SIZE_MAX;
    this.#queued = undefined;
  }

  // ---------------------------------------------------------------- from the server

  get isFinished(): boolean {
    return this.#state === "resolved";
  }

  protected intercepts(_type: number): boolean {
    return this.isUnconfirmed;
  }

  protected onMessage(bytes: Uint8Array, at: number, end: number): FilterAction {
    const type = bytes[at] as number;
    if (isAsynchronous(type)) return "forward";
    if (this.#state === "failed") {
      if (type === BACKEND.ReadyForQuery && --this.#pendingSyncs <= 0)
        this.onSkipped(bytes[end - 1] as number);
      return "hide";
    }
    if (type === BACKEND.ErrorResponse) return this.#onPrefixError(bytes.subarray(at, end));
    if (type === BACKEND.DataRow || ++this.#position < this.#prefix.responses) return "hide";
    const response = this.onSuccess();
    this.resolve();
    return response;
  }

  #onPrefixError(error: Uint8Array): FilterAction {
    const response = this.onError(error);
    if (response !== undefined) {
      this.resolve();
      return response;
    }
    this.#state = "failed";
    this.window = 0;
    if (this.#pendingSyncs === 0) this.transmit(syncMessage);
    return "hide";
  }
}

const isFlush = (bytes: Uint8Array): boolean =>
  bytes.length === HEADER_SIZE && bytes[0] === FRONTEND.Flush;
