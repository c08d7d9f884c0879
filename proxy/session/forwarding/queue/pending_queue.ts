/**
 * Pending responses in the order the client must receive them. Each is also in the queue of its node.
 */

import { withItem } from "../../../../core/base/shared_empty.ts";
import type { NodeId } from "../../../../core/base/state.ts";
import {
  type ByteSink,
  endsRequest,
  NodeLink,
  PendingResponse,
  type ResponseKind,
  type Visibility,
} from "../../../protocol/pending_response.ts";
import { Ring } from "../../../protocol/ring.ts";
import { countGarbage } from "../../../transport/garbage.ts";
import type { Pipeline } from "./pipeline.ts";
import type { Subject } from "./subjects.ts";

/** A longer pipeline would allocate over 100 MB before the engine starts a GC by itself. */
const LONG_PIPELINE_SIZE = 1000;
/** Approximate bytes allocated for a message and its response. */
const GARBAGE_PER_RESPONSE = 1536;

/** Whether client requests failed with the node. `open`: the last one has no Sync yet. */
export type LossResult = "none" | "failed" | "open";

const empty = new Uint8Array(0);

export class PendingQueue {
  /** The session's connections by node id. */
  readonly links: (NodeLink | undefined)[] = [];
  readonly order = new Ring<PendingResponse>();
  /**
   * Whether only fast-path requests have run since a stateless request succeeded, so that the
   * session and its connections are unchanged.
   */
  #isSteady = false;
  /** Whether the last input was a stateless request, so that its response leads to the steady state. */
  awaitsSteadyState = false;
  /** Decides what may follow the in-flight messages. Cleared when a node responds or is lost. */
  pipeline: Pipeline | undefined;
  /** Free list. Most sessions need only one entry. */
  #spare: PendingResponse | undefined;
  #spares: PendingResponse[] | undefined;
  /** Whether a response was pending since the last `onDrained`. */
  hadPending = false;

  attach(id: NodeId, sink: ByteSink): NodeLink {
    this.leaveSteadyState();
    const link = new NodeLink(id, sink);
    this.links[id] = link;
    return link;
  }

  get isSteady(): boolean {
    return this.#isSteady;
  }

  /** The last request left the session unchanged, so the next may use the fast path. */
  tryEnterSteadyState(): void {
    this.awaitsSteadyState = false;
    this.#isSteady = this.links.every((link) => link?.hasReadAll !== false);
  }

  /** The session may have changed, so the general path must see the next request or response. */
  leaveSteadyState(): void {
    this.#isSteady = false;
  }

  get empty(): boolean {
    return this.order.size === 0;
  }

  get size(): number {
    return this.order.size;
  }

  at(index: number): PendingResponse | undefined {
    return this.order.at(index);
  }

  /** Internal responses from `index` on whose errors are forwarded to the client. */
  *errorOnlyFrom(index: number): Generator<PendingResponse> {
    for (let i = index; i < this.order.size; i++) {
      const pending = this.order.at(i);
      if (pending?.visibility === "errors") yield pending;
    }
  }

  /**
   * Whether all pending responses come from `link` alone, so that another message to it stays in
   * order.
   */
  isOnlyPendingOn(link: NodeLink): boolean {
    return link.queue.size === this.order.size;
  }

  get nextToRespond(): NodeLink | undefined {
    return this.order.peek()?.link;
  }

  get lastToRespond(): NodeLink | undefined {
    return this.empty ? undefined : this.order.at(this.order.size - 1)?.link;
  }

  /** Number of client requests pending on this node. */
  requestsOf({ queue }: NodeLink): number {
    return [...queue].filter((pending) => endsRequest(pending) && pending.visibility === "all")
      .length;
  }

  expect<K extends ResponseKind>(
    kind: K,
    link: NodeLink,
    subject: Subject<K>,
    visibility: Visibility = "all",
  ): PendingResponse {
    const pending = this.#spare ?? this.#spares?.pop() ?? new PendingResponse();
    this.#spare = undefined;
    pending.kind = kind;
    pending.link = link;
    pending.subject = subject;
    pending.visibility = visibility;
    pending.isComplete = false;
    link.queue.push(pending);
    this.hadPending = true;
    this.order.push(pending);
    if (this.order.size > LONG_PIPELINE_SIZE) countGarbage(GARBAGE_PER_RESPONSE);
    return pending;
  }

