/**
 * Splits client input into messages for the session. A message that must wait is buffered with all
 * later input and retried. Long messages and COPY data are streamed.
 */
import { withItem } from "../../../core/base/shared_empty.ts";
import { FRONTEND } from "../../../core/wire/codes.ts";
import { BUFFERED_SIZE_MAX, PREFIX_SIZE } from "../../protocol/messages.ts";
import { PartialFrame } from "../../protocol/partial_frame.ts";
import { clientLengthMax, endOfFrame, int32 } from "../../protocol/server_frames.ts";
import { copyOfChunk } from "../../transport/garbage.ts";
import type { StatementAdmission } from "../statements/statement_admission.ts";
import type { MessageBudget, Reservation } from "./message_budget.ts";
import type { CallTracker, Observer } from "./ports.ts";

/**
 * What the client may send next. `request`: anything. `data`: only COPY messages, since COPY FROM
 * STDIN may be active. `sync`: the segment failed, so messages are ignored until Sync. `nothing`:
 * messages must wait for responses.
 */
export type Expected = "request" | "data" | "sync" | "nothing";

/** What `ClientStream` needs of a `RequestHandler`. */
export interface MessageReader {
  readonly expects: Expected;
  /** Messages are used after handling, so they must be complete and never overwritten. */
  readonly retainsMessages: boolean;
  /** Tries to send a chunk that starts at a message boundary without parsing it. */
  tryFastPath?(chunk: Uint8Array): boolean;
  /**
   * Called for input when no message is waiting. Returns true if it was forwarded unparsed, as for
   * a replication connection.
   */
  received(chunk: Uint8Array): boolean;
  /** Called before the messages in `bytes` are handled. */
  begin(bytes: Uint8Array): void;
  /** The messages at [from, to) were handled, and the session stops reading for now. */
  flush(bytes: Uint8Array, from: number, to: number): void;
  /**
   * Whether a long message, or data for COPY, can be handled before its end has arrived. "wait": it must be
   * read again later.
   */
  canStream(type: number, bytes: Uint8Array, at: number, end: number): boolean | "wait";
  /**
   * Acquires a connection, unless the client has one. On false, the message is retried when it is
   * ready. Only needed with a `MessageBudget`.
   */
  acquireConnection?(): boolean;
  /**
   * The message just handled, starting at `at`, is incomplete. Returns whether it is streamed to a
   * node.
   */
  beginStreaming(bytes: Uint8Array, at: number): boolean;
  /** Forwards the next piece of the streamed message, from the start of the chunk. */
  forwardRest(bytes: Uint8Array, isLast: boolean): void;
  /** This message is ignored, as its segment has failed. */
  skipped(bytes: Uint8Array, at: number, end: number): void;
}

interface SessionDeps {
  readonly ports: {
    readonly client: { pause(): void; resume(): void; readonly reportsHangup?: boolean };
    readonly tracker?: CallTracker | undefined;
    readonly leases?: { readonly isWaiting?: boolean } | undefined;
    later?(task: () => void, afterMs: number): void;
  };
  readonly router: { readonly parserWork: number };
  readonly requests: { readonly messages: MessageReader };
  readonly admission: Pick<StatementAdmission, "onConsumed" | "onPushedBack">;
  /** Handles a message, or its prefix unless `isComplete`. Returns false if it must wait. */
  message(type: number, bytes: Uint8Array, at: number, end: number, isComplete: boolean): boolean;
  /** The replacement for a complete message, if it needs one. */
  rewrite(bytes: Uint8Array, at: number, end: number): Uint8Array | undefined;
  protocolViolation(message: string): true;
  run(task: () => void): void;
}

/** Read-ahead limits while a statement waits for a connection. */
const WATCHED_BYTES_MAX = 32 * 1024;
const WATCHED_CHUNKS_MAX = 64;

/** After this much `StatementParser.work` on one chunk, other clients get a turn. */
const TURN_WORK_MAX = 32 * 1024;

