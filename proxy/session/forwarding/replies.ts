/**
 * Forwards server responses to the client in order.
 *
 * Each `PendingResponse` is in `order`, the client's order, and in the queue of each node that was
 * sent the message. A node's output is forwarded immediately if the node is `main` for the head of
 * `order`. It is buffered while an earlier response is pending on another node. It is discarded if
 * another node is `main` or the message is internal (`visibility`). Only message headers are
 * parsed. Rows and COPY data are forwarded undecoded, and streamed if large (manual: "Message
 * Flow").
 */

import { withItem } from "../../../core/base/shared_empty.ts";
import type { NodeId } from "../../../core/base/state.ts";
import type { ClientTransaction } from "../../routing/client_transaction.ts";
import { copyOfChunk, countGarbage } from "../../transport/garbage.ts";
import {
  type ByteSink,
  type DueResponse,
  endsRequest,
  FAILED,
  IDLE,
  type NodeLink,
  nowhere,
} from "../protocol/due_response.ts";
import { readyWith } from "../protocol/messages.ts";
import { PartialFrame } from "../protocol/partial_frame.ts";
import {
  endOfSeries,
  int32,
  isFarewell,
  isFatal,
  isPlausible,
  passesInPieces,
  withoutBegunAnswer,
} from "../protocol/server_frames.ts";
import { isUsualAnswer } from "../protocol/usual_answer.ts";
import { DueOrder, type ReplyEvents } from "./due_order.ts";
import { followAnswer, headOf, ignoreSyncs, noteAnswered, skipToSync } from "./node_queue.ts";

/** A node's socket is paused when this many bytes are buffered. */
const HELD_BYTES_MAX = 256 * 1024;

/**
 * The client is paused above this many pending responses. Each takes memory, and socket buffers can
 * hold hundreds of thousands of messages.
 */
export const DUE_MAX = 16_384;
/** Approximate bytes of garbage per completed response. */
const GARBAGE_OF_ANSWER = 1024;

const nothing = new Uint8Array(0);

export class Replies extends DueOrder {
  readonly #client: ByteSink;
  readonly #transaction: ClientTransaction;
  /** The client reads too slowly, so the sockets of nodes are paused. */
  #clientFull = false;
  #isProceeding = false;
  /** Notifications and notices delayed by a response in progress. */
  #later: Uint8Array[] | undefined;
  /** Called once, when pending responses drop to half of `PENDING_MAX`. */
  onCaughtUp: (() => void) | undefined;
  /** Receives each message once while it is set. */
  observer: { fromNode(node: NodeId, type: number): void } | undefined;
  /** Receives all bytes for the client while it is set. The query cache stores results in this way. */
  tap: ((bytes: Uint8Array) => void) | undefined;
  /**
   * The primary or main node. The client sees its transaction status, its parameters, and its
   * response to multi-node messages.
   */
  primaryLink = nowhere;
  /** Whether the last message sent to the client was not ReadyForQuery. */
  isMidRequest = false;
  /** The transaction status if the last stateless request succeeds. */
  plainStatus = IDLE;

  constructor(client: ByteSink, events: ReplyEvents, transaction: ClientTransaction) {
    super(events);
    this.#transaction = transaction;
    transaction.servers = this;
    this.#client = client;
  }

  /** Whether the client is applying backpressure. */
  get clientFull(): boolean {
    return this.#clientFull;
  }

