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
import { IDLE, IN_TRANSACTION, NodeLink } from "../protocol/due_response.ts";
import { readyWith } from "../protocol/messages.ts";
import { syncMessage } from "../protocol/own_messages.ts";
import { Ring } from "../protocol/ring.ts";
import { fieldOf, isFatal, isLastWarning } from "../protocol/server_frames.ts";
import { Exchange, endOf } from "./exchange.ts";

/** Callbacks invoked while parsing received data. They must not re-enter the replica. */
export interface ReplicaEvents {
  /** Complete messages for the client. */
  toClient(bytes: Uint8Array): void;
  /** The messages that the client must receive before ReadyForQuery. */
  beforeReady(): readonly Uint8Array[];
  /** The transaction status for the client's ReadyForQuery. */
  clientStatus(replica: Replica): number;
  noteError(replica: Replica, frame: Uint8Array): void;
  noteFatal(replica: Replica, frame: Uint8Array): void;
  noteFrame(replica: Replica, type: number): void;
  /**
   * A ParameterStatus, a notification, or a notice outside a statement. `exchange` is the one in
   * progress, if any.
   */
  aside(replica: Replica, frame: Uint8Array, exchange: Exchange | undefined): void;
}

export class Replica extends NodeLink {
  readonly #decoder = new FrameDecoder({ bodySizeMax: knownSizeMax });
  readonly #asked = new Ring<Exchange>();
  #unsent: Uint8Array[] = [];
  #lastWithSync: Exchange | undefined;

  override get busy(): boolean {
    return this.#asked.size > 0 || this.passed > this.answered;
  }

  /** Whether no exchange is pending and no partial message is buffered. */
  get isFree(): boolean {
    return this.#asked.size === 0 && this.#decoder.missing === 0 && !this.lost;
  }

  /** Queries sent by `sendFastPath`, and responses received for them. */
  passed = 0;
  answered = 0;

  /**
   * Sends `count` queries whose responses `ReplicationFastPath` reads. If a script takes over,
   * `send` does not resend them. Returns false on backpressure.
   */
  pass(queries: Uint8Array, count = 1): boolean {
    this.touched = true;
    this.passed = count;
    return this.sink.send(queries);
  }

  /** The last statement sent, if it was counted in the statistics without its SQL. */
  counted: { readonly sql: string } | undefined;

  /** Call when all responses were read or a script has taken over. */
  forgetPassed(): void {
    this.passed = this.answered = 0;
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
  insteadOfCancel: Uint8Array | undefined;

  /** Whether no response is pending, or the server is waiting for COPY data. */
  get rests(): boolean {
    return this.#asked.size === 0 || this.#asked.peek()?.state === "copying";
  }

  /** Queues `messages` for the next `flush`. */
  ask(exchange: Exchange, messages: Uint8Array): Exchange {
    if (this.lost) {
      exchange.state = "lost";
      return exchange;
    }
    this.#asked.push(exchange);
    exchange.end = endOf(messages);
    if (exchange.end.kind === "sync") this.#lastWithSync = exchange;
    if (this.passed === 0) this.#unsent.push(messages);
    else this.passed--;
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
    this.touched = true;
    const bytes = unsent.length === 1 ? first : Buffer.concat(unsent);
    this.#unsent = [];
    return this.sink.send(bytes);
  }

  why = "";

  /** Marks the connection and all pending exchanges as lost. */
  lose(why: string): void {
    this.connection = "lost";
    this.why = why;
    this.status = IDLE;
    this.#unsent = [];
    for (let each = this.#asked.shift(); each !== undefined; each = this.#asked.shift()) {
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
      this.#frame(at, to, events);
      at = to;
    }
    this.#tell(events);
    this.#chunk = nothing;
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
      this.#frame(0, frame.raw.length, events);
      this.#tell(events);
      break;
    }
    return at;
  }