type State =
  | "ready"
  /** The session is reading the messages of a chunk. */
  | "reading"
  /** The first message of the backlog must wait. */
  | "waiting"
  /** The client has disconnected, and responses are still pending. */
  | "closing"
  | "ended";

export class ClientStream {
  readonly #session: SessionDeps;
  readonly #bufferedSizeMax: number;
  readonly #budget: MessageBudget | undefined;
  /** For the large message that is incomplete or waiting. */
  #reservation: Reservation | undefined;
  #state: State = "ready";
  /** Created lazily. */
  #backlog: Uint8Array[] | undefined;
  /** Whether a node receives bytes more slowly than the client sends them. */
  #nodesFull = false;
  /** The beginning of a message whose end has not arrived. */
  #partial: PartialFrame | undefined;
  /** Remaining bytes of a streamed message, and whether they are forwarded. */
  #bodyLeft = 0;
  #isForwarded = false;
  /** Bytes after the current message that were handled with it. */
  #extraConsumed = 0;
  #observer: Observer | undefined;
  /** The number of unread messages that the observer has received already. */
  #observed = 0;
  /** Number of chunks received. */
  chunkCount = 0;
  /** Increases whenever a message has been handled or dropped. */
  messageCount = 0;

  /** Messages longer than `bufferedSizeMax` are streamed. */
  constructor(session: SessionDeps, budget?: MessageBudget, bufferedSizeMax = BUFFERED_SIZE_MAX) {
    this.#session = session;
    this.#budget = budget;
    this.#bufferedSizeMax = bufferedSizeMax;
  }

  /** Is called for every message while it is set. */
  get observer(): Observer | undefined {
    return this.#observer;
  }
  set observer(observer: Observer | undefined) {
    this.#observer = observer;
    this.#observed = 0;
  }