  /** The client socket is writable again, so paused nodes resume. */
  clientDrained(): void {
    if (!this.#clientFull) return;
    this.#clientFull = false;
    for (const link of this.links) if (link && link.heldBytes < HELD_BYTES_MAX) link.sink.resume();
  }

  /** Whether the client has received a part of a message, so that only its rest may follow. */
  get midMessage(): boolean {
    if (this.#endsBody) return true;
    return this.links.some((link) => link?.isMidMessage);
  }

  /** Writes to the client. Requires that no earlier response is pending. */
  toClient(bytes: Uint8Array): void {
    this.tap?.(bytes);
    if (!this.#client.send(bytes)) this.pauseForClient();
  }

  /** Applies backpressure from a slow client. */
  pauseForClient(): void {
    this.#clientFull = true;
    for (const link of this.links) link?.sink.pause();
  }

  /** Completes a request that was handled internally. */
  ready(): void {
    this.toClient(readyWith(this.#statusAt(undefined)));
  }

  /** Sends an asynchronous message, after any partly sent message. */
  aside(frame: Uint8Array): void {
    if (this.#walking) this.#asides = withItem(this.#asides, frame);
    else if (this.midMessage) this.#later = withItem(this.#later, frame);
    else this.toClient(frame);
  }
  /**
   * Asynchronous messages queued during a scan, since earlier bytes may not have been forwarded
   * yet.
   */
  #asides: Uint8Array[] | undefined;
  #walking = false;
  /** The received bytes begin with the end of a message that the client has not received yet. */
  #endsBody = false;

  #tellAsides(): void {
    this.#walking = false;
    const asides = this.#asides ?? [];
    this.#asides = undefined;
    for (const frame of asides) this.aside(frame);
  }

  receive(link: NodeLink, chunk: Uint8Array): void {
    if (this.order.size === 1 && this.#passPlain(link, chunk)) return;
    this.noteUnusual();
    if (link.held !== undefined) {
      this.#hold(link, chunk);
      return;
    }
    if (this.order.size === 1) this.takeApart();
    const due = this.order.size;
    this.#walk(link, chunk);
    this.proceed();
    // A pipeline may never drain, so a notification waits only for the current response.
    if (this.#later?.length && this.order.size < due && !this.midMessage) this.#tellLater();
  }

  /** Forwards the complete success response to a stateless request, if nothing else is pending. */
  #passPlain(link: NodeLink, chunk: Uint8Array): boolean {
    const due = this.order.peek();
    if (due === undefined || due.form === "usual" || due.main !== link) return false;
    if (link.bodyLeft > 0 || link.partial !== undefined || link.held !== undefined) return false;
    if (this.observer !== undefined) return false;
    if (!isUsualAnswer(chunk, this.plainStatus)) return false;
    link.status = this.plainStatus;
    this.order.shift();
    link.queue.shift();
    this.keepSpare(due);
    this.toClient(chunk);
    if (this.isSteady && !this.tellsReads) {
      this.wasDue = false;
      return true;
    }
    this.isSteady = true; // one of these events may change that
    this.events.answeredPlainly();
    // After a COMMIT pgpool may have had to end the transaction on another node.
    if (this.order.size === 0) this.#tellDrained();
    return true;
  }

  /** Receives bytes of an `EmulatedServer`. An incomplete message of the server before them is dropped. */
  receiveInstead(link: NodeLink, bytes: Uint8Array): void {
    link.partial = undefined;
    link.bodyLeft = 0;
    link.filter = undefined;
    this.receive(link, bytes);
  }

  #hold(link: NodeLink, chunk: Uint8Array): void {
    if (link.held === undefined) link.held = [];
    link.held.push(copyOfChunk(chunk));
    link.heldBytes += chunk.length;
    if (link.heldBytes >= HELD_BYTES_MAX) link.sink.pause();
  }

  /** Whether `pending` is next, ignoring responses with nothing left to forward. */
  #isNext(due: DueResponse): boolean {
    let head = this.order.peek();
    while (head !== undefined && head !== due && head.left === 0 && head.asked === 1) {
      this.order.shift();
      this.events.answers.settled(head);
      if (head.instead !== undefined) this.#tellLost(head);
      this.recycle(head);
      head = this.order.peek();
    }
    return head === due;
  }

  /**
   * Dequeues completed responses, so that the next node's can be forwarded. Must be called after
   * `drop`.
   */
  proceed(): void {
    if (this.#isProceeding) return;
    this.#isProceeding = true;
    for (;;) {
      this.#settle();
      const link = this.#nextHeard();
      if (link?.held === undefined) break;
      const chunks = link.held;
      link.held = undefined;
      link.heldBytes = 0;
      for (const chunk of chunks) {
        if (link.held !== undefined) this.#hold(link, chunk);
        else this.#walk(link, chunk);
      }
      if (link.held === undefined && !this.#clientFull) link.sink.resume();
    }
    this.#isProceeding = false;
    const { onCaughtUp } = this;
    if (onCaughtUp !== undefined && this.order.size <= DUE_MAX / 2) {
      this.onCaughtUp = undefined;
      countGarbage((DUE_MAX / 2) * GARBAGE_OF_ANSWER);
      onCaughtUp();
    }
    if (this.order.size === 0) this.#tellDrained();
  }

  /** Forwards notifications in order, even those that arrive within an internal response. */
  #notify(frame: Uint8Array): void {
    this.#later = withItem(this.#later, frame);
    if (!this.midMessage) this.#tellLater();
  }

  #tellLater(): void {
    if (this.#later?.length) for (const frame of this.#later.splice(0)) this.toClient(frame);
  }

  #tellDrained(): void {
    this.#tellLater();
    if (!this.wasDue) return;
    this.wasDue = false;
    this.events.drained();
  }

  /** The next node to respond, if it has buffered output. */
  #nextHeard(): NodeLink | undefined {
    const next = this.order.peek();
    if (next === undefined) return undefined;
    const { main } = next;
    if (main !== undefined && this.#waitsFor(main, next)) return main;
    return next.asked === 1 ? undefined : next.links.find((link) => this.#waitsFor(link, next));
  }

  /** Whether the node's buffered output was waiting for `next` to reach the head of the queue. */
  #waitsFor(link: NodeLink, next: DueResponse): boolean {
    return link.held !== undefined && (link.queue.size === 0 || headOf(link) === next);
  }

  #settle(): void {
    for (let due = this.order.peek(); due?.left === 0; due = this.order.peek()) {
      this.order.shift();
      if (due.asked > 1) this.dueFromSeveral--;
      const answersReady = endsRequest(due) && !due.goesOn;
      // Must come first, so that a diverged node's transaction status is ignored.
      const diverged = due.failed ? undefined : due.othersFailed;
      if (diverged !== undefined) for (const link of diverged) link.diverged = true;
      if (due.outcome === "failed" && due.asked > 1) this.leaveBehind(due);
      if (due.outcome === "skipped" && due.ranElsewhere) this.leaveWithOtherSettings(due);
      this.events.answers.settled(due);
      if (due.instead !== undefined) this.#tellLost(due);
      else if (answersReady && due.asked > 1 && due.shows === "all" && due.isRead !== "no") {
        this.#tellReady(due);
      }
      if (diverged !== undefined) for (const link of diverged) this.events.diverged(link, true);
      this.recycle(due);
    }
  }

  #tellReady(due: DueResponse): void {
    const status = this.#statusAt(due);
    if (!this.#isRefused(status)) this.toClient(readyWith(status));
  }

  /** The error replaces ReadyForQuery, or the driver would report a successful BEGIN. */
  #isRefused(status: number): boolean {
    return status !== IDLE && this.events.refusesBlocks;
  }

  #statusAt(due: DueResponse | undefined): number {
    const { told } = this.#transaction;
    // The transaction will fail on the remaining nodes.
    return due?.hasLost === true && told === "T" ? FAILED : told.charCodeAt(0);
  }

  #tellLost(due: DueResponse): void {
    const { instead = nothing } = due;
    if (instead.length > 0) this.toClient(instead);
    if (endsRequest(due)) this.#tellReady(due);
  }

