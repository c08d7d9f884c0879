/**
 * Passes known requests to their node, and the usual answers to the client, while the rest of the session hears of
 * neither. A plain statement that has run before leaves the session as it was, apart from its unnamed statement.
 * So does a whole transaction of such statements. Before the session does anything else it calls `catchUp`, which
 * records the unnamed statement, the statements of the open transaction, and the request that is under way.
 *
 * The time of a query is mostly spent waiting for memory, as other programs fill the processor's caches
 * between two queries. A request uses some five objects of its client here, and thirty in the general way.
 */
import { OUTSIDE, type Stage } from "../../routing/stage.ts";
import { type ByteSink, IDLE, IN_TRANSACTION, type NodeLink, nobody } from "../due_response.ts";
import { areCurrent, type RouteGrounds } from "../routing/remembered_routes.ts";
import { Renaming, type RequestForm, RequestPattern, requestKey } from "./request_pattern.ts";
import { isUsualAnswer } from "./usual_answer.ts";

/** In bytes. Comparing longer requests takes more time than deciding on them again. */
export const RELAYED_SIZE_MAX = 4096;

export interface RepetitionCounter {
  add(): void;
}

/** What the relay must know of a kind of request. */
export interface RequestKind {
  readonly link: NodeLink;
  /** The stage in which it is sent. The same bytes in another stage are another kind. */
  readonly stage: Stage;
  /** The stage after it; undefined until a server has given the usual answer. */
  readonly next: Stage | undefined;
}

/** The rest of the session. */
export interface RelayHost<Kind> {
  /** Returns what the route depends on, or undefined when the session must decide on the request again. */
  check(kind: Kind): RouteGrounds | undefined;
  /** Whether the session has a connection to the node. Otherwise it waits for one from now on. */
  hold(kind: Kind): boolean;
  /** Whether the connection that the session has now has the shared statement, with the same columns. */
  hasShared(kind: Kind): boolean;
  /** The request is about to be sent. Returns what counts the next ones, unless each must be told here. */
  note(kind: Kind, request: Uint8Array): RepetitionCounter | undefined;
  /** This request was sent to its node last, and was only counted. */
  noteLast(kind: Kind, request: Uint8Array): void;
  /** This request was the last to replace the unnamed statement. `isOver`: its transaction has ended. */
  replaceUnnamed(kind: Kind, isOver: boolean): void;
  /** Such a request has succeeded in the open transaction. */
  ran(kind: Kind): void;
  /** This request waits for a connection, and is to be read again when there is one. */
  stall(request: Uint8Array): void;
  /** This request was sent, and its answer is due. */
  expect(kind: Kind, request: Uint8Array): void;
  /** The node or the client accepts bytes more slowly than they come. */
  slowDown(who: "node" | "client"): void;
}

/** The requests that match one pattern in one stage. It has copies of the fields that each request reads. */
class KnownRequest<Kind extends RequestKind> extends RequestPattern {
  readonly kind: Kind;
  readonly link: NodeLink;
  readonly stage: Stage;
  readonly replacesUnnamed: boolean;
  /** Undefined unless servers have the statement under a name of pgpool. */
  readonly renaming: Renaming | undefined;
  /** The relay's `#period` in which this kind was last checked. The next four fields hold only in that period. */
  period = -1;
  grounds: RouteGrounds | undefined;
  counter: RepetitionCounter | undefined;
  node: ByteSink = nobody;
  next: Stage = OUTSIDE;
  /** The relay's `#transaction` in which such a request has last succeeded. */
  transaction = -1;
  /** The kind that has followed this one last time, and so is compared first. */
  successor: KnownRequest<Kind> | undefined;

  constructor(kind: Kind, request: Uint8Array, form: RequestForm, nameThere: string | undefined) {
    super(request, form);
    this.kind = kind;
    this.link = kind.link;
    this.stage = kind.stage;
    this.replacesUnnamed = form instanceof Uint8Array || form.parse !== undefined;
    const isRenamed = nameThere !== undefined && !(form instanceof Uint8Array);
    this.renaming = isRenamed ? new Renaming(request, form, nameThere) : undefined;
  }
}

type State =
  /** Something else has happened in the session, which must be asked before the next request. */
  | "unchecked"
  | "idle"
  /** The request waits for a shared connection. */
  | "waiting"
  | "sent";

