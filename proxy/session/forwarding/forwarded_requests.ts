/**
 * Forwards client messages in all modes where pgpool does not replicate. `Responses` handles the
 * return direction.
 *
 * Messages are sent as soon as they are read. Reading pauses if that could reorder responses, or if
 * routing depends on a pending response. Two rules preserve order: messages are pipelined only
 * while they go to the same node, and once a segment (messages up to a Sync, one implicit
 * transaction) reaches the primary, it stays there.
 */
import type { Leaves, StatementFacts } from "../../../core/sql/analysis/facts.ts";
import type { Holdings } from "../../../core/sql/analysis/holdings.ts";
import type { ClientTransaction } from "../../routing/client_transaction.ts";
import { type CacheWorld, SessionCache } from "../cache/session_cache.ts";
import type { ClientStream, Expected } from "../handler/client_stream.ts";
import { runInOwnGuard } from "../handler/guarded.ts";
import type { Observer, SessionContext, SessionPorts } from "../handler/ports.ts";
import type { HandledSession, RequestHandler, SessionOptions } from "../handler/request_handler.ts";
import type { ByteSink, DueResponse, NodeLink } from "../protocol/due_response.ts";
import { sendSync } from "../protocol/own_messages.ts";
import type { SessionRouter } from "../routing/router.ts";
import { Answers } from "./answers.ts";
import { KeptAnswers } from "./cached/kept_answers.ts";
import { handleClose } from "./client_closes.ts";
import { handleDescribe } from "./client_describes.ts";
import { CopyIn } from "./copy_in.ts";
import type { ReplyEvents } from "./due_order.ts";
import { Extended } from "./extended.ts";
import { LeavingNodes } from "./failover/leaving_nodes.ts";
import { Losses } from "./failover/losses.ts";
import { adopt, examineBeforeLeaving, followPrimary } from "./failover/node_changes.ts";
import { Unanswered } from "./failover/unanswered.ts";
import type { RequestRelay } from "./fast_path/request_relay.ts";
import type { NodeSettings } from "./node_settings.ts";
import { NodeTransactions } from "./node_transactions.ts";
import { SessionNodes } from "./nodes.ts";
import { Outbound } from "./outbound.ts";
import { DUE_MAX, Replies } from "./replies.ts";
import { Segment } from "./segment.ts";
import { SimpleQueries } from "./simple_queries.ts";
import { StreamedSql } from "./streamed_sql.ts";
import { flush, sync } from "./sync.ts";
import { beginIn, skippedIn, type WaitingBegin } from "./waiting_begin.ts";
import { WaitingMessage } from "./waiting_message.ts";

export class ForwardedRequests implements RequestHandler, ReplyEvents, SessionContext {
  readonly #session: HandledSession;
  readonly ports: SessionPorts;
  readonly router: SessionRouter;
  readonly replies: Replies;
  readonly out: Outbound;
  readonly nodes: SessionNodes;
  readonly transaction: ClientTransaction;
  readonly nodeTransactions: NodeTransactions;
  readonly segment: Segment;
  readonly copyIn = new CopyIn(this);
  readonly answers: Answers;
  readonly #extended: Extended;
  /** Undefined when `cache` is. */
  readonly #kept: KeptAnswers | undefined;
  readonly #queries: SimpleQueries;
  readonly #waiting: WaitingMessage;
  readonly #losses: Losses;
  /** Created lazily. */
  #leaving: LeavingNodes | undefined;
  readonly unanswered = new Unanswered();
  readonly keepsMessages = false;
  /** Undefined while the query cache is off. */
  readonly cache: SessionCache | undefined;
  readonly #transparent: boolean;
  #streamed: StreamedSql | undefined;

