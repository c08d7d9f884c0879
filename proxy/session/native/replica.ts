/**
 * A connection to one node in native replication. Sends the messages of each `Exchange` and reads
 * the response into it.
 */
import { BACKEND } from "../../../core/wire/codes.ts";
import { hasAt } from "../../../core/wire/compare.ts";
import {
  type BodySizeMax,
  backendBodySizeMax,
  FrameDecoder,
  frameSize,
  HEADER_SIZE,
} from "../../../core/wire/frame.ts";
import { syncMessage } from "../../protocol/internal_messages.ts";
import { readyWith } from "../../protocol/messages.ts";
import { IDLE, IN_TRANSACTION, NodeLink } from "../../protocol/pending_response.ts";
import { Ring } from "../../protocol/ring.ts";
import { fieldOf, isCrashWarning, isFatal } from "../../protocol/server_frames.ts";
import { Exchange, endOf } from "./exchange.ts";

/** Callbacks invoked while parsing received data. They must not re-enter the replica. */
export interface ReplicaEvents {
  /** Complete messages for the client. */
  toClient(bytes: Uint8Array): void;
  /** The messages that the client must receive before ReadyForQuery. */
  beforeReady(): readonly Uint8Array[];
  /** The transaction status for the client's ReadyForQuery. */
  clientStatus(replica: Replica): number;
  onError(replica: Replica, frame: Uint8Array): void;
  onFatal(replica: Replica, frame: Uint8Array): void;
  onFrame(replica: Replica, type: number): void;
  /**
   * A ParameterStatus, a notification, or a notice outside a statement. `exchange` is the one in
   * progress, if any.
   */
  onAsyncMessage(replica: Replica, frame: Uint8Array, exchange: Exchange | undefined): void;
}

export class Replica extends NodeLink {
  readonly #decoder = new FrameDecoder({ bodySizeMax: knownSizeMax });
  readonly #exchanges = new Ring<Exchange>();
  #unsent: Uint8Array[] = [];
  #lastWithSync: Exchange | undefined;

  override get busy(): boolean {
    return this.#exchanges.size > 0 || this.fastPathSent > this.fastPathReceived;
  }

  /** Whether no exchange is pending and no partial message is buffered. */
  get isIdle(): boolean {
    return this.#exchanges.size === 0 && this.#decoder.missing === 0 && !this.lost;
  }

  /** Queries sent by `sendFastPath`, and responses received for them. */
  fastPathSent = 0;
  fastPathReceived = 0;

  /**
   * Sends `count` queries whose responses `ReplicationFastPath` reads. If a script takes over,
   * `send` does not resend them. Returns false on backpressure.
   */
  sendFastPath(queries: Uint8Array, count = 1): boolean {
    this.markDirty();
    this.fastPathSent = count;
    return this.sink.send(queries);
  }

  /** The last statement sent, if it was counted in the statistics without its SQL. */
  lastCounted: { readonly sql: string } | undefined;

  /** Call when all responses were read or a script has taken over. */
  resetFastPath(): void {
    this.fastPathSent = this.fastPathReceived = 0;
  }

  /**
   * This node's role in a commit. `ahead`: it commits first, and if it fails no node commits.
   * `bound`: it must commit, since another node has or will. `undoing`: all nodes roll back, so
   * losing this connection is harmless.
   */
  commit: "free" | "ahead" | "bound" | "undoing" = "free";

  override get isCancellable(): boolean {
    return this.busy && (this.commit === "free" || this.commit === "ahead");
  }

  /** Replaces the server's error after an internal cancel request. */
  cancelError: Uint8Array | undefined;

  /** Whether no response is pending, or the server is waiting for COPY data. */
  get isDrained(): boolean {
    return this.#exchanges.size === 0 || this.#exchanges.peek()?.state === "copying";
  }

  /** Queues `messages` for the next `flush`. */
  send(exchange: Exchange, messages: Uint8Array): Exchange {
    if (this.lost) {
      exchange.state = "lost";
      return exchange;
    }
    this.#exchanges.push(exchange);
    exchange.end = endOf(messages);
    if (exchange.end.kind === "sync") this.#lastWithSync = exchange;
    if (this.fastPathSent === 0) this.#unsent.push(messages);
    else this.fastPathSent--;
    return exchange;
  }