  #walk(link: NodeLink, received: Uint8Array): void {
    const chunk = link.filter === undefined ? received : link.filter.receive(received);
    if (chunk === undefined) return;
    link.filter = undefined;
    this.#walking = true;
    const isWhole = link.bodyLeft === 0 && link.partial === undefined;
    const isStandby = isWhole && link !== this.primaryLink;
    this.#walkFrames(link, isStandby ? withoutBegunAnswer(chunk, this.isMidRequest) : chunk);
    this.#walking = false;
    if (this.#asides !== undefined) this.#tellAsides();
  }

  /**
   * Reads complete messages and pieces of large ones. The bytes between `runStart` and `at` are for the
   * client, and are sent in one write.
   */
  #walkFrames(link: NodeLink, chunk: Uint8Array): void {
    const bytes = link.partial === undefined ? chunk : link.partial.join(chunk);
    if (bytes === undefined) return;
    link.partial = undefined;
    const end = bytes.length;
    let at = 0;
    let runStart = 0;
    let last = 0; // the type of the message before `at`
    if (link.bodyLeft > 0) {
      at = Math.min(link.bodyLeft, end);
      link.bodyLeft -= at;
      if (link.bodyForward) this.#endsBody = true;
      else runStart = at;
    }
    while (at < end) {
      if (end - at < 5) {
        this.#flush(bytes, runStart, at, last);
        link.partial = new PartialFrame(bytes.subarray(at), 5);
        return;
      }
      const type = bytes[at] as number;
      const length = int32(bytes, at + 1);
      const frameEnd = at + 1 + length;
      if (!isPlausible(type, length)) {
        this.#flush(bytes, runStart, at, last);
        this.events.broken(link);
        return;
      }
      const due = headOf(link);
      const mine = due === undefined || (due.main === link && due.passes(type));
      // The client receives the common transaction status of all nodes.
      const isTogether = type === 0x5a && due !== undefined && due.asked > 1;
      if ((mine || isTogether) && due !== undefined && !this.#isNext(due)) {
        this.#flush(bytes, runStart, at, last);
        runStart = at;
        this.#settle(); // a synthetic ReadyForQuery may have to precede it
        if (due !== this.order.peek()) {
          this.#hold(link, bytes.subarray(at));
          return;
        }
      }
      if (frameEnd > end) {
        if (!passesInPieces(type) || due === undefined || due.collect !== undefined) {
          this.#flush(bytes, runStart, at, last);
          link.partial = new PartialFrame(bytes.subarray(at), frameEnd - at);
          return;
        }
        this.observer?.fromNode(link.id, type);
        link.bodyLeft = frameEnd - end;
        link.bodyForward = mine;
        if (!mine) {
          this.#flush(bytes, runStart, at, last);
          runStart = end;
        }
        at = end;
        last = type;
        break;
      }
      if (type === 0x45 && due !== undefined && due.shows !== "all") {
        this.#flush(bytes, runStart, at, last);
        runStart = at;
        const error = bytes.subarray(at, frameEnd);
        const effect = isFatal(error) ? "none" : this.events.answers.refusedOwn(link, due, error);
        if (effect === "shown") continue;
        if (effect === "filtered") return void link.filter?.receive(bytes.subarray(at));
      }
      if (this.observer !== undefined) this.observer.fromNode(link.id, type);
      else if (passesInPieces(type) && mine && due !== undefined && due.collect === undefined) {
        at = endOfSeries(bytes, frameEnd, type); // rows change nothing here
        last = type;
        continue;
      }
      let forward = this.#note(link, due, type, bytes, at, frameEnd) && mine;
      const mayHaveAsides = type === 0x45 || type === 0x53 || this.observer !== undefined;
      if (mayHaveAsides && this.#asides !== undefined) {
        this.#flush(bytes, runStart, at, last);
        runStart = at;
        this.#tellAsides();
        this.#walking = true;
      }
      if (forward && due === undefined && this.order.size > 0) {
        this.#later = withItem(this.#later, bytes.slice(at, frameEnd));
        forward = false;
      } else if (type === 0x41 && link === this.primaryLink && (!mine || this.#later?.length)) {
        this.#flush(bytes, runStart, at, last);
        runStart = at;
        this.#notify(bytes.slice(at, frameEnd));
        forward = false;
      }
      if (!forward) {
        this.#flush(bytes, runStart, at, last);
        runStart = frameEnd;
      }
      at = frameEnd;
      last = type;
      if (isTogether && link.queue.size > 0) {
        this.#hold(link, bytes.subarray(at));
        return;
      }
    }
    this.#flush(bytes, runStart, at, last);
  }

