/**
 * Pending responses in the order the client must receive them. Each is also in the queue of every
 * node that was sent the message.
 */

import { withItem } from "../../../core/base/shared_empty.ts";
import type { NodeId } from "../../../core/base/state.ts";
import {
  type ByteSink,
  DueResponse,
  endsRequest,
  NodeLink,
  noLinks,
  type ResponseKind,
} from "../protocol/due_response.ts";
import { Ring } from "../protocol/ring.ts";
import type { Pipeline } from "./pipeline.ts";

/** Applies server messages to the session state. */
export interface AnswerEvents {
  /** Every node has completed the response. */
  settled(due: DueResponse): void;
  /** The main node sent an ErrorResponse. Returns whether to forward it. */
  failed(due: DueResponse, link: NodeLink, frame: Uint8Array): boolean;
  /**
   * Whether this node's settings now differ because only the main node rejected or skipped the
   * message.
   */
  hasOtherSettings(due: DueResponse, link: NodeLink): boolean;
  /** Whether the message leaves no state after its transaction. */
  leavesNothing(due: DueResponse): boolean;
  /**
   * An internal message failed. `filtered`: pgpool recovers, and `NodeLink.filter` consumes this
   * and later responses. `shown`: the error is now visible to the client.
   */
  refusedOwn(link: NodeLink, due: DueResponse, frame: Uint8Array): "none" | "filtered" | "shown";
  /**
   * The server sent an error outside any response, on shutdown or timeout. Returns whether to
   * forward it.
   */
  unasked(link: NodeLink, frame: Uint8Array): boolean;
  /** The node has sent a FATAL or PANIC error. */
  noteFatal(link: NodeLink, frame: Uint8Array): void;
  /** A complete ParameterStatus message. Returns whether the client receives it. */
  parameterStatus(link: NodeLink, frame: Uint8Array): boolean;
  notified(link: NodeLink): void;
}

/** Session callbacks. They run while input is being scanned and must not call `receive`. */
export interface ReplyEvents {
  readonly answers: AnswerEvents;
  /** Whether the session ends when a request leaves a transaction block open. */
  readonly refusesBlocks: boolean;
  /** Either this node or the main node failed, but not both. `hasFailed`: it was this one. */
  diverged(link: NodeLink, hasFailed: boolean): void;
  /** The node sent an invalid message, so its connection is unusable. */
  broken(link: NodeLink): void;
  /**
   * The server is shutting down, or an administrator terminated the backend. Returns whether the
   * session withholds the error until it knows which.
   */
  farewell(link: NodeLink, frame: Uint8Array): boolean;
  /** Called when no responses are pending. */
  drained(): void;
  /** The main node sent CopyInResponse. */
  copyBegan(due: DueResponse): void;
  /** Each message of the batch before its Sync now needs a separate pending response. */
  takenApart(): void;
  /** A stateless request succeeded. */
  answeredPlainly(): void;
}

/** Whether client requests failed with the node. `open`: the last one has no Sync yet. */
export type Lost = "none" | "failed" | "open";

const nothing = new Uint8Array(0);

/**
 * Limit on the pending responses scanned before pipelining a message. Beyond it the message waits.
 */
const LOOKED_AT_MAX = 64;

export class DueOrder {
  protected readonly events: ReplyEvents;
  /** The session's connections by node id. */
  readonly links: (NodeLink | undefined)[] = [];
  protected readonly order = new Ring<DueResponse>();
  /**
   * Whether only fast-path requests have run since a stateless request succeeded, so that the
   * session and its connections are unchanged.
   */
  isSteady = false;
  /** Decides what may follow the in-flight messages. Cleared when a node responds or is lost. */
  pipeline: Pipeline | undefined;
  /** Report every completed read, because the session tracks what the client has seen. */
  tellsReads = false;
  /** Free list. Most sessions need only one entry. */
  #spare: DueResponse | undefined;
  #spares: DueResponse[] | undefined;
  /** Whether a response was pending since the last `onDrained`. */
  protected wasDue = false;

  constructor(events: ReplyEvents) {
    this.events = events;
  }

  attach(id: NodeId, sink: ByteSink): NodeLink {
    this.isSteady = false;
    const link = new NodeLink(id, sink);
    this.links[id] = link;
    return link;
  }

  get empty(): boolean {
    return this.order.size === 0;
  }

