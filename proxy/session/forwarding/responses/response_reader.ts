/**
 * Reads the servers' responses, and forwards them to the client in order.
 *
 * A node's output is forwarded immediately if it is next for the client. It is buffered while an
 * earlier response is pending on another node, and discarded if the message is internal. Only message
 * headers are parsed: rows and COPY data are forwarded undecoded, and streamed if large.
 */

import { BACKEND } from "../../../../core/wire/codes.ts";
import { readyWith } from "../../../protocol/messages.ts";
import { PartialFrame } from "../../../protocol/partial_frame.ts";
import type { NodeLink, PendingResponse } from "../../../protocol/pending_response.ts";
import { endsRequest, IDLE } from "../../../protocol/pending_response.ts";
import {
  endOfSeries,
  int32,
  isCanceledSyncWait,
  isCancellation,
  isCrashWarning,
  isFatal,
  isShutdownError,
  isStreamable,
  isValidHeader,
} from "../../../protocol/server_frames.ts";
import { copyOfChunk } from "../../../transport/garbage.ts";
import {
  headOf,
  ignoreSyncs,
  markComplete,
  skipToSync,
  trackResponse,
} from "../queue/node_queue.ts";
import type { Responses } from "../queue/responses.ts";
import { BUFFERED_BYTES_MAX, PENDING_MAX } from "../queue/responses.ts";
import { REPLAY } from "../queue/subjects.ts";
import type { ResponseEffects } from "../settle/response_effects.ts";
import type { InternalErrorEffect, ResponseErrors } from "../settle/response_errors.ts";
import { previewResponse } from "./standby_errors.ts";

/** Events of failover and retries, which in turn use the reader. They run while input is being scanned and must not call `receive`. */
export interface ResponseEvents {
  /** Whether the session ends because a request has left a transaction block open. */
  readonly rejectsBlock: boolean;
  onInternalError(link: NodeLink, pending: PendingResponse, frame: Uint8Array): InternalErrorEffect;
  /** The server sent an error outside any response, on shutdown or timeout. Returns whether to forward it. */
  onUnsolicitedError(link: NodeLink, frame: Uint8Array): boolean;
  /** The node has sent a FATAL or PANIC error. */
  onFatal(link: NodeLink, frame: Uint8Array): void;
  /** The node sent an invalid message, so its connection is unusable. */
  onInvalidMessage(link: NodeLink): void;
  /** A commit stopped waiting for its synchronous standbys. Ends the session. */
  onUnreplicatedCommit(link: NodeLink): void;
  /**
   * The server is shutting down, or an administrator terminated the backend. Returns whether the
   * session withholds the error until it knows which.
   */
  shutdownError(link: NodeLink, frame: Uint8Array): boolean;
  /** Whether a failed request on this node might be retried, so that its response must be previewed. */
  mayRetryOn(link: NodeLink): boolean;
  /** The node's next response ends in this error. A retry replaces its pending responses. */
  onRetryableError(link: NodeLink, error: Uint8Array): void;
  /** Called when no responses are pending. */
  onDrained(): void;
  /** The node sent CopyInResponse. */
  onCopyIn(pending: PendingResponse): void;
}

type Effects = Pick<
  ResponseEffects,
  "onComplete" | "parameterStatus" | "onNotification" | "beforeReady"
>;
type Errors = Pick<ResponseErrors, "failed">;

const empty = new Uint8Array(0);

export class ResponseReader {
  readonly #responses: Responses;
  readonly #effects: Effects;
  readonly #errors: Errors;
  readonly #events: ResponseEvents;
  #isProceeding = false;

  constructor(responses: Responses, effects: Effects, errors: Errors, events: ResponseEvents) {
    this.#responses = responses;
    this.#effects = effects;
    this.#errors = errors;
    this.#events = events;
  }

