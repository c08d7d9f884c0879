/**
 * Passes a repeated read to its node, and the usual answer to the client, while the rest of the session
 * hears of neither. Such a read leaves the session as it was, so there is nothing to record. Before the
 * session does anything else it calls `catchUp`, which records the read that is under way.
 *
 * The time of a query is mostly spent waiting for memory, as other programs fill the processor's caches
 * between two queries. A read uses some five objects of its client here, and thirty in the general way.
 */
import type { ByteSink, NodeLink } from "./due_response.ts";
import { areCurrent, type RouteGrounds } from "./remembered_routes.ts";
import { matches, type RequestPattern } from "./request_pattern.ts";
import { isUsualAnswer } from "./usual_answer.ts";

/** In bytes. Comparing longer reads takes more time than deciding on them again. */
export const RELAYED_SIZE_MAX = 4096;

export interface RepetitionCounter {
  add(): void;
}

/** The rest of the session, for one kind of read. */
export interface RelayHost {
  /** Returns what the route depends on, or undefined when the session must decide on the read again. */
  check(): RouteGrounds | undefined;
  /** Whether the session has a connection to the node. Otherwise it waits for one from now on. */
  hold(): boolean;
  /** The read is about to be sent. Returns what counts the next ones, unless each must be told here. */
  note(request: Uint8Array): RepetitionCounter | undefined;
  /** This read was sent last, and was only counted. */
  noteLast(request: Uint8Array): void;
  /** This read waits for a connection, and is to be read again when there is one. */
  stall(request: Uint8Array): void;
  /** This read was sent, and its answer is due. */
  expect(request: Uint8Array): void;
  /** The node or the client accepts bytes more slowly than they come. */
  slowDown(who: "node" | "client"): void;
}

type State =
  /** Something else has happened in the session, which must be asked before the next read. */
  | "unchecked"
  | "idle"
  /** The read waits for a shared connection. */
  | "waiting"
  | "sent";

export class RelayedRead {
  #state: State = "unchecked";
  /** Begins with a copy of the last request, which has `#size` bytes. */
  #copy: Uint8Array;
  #size: number;
  readonly #pattern: RequestPattern;
  readonly #link: NodeLink;
  #node: ByteSink;
  readonly #client: ByteSink;
  #grounds: RouteGrounds | undefined;
  #counter: RepetitionCounter | undefined;
  readonly #isShared: boolean;
  /** The session knows what its client has read, so it must hear of each read and answer. */
  readonly #reportsEachRead: boolean;
  readonly #host: RelayHost;

  constructor(options: {
    readonly host: RelayHost;
    readonly request: Uint8Array;
    readonly pattern: RequestPattern;
    readonly link: NodeLink;
    readonly client: ByteSink;
    readonly isShared: boolean;
    readonly reportsEachRead: boolean;
  }) {
    this.#host = options.host;
    this.#copy = new Uint8Array(options.request);
    this.#size = options.request.length;
    this.#pattern = options.pattern;
    this.#link = options.link;
    this.#node = options.link.sink;
    this.#client = options.client;
    this.#isShared = options.isShared;
    this.#reportsEachRead = options.reportsEachRead;
  }

  /** Whether nothing but such reads has happened since the last check. Then no transaction is open. */
  get bypassesSession(): boolean {
    return this.#state !== "unchecked";
  }

  /** Whether the last read has its answer, and nothing else has happened. */
  get isIdle(): boolean {
    return this.#state === "idle";
  }

  /** Returns false when the session must read these bytes. */
  fromClient(bytes: Uint8Array): boolean {
    const state = this.#state;
    if (state === "waiting" || state === "sent" || bytes.length > RELAYED_SIZE_MAX) return false;
    if (!matches(this.#pattern, this.#copy, this.#size, bytes)) return false;
    if (!(state === "idle" && this.#isCurrent) && !this.#check()) return false;
    this.#keep(bytes);
    if (!this.#isShared || this.#host.hold()) this.#send(bytes);
    else this.#state = "waiting";
    if (this.#reportsEachRead) this.catchUp();
    return true;
  }

  /** Copies the bytes that may differ. For so few a loop is faster than a call of the runtime. */
  #keep(bytes: Uint8Array): void {
    const { length } = bytes;
    if (length > this.#copy.length) this.#copy = new Uint8Array(bytes);
    const copy = this.#copy;
    for (let at = this.#pattern.bindAt; at < length; at++) copy[at] = bytes[at] as number;
    this.#size = length;
  }

  get #request(): Uint8Array {
    const copy = this.#copy;
    return copy.length === this.#size ? copy : copy.slice(0, this.#size);
  }

  get #isCurrent(): boolean {
    return this.#grounds !== undefined && areCurrent(this.#grounds);
  }

  #check(): boolean {
    this.#grounds = this.#host.check();
    this.#node = this.#link.sink;
    return this.#grounds !== undefined;
  }

  /** The session has its connection to the node now. Returns whether a read has waited for it, and is sent. */
  sendWaiting(node: ByteSink): boolean {
    if (this.#state !== "waiting" || node !== this.#node) return false;
    if (!this.#isCurrent && !this.#check()) return false;
    this.#send(this.#request);
    return true;
  }

  #send(request: Uint8Array): void {
    if (this.#counter === undefined) this.#counter = this.#host.note(request);
    else this.#counter.add();
    this.#state = "sent";
    if (this.#node.send(request)) return;
    this.catchUp();
    this.#host.slowDown("node");
  }

  /** Returns false when the session must read these bytes. */
  fromNode(link: NodeLink, bytes: Uint8Array): boolean {
    if (this.#state !== "sent" || link !== this.#link || !isUsualAnswer(bytes)) return false;
    this.#state = "idle";
    if (this.#client.send(bytes)) return true;
    this.catchUp();
    this.#host.slowDown("client");
    return true;
  }

  /** Brings the session to the state that it would have if it had handled the reads itself. */
  catchUp(): void {
    const state = this.#state;
    if (state === "unchecked") return;
    this.#state = "unchecked";
    if (this.#counter !== undefined && state !== "waiting") this.#host.noteLast(this.#request);
    this.#counter = undefined;
    if (state === "waiting") this.#host.stall(this.#request);
    else if (state === "sent") this.#host.expect(this.#request);
  }
}