  get size(): number {
    return this.order.size;
  }

  at(index: number): DueResponse | undefined {
    return this.order.at(index);
  }

  /** Internal responses from `index` on whose errors are forwarded to the client. */
  *shownErrorsFrom(index: number): Generator<DueResponse> {
    for (let i = index; i < this.order.size; i++) {
      const due = this.order.at(i);
      if (due?.shows === "errors") yield due;
    }
  }

  /**
   * Whether all pending responses come from `link` alone, so that another message to it stays in
   * order.
   */
  isOnlyDueFrom(link: NodeLink): boolean {
    return link.queue.size === this.order.size && this.dueFromSeveral === 0;
  }

  protected dueFromSeveral = 0;

  get nextToAnswer(): NodeLink | undefined {
    return this.order.peek()?.main;
  }

  /** Number of client requests pending on this node. */
  requestsOf({ queue }: NodeLink): number {
    return [...queue].filter((due) => endsRequest(due) && due.shows === "all").length;
  }

  /**
   * Whether every pending response comes from exactly these nodes, so that each preserves the
   * order. False with a pending ReadyForQuery, which is sent only after the last node responds.
   * Also false if a node is skipping: it would not respond to a message that the main node may
   * still execute.
   */
  isOnlyDueFromAll(links: readonly NodeLink[], main: NodeLink): boolean {
    const { size } = this.order;
    if (size > LOOKED_AT_MAX || links.some(({ skipping }) => skipping)) return false;
    for (let i = 0; i < size; i++) {
      const due = this.order.at(i);
      if (endsRequest(due)) return false;
      const isHarmless =
        due?.begins || (due?.cannotFail && due.main === main) || due?.isAcceptedByPgpool;
      const isSame = due?.asked === links.length || isHarmless;
      if (!isSame || !links.every((link) => due.links.includes(link) || due.asked === 1))
        return false;
    }
    return true;
  }

  /** Queues a pending response from `links`. The client receives the one from `main`. */
  expect(
    kind: ResponseKind,
    main: NodeLink,
    links: readonly NodeLink[],
    subject: unknown,
  ): DueResponse {
    if (this.order.size === 1) this.takeApart();
    const due = this.#spare ?? this.#spares?.pop() ?? new DueResponse();
    this.#spare = undefined;
    due.kind = kind;
    due.main = main;
    due.subject = subject;
    due.links = links;
    due.asked = 1;
    main.queue.push(due);
    for (const link of links) {
      if (link === main) continue;
      link.queue.push(due);
      due.asked++;
    }
    due.left = due.asked;
    if (due.asked > 1) this.dueFromSeveral++;
    this.wasDue = true;
    this.order.push(due);
    return due;
  }

  /** Queues the response to an internal message, hidden from the client. */
  expectOwn(kind: ResponseKind, link: NodeLink, subject?: unknown): DueResponse {
    const due = this.expect(kind, link, noLinks, subject);
    due.shows = "nothing";
    return due;
  }

  /** Expands a batch into one pending response per message, for the general path. */
  takeApart(): void {
    const sync = this.order.peek();
    if (sync === undefined || sync.form === "usual") return;
    const { form, main } = sync;
    sync.form = "usual";
    if (form === "plain" || main === undefined) return;
    const { queue } = main;
    this.order.shift();
    queue.shift();
    this.events.takenApart();
    queue.push(sync);
    this.order.push(sync);
  }