  /** Queues the response to an internal message. The client sees at most its errors. */
  expectInternal<K extends ResponseKind>(
    kind: K,
    link: NodeLink,
    subject?: Subject<K>,
    visibility: Exclude<Visibility, "all"> = "nothing",
  ): PendingResponse {
    return this.expect(kind, link, subject, visibility);
  }

  /** The last message of the client's request to which this one belongs, if it was sent. */
  #endOf(part: PendingResponse | undefined): PendingResponse | undefined {
    let isAfter = false;
    for (const pending of this.order) {
      if (isAfter && endsRequest(pending) && pending.visibility === "all") return pending;
      isAfter ||= pending === part;
    }
    return undefined;
  }

  // ---------------------------------------------------------------- lost nodes

  /** Call when a node responds or is lost. */
  invalidateShortcuts(): void {
    this.leaveSteadyState();
    this.pipeline = undefined;
  }

  /**
   * Removes a lost node and fails each of its pending requests with `error`, at the first message
   * without a `lossResponse`. Call `proceed` afterwards.
   */
  drop(link: NodeLink, error: Uint8Array = empty): LossResult {
    this.invalidateShortcuts();
    this.links[link.id] = undefined;
    link.buffered = undefined;
    const affected: PendingResponse[] = [];
    for (let pending = link.queue.shift(); pending !== undefined; pending = link.queue.shift()) {
      pending.isComplete = true;
      affected.push(pending);
    }
    return this.#failWith(error, affected);
  }

  #failWith(error: Uint8Array, entries: readonly PendingResponse[]): LossResult {
    let lost: LossResult = "none";
    let last: PendingResponse | undefined;
    const failing = new Set(entries);
    for (let i = 0; failing.size > 0 && i < this.order.size; i++) {
      const pending = this.order.at(i) as PendingResponse;
      const isVisible = pending.visibility === "all" && pending.isRead !== "no";
      if (!failing.delete(pending)) {
        // Another node completes this request, so the next request needs a separate error.
        if (lost === "open" && isVisible && endsRequest(pending)) {
          pending.hasLostPart = true;
          lost = "failed";
        }
        continue;
      }
      if (pending.lossResponse !== undefined) continue;
      if (isVisible) {
        pending.lossResponse = lost === "open" ? empty : error;
        pending.hasLostPart = endsRequest(pending);
        lost = pending.hasLostPart ? "failed" : "open";
        last = pending;
      }
      pending.visibility = "nothing";
      pending.fail();
    }
    if (lost !== "open") return lost;
    const end = this.#endOf(last);
    if (end === undefined) return lost;
    end.hasLostPart = true;
    return "failed";
  }

  /** Completes the node's pending responses as skipped, for a retry. Call `proceed` afterwards. */
  skipPending(link: NodeLink): void {
    this.invalidateShortcuts();
    for (let pending = link.queue.shift(); pending !== undefined; pending = link.queue.shift()) {
      pending.isComplete = true;
      pending.skip();
    }
  }

  /** Replaces a lost server with `emulated`, which supplies the missing responses. */
  replace(link: NodeLink, emulated: ByteSink): void {
    this.invalidateShortcuts();
    link.sink = emulated;
    link.markDisconnected();
    for (const pending of link.queue) pending.interrupted = true;
  }

  // ---------------------------------------------------------------- entries

  recycle(pending: PendingResponse): void {
    pending.reset();

    if (this.#spare === undefined) this.#spare = pending;
    else if ((this.#spares?.length ?? 0) < 64) this.#spares = withItem(this.#spares, pending);
  }

  /** An idle session needs no entries. */
  clearSpares(): void {
    this.#spare = undefined;
    this.#spares = undefined;
  }

  /** The other nodes do not know that they must skip the rest of the request. */
  skipElsewhere(link: NodeLink): void {
    for (let i = 1; i < this.order.size; i++) {
      const pending = this.order.at(i);
      if (pending === undefined || endsRequest(pending)) return;
      if (pending.link !== link) pending.skip();
    }
  }
}
