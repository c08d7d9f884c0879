/**
 * Passes known reads to their node, and the usual answers to the client, while the rest of the session hears of
 * neither. Such a read leaves the session as it was, apart from its unnamed statement. Before the session does
 * anything else it calls `catchUp`, which records that statement and the read that is under way.
 *
 * The time of a query is mostly spent waiting for memory, as other programs fill the processor's caches
 * between two queries. A read uses some five objects of its client here, and thirty in the general way.
 */
import type { ByteSink, NodeLink } from "./due_response.ts";
import { areCurrent, type RouteGrounds } from "./remembered_routes.ts";
import { type RequestForm, RequestPattern, requestKey } from "./request_pattern.ts";
import { isUsualAnswer } from "./usual_answer.ts";

/** In bytes. Comparing longer reads takes more time than deciding on them again. */
export const RELAYED_SIZE_MAX = 4096;

export interface RepetitionCounter {
  add(): void;
}

/** The rest of the session. `Read` is what it knows of a kind of read. */
export interface RelayHost<Read> {
  /** Returns what the route depends on, or undefined when the session must decide on the read again. */
  check(read: Read): RouteGrounds | undefined;
  /** Whether the session has a connection to the node. Otherwise it waits for one from now on. */
  hold(read: Read): boolean;
  /** The read is about to be sent. Returns what counts the next ones, unless each must be told here. */
  note(read: Read, request: Uint8Array): RepetitionCounter | undefined;
  /** This read was sent last, and was only counted. */
  noteLast(read: Read, request: Uint8Array): void;
  /** This read was the last to replace the unnamed statement. `isAnswered`: no read is under way. */
  replaceUnnamed(read: Read, isAnswered: boolean): void;
  /** This read waits for a connection, and is to be read again when there is one. */
  stall(request: Uint8Array): void;
  /** This read was sent, and its answer is due. */
  expect(read: Read, request: Uint8Array): void;
  /** The node or the client accepts bytes more slowly than they come. */
  slowDown(who: "node" | "client"): void;
}

/** The requests that match one pattern. */
class KnownRead<Read> extends RequestPattern {
  readonly read: Read;
  readonly replacesUnnamed: boolean;
  /** The relay's `#period` in which this read was last checked. The next two fields hold only in that period. */
  period = -1;
  grounds: RouteGrounds | undefined;
  counter: RepetitionCounter | undefined;

  constructor(read: Read, request: Uint8Array, form: RequestForm) {
    super(request, form);
    this.read = read;
    this.replacesUnnamed = form instanceof Uint8Array || form.parse !== undefined;
  }
}

type State =
  /** Something else has happened in the session, which must be asked before the next read. */
  | "unchecked"
  | "idle"
  /** The read waits for a shared connection. */
  | "waiting"
  | "sent";

export class ReadRelay<Read = unknown> {
  #state: State = "unchecked";
  /** Numbers the times in which reads bypass the session. Each ends with `catchUp`. */
  #period = 0;
  /** The read that has come last. */
  #last: KnownRead<Read> | undefined;
  /** The last read in this period that has replaced the unnamed statement. */
  #unnamed: KnownRead<Read> | undefined;
  readonly link: NodeLink;
  #node: ByteSink;
  readonly #client: ByteSink;
  readonly #isShared: boolean;
  /** The session knows what its client has read, so it must hear of each read and answer. */
  readonly #reportsEachRead: boolean;
  readonly #host: RelayHost<Read>;
  readonly #known: KnownRead<Read>[] = [];
  /** The `requestKey` of each known read. */
  readonly #keys: number[] = [];

  constructor(options: {
    readonly host: RelayHost<Read>;
    readonly link: NodeLink;
    readonly client: ByteSink;
    readonly isShared: boolean;
    readonly reportsEachRead: boolean;
  }) {
    this.#host = options.host;
    this.link = options.link;
    this.#node = options.link.sink;
    this.#client = options.client;
    this.#isShared = options.isShared;
    this.#reportsEachRead = options.reportsEachRead;
  }

  /** Requests like this one are relayed from now on. */
  learn(read: Read, request: Uint8Array, form: RequestForm): void {
    this.#last = new KnownRead(read, request, form);
    this.#known.push(this.#last);
    this.#keys.push(requestKey(request));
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
    const known = this.#find(bytes);
    if (known === undefined || !this.#isValid(known)) return false;
    this.#last = known;
    known.keep(bytes);
    if (!this.#isShared || this.#hold(known)) this.#send(known, bytes);
    else this.#state = "waiting";
    if (this.#reportsEachRead) this.catchUp();
    return true;
  }

  #find(bytes: Uint8Array): KnownRead<Read> | undefined {
    const last = this.#last;
    if (last?.matches(bytes)) return last;
    const keys = this.#keys;
    const key = requestKey(bytes);
    // The search begins with the newest read, as the client may have given a name to another statement.
    for (let at = keys.length - 1; at >= 0; at--) {
      if (keys[at] === key && this.#known[at]?.matches(bytes)) return this.#known[at];
    }
    return undefined;
  }

  /** Whether the session would send such a read to the same node again. */
  #isValid(known: KnownRead<Read>): boolean {
    const { period, grounds } = known;
    if (period === this.#period && grounds !== undefined && areCurrent(grounds)) return true;
    known.counter = undefined;
    known.grounds = this.#host.check(known.read);
    if (known.grounds === undefined) return false;
    known.period = this.#period;
    this.#node = this.link.sink;
    return true;
  }

  /** The first read of a period ends all waiting for other nodes. So the next ones ask only this node's lease. */
  #hold({ read }: KnownRead<Read>): boolean {
    const node = this.#node;
    return this.#state === "idle" && node.hold !== undefined ? node.hold() : this.#host.hold(read);
  }

  /** The session has its connection to the node now. Returns whether a read has waited for it, and is sent. */
  sendWaiting(node: ByteSink): boolean {
    const last = this.#last;
    if (this.#state !== "waiting" || node !== this.#node) return false;
    if (last === undefined || !this.#isValid(last)) return false;
    this.#send(last, last.request);
    return true;
  }

  #send(known: KnownRead<Read>, request: Uint8Array): void {
    if (known.counter === undefined) known.counter = this.#host.note(known.read, request);
    else known.counter.add();
    if (known.replacesUnnamed) this.#unnamed = known;
    this.#state = "sent";
    if (this.#node.send(request)) return;
    this.catchUp();
    this.#host.slowDown("node");
  }

  /** Returns false when the session must read these bytes. */
  fromNode(link: NodeLink, bytes: Uint8Array): boolean {
    if (this.#state !== "sent" || link !== this.link || !isUsualAnswer(bytes)) return false;
    this.#state = "idle";
    if (this.#client.send(bytes)) return true;
    this.catchUp();
    this.#host.slowDown("client");
    return true;
  }

  /** Brings the session to the state that it would have if it had handled the reads itself. */
  catchUp(): void {
    const state = this.#state;
    const last = this.#last;
    if (state === "unchecked" || last === undefined) return;
    const host = this.#host;
    const unnamed = this.#unnamed;
    this.#state = "unchecked";
    this.#period++;
    this.#unnamed = undefined;
    if (unnamed !== undefined) host.replaceUnnamed(unnamed.read, state !== "sent");
    if (state === "waiting") host.stall(last.request);
    else if (last.counter !== undefined) host.noteLast(last.read, last.request);
    if (state === "sent") host.expect(last.read, last.request);
  }
}