  receive(link: NodeLink, chunk: Uint8Array): void {
    this.#responses.invalidateShortcuts();
    if (link.buffered !== undefined) {
      this.#buffer(link, chunk);
      return;
    }

    const pending = this.#responses.order.size;
    this.#scan(link, chunk);
    this.proceed();
    // A pipeline may never drain, so a notification waits only for the current response.
    if (
      this.#responses.hasDelayed &&
      this.#responses.order.size < pending &&
      !this.#responses.midMessage
    )
      this.#responses.flushDelayed();
  }

  /** Receives bytes of a `LostServer`. An incomplete message of the server before them is dropped. */
  receiveSynthetic(link: NodeLink, bytes: Uint8Array): void {
    link.partial = undefined;
    link.bodyLeft = 0;
    link.filter = undefined;
    this.receive(link, bytes);
  }

  #buffer(link: NodeLink, chunk: Uint8Array): void {
    if (link.buffered === undefined) link.buffered = [];
    link.buffered.push(copyOfChunk(chunk));
    link.bufferedBytes += chunk.length;
    if (link.bufferedBytes >= BUFFERED_BYTES_MAX) link.sink.pause();
  }

  /** Whether `pending` is next, ignoring responses with nothing left to forward. */
  #isNext(pending: PendingResponse): boolean {
    let head = this.#responses.order.peek();
    while (head !== undefined && head !== pending && head.isComplete) {
      this.#dequeue(head);
      head = this.#responses.order.peek();
    }
    return head === pending;
  }

  /**
   * Dequeues completed responses, so that the next node's can be forwarded. Must be called after
   * `drop`.
   */
  proceed(): void {
    if (this.#isProceeding) return;
    this.#isProceeding = true;
    for (;;) {
      this.#dequeueCompleted();
      const link = this.#nextBuffered();
      if (link?.buffered === undefined) break;
      const chunks = link.buffered;
      link.buffered = undefined;
      link.bufferedBytes = 0;
      for (const chunk of chunks) {
        if (link.buffered !== undefined) this.#buffer(link, chunk);
        else this.#scan(link, chunk);
      }
      if (link.buffered === undefined && !this.#responses.clientFull) link.sink.resume();
    }
    this.#isProceeding = false;
    const { onCaughtUp } = this.#responses;
    if (onCaughtUp !== undefined && this.#responses.order.size <= PENDING_MAX / 2) {
      this.#responses.onCaughtUp = undefined;
      onCaughtUp();
    }
    if (this.#responses.order.size === 0) this.#notifyDrained();
  }

  #notifyDrained(): void {
    this.#responses.flushDelayed();
    if (!this.#responses.hadPending) return;
    this.#responses.hadPending = false;
    this.#events.onDrained();
  }

  /** The next node to respond, if its buffered output was waiting for that. */
  #nextBuffered(): NodeLink | undefined {
    const link = this.#responses.order.peek()?.link;
    return link?.buffered === undefined ? undefined : link;
  }

  #dequeueCompleted(): void {
    for (
      let head = this.#responses.order.peek();
      head?.isComplete;
      head = this.#responses.order.peek()
    )
      this.#dequeue(head);
  }

  #dequeue(head: PendingResponse): void {
    this.#responses.order.shift();
    this.#effects.onComplete(head);
    if (head.lossResponse !== undefined) this.#sendLossResponse(head);
    this.#responses.recycle(head);
  }

  #sendReady(pending: PendingResponse): void {
    this.#responses.isMidRequest = false;
    const status = this.#responses.statusAt(pending);
    if (!this.#isRejected(status)) this.#responses.toClient(readyWith(status));
  }

  /** The error replaces ReadyForQuery, or the driver would report a successful BEGIN. */
  #isRejected(status: number): boolean {
    return status !== IDLE && this.#events.rejectsBlock;
  }

  #sendLossResponse(pending: PendingResponse): void {
    const { lossResponse = empty } = pending;
    if (lossResponse.length > 0) this.#responses.toClient(lossResponse);
    if (endsRequest(pending)) this.#sendReady(pending);
  }

  #scan(link: NodeLink, received: Uint8Array): void {
    const chunk = link.filter === undefined ? received : link.filter.receive(received);
    if (chunk === undefined) return;
    link.filter = undefined;
    this.#responses.beginScan();
    this.#scanFrames(link, chunk);
    this.#responses.endScan();
  }

  /**
   * Reads complete messages and pieces of large ones. The bytes between `runStart` and `at` are for the
   * client, and are sent in one write.
   */
  #scanFrames(link: NodeLink, chunk: Uint8Array): void {
    const bytes = link.partial === undefined ? chunk : link.partial.join(chunk);
    if (bytes === undefined) return;
    link.partial = undefined;
    const end = bytes.length;
    let at = 0;
    let runStart = 0;
    let last = 0; // the type of the message before `at`
    let isResponseStart = !this.#responses.isMidRequest && link.bodyLeft === 0;
    if (link.bodyLeft > 0) {
      at = Math.min(link.bodyLeft, end);
      link.bodyLeft -= at;
      if (link.bodyForward) this.#responses.endsBody = true;
      else runStart = at;
    }
    while (at < end) {
      // The client sees nothing of a replay, so its own response starts after that.
      const isReplay = link.queue.peek()?.subject === REPLAY;
      const mayRetry = isResponseStart && (!isReplay || bytes[at] === BACKEND.ErrorResponse);
      const preview =
        mayRetry && this.#events.mayRetryOn(link) ? previewResponse(bytes, at) : undefined;
      if (preview !== undefined) {
        this.#responses.forward(bytes, runStart, at, last);
        if (preview.kind === "incomplete") {
          link.partial = new PartialFrame(bytes.subarray(at), preview.end - at);
          return;
        }
        if (preview.kind === "terminating") at = preview.at;
        else {
          this.#dequeueCompleted();
          this.#events.onRetryableError(link, preview.error);
        }
        runStart = at;
      }
      if (end - at < 5) {
        this.#responses.forward(bytes, runStart, at, last);
        link.partial = new PartialFrame(bytes.subarray(at), 5);
        return;
      }
      const type = bytes[at] as number;
      const length = int32(bytes, at + 1);
      const frameEnd = at + 1 + length;
      if (!isValidHeader(type, length)) {
        this.#responses.forward(bytes, runStart, at, last);
        this.#events.onInvalidMessage(link);
        return;
      }
      const pending = headOf(link);
      const isForClient = pending === undefined || pending.forwards(type);
      isResponseStart = (isResponseStart && isReplay) || type === BACKEND.ReadyForQuery;
      if (isForClient && pending !== undefined && !this.#isNext(pending)) {
        this.#responses.forward(bytes, runStart, at, last);
        runStart = at;
        this.#dequeueCompleted(); // a synthetic ReadyForQuery may have to precede it
        if (pending !== this.#responses.order.peek()) {
          this.#buffer(link, bytes.subarray(at));
          return;
        }
      }
      if (frameEnd > end) {
        if (!isStreamable(type) || pending === undefined || pending.collect !== undefined) {
          this.#responses.forward(bytes, runStart, at, last);
          link.partial = new PartialFrame(bytes.subarray(at), frameEnd - at);
          return;
        }
        this.#responses.observer?.fromNode(link.id, type);
        link.bodyLeft = frameEnd - end;
        link.bodyForward = isForClient;
        if (!isForClient) {
          this.#responses.forward(bytes, runStart, at, last);
          runStart = end;
        }
        at = end;
        last = type;
        break;
      }
      if (type === BACKEND.ErrorResponse && pending !== undefined && pending.visibility !== "all") {
        this.#responses.forward(bytes, runStart, at, last);
        runStart = at;
        const error = bytes.subarray(at, frameEnd);
        const effect = isFatal(error) ? "none" : this.#events.onInternalError(link, pending, error);
        if (effect === "shown") continue;
        if (effect === "filtered") return void link.filter?.receive(bytes.subarray(at));
      }
      if (this.#responses.observer !== undefined) this.#responses.observer.fromNode(link.id, type);
      else if (
        isStreamable(type) &&
        isForClient &&
        pending !== undefined &&
        pending.collect === undefined
      ) {
        at = endOfSeries(bytes, frameEnd, type); // rows change nothing here
        last = type;
        continue;
      }
      if (type === BACKEND.NoticeResponse && isCanceledSyncWait(bytes.subarray(at, frameEnd))) {
        this.#responses.forward(bytes, runStart, at, last);
        this.#events.onUnreplicatedCommit(link);
        return;
      }
      let forward = this.#onMessage(link, pending, type, bytes, at, frameEnd) && isForClient;
      const mayHaveAsync =
        type === BACKEND.ErrorResponse ||
        type === BACKEND.ParameterStatus ||
        type === BACKEND.ReadyForQuery ||
        this.#responses.observer !== undefined;
      if (mayHaveAsync && this.#responses.hasHeldMessages) {
        this.#responses.forward(bytes, runStart, at, last);
        runStart = at;
        this.#responses.endScan();
        this.#responses.beginScan();
      }
      if (forward && pending === undefined && this.#responses.order.size > 0) {
        this.#responses.delay(bytes.slice(at, frameEnd));
        forward = false;
      } else if (
        type === BACKEND.NotificationResponse &&
        link === this.#responses.primaryLink &&
        (!isForClient || this.#responses.hasDelayed)
      ) {
        this.#responses.forward(bytes, runStart, at, last);
        runStart = at;
        this.#responses.notify(bytes.slice(at, frameEnd));
        forward = false;
      }
      if (!forward) {
        this.#responses.forward(bytes, runStart, at, last);
        runStart = frameEnd;
      }
      at = frameEnd;
      last = type;
    }
    this.#responses.forward(bytes, runStart, at, last);
  }

  /** Applies a message's effects. Returns false if it must not be forwarded. */
  #onMessage(
    link: NodeLink,
    pending: PendingResponse | undefined,
    type: number,
    bytes: Uint8Array,
    at: number,
    end: number,
  ): boolean {
    switch (type) {
      case BACKEND.ReadyForQuery:
        return this.#onReady(link, pending, bytes, at);
      case BACKEND.ErrorResponse:
        return this.#onError(link, pending, bytes.subarray(at, end));
      case BACKEND.NoticeResponse:
        // The session survives the crash of a standby.
        return link === this.#responses.primaryLink || !isCrashWarning(bytes.subarray(at, end));
      case BACKEND.ParameterStatus:
        return this.#effects.parameterStatus(link, bytes.subarray(at, end));
      case BACKEND.NotificationResponse:
        this.#effects.onNotification(link);
        return true;
      case BACKEND.CopyInResponse:
        if (pending === undefined) return true;
        this.#events.onCopyIn(pending);
        ignoreSyncs(link);
        return true;
      default:
        if (pending !== undefined) trackResponse(link, pending, type, bytes, at, end);
        return true;
    }
  }

  #onReady(
    link: NodeLink,
    pending: PendingResponse | undefined,
    bytes: Uint8Array,
    at: number,
  ): boolean {
    link.onReadyForQuery(bytes[at + 5] as number);
    if (pending === undefined || !endsRequest(pending)) return false;
    this.#effects.beforeReady();
    markComplete(link, pending);
    const status = this.#responses.statusAt(pending);
    bytes[at + 5] = status;
    return !this.#isRejected(status);
  }

  #onError(link: NodeLink, pending: PendingResponse | undefined, frame: Uint8Array): boolean {
    if (isFatal(frame)) {
      this.#events.onFatal(link, frame);
      link.markTerminating();
      if (isShutdownError(frame) && this.#events.shutdownError(link, frame)) return false;
    }
    // A standby's FATAL error is not a response. `drop` will follow.
    if (pending === undefined || (link.fatal && link !== this.#responses.primaryLink))
      return this.#events.onUnsolicitedError(link, frame);
    pending.fail();
    pending.wasCanceled = isCancellation(frame);
    const isVisible = this.#errors.failed(pending, link, frame);
    if (!endsRequest(pending)) {
      link.skipUntilSync();
      // A hidden error, such as an internal statement's, does not end the client's request.
      if (pending.visibility !== "nothing") this.#responses.skipElsewhere(link);
      skipToSync(link);
    }
    return isVisible;
  }
}
