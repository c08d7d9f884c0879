/**
 * The answers that are due, in the order in which the client must receive them. Each is in this queue and
 * in the queue of every node that was asked.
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

/** What the messages of a node mean for the session's state. */
export interface AnswerEvents {
  /** An answer has come completely, from every node that was asked. */
  settled(due: DueResponse): void;
  /**
   * The main node of `due` has sent the ErrorResponse `frame`. Returns whether the client may receive it.
   */
  failed(due: DueResponse, link: NodeLink, frame: Uint8Array): boolean;
  /** Whether this node keeps other settings than the main node, which alone has refused or skipped this message. */
  hasOtherSettings(due: DueResponse, link: NodeLink): boolean;
  /** Whether a node keeps nothing of this message when its transaction has ended. */
  leavesNothing(due: DueResponse): boolean;
  /**
   * The node has refused a message whose answer the client does not see. `filtered`: pgpool recovers from the error, and
   * only `NodeLink.filter` may read this answer and further ones. `shown`: `due` shows its error now.
   */
  refusedOwn(link: NodeLink, due: DueResponse, frame: Uint8Array): "none" | "filtered" | "shown";
  /**
   * The server has sent an error that answers no statement: it shuts down, or a timeout has ended the connection.
   * Returns whether the client receives the error.
   */
  unasked(link: NodeLink, frame: Uint8Array): boolean;
  /** The node has sent a FATAL or PANIC error. */
  noteFatal(link: NodeLink, frame: Uint8Array): void;
  /** A complete ParameterStatus message. Returns whether the client receives it. */
  parameterStatus(link: NodeLink, frame: Uint8Array): boolean;
  /** The session has received a notification. */
  notified(link: NodeLink): void;
}

/** The events for the session. They are called while bytes are being read, and must not call `receive`. */
export interface ReplyEvents {
  readonly answers: AnswerEvents;
  /** Whether the session ends when a request leaves a transaction block open. */
  readonly refusesBlocks: boolean;
  /** Of this node and the main node only one has failed, so their states differ. `hasFailed`: it was this one. */
  diverged(link: NodeLink, hasFailed: boolean): void;
  /** The node has sent bytes that are not a valid message. Its connection cannot be used any more. */
  broken(link: NodeLink): void;
  /**
   * The server has announced the end of the connection: it shuts down, or an administrator has terminated
   * the session. Returns whether the session holds the message back until it knows which.
   */
  farewell(link: NodeLink, frame: Uint8Array): boolean;
  /** Nothing is due any more. */
  drained(): void;
  /** The main node of `due` has begun to read COPY data. */
  copyBegan(due: DueResponse): void;
  /** The messages of a unit must be expected one by one, except its Sync. */
  takenApart(): void;
  /** A plain request was answered as usual. */
  answeredPlainly(): void;
}

/** Whether requests of the client have failed with a node. `open`: the end of the last one was not sent yet. */
export type Lost = "none" | "failed" | "open";

const nothing = new Uint8Array(0);

/**
 * At most this many expected answers are checked to see whether a message may follow. With more of them it
 * waits.
 */
const LOOKED_AT_MAX = 64;

export class DueOrder {
  protected readonly events: ReplyEvents;
  /** The session's connections by node id. */
  readonly links: (NodeLink | undefined)[] = [];
  protected readonly order = new Ring<DueResponse>();
  /**
   * Whether nothing has happened since the usual answer to a plain request, apart from relayed ones. Then
   * the session and its connections are as that request has left them.
   */
  isSteady = false;
  /** What may follow the messages under way. It is dropped as soon as a node answers or is lost. */
  pipeline: Pipeline | undefined;
  /** The session must hear of each answered read, as it knows what the client has seen. */
  tellsReads = false;
  /** Entries that are not in use: the next one, and others. Most sessions have only one. */
  #spare: DueResponse | undefined;
  #spares: DueResponse[] | undefined;
  /** Whether an answer was expected since the last call of `drained`. */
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

  /** The answers to pgpool's own messages whose errors the client sees, from this position on. */
  *shownErrorsFrom(index: number): Generator<DueResponse> {
    for (let i = index; i < this.order.size; i++) {
      const due = this.order.at(i);
      if (due?.shows === "errors") yield due;
    }
  }

  /**
   * Whether all expected answers come from `link` alone. That node then keeps the order with a further
   * message, too.
   */
  isOnlyDueFrom(link: NodeLink): boolean {
    return link.queue.size === this.order.size && this.dueFromSeveral === 0;
  }

  protected dueFromSeveral = 0;

  /** The node that must answer next. */
  get nextToAnswer(): NodeLink | undefined {
    return this.order.peek()?.main;
  }

  /** The number of the client's requests that this node has not answered completely. */
  requestsOf({ queue }: NodeLink): number {
    return [...queue].filter((due) => endsRequest(due) && due.shows === "all").length;
  }

  /**
   * Whether each expected answer comes from exactly these nodes, so that each of them keeps the order. A
   * ReadyForQuery is not counted, as it is sent when the last node has answered. A node that has failed
   * discards messages, and would never answer a further one that the main node may still execute.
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

  /** Expects an answer of this kind from `links`. The client receives that of `main`. */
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

  /** Expects an answer from `link` to pgpool's own message. The client receives nothing of it. */
  expectOwn(kind: ResponseKind, link: NodeLink, subject?: unknown): DueResponse {
    const due = this.expect(kind, link, noLinks, subject);
    due.shows = "nothing";
    return due;
  }

  /**
   * Expects an answer to each message of a unit from now on, as something unusual has come between them.
   */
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

  /** Something else has happened than the usual answer to a plain request. */
  protected noteUnusual(): void {
    this.isSteady = false;
    this.pipeline = undefined;
  }

  /**
   * The node is lost. For each request that it still had to answer the client receives `error` in its
   * place. `proceed` must be called afterwards.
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

  /** Like `drop`, for a node whose answers will come and must not be used. */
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
        // Another node answers the end of this request, and the next request needs an error of its own.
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
   * The node is lost, and all requests that only it was answering will be sent to another one, as if it had
   * not read them. `proceed` must be called afterwards.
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

  /** The server of this link is lost. `emulated` gives the missing answers from now on. */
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

  /** As `recycle`, for an entry in which only the form was changed since `expect`. */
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
   * The main node has failed. Nodes that have not failed have executed the message, and those that were already sent
   * behind it. They have diverged, unless that was only a plain transaction, which pgpool ends there.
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