  /** Applies a message's effects. Returns false if it must not be forwarded. */
  #note(
    link: NodeLink,
    due: DueResponse | undefined,
    type: number,
    bytes: Uint8Array,
    at: number,
    end: number,
  ): boolean {
    switch (type) {
      case 0x5a: // ReadyForQuery
        return this.#noteReady(link, due, bytes, at);
      case 0x45: // ErrorResponse
        return this.#noteError(link, due, bytes.subarray(at, end));
      case 0x53: // ParameterStatus
        return this.events.answers.parameterStatus(link, bytes.subarray(at, end));
      case 0x41: // NotificationResponse
        this.events.answers.notified(link);
        return true;
      case 0x47: // CopyInResponse
        if (due === undefined) return true;
        if (due.main === link) this.events.copyBegan(due);
        ignoreSyncs(link);
        return true;
      default:
        if (due !== undefined) followAnswer(link, due, type, bytes, at, end);
        return true;
    }
  }

  #noteReady(link: NodeLink, due: DueResponse | undefined, bytes: Uint8Array, at: number): boolean {
    link.status = bytes[at + 5] as number;
    link.skipping = false;
    if (due === undefined || !endsRequest(due)) return false;
    noteAnswered(link, due);
    if (due.asked > 1) return false; // sent by #dequeueCompleted when the last node is ready
    const status = this.#statusAt(due);
    bytes[at + 5] = status;
    return !due.goesOn && !this.#isRefused(status);
  }

  #noteError(link: NodeLink, due: DueResponse | undefined, frame: Uint8Array): boolean {
    if (isFatal(frame)) {
      this.events.answers.noteFatal(link, frame);
      if (!link.lost) link.connection = "ending";
      if (isFarewell(frame) && this.events.farewell(link, frame)) return false;
    }
    // A standby's FATAL error is not a response. `drop` will follow.
    if (due === undefined || (link.fatal && link !== this.primaryLink))
      return this.events.answers.unasked(link, frame);
    let isShown = true;
    if (due.main === link) {
      due.fail();
      isShown = this.events.answers.failed(due, link, frame);
    } else {
      // The main node may fail too, so compare only after all responses.
      due.othersFailed ??= [];
      due.othersFailed.push(link);
    }
    if (!endsRequest(due)) {
      link.skipping = true;
      // A hidden error, such as an internal statement's, does not end the client's request.
      if (due.main === link && due.shows !== "nothing") this.skipElsewhere(link);
      skipToSync(link);
    }
    return isShown;
  }

  /** `last` is the type of the message that ends at `to`. */
  #flush(bytes: Uint8Array, from: number, to: number, last: number): void {
    this.#endsBody = false;
    if (to <= from) return;
    this.isMidRequest = last !== 0x5a;
    this.toClient(from === 0 && to === bytes.length ? bytes : bytes.subarray(from, to));
  }
}