  /** Whether a message of the client is waiting, or a server has received only a part of one. */
  get isBusy(): boolean {
    if (this.#state === "waiting" || this.#nodesFull) return true;
    return (this.#bodyLeft > 0 && this.#isForwarded) || this.isOverBudget;
  }

  /** Whether the client must keep its connection until a buffered message is complete. */
  get isOverBudget(): boolean {
    return this.#partial !== undefined && this.#reservation?.isGranted === false;
  }

  /** Whether a streamed message is incomplete. */
  get isMidMessage(): boolean {
    return this.#bodyLeft > 0;
  }

  /** Whether the beginning of a message is stored here until its end arrives. */
  get hasPartialMessage(): boolean {
    return this.#partial !== undefined;
  }

  /** Whether a message, or its beginning, has arrived that the session has not handled. */
  get hasUnhandled(): boolean {
    return this.#isWaiting || this.hasPartialMessage;
  }

  /** Whether the next input may bypass this class. */
  get isQuiescent(): boolean {
    return this.#isReady && !this.#nodesFull && this.#isBetweenMessages;
  }

  /** The type of the waiting message, if there is one. */
  get waitingType(): number | undefined {
    return this.waiting?.[0];
  }

  /** The chunk that starts with the waiting message. */
  get waiting(): Uint8Array | undefined {
    return this.#isWaiting ? this.#backlog?.[0] : undefined;
  }

  get isReading(): boolean {
    return this.#state === "reading";
  }

  /** Whether the current chunk is the last one buffered and there is no backpressure. */
  get isReadingLast(): boolean {
    return this.isReading && !this.#nodesFull && (this.#backlog?.length ?? 0) === 0;
  }

  get hasEnded(): boolean {
    return this.#state === "ended";
  }

  beginClose(): void {
    this.#state = "closing";
  }

  end(): void {
    this.#state = "ended";
    this.#releaseReservation();
  }

  // ---------------------------------------------------------------- reading

  receive(chunk: Uint8Array): void {
    const state = this.#state;
    if (state === "ended" || state === "closing") return;
    this.chunkCount++;
    this.#session.ports.tracker?.fromClient(chunk);
    if (state !== "ready") {
      this.#backlog = withItem(this.#backlog, copyOfChunk(chunk));
      this.#limitBacklog();
      return;
    }
    const { messages } = this.#session.requests;
    if (this.#tryFastPath(chunk) || messages.received(chunk)) return;
    if (messages.retainsMessages && this.#partial === undefined)
      this.#scan(copyOfChunk(chunk), true);
    else this.#scan(chunk, false);
  }

  #tryFastPath(chunk: Uint8Array): boolean {
    const { admission } = this.#session;
    const { messages } = this.#session.requests;
    if (!this.#isBetweenMessages || messages.tryFastPath?.(chunk) !== true) return false;
    admission.onConsumed(chunk, 0, chunk.length);
    return true;
  }

  /** Whether the next bytes begin a message that no observer must see. */
  get #isBetweenMessages(): boolean {
    return this.#observer === undefined && this.#bodyLeft === 0 && this.#partial === undefined;
  }

  /** `isCopy`: the chunk is not borrowed. */
  #scan(chunk: Uint8Array, isCopy: boolean): void {
    let bytes = this.#partial === undefined ? chunk : this.#partial.join(chunk);
    if (bytes === undefined) return;
    const isOwned = isCopy || bytes !== chunk;
    this.#partial = undefined;
    const session = this.#session;
    const { messages } = session.requests;
    this.#state = "reading";
    messages.begin(bytes);
    let end = bytes.length;
    let from = this.#forwardBody(bytes);
    let at = from;
    const workMax = session.router.parserWork + TURN_WORK_MAX;
    while (at < end && this.isReading) {
      if (session.router.parserWork > workMax && this.#yields(bytes.subarray(at), isOwned)) break;
      const needed = this.#frameSize(bytes, at, end);
      if (needed === 0) break;
      if (needed > end - at) {
        const awaited = this.#forwardPrefix(bytes, at, needed, end);
        if (awaited > 0) this.#partial = new PartialFrame(bytes.subarray(at), awaited);
        break;
      }
      const rewritten = session.rewrite(bytes, at, at + needed);
      if (rewritten !== undefined) {
        // Continue as if the rest had arrived in a new chunk.
        messages.flush(bytes, from, at);
        bytes = Buffer.concat([rewritten, bytes.subarray(at + needed)]);
        [from, at, end] = [0, 0, bytes.length];
        messages.begin(bytes);
        continue;
      }
      if (this.#observer !== undefined) this.#observe(this.#observer, bytes, at, at + needed);
      if (!session.message(bytes[at] as number, bytes, at, at + needed, true)) {
        this.#markObserved();
        this.#wait(bytes.subarray(at), isOwned);
        break;
      }
      if (this.#reservation !== undefined) this.#releaseReservation();
      const next = at + needed + this.#extraConsumed;
      this.#extraConsumed = 0;
      if (this.#observer !== undefined)
        for (let each = at + needed; each < next; each = endOfFrame(bytes, each))
          this.#observe(this.#observer, bytes, each, endOfFrame(bytes, each));
      this.#onConsumed(bytes, at, next);
      at = next;
    }
    messages.flush(bytes, from, at);
    if (this.isReading) this.#state = "ready";
  }

  #onConsumed(bytes: Uint8Array, from: number, to: number): void {
    this.messageCount++;
    this.#session.admission.onConsumed(bytes, from, to);
  }

  /** The session has processed `size` more bytes together with the present message. */
  skip(size: number): void {
    this.#extraConsumed = size;
  }

  /** The end of what was handled with the message that ends at `end`. */
  consumedUpTo(end: number): number {
    return end + this.#extraConsumed;
  }

  /**
   * The size of the message at `at` with its type and length. 5 when even these have not all arrived; 0
   * when the message was refused.
   */
  #frameSize(bytes: Uint8Array, at: number, end: number): number {
    if (end - at < 5) return 5;
    const length = int32(bytes, at + 1);
    if (length < 4 || length > clientLengthMax(bytes[at] as number)) {
      this.#session.protocolViolation("invalid message length");
      return 0;
    }
    return 1 + length;
  }

  /** Reports each message once, even if it is retried. */
  #observe(observer: Observer, bytes: Uint8Array, at: number, end: number): void {
    if (this.#observed > 0) this.#observed--;
    else observer.fromClient(bytes, at, end);
  }

  /** The session stops before a message that the observer has received. */
  #markObserved(): void {
    if (this.#observer !== undefined) this.#observed++;
  }

  // ---------------------------------------------------------------- streamed messages

  /** Passes on the rest of a message that began in an earlier chunk. */
  #forwardBody(bytes: Uint8Array): number {
    if (this.#bodyLeft === 0) return 0;
    const taken = Math.min(this.#bodyLeft, bytes.length);
    this.#bodyLeft -= taken;
    if (this.#isForwarded)
      this.#session.requests.messages.forwardRest(bytes.subarray(0, taken), this.#bodyLeft === 0);
    return taken;
  }

  /**
   * Streams COPY data and long messages, routed by their prefix. This bounds memory and avoids
   * blocking other clients. Returns the size needed before a retry; 0 if the message was sent or
   * must wait.
   */
  #forwardPrefix(bytes: Uint8Array, at: number, size: number, end: number): number {
    const available = end - at;
    if (available < 5) return size;
    const session = this.#session;
    const { messages } = session.requests;
    const type = bytes[at] as number;
    const isIgnored = messages.expects === "sync";
    const isData = type === FRONTEND.CopyData && !isIgnored;
    if (!isData) {
      const smallSizeMax = Math.min(this.#bufferedSizeMax, this.#budget?.exemptSize ?? Infinity);
      if (size <= smallSizeMax) return size;
      const prefix = Math.min(PREFIX_SIZE, smallSizeMax);
      if (available < prefix) return prefix;
      if (size <= this.#bufferedSizeMax && this.#tryReserve(size)) return size;
      if (isIgnored) {
        this.#onConsumed(bytes, at, end);
        this.#skipRest(size - available);
        return 0;
      }
    }
    const canStream = messages.canStream(type, bytes, at, end);
    if (canStream === false) return size;
    // Streaming would skip the analysis, which must not depend on the load.
    const hasSql = type === FRONTEND.Query || type === FRONTEND.Parse;
    if (canStream === true && hasSql && size <= this.#bufferedSizeMax) {
      if (messages.acquireConnection?.() !== false) return size;
      this.#wait(bytes.subarray(at));
      return 0;
    }
    if (canStream !== "wait" && this.#observer !== undefined)
      this.#observe(this.#observer, bytes, at, end);
    if (canStream !== "wait" && session.message(type, bytes, at, end, false)) {
      this.#onConsumed(bytes, at, end);
      this.#releaseReservation();
      this.#bodyLeft = size - available;
      this.#isForwarded = messages.beginStreaming(bytes, at);
    } else {
      if (canStream !== "wait") this.#markObserved();
      this.#wait(bytes.subarray(at));
    }
    return 0;
  }

  /** A denial is final, or a retry would give up the connection that it has waited for. */
  #tryReserve(size: number): boolean {
    this.#reservation ??= this.#budget?.reserve(size);
    return this.#reservation?.isGranted !== false;
  }

  #releaseReservation(): void {
    this.#reservation?.release();
    this.#reservation = undefined;
  }

  /** Discards the current message, of which `size` bytes have not arrived yet. */
  #skipRest(size: number): void {
    this.#releaseReservation();
    this.#bodyLeft = size;
    this.#isForwarded = false;
  }

  // ---------------------------------------------------------------- waiting

  #wait(rest: Uint8Array, isOwned = false): void {
    const { messages } = this.#session.requests;
    this.#state = "waiting";
    this.#backlog ??= [];
    if (messages.retainsMessages) {
      this.#backlog.unshift(rest);
      return; // the client is paused when it sends more
    }
    // A short rest must not retain a large buffer.
    const isReused = isOwned && 2 * rest.length > rest.buffer.byteLength;
    this.#backlog.unshift(isReused ? rest : copyOfChunk(rest));
    this.#limitBacklog();
  }

  /** Continues with `rest` in a later turn of the event loop. A statement is not split from its Parse. */
  #yields(rest: Uint8Array, isOwned: boolean): boolean {
    const { ports } = this.#session;
    const hasSql = rest[0] === FRONTEND.Query || rest[0] === FRONTEND.Parse;
    if (!hasSql || ports.later === undefined) return false;
    this.#wait(rest, isOwned);
    ports.later(() => this.#session.run(() => this.resume()), 0);
    return true;
  }

  /** Pauses the client, unless a disconnect must be detected. */
  #limitBacklog(): void {
    const { client } = this.#session.ports;
    if (this.#watchesForClose && !this.#nodesFull) client.resume();
    else client.pause();
  }

  /**
   * A statement waiting for a connection must not run after the client disconnects, which a paused
   * socket may not report.
   */
  get #watchesForClose(): boolean {
    const { client, leases } = this.#session.ports;
    if (client.reportsHangup === true || !this.#isWaiting || leases?.isWaiting !== true)
      return false;
    const backlog = this.#backlog ?? [];
    if (backlog.length > WATCHED_CHUNKS_MAX) return false;
    const readAhead = backlog.slice(1).reduce((sum, { length }) => sum + length, 0);
    // A read may return 512 kB, which is wasted if a large message comes before the disconnect.
    return Math.max(readAhead, missingBytes(backlog[0])) < WATCHED_BYTES_MAX;
  }

  /** Retries the waiting message, which may have to wait again. */
  resume(): void {
    if (this.#state !== "waiting") return;
    this.#state = "ready";
    while (this.#isReady) {
      const chunk = this.#backlog?.shift();
      if (chunk === undefined) break;
      if (!this.#tryFastPath(chunk)) this.#scan(chunk, true);
    }
    if (!this.#isWaiting && !this.#nodesFull) this.#session.ports.client.resume();
  }

  get #isReady(): boolean {
    return this.#state === "ready";
  }

  get #isWaiting(): boolean {
    return this.#state === "waiting";
  }

  /** Drops the waiting message, which already has a response. */
  dropWaiting(): void {
    if (this.#observed > 0) this.#observed--;
    const backlog = this.#backlog ?? [];
    const rest = backlog[0];
    if (rest === undefined) return;
    const size = endOfFrame(rest, 0);
    this.#onConsumed(rest, 0, Math.min(size, rest.length));
    backlog[0] = rest.subarray(size);
    this.#skipRest(Math.max(0, size - rest.length));
  }

  /** The input that the session has not handled, in order. */
  get unhandled(): readonly Uint8Array[] {
    return [...(this.#partial ? [this.#partial.bytes] : []), ...(this.#backlog ?? [])];
  }

  pauseForNodes(): void {
    this.#nodesFull = true;
    this.#session.ports.client.pause();
  }

  /** A node that was slow can receive bytes again. */
  nodeDrained(): void {
    if (!this.#nodesFull) return;
    this.#nodesFull = false;
    if (this.#state !== "waiting") this.#session.ports.client.resume();
  }

  /** Pushes messages back to be read before all other input. */
  unshift(bytes: Uint8Array): void {
    if (this.#observer !== undefined) this.#observed += countMessages(bytes);
    this.#session.admission.onPushedBack(bytes);
    if (this.#partial !== undefined) this.#backlog = withItem(this.#backlog, this.#partial.bytes);
    this.#partial = undefined;
    this.#releaseReservation();
    this.#wait(bytes);
  }
}

/** How much of the chunk's last message has not arrived in it. */
function missingBytes(chunk: Uint8Array | undefined): number {
  if (chunk === undefined) return 0;
  let at = 0;
  while (at + 5 <= chunk.length) at += 1 + Math.max(4, int32(chunk, at + 1));
  return at - chunk.length;
}

function countMessages(bytes: Uint8Array): number {
  let count = 0;
  for (let at = 0; at < bytes.length; at = endOfFrame(bytes, at)) count++;
  return count;
}