  /** Queues COPY data, or the message that ends it. */
  add(bytes: Uint8Array): void {
    if (this.lost) return;
    const last = this.#unsent.at(-1);
    const joined = last && join(last, bytes);
    if (joined === undefined) this.#unsent.push(bytes);
    else this.#unsent[this.#unsent.length - 1] = joined;
  }

  /** Returns false on backpressure. */
  flush(): boolean {
    const unsent = this.#unsent;
    const [first] = unsent;
    if (first === undefined) return true;
    this.markDirty();
    const bytes = unsent.length === 1 ? first : Buffer.concat(unsent);
    this.#unsent = [];
    return this.sink.send(bytes);
  }

  lossReason = "";

  /** Marks the connection and all pending exchanges as lost. */
  markLost(lossReason: string): void {
    this.markDisconnected();
    this.lossReason = lossReason;
    this.assumeStatus(IDLE);
    this.#unsent = [];
    for (let each = this.#exchanges.shift(); each !== undefined; each = this.#exchanges.shift()) {
      each.state = "lost";
    }
  }

  /** Throws ProtocolViolation when the bytes are not a valid message. */
  receive(chunk: Uint8Array, events: ReplicaEvents): void {
    let at = this.#decoder.missing > 0 ? this.#complete(chunk, events) : 0;
    this.#chunk = chunk;
    while (chunk.length - at >= HEADER_SIZE) {
      const to = at + frameSize(chunk, at, knownSizeMax);
      if (to > chunk.length) break;
      this.#onFrame(at, to, events);
      at = to;
    }
    this.#flushToClient(events);
    this.#chunk = noBytes;
    if (at === chunk.length) return;
    this.#decoder.add(chunk.subarray(at));
    this.#decoder.next(); // buffers the partial message
  }

  /** Completes a message from an earlier chunk. Returns the number of its bytes in this chunk. */
  #complete(chunk: Uint8Array, events: ReplicaEvents): number {
    let at = 0;
    while (at < chunk.length) {
      const to = Math.min(at + this.#decoder.missing, chunk.length);
      this.#decoder.add(chunk.subarray(at, to));
      at = to;
      const frame = this.#decoder.next();
      if (frame === undefined) continue;
      this.#chunk = frame.raw;
      this.#onFrame(0, frame.raw.length, events);
      this.#flushToClient(events);
      break;
    }
    return at;
  }

  #onFrame(from: number, to: number, events: ReplicaEvents): void {
    const type = this.#chunk[from] as number;
    events.onFrame(this, type);
    // Asynchronous messages are not part of any response.
    if (type === BACKEND.ParameterStatus || type === BACKEND.NotificationResponse) {
      this.#flushToClient(events);
      events.onAsyncMessage(this, this.#raw(from, to), this.#exchanges.peek());
      return;
    }
    if (!this.#handleMessage(type, from, to, events)) return;
    if (this.#runTo !== from) {
      this.#flushToClient(events);
      this.#runFrom = from;
    }
    this.#runTo = to;
  }

  #raw(from: number, to: number): Uint8Array {
    return this.#chunk.subarray(from, to);
  }