  /** The last message of the client's request to which this one belongs, if it was sent. */
  #endOf(part: DueResponse | undefined): DueResponse | undefined {
    let isBehind = false;
    for (const due of this.order) {
      if (isBehind && endsRequest(due) && due.shows === "all") return due;
      isBehind ||= due === part;
    }
    return undefined;
  }

  // ---------------------------------------------------------------- lost nodes

  /** Called on any event other than a stateless success response. */
  protected noteUnusual(): void {
    this.isSteady = false;
    this.pipeline = undefined;
  }

  /**
   * Removes a lost node and fails each of its pending requests with `error`. Call `proceed`
   * afterwards.
   */
  drop(link: NodeLink, error: Uint8Array = nothing): Lost {
    this.noteUnusual();
    this.takeApart();
    this.links[link.id] = undefined;
    link.held = undefined;
    const own: DueResponse[] = [];
    for (let due = link.queue.shift(); due !== undefined; due = link.queue.shift()) {
      due.left--;
      if (due.main !== link) continue;
      due.main = undefined;
      own.push(due);
    }
    return this.#failWith(error, own);
  }

  /** Like `drop`, for a node whose responses will arrive but must be discarded. */
  distrust(link: NodeLink, error: Uint8Array): Lost {
    const own = [...this.order].filter(({ main }) => main === link);
    return this.#failWith(error, own);
  }

  #failWith(error: Uint8Array, dues: readonly DueResponse[]): Lost {
    let lost: Lost = "none";
    let last: DueResponse | undefined;
    const failing = new Set(dues);
    for (let i = 0; failing.size > 0 && i < this.order.size; i++) {
      const due = this.order.at(i) as DueResponse;
      const isSeen = due.shows === "all" && due.isRead !== "no";
      if (!failing.delete(due)) {
        // Another node completes this request, so the next request needs a separate error.
        if (lost === "open" && isSeen && endsRequest(due)) {
          due.hasLost = true;
          lost = "failed";
        }
        continue;
      }
      if (isSeen) {
        due.instead = lost === "open" ? nothing : error;
        due.hasLost = endsRequest(due);
        lost = due.hasLost ? "failed" : "open";
        last = due;
      }
      due.shows = "nothing";
      due.fail();
    }
    if (lost !== "open") return lost;
    const end = this.#endOf(last);
    if (end === undefined) return lost;
    end.hasLost = true;
    return "failed";
  }

  /**
   * Removes a lost node whose pending requests will be retried on another node. Call `proceed`
   * afterwards.
   */
  forget(link: NodeLink): void {
    this.noteUnusual();
    this.links[link.id] = undefined;
    link.held = undefined;
    for (let due = link.queue.shift(); due !== undefined; due = link.queue.shift()) {
      due.left--;
      due.skip();
      due.main = undefined;
    }
  }

  /** Replaces a lost server with `emulated`, which supplies the missing responses. */
  replace(link: NodeLink, emulated: ByteSink): void {
    this.noteUnusual();
    this.takeApart();
    link.sink = emulated;
    link.connection = "lost";
    for (const due of link.queue) due.interrupted = true;
  }

  // ---------------------------------------------------------------- entries

  protected recycle(due: DueResponse): void {
    due.reset();
    this.keepSpare(due);
  }

  /** Like `recycle`, if only `form` has changed since `expect`. */
  protected keepSpare(due: DueResponse): void {
    due.form = "usual";
    if (this.#spare === undefined) this.#spare = due;
    else if ((this.#spares?.length ?? 0) < 64) this.#spares = withItem(this.#spares, due);
  }

  /** An idle session needs no entries. */
  forgetSpares(): void {
    this.#spare = undefined;
    this.#spares = undefined;
  }

  /**
   * The main node failed, but others executed the message and those pipelined after it. They have
   * diverged, unless it was a stateless transaction, which pgpool ends there.
   */
  protected leaveBehind(failed: DueResponse): void {
    const { links, main, othersFailed } = failed;
    for (const link of links) {
      if (link === main || othersFailed?.includes(link) === true || link.diverged) continue;
      const ran = [failed, ...this.order].filter((due) => due.links.includes(link));
      const goesOn = !link.skipping && link.queue.size > 0;
      const keeps = goesOn && !ran.every((due) => this.events.answers.leavesNothing(due));
      if (!keeps && !ran.some((due) => this.events.answers.hasOtherSettings(due, link))) continue;
      link.diverged = true;
      this.events.diverged(link, false);
    }
  }

  /** The main node has skipped a statement that others have run, as a message before it has failed there alone. */
  protected leaveWithOtherSettings(skipped: DueResponse): void {
    for (const link of skipped.links) {
      if (link === skipped.main || link.diverged) continue;
      if (!this.events.answers.hasOtherSettings(skipped, link)) continue;
      link.diverged = true;
      this.events.diverged(link, false);
    }
  }

  /** The other nodes do not know that they must skip the rest of the request. */
  protected skipElsewhere(link: NodeLink): void {
    for (let i = 1; i < this.order.size; i++) {
      const due = this.order.at(i);
      if (due === undefined || endsRequest(due)) return;
      if (due.main !== link) due.skip();
    }
  }
}