  constructor(session: HandledSession, options: SessionOptions) {
    const { ports, router } = session;
    this.#session = session;
    this.ports = ports;
    this.router = router;
    this.transaction = router.transaction;
    this.replies = new Replies(ports.client, this, this.transaction);
    this.out = new Outbound(session);
    for (const node of options.nodes) this.replies.attach(node.id, node.sink);
    const primaryLink = this.replies.links[options.primary];
    if (primaryLink === undefined) throw new Error(`no connection to node ${options.primary}`);
    this.replies.primaryLink = primaryLink;
    this.#losses = new Losses(this, session);
    this.nodes = new SessionNodes(this.replies, ports, this.#losses, router);
    this.nodeTransactions = new NodeTransactions(this);
    this.segment = new Segment(this);
    this.#transparent = options.transparent === true;
    this.#extended = new Extended(this);
    this.#kept = options.cache && new KeptAnswers(this, this.#extended);
    this.#queries = new SimpleQueries(this, this.#extended, this.#kept);
    this.#waiting = new WaitingMessage(this, this.#extended, this.#queries);
    this.answers = new Answers(this, this.#extended, this.#losses);
    this.cache = options.cache && this.#newCache(options.cache);
    this.replies.tellsReads = this.cache !== undefined;
    router.requests = this;
    router.statements.places = this.#extended.places;
  }

  get mustKeepNode(): boolean {
    const isUnderWay = !this.replies.empty || this.transaction.isOpen || this.primaryLink.inSegment;
    return isUnderWay || this.nodes.awaitsExamination;
  }

  #newCache(world: CacheWorld): SessionCache {
    const { questions } = this.#extended;
    const cache = new SessionCache(world, this, {
      row: (...asked) => questions.row(...asked),
      catalog: (asked, protocol) => questions.catalog(asked, protocol, true),
      aside: questions,
    });
    this.router.freshness = cache.freshness;
    return cache;
  }

  get observer(): Observer | undefined {
    return this.#observer;
  }
  set observer(observer: Observer | undefined) {
    this.#observer = observer;
    this.replies.observer = observer;
  }
  #observer: Observer | undefined;

  get links(): readonly (NodeLink | undefined)[] {
    return this.replies.links;
  }

  get primaryLink(): NodeLink {
    return this.replies.primaryLink;
  }

  get busy(): boolean {
    return !this.replies.empty;
  }

  get ended(): boolean {
    return this.#session.ended;
  }

  get refusesBlocks(): boolean {
    return this.ports.leases?.refusesBlocks === true;
  }

  get left(): Leaves {
    return this.#session.left;
  }

  get settingsHeld(): Holdings {
    return this.#session.settingsHeld;
  }

  get settings(): NodeSettings | undefined {
    return this.answers.settings;
  }

  get expects(): Expected {
    if (this.segment.discarding) return "sync";
    if (this.#waiting.isBeingCancelled) return "nothing";
    return this.copyIn.mayRead ? "data" : "request";
  }

  // ---------------------------------------------------------------- the client's bytes

  get stream(): ClientStream {
    return this.#session.stream;
  }

  relay(relay: RequestRelay): void {
    this.#session.relayed = relay;
  }

  get hasRelayedOnlyBegin(): boolean {
    return this.#session.relayed?.hasOnlyBegun === true;
  }

  beginIsDue(): void {
    this.#session.relayed?.catchUp();
    // A BEGIN that waits for the next primary would start the timer again each time that it is read.
    if (!this.stream.isBusy) this.nodesChanged();
  }

  forgetRequests(): void {
    this.#session.relayed = undefined;
    this.#extended.plain.forget();
    this.router.plain.forgetOwn();
    this.replies.forgetSpares();
  }

  repeats(chunk: Uint8Array): boolean {
    return this.cache?.keepsResults === true && this.#kept?.repeated.answer(chunk) === true;
  }

  received(chunk: Uint8Array): boolean {
    if (this.#transparent) this.out.send(this.primaryLink, chunk);
    else if (this.replies.empty) followPrimary(this);
    else this.replies.takeApart();
    return this.#transparent || this.ended;
  }

  begin(bytes: Uint8Array): void {
    const { replies } = this;
    this.#session.relayed = undefined;
    replies.isSteady = false;
    this.out.open(bytes);
    if (!replies.empty) {
      replies.takeApart(); // these bytes may use the portal of the request before them
      return;
    }
    replies.isMidRequest = false;
    this.unanswered.begin(!this.segment.isOpen);
  }

  flush(bytes: Uint8Array, from: number, to: number): void {
    this.out.flush();
    // The client may learn of a commit before it sends its next bytes.
    if (this.router.freshness !== undefined || this.router.rules.tracksWrites) this.segment.epoch++;
    if (to === from) return;
    const link = this.replies.nextToAnswer;
    if (link === this.primaryLink) this.unanswered.spoil();
    else if (link !== undefined) this.unanswered.add(bytes, from, to);
    if (this.replies.size > DUE_MAX) this.#awaitAnswers();
  }

  /** Pauses the client, unless a server may need more input before it responds. */
  #awaitAnswers(): void {
    const { stream } = this.#session;
    if (!stream.isReading || stream.isMidMessage || this.copyIn.mayRead) return;
    this.waitDrained();
    stream.pauseForNodes();
    this.replies.onCaughtUp = () => stream.nodeDrained();
  }

  knowsByBeginning(type: number, bytes: Uint8Array, at: number, end: number): boolean | "wait" {
    this.#streamed = undefined;
    if (type === 0x64) return true; // CopyData
    const { mayRead, reading, probing } = this.copyIn;
    if (reading || probing) return false; // COPY reads the message and fails
    if (!mayRead) return this.#extended.knowsByBeginning(type, bytes, at, end);
    // The pending response will show whether the statement is a COPY.
    this.waitDrained();
    return "wait";
  }

  analyseStreamed(beginning: string): StatementFacts {
    this.#streamed = new StreamedSql(this.router.factsOfBeginning(beginning));
    return this.#streamed.facts;
  }

  hasRest(bytes: Uint8Array, at: number): boolean {
    this.unanswered.spoil();
    const isRead = this.out.beginMessage(bytes.length);
    if (isRead && this.#streamed) this.#scan(this.#streamed, bytes.subarray(at), false);
    return isRead;
  }

  passRest(bytes: Uint8Array, isLast: boolean): void {
    if (this.#streamed) this.#scan(this.#streamed, bytes, isLast);
    if (isLast) this.#streamed = undefined;
    this.out.passRest(bytes.length, isLast);
  }

  #scan(streamed: StreamedSql, bytes: Uint8Array, isLast: boolean): void {
    const sql = streamed.scan(bytes, isLast);
    // As for a Parse, only the names of settings are recorded. The execution is recorded separately.
    if (sql !== undefined)
      this.ports.leases?.note(this.primaryLink.id, "Parse", sql, streamed.facts);
  }

  // ---------------------------------------------------------------- the client's messages

  query(bytes: Uint8Array, at: number, end: number, isWhole: boolean): boolean {
    return isWhole ? this.#queries.query(bytes, at, end) : this.#queries.begun(bytes, at, end);
  }

  parse(bytes: Uint8Array, at: number, end: number, isWhole: boolean): boolean {
    const sent = isWhole ? this.#unit(bytes, at, end) : undefined;
    return sent ?? this.#extended.parses.parse(bytes, at, end, isWhole);
  }

  bind(bytes: Uint8Array, at: number, end: number, isWhole: boolean): boolean {
    const sent = isWhole ? this.#unit(bytes, at, end) : undefined;
    return sent ?? this.#extended.bind(bytes, at, end);
  }

  /**
   * Handles one statement's messages up to Sync as a batch. Returns undefined if they are
   * incomplete or not eligible.
   */
  #unit(bytes: Uint8Array, at: number, end: number): boolean | undefined {
    const way = this.#kept && this.cache?.keepsResults ? this.#kept : this.#extended.plain;
    switch (way.unit(bytes, at)) {
      case "sent":
        this.#session.stream.skip(way.end - end);
        if (way.end < bytes.length) this.replies.takeApart();
        return true;
      case "waits":
        return this.waitDrained();
      case "asks":
        return false;
      case "usual":
        return undefined;
    }
  }

  describe(bytes: Uint8Array, at: number, end: number): boolean {
    return handleDescribe(this, this.#extended, bytes, at, end);
  }

  execute(bytes: Uint8Array, at: number, end: number): boolean {
    return this.#extended.execute(bytes, at, end);
  }

  close(bytes: Uint8Array, at: number, end: number): boolean {
    return handleClose(this, this.#extended, bytes, at, end);
  }

  sync(_: Uint8Array, at: number, end: number): boolean {
    if (!this.transaction.isOpen) this.#extended.names.own?.clearPortals();
    return sync(this, at, end);
  }

  flushMessage(_: Uint8Array, at: number, end: number): boolean {
    return flush(this, at, end);
  }

  skipped(bytes: Uint8Array, at: number, end: number): void {
    if (!this.primaryLink.lost) return;
    const facts = skippedIn(bytes.subarray(at, end), this.router, this.#extended.names);
    if (facts !== undefined) this.#losses.skipped(facts);
  }

  functionCall(_: Uint8Array, at: number, end: number): boolean {
    return this.#queries.functionCall(at, end);
  }

  terminate(): boolean {
    const { copyIn, replies } = this;
    if (copyIn.mayRead) {
      const mayBeOver = copyIn.mayBeOver && !replies.empty;
      return mayBeOver ? this.waitDrained() : this.#session.leftInCopy();
    }
    this.#session.endLater({ kind: "terminate" });
    this.#session.stream.leave();
    this.segment.abandon();
    if (replies.empty) this.#session.answered();
    return true;
  }

  // ---------------------------------------------------------------- COPY

  copyData(_: Uint8Array, at: number, end: number): void {
    this.copyIn.pass(at, end);
  }

  copyEnd(_: Uint8Array, at: number, end: number): void {
    this.copyIn.end(at, end);
  }

  misplaced(type: number, at: number, end: number): boolean {
    return this.copyIn.misplaced(type, at, end);
  }

  // ---------------------------------------------------------------- waiting

  waitDrained(): false {
    this.segment.flushDue(); // or the server would buffer its responses
    return false;
  }

  dropStalled(): void {
    this.#queries.forgetParts();
    this.#session.stream.dropStalled();
  }

  get #mayLackConnection(): boolean {
    return this.replies.empty && (this.primaryLink.lost || this.nodes.areShared);
  }

  waitingBegin(chunks: readonly Uint8Array[]): WaitingBegin {
    if (!this.#mayLackConnection || this.transaction.isOpen) return "none";
    return beginIn(chunks, this.router, this.#extended.names);
  }

  refuseWaiting(type: number, error: Uint8Array): boolean {
    return this.#mayLackConnection && this.#waiting.refuse(type, error);
  }

  noteCancel(sending: Promise<unknown> | undefined): void {
    this.#waiting.noteCancel(sending);
  }

  /** No responses are pending, so the waiting message is retried. */
  drained(): void {
    this.#extended.plain.drained();
    this.cache?.drained();
    this.nodes.drained();
    this.#extended.parses.drained();
    this.copyIn.drained();
    this.#leaving?.drop();
    if (this.ended) return;
    const { waitingType } = this.#session.stream;
    this.#waiting.refuseIfCancelled();
    this.#extended.places.drained();
    if (waitingType === undefined) this.segment.releaseLocks();
    followPrimary(this);
    if (this.ended) return;
    this.nodeTransactions.drained();
    if (!this.replies.empty) return;
    if (waitingType === undefined) this.#session.answered();
    else examineBeforeLeaving(this, this.#session);
  }

  resume(): void {
    if (!this.ended) runInOwnGuard(this.ports, () => this.#session.stream.goOn());
  }

  // ---------------------------------------------------------------- server messages

  fromNode(link: NodeLink, chunk: Uint8Array): void {
    if (this.#transparent) {
      this.replies.toClient(chunk);
      return;
    }
    this.replies.receive(link, chunk);
    if (!this.replies.isSteady) this.nodes.unbegun?.heard();
  }

  noteLeft(facts: StatementFacts): void {
    this.#session.noteLeft(facts);
  }

  noteCommitted(facts: StatementFacts): void {
    this.#session.noteCommitted(facts);
  }

  takenApart(): void {
    this.#extended.plain.takenApart();
  }

  answeredPlainly(): void {
    this.#extended.plain.answered();
  }

  diverged(link: NodeLink, hasFailed: boolean): void {
    this.#leaving ??= new LeavingNodes(this);
    this.#leaving.diverged(link);
    if (hasFailed) this.#losses.diverged(link);
  }

  retire(link: NodeLink, atLeisure: boolean): void {
    this.replies.isSteady = false;
    this.#leaving ??= new LeavingNodes(this);
    this.#leaving.retire(link, atLeisure);
  }

  broken(link: NodeLink): void {
    const why = "invalid message length from backend";
    // The server's state is unknown after an invalid message, so it cannot be emulated.
    if (link === this.primaryLink) this.#losses.end(link, why, link.fatal);
    else this.#session.nodeLost(link, why);
  }

  farewell(link: NodeLink, frame: Uint8Array): boolean {
    if (this.#transparent) return false;
    this.#losses.farewell(link, frame);
    return true;
  }

  copyBegan(due: DueResponse): void {
    if (this.copyIn.began(due)) this.#session.stream.goOn();
  }

  // ---------------------------------------------------------------- node changes

  nodeLost(link: NodeLink, message: string): void {
    if (!this.ended) this.#losses.lost(link, message);
  }

  verdict(link: NodeLink, isAlive: boolean): void {
    this.#losses.verdict(link, isAlive);
  }

  nodesChanged(): void {
    const { stream } = this.#session;
    if (!this.replies.empty) this.replies.isSteady = false; // `onDrained` must follow the response
    if (this.ended || !this.replies.empty || stream.isReading) return;
    // A drain may have been waiting for settings to be inspected.
    if (this.nodes.areShared && !this.segment.isOpen) this.#leaving?.drop();
    if (!this.ended) followPrimary(this);
    if (this.ended) return;
    stream.goOn();
    if (!stream.isBusy) this.nodes.unbegun?.nodesChanged();
  }

  adopt(id: NodeLink["id"], sink: ByteSink): NodeLink {
    return adopt(this, id, sink);
  }

  dependsOn(link: NodeLink): boolean {
    if (this.#transparent || this.nodes.unbegun?.has(link) === true) return false;
    return link === this.primaryLink || this.#losses.endsAtTimeout(link);
  }

  syncIdle(links: readonly NodeLink[]): boolean {
    if (this.segment.isOpen || this.expects !== "request") return false;
    this.unanswered.spoil();
    for (const link of links) sendSync(this, link);
    return true;
  }

  released(link: NodeLink): boolean {
    link.touched = false;
    if (link.fatal) this.#losses.released(link);
    return this.#extended.released(link);
  }

  queried(link: NodeLink): void {
    this.#extended.queried(link);
  }

  // ---------------------------------------------------------------- the session

  clientDrained(): void {
    this.replies.clientDrained();
  }

  aside(frame: Uint8Array): void {
    this.replies.aside(frame);
  }

  violation(message: string): true {
    return this.#session.violation(message);
  }

  leave(error: Uint8Array | undefined): boolean {
    if (error !== undefined && !this.replies.midMessage) this.replies.toClient(error);
    return true;
  }

  finished(): void {
    this.cache?.ended();
    this.out.flush();
  }
}