export class RequestRelay<Kind extends RequestKind = RequestKind> {
  #state: State = "unchecked";
  /** Numbers the times in which requests bypass the session. Each begins outside of a transaction. */
  #period = 0;
  /** The stage after the last answer, and the one after the answer that is due. */
  #stage: Stage = OUTSIDE;
  #next: Stage = OUTSIDE;
  /** The request that has come last, and its node. */
  #last: KnownRequest<Kind> | undefined;
  #link: NodeLink | undefined;
  /** The last request in this period that has gone to another node. */
  #elsewhere: KnownRequest<Kind> | undefined;
  /** The last request in this period that has replaced the unnamed statement. */
  #unnamed: KnownRequest<Kind> | undefined;
  /** Numbers the relayed transactions. */
  #transaction = 0;
  /** The BEGIN of the open transaction, and its last statement that has succeeded. */
  #begin: KnownRequest<Kind> | undefined;
  #answered: KnownRequest<Kind> | undefined;
  readonly #client: ByteSink;
  readonly #isShared: boolean;
  /** The session knows what its client has read, so it must hear of each read and answer. */
  readonly #reportsEachRead: boolean;
  readonly #host: RelayHost<Kind>;
  readonly #known: KnownRequest<Kind>[] = [];
  /** The `requestKey` of each known request, plus its stage. */
  readonly #keys: number[] = [];

  constructor(options: {
    readonly host: RelayHost<Kind>;
    readonly client: ByteSink;
    readonly isShared: boolean;
    readonly reportsEachRead: boolean;
  }) {
    this.#host = options.host;
    this.#client = options.client;
    this.#isShared = options.isShared;
    this.#reportsEachRead = options.reportsEachRead;
  }