  /** Sends adjacent messages for the client in one write. */
  #chunk = noBytes;
  #runFrom = 0;
  #runTo = 0;
  #flushToClient(events: ReplicaEvents): void {
    const from = this.#runFrom;
    const to = this.#runTo;
    this.#runFrom = this.#runTo = 0;
    if (to === from) return;
    const chunk = this.#chunk;
    events.toClient(from === 0 && to === chunk.length ? chunk : chunk.subarray(from, to));
  }

  /** Returns whether the client receives the message unchanged. */
  #handleMessage(type: number, from: number, to: number, events: ReplicaEvents): boolean {
    // Hide crash and immediate shutdown warnings, since the session continues on other nodes.
    if (type === BACKEND.NoticeResponse && isCrashWarning(this.#raw(from, to))) return false;
    const exchange = this.#exchanges.peek();
    if (exchange === undefined) {
      if (type === BACKEND.NoticeResponse)
        events.onAsyncMessage(this, this.#raw(from, to), exchange);
      if (type === BACKEND.ErrorResponse) {
        const raw = this.#raw(from, to);
        if (isFatal(raw)) this.#onFatal(raw, false, events);
      }
      return false;
    }
    if (type === BACKEND.ReadyForQuery) return this.#onReady(exchange, from, events);
    const { forwardMode, end } = exchange;
    switch (type) {
      case BACKEND.ErrorResponse:
        return this.#onError(exchange, this.#raw(from, to), events);
      case BACKEND.CommandComplete:
      case BACKEND.EmptyQueryResponse:
      case BACKEND.PortalSuspended:
        exchange.kind = type;
        exchange.completed++;
        if (type === BACKEND.CommandComplete) {
          exchange.rowCounts.push(rowsChanged(this.#chunk, from, to));
          if (isCommit(this.#chunk, from + HEADER_SIZE)) exchange.commits++;
        }
        if (this.#endsWithoutSync(exchange)) return false;
        if (end.kind === "sync" && exchange.completed === end.readyAfter) {
          exchange.completion = Buffer.concat([this.#raw(from, to), readyWith(IN_TRANSACTION)]);
          if (forwardMode === "response" || forwardMode === "rows")
            this.#forwardCompletion(exchange, events);
          return false;
        }
        if (forwardMode === "all" || forwardMode === "response") break;
        if (forwardMode === "rows" || forwardMode === "buffered")
          this.#forwardCompletion(exchange, events);
        exchange.completion = this.#raw(from, to);
        return false;
      case BACKEND.CopyInResponse:
        exchange.state = "copying";
        exchange.copyResponse = this.#raw(from, to);
        return false;
      case BACKEND.ParseComplete:
      case BACKEND.BindComplete:
      case BACKEND.CloseComplete:
      case BACKEND.NoData:
      case BACKEND.RowDescription:
      case BACKEND.FunctionCallResponse:
        if (type === BACKEND.FunctionCallResponse) exchange.collect?.(this.#raw(from, to));
        exchange.kind = type;
        exchange.completed++;
        if (this.#endsWithoutSync(exchange)) return false;
        if (exchange.hidden?.[exchange.completed - 1] === true) return false;
        break;
      case BACKEND.DataRow:
        if (exchange.collect === undefined) break;
        exchange.collect(this.#raw(from, to));
        return false;
    }
    if (forwardMode === "nothing") return false;
    if (type === BACKEND.NoticeResponse && exchange.suppressNotices) return false;
    if (forwardMode === "buffered") {
      this.#forwardCompletion(exchange, events);
      exchange.buffered.push(this.#raw(from, to));
      return false;
    }
    if (type === BACKEND.ParameterDescription && exchange.parameters !== undefined) {
      this.#forwardCompletion(exchange, events);
      this.#flushToClient(events);
      events.toClient(exchange.parameters(this.#raw(from, to)));
      exchange.forwarded++;
      return false;
    }
    if (forwardMode === "notices") return type === BACKEND.NoticeResponse;
    this.#forwardCompletion(exchange, events);
    if (type === BACKEND.NoticeResponse) exchange.recordNotice(this.#raw(from, to));
    else exchange.forwarded++;
    return true;
  }

  #onError(exchange: Exchange, raw: Uint8Array, events: ReplicaEvents): boolean {
    const { forwardMode } = exchange;
    exchange.kind = BACKEND.ErrorResponse;
    exchange.state = "sent";
    // FATAL does not fail the statement, since the session may continue on other nodes.
    if (isFatal(raw)) {
      this.#onFatal(raw, exchange.hasExecuted, events);
      return false;
    }
    const replacement = this.cancelError && isCancel(raw) ? this.cancelError : undefined;
    exchange.error = replacement ?? exchange.mapError?.(raw) ?? raw;
    events.onError(this, replacement ?? raw);
    if (exchange.end.kind === "flush" && this.#lastWithSync?.isComplete !== false)
      this.send(new Exchange("nothing"), syncMessage);
    if (forwardMode === "rows" || forwardMode === "buffered")
      this.#forwardCompletion(exchange, events);
    if (forwardMode !== "all" && forwardMode !== "response") return false;
    exchange.forwarded++;
    if (exchange.error === raw) return true;
    this.#flushToClient(events);
    events.toClient(exchange.error);
    return false;
  }

  #onFatal(error: Uint8Array, hasCompleted: boolean, events: ReplicaEvents): void {
    events.onFatal(this, error);
    this.hasCompleted = hasCompleted;
    this.fatalError = error;
  }
  /** The FATAL error with which the server has ended the connection. */
  fatalError: Uint8Array | undefined;

  override get fatal(): boolean {
    return this.fatalError !== undefined;
  }

  /** The server had completed its work before this error. */
  hasCompleted = false;

  /** Forwards or buffers the previous statement's completion once the next response begins. */
  #forwardCompletion(exchange: Exchange, events: ReplicaEvents): void {
    const { completion } = exchange;
    if (completion === undefined) return;
    exchange.completion = undefined;
    if (exchange.forwardMode === "buffered") {
      exchange.buffered.push(completion);
      return;
    }
    this.#flushToClient(events);
    events.toClient(completion);
    exchange.forwarded++;
  }

  /** Completes the exchange if this was the last response before its Flush. */
  #endsWithoutSync(exchange: Exchange): boolean {
    const { end } = exchange;
    if (end.kind !== "flush" || exchange.completed !== end.responseCount) return false;
    this.assumeStatus(IN_TRANSACTION);
    exchange.state = "complete";
    this.#exchanges.shift();
    return true;
  }

  /** The server has discarded the exchanges up to the next Sync, so they have failed with this error. */
  #discard(error: Uint8Array | undefined): void {
    for (let each = this.#exchanges.shift(); each !== undefined; each = this.#exchanges.shift()) {
      each.kind = BACKEND.ErrorResponse;
      each.error = error;
      each.state = "complete";
      if (each.end.kind === "sync") return;
    }
  }

  #onReady(exchange: Exchange, from: number, events: ReplicaEvents): boolean {
    const chunk = this.#chunk;
    this.onReadyForQuery(chunk[from + HEADER_SIZE] as number);
    exchange.state = "complete";
    this.#exchanges.shift();
    if (exchange.end.kind === "flush") this.#discard(exchange.error);
    if (this.#exchanges.size === 0) this.cancelError = undefined;
    if (exchange.endsTransaction && exchange.hasExecuted && this.status === IDLE)
      exchange.clearError();
    if (exchange.onComplete !== undefined) {
      this.#flushToClient(events);
      exchange.onComplete();
    }
    if (exchange.forwardMode !== "all") return false;
    exchange.forwarded++;
    const before = events.beforeReady();
    if (before.length > 0) this.#flushToClient(events);
    for (const frame of before) events.toClient(frame);
    chunk[from + HEADER_SIZE] = events.clientStatus(this);
    return true;
  }
}

/** Maximum size by message type; -1 for types that servers do not send. */
const sizeMax = new Float64Array(256).fill(-1);
for (const type of Object.values(BACKEND)) sizeMax[type] = backendBodySizeMax(type);
const knownSizeMax: BodySizeMax = (type) => sizeMax[type] as number;

const noBytes: Uint8Array = new Uint8Array(0);

/** Returns one view of two adjacent ones. */
function join(before: Uint8Array, after: Uint8Array): Uint8Array | undefined {
  if (before.buffer !== after.buffer) return undefined;
  if (before.byteOffset + before.length !== after.byteOffset) return undefined;
  return new Uint8Array(before.buffer, before.byteOffset, before.length + after.length);
}

const isCancel = (error: Uint8Array): boolean => fieldOf(error, "C") === "57014";

const commitTag = Buffer.from("COMMIT\0");
const preparedTag = Buffer.from("PREPARE TRANSACTION");
const isCommit = (chunk: Uint8Array, tagAt: number): boolean =>
  hasAt(chunk, tagAt, commitTag) || hasAt(chunk, tagAt, preparedTag);

const writeTags = ["INSERT", "UPDATE", "DELETE", "MERGE"].map((tag) => Buffer.from(tag));

function isWrite(chunk: Uint8Array, tagAt: number): boolean {
  for (const tag of writeTags) if (hasAt(chunk, tagAt, tag)) return true;
  return false;
}

/** The number of rows in the command tag of INSERT, UPDATE, DELETE or MERGE; otherwise 0. */
function rowsChanged(chunk: Uint8Array, from: number, to: number): number {
  if (!isWrite(chunk, from + HEADER_SIZE)) return 0;
  // The number follows the last space of a tag with two or three words.
  let count = 0;
  let multiplier = 1;
  let at = to - 2;
  for (; at > from; at--, multiplier *= 10) {
    const digit = (chunk[at] as number) - 0x30;
    if (digit < 0 || digit > 9) break;
    count += digit * multiplier;
  }
  return multiplier > 1 && chunk[at] === 0x20 ? count : 0;
}