  #frame(from: number, to: number, events: ReplicaEvents): void {
    const type = this.#chunk[from] as number;
    events.noteFrame(this, type);
    // Asynchronous messages are not part of any response.
    if (type === BACKEND.ParameterStatus || type === BACKEND.NotificationResponse) {
      this.#tell(events);
      events.aside(this, this.#raw(from, to), this.#asked.peek());
      return;
    }
    if (!this.#note(type, from, to, events)) return;
    if (this.#runTo !== from) {
      this.#tell(events);
      this.#runFrom = from;
    }
    this.#runTo = to;
  }

  #raw(from: number, to: number): Uint8Array {
    return this.#chunk.subarray(from, to);
  }

  /** Sends adjacent messages for the client in one write. */
  #chunk = nothing;
  #runFrom = 0;
  #runTo = 0;
  #tell(events: ReplicaEvents): void {
    const from = this.#runFrom;
    const to = this.#runTo;
    this.#runFrom = this.#runTo = 0;
    if (to === from) return;
    const chunk = this.#chunk;
    events.toClient(from === 0 && to === chunk.length ? chunk : chunk.subarray(from, to));
  }

  /** Returns whether the client receives the message unchanged. */
  #note(type: number, from: number, to: number, events: ReplicaEvents): boolean {
    // Hide crash and immediate shutdown warnings, since the session continues on other nodes.
    if (type === BACKEND.NoticeResponse && isLastWarning(this.#raw(from, to))) return false;
    const exchange = this.#asked.peek();
    if (exchange === undefined) {
      if (type === BACKEND.NoticeResponse) events.aside(this, this.#raw(from, to), exchange);
      if (type === BACKEND.ErrorResponse) {
        const raw = this.#raw(from, to);
        if (isFatal(raw)) this.#endsWith(raw, false, events);
      }
      return false;
    }
    if (type === BACKEND.ReadyForQuery) return this.#ready(exchange, from, events);
    const { audience, end } = exchange;
    switch (type) {
      case BACKEND.ErrorResponse:
        return this.#failed(exchange, this.#raw(from, to), events);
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
          exchange.outcome = Buffer.concat([this.#raw(from, to), readyWith(IN_TRANSACTION)]);
          if (audience === "answer" || audience === "rows") this.#tellOutcome(exchange, events);
          return false;
        }
        if (audience === "all" || audience === "answer") break;
        if (audience === "rows" || audience === "kept") this.#tellOutcome(exchange, events);
        exchange.outcome = this.#raw(from, to);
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
    if (audience === "nothing") return false;
    if (type === BACKEND.NoticeResponse && exchange.quiet) return false;
    if (audience === "kept") {
      this.#tellOutcome(exchange, events);
      exchange.kept.push(this.#raw(from, to));
      return false;
    }
    if (type === BACKEND.ParameterDescription && exchange.parameters !== undefined) {
      this.#tellOutcome(exchange, events);
      this.#tell(events);
      events.toClient(exchange.parameters(this.#raw(from, to)));
      exchange.heard++;
      return false;
    }
    if (audience === "notices") return type === BACKEND.NoticeResponse;
    this.#tellOutcome(exchange, events);
    if (type === BACKEND.NoticeResponse) exchange.noteNotice(this.#raw(from, to));
    else exchange.heard++;
    return true;
  }

  #failed(exchange: Exchange, raw: Uint8Array, events: ReplicaEvents): boolean {
    const { audience } = exchange;
    exchange.kind = BACKEND.ErrorResponse;
    exchange.state = "sent";
    // FATAL does not fail the statement, since the session may continue on other nodes.
    if (isFatal(raw)) {
      this.#endsWith(raw, exchange.hasExecuted, events);
      return false;
    }
    const own = this.insteadOfCancel && isCancel(raw) ? this.insteadOfCancel : undefined;
    exchange.error = own ?? exchange.instead?.(raw) ?? raw;
    events.noteError(this, own ?? raw);
    if (exchange.end.kind === "flush" && this.#lastWithSync?.isAnswered !== false)
      this.ask(new Exchange("nothing"), syncMessage);
    if (audience === "rows" || audience === "kept") this.#tellOutcome(exchange, events);
    if (audience !== "all" && audience !== "answer") return false;
    exchange.heard++;
    if (exchange.error === raw) return true;
    this.#tell(events);
    events.toClient(exchange.error);
    return false;
  }

  #endsWith(words: Uint8Array, hasCompleted: boolean, events: ReplicaEvents): void {
    events.noteFatal(this, words);
    this.hasCompleted = hasCompleted;
    this.lastWords = words;
  }
  /** The FATAL error with which the server has ended the connection. */
  lastWords: Uint8Array | undefined;

  override get fatal(): boolean {
    return this.lastWords !== undefined;
  }

  /** The server had completed its work before this error. */
  hasCompleted = false;

  /** Forwards or buffers the previous statement's completion once the next response begins. */
  #tellOutcome(exchange: Exchange, events: ReplicaEvents): void {
    const { outcome } = exchange;
    if (outcome === undefined) return;
    exchange.outcome = undefined;
    if (exchange.audience === "kept") {
      exchange.kept.push(outcome);
      return;
    }
    this.#tell(events);
    events.toClient(outcome);
    exchange.heard++;
  }

  /** Completes the exchange if this was the last response before its Flush. */
  #endsWithoutSync(exchange: Exchange): boolean {
    const { end } = exchange;
    if (end.kind !== "flush" || exchange.completed !== end.answers) return false;
    this.status = IN_TRANSACTION;
    exchange.state = "answered";
    this.#asked.shift();
    return true;
  }

  /** The server has discarded the exchanges up to the next Sync, so they have failed with this error. */
  #discard(error: Uint8Array | undefined): void {
    for (let each = this.#asked.shift(); each !== undefined; each = this.#asked.shift()) {
      each.kind = BACKEND.ErrorResponse;
      each.error = error;
      each.state = "answered";
      if (each.end.kind === "sync") return;
    }
  }

  #ready(exchange: Exchange, from: number, events: ReplicaEvents): boolean {
    const chunk = this.#chunk;
    this.status = chunk[from + HEADER_SIZE] as number;
    exchange.state = "answered";
    this.#asked.shift();
    if (exchange.end.kind === "flush") this.#discard(exchange.error);
    if (this.#asked.size === 0) this.insteadOfCancel = undefined;
    if (exchange.endsTransaction && exchange.hasExecuted && this.status === IDLE)
      exchange.forgetError();
    if (exchange.onAnswered !== undefined) {
      this.#tell(events);
      exchange.onAnswered();
    }
    if (exchange.audience !== "all") return false;
    exchange.heard++;
    const before = events.beforeReady();
    if (before.length > 0) this.#tell(events);
    for (const frame of before) events.toClient(frame);
    chunk[from + HEADER_SIZE] = events.clientStatus(this);
    return true;
  }
}

/** Maximum size by message type; -1 for types that servers do not send. */
const sizeMax = new Float64Array(256).fill(-1);
for (const type of Object.values(BACKEND)) sizeMax[type] = backendBodySizeMax(type);
const knownSizeMax: BodySizeMax = (type) => sizeMax[type] as number;

const nothing: Uint8Array = new Uint8Array(0);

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

/** The number of rows in the command tag of INSERT, UPDATE or DELETE; otherwise 0. */
function rowsChanged(chunk: Uint8Array, from: number, to: number): number {
  const first = chunk[from + HEADER_SIZE];
  if (first !== 0x49 && first !== 0x55 && first !== 0x44) return 0; // I, U, D
  // The number follows the last space of a tag with two or three words.
  let count = 0;
  let unit = 1;
  let at = to - 2;
  for (; at > from; at--, unit *= 10) {
    const digit = (chunk[at] as number) - 0x30;
    if (digit < 0 || digit > 9) break;
    count += digit * unit;
  }
  return unit > 1 && chunk[at] === 0x20 ? count : 0;
}