  /** Requests like this one are relayed from now on. `nameThere` is the name of their statement if it is shared. */
  learn(kind: Kind, request: Uint8Array, form: RequestForm, nameThere?: string): void {
    // An older kind may have the same bytes, when the client has given its name to another statement.
    for (const known of this.#known) known.successor = undefined;
    this.#last = new KnownRequest(kind, request, form, nameThere);
    this.#known.push(this.#last);
    this.#keys.push(requestKey(request) + kind.stage);
  }

  /** Whether nothing but such requests has happened since the last check. */
  get bypassesSession(): boolean {
    return this.#state !== "unchecked";
  }

  /** Whether the last request has its answer, and nothing else has happened. */
  get isIdle(): boolean {
    return this.#state === "idle";
  }

  /** Whether a transaction is open of which the session has not heard. */
  get inTransaction(): boolean {
    return this.#stage !== OUTSIDE;
  }

  /** Returns false when the session must read these bytes. */
  fromClient(bytes: Uint8Array): boolean {
    const state = this.#state;
    if (state === "waiting" || state === "sent" || bytes.length > RELAYED_SIZE_MAX) return false;
    const known = this.#find(bytes);
    if (known === undefined || !this.#isValid(known)) return false;
    const isHeld = !this.#isShared || this.#hold(known);
    if (isHeld && !this.#hasStatement(known)) return false;
    if (state === "idle" && known.link !== this.#link) this.#elsewhere = this.#last;
    this.#last = known;
    known.keep(bytes);
    if (isHeld) this.#send(known, bytes);
    else this.#state = "waiting";
    if (this.#reportsEachRead) this.catchUp();
    return true;
  }

  /**
   * The session has decided on this read, which waits for a shared connection. Returns false when it does not match the
   * pattern of its kind.
   */
  keepWaiting(kind: Kind, bytes: Uint8Array, grounds: RouteGrounds): boolean {
    const known = bytes.length > RELAYED_SIZE_MAX ? undefined : this.#search(bytes);
    if (known?.kind !== kind) return false;
    this.#noteChecked(known, grounds, OUTSIDE);
    this.#last = known;
    known.keep(bytes);
    this.#state = "waiting";
    return true;
  }

  #find(bytes: Uint8Array): KnownRequest<Kind> | undefined {
    const last = this.#last;
    const expected = last?.successor;
    if (expected?.stage === this.#stage && expected.matches(bytes)) return expected;
    const found = this.#search(bytes);
    if (last !== undefined && found !== undefined) last.successor = found;
    return found;
  }

  #search(bytes: Uint8Array): KnownRequest<Kind> | undefined {
    const stage = this.#stage;
    const keys = this.#keys;
    const key = requestKey(bytes) + stage;
    // The search begins with the newest kind, as the client may have given a name to another statement.
    for (let at = keys.length - 1; at >= 0; at--) {
      const known = keys[at] === key ? this.#known[at] : undefined;
      if (known?.stage === stage && known.matches(bytes)) return known;
    }
    return undefined;
  }

  /** Whether the session would send such a request to the same node again. */
  #isValid(known: KnownRequest<Kind>): boolean {
    const { period, grounds } = known;
    if (period === this.#period && grounds !== undefined && areCurrent(grounds)) return true;
    const { kind } = known;
    if (kind.next === undefined) return false;
    this.#noteChecked(known, this.#host.check(kind), kind.next);
    return known.grounds !== undefined;
  }

  #noteChecked(known: KnownRequest<Kind>, grounds: RouteGrounds | undefined, next: Stage): void {
    known.period = this.#period;
    known.grounds = grounds;
    known.counter = undefined;
    known.node = known.link.sink;
    known.next = next;
  }

  /** The first request of a period ends all waiting for other nodes. So the next ones ask only their node's lease. */
  #hold({ kind, node }: KnownRequest<Kind>): boolean {
    return this.#state === "idle" && node.hold !== undefined ? node.hold() : this.#host.hold(kind);
  }

  /** The session has its connection to the node now. Returns whether a request has waited for it, and is sent. */
  sendWaiting(node: ByteSink): boolean {
    const last = this.#last;
    if (this.#state !== "waiting" || last?.node !== node || !this.#isValid(last)) return false;
    if (!this.#hasStatement(last)) return false;
    this.#send(last, last.request);
    return true;
  }

  #hasStatement({ renaming, kind }: KnownRequest<Kind>): boolean {
    return renaming === undefined || this.#host.hasShared(kind);
  }

  #send(known: KnownRequest<Kind>, request: Uint8Array): void {
    if (known.counter === undefined) known.counter = this.#host.note(known.kind, request);
    else known.counter.add();
    if (known.replacesUnnamed) this.#unnamed = known;
    this.#state = "sent";
    this.#link = known.link;
    this.#next = known.next;
    if (known.node.send(known.renaming?.of(request) ?? request)) return;
    this.catchUp();
    this.#host.slowDown("node");
  }

  /** Returns false when the session must read these bytes. */
  fromNode(link: NodeLink, bytes: Uint8Array): boolean {
    if (this.#state !== "sent" || link !== this.#link) return false;
    const status = this.#next === OUTSIDE ? IDLE : IN_TRANSACTION;
    if (!isUsualAnswer(bytes, status)) return false;
    this.#state = "idle";
    if (status === IN_TRANSACTION || this.#stage !== OUTSIDE) {
      link.status = status;
      this.#noteInTransaction();
    }
    if (this.#client.send(bytes)) return true;
    this.catchUp();
    this.#host.slowDown("client");
    return true;
  }

  /** The last request has begun, continued or ended a transaction. */
  #noteInTransaction(): void {
    const last = this.#last as KnownRequest<Kind>;
    if (this.#stage === OUTSIDE) {
      this.#transaction++;
      this.#begin = last;
    }
    last.transaction = this.#transaction;
    this.#answered = last;
    this.#stage = this.#next;
  }

  /** Brings the session to the state that it would have if it had handled the requests itself. */
  catchUp(): void {
    const state = this.#state;
    const last = this.#last;
    this.#period++; // a request may have been checked and not sent
    if (state === "unchecked" || last === undefined) return;
    const host = this.#host;
    const unnamed = this.#unnamed;
    const { inTransaction } = this;
    const isUnnamedOpen = (state === "sent" && unnamed === last) || this.#isInTransaction(unnamed);
    this.#state = "unchecked";
    this.#stage = OUTSIDE;
    this.#unnamed = undefined;
    if (inTransaction) this.#tellTransaction();
    if (unnamed !== undefined) host.replaceUnnamed(unnamed.kind, !isUnnamedOpen);
    this.#tellLast(this.#elsewhere);
    this.#elsewhere = undefined;
    if (state === "waiting") host.stall(last.request);
    else this.#tellLast(last);
    if (state === "sent") host.expect(last.kind, last.request);
  }

  #tellLast(known: KnownRequest<Kind> | undefined): void {
    if (known?.counter !== undefined) this.#host.noteLast(known.kind, known.request);
  }

  /** Whether such a request has succeeded in the open transaction. */
  #isInTransaction(known: KnownRequest<Kind> | undefined): boolean {
    return this.inTransaction && known?.transaction === this.#transaction;
  }

  /** BEGIN comes first, and the last statement leaves its portal. The order of the others does not count. */
  #tellTransaction(): void {
    const begin = this.#begin as KnownRequest<Kind>;
    const answered = this.#answered as KnownRequest<Kind>;
    this.#host.ran(begin.kind);
    for (const known of this.#known) {
      const isBetween = known !== begin && known !== answered;
      if (isBetween && known.transaction === this.#transaction) this.#host.ran(known.kind);
    }
    if (answered !== begin) this.#host.ran(answered.kind);
  }
}
