/**
 * Forwards client messages in all modes where pgpool does not replicate. `Responses` handles the
 * return direction.
 *
 * Messages are sent as soon as they are read. Reading pauses if that could reorder responses, or if
 * routing depends on a pending response. Two rules preserve order: messages are pipelined only
 * while they go to the same node, and once a segment (messages up to a Sync, one implicit
 * transaction) reaches the primary, it stays there.
 */

import type { SessionStateLevel, StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import { isOnlyControl } from "../../../core/sql/analysis/transaction_end.ts";
import { FRONTEND } from "../../../core/wire/codes.ts";
import type { ClientTransaction } from "../../routing/client_transaction.ts";
import { countGarbage } from "../../transport/garbage.ts";
import type { ClientStream, Expected } from "../handler/client_stream.ts";
import { runIsolated } from "../handler/guarded.ts";
import type { Observer, SessionPorts } from "../handler/ports.ts";
import type {
  HandledSession,
  Releasable,
  RequestHandler,
  SegmentState,
  SessionOptions,
} from "../handler/request_handler.ts";
import type { UnnamedBudget } from "../handler/unnamed_budget.ts";
import { LARGE_MESSAGE_SIZE } from "../protocol/messages.ts";
import type { ByteSink, NodeLink, PendingResponse } from "../protocol/pending_response.ts";
import { IDLE } from "../protocol/pending_response.ts";
import { type CacheDeps, SessionCache } from "../query_cache/session_cache.ts";
import type { SessionRouter } from "../router/router.ts";
import { ClientNames } from "../statements/client_names.ts";
import { InternalStatement } from "../statements/confirmed_statements.ts";
import { movedStatement } from "../statements/moved_statements.ts";
import type { StatementAdmission } from "../statements/statement_admission.ts";
import type { SessionContext } from "./context.ts";
import { Executions } from "./dispatch/executions.ts";
import { FencedReads, type FencedReadsDeps } from "./dispatch/fenced_reads.ts";
import { SessionNodes } from "./dispatch/nodes.ts";
import { Outbound } from "./dispatch/outbound.ts";
import { Placement } from "./dispatch/placement.ts";
import { balanceReads, retryOnStandby } from "./dispatch/read_balancing.ts";
import { Rejections } from "./dispatch/rejections.ts";
import { handleClose } from "./extended/client_closes.ts";
import { handleDescribe } from "./extended/client_describes.ts";
import { Extended } from "./extended/extended.ts";
import { LargeUnnamed } from "./extended/large_unnamed.ts";
import { Segment } from "./extended/segment.ts";
import { flush, sync } from "./extended/sync.ts";
import { ConnectionLosses } from "./failover/connection_losses.ts";
import { Eviction } from "./failover/eviction.ts";
import { adopt, followPrimary, inspectBeforeSwitch } from "./failover/node_changes.ts";
import { retryOnPrimary } from "./failover/read_retry.ts";
import { RetiringNodes } from "./failover/retiring_nodes.ts";
import { RetryBuffer } from "./failover/retry_buffer.ts";
import type { FastPath } from "./fast_path/fast_path.ts";
import type { SharedFastPathCache } from "./fast_path/fast_path_cache.ts";
import { StatelessRequests } from "./fast_path/stateless_requests.ts";
import { InternalQueries } from "./internal_queries/internal_queries.ts";
import { sendSync } from "./internal_queries/internal_sends.ts";
import { CachedResponses } from "./responses/cached_responses.ts";
import type { ResponseEvents } from "./responses/pending_queue.ts";
import { pendingBeforeControl } from "./responses/pending_statements.ts";
import { ResponseEffects } from "./responses/response_effects.ts";
import { PENDING_MAX, Responses } from "./responses/responses.ts";
import { NodeSettings } from "./settings/node_settings.ts";
import { CopyIn } from "./simple/copy_in.ts";
import { SimpleQueries } from "./simple/simple_queries.ts";
import { StreamedSql } from "./simple/streamed_sql.ts";
import { BlockControl } from "./transactions/block_control.ts";
import { LocalParameters } from "./transactions/local_parameters.ts";
import { TransactionBlock } from "./transactions/transaction_block.ts";

export type ForwardingOptions = SessionOptions & {
  readonly commonRequests: SharedFastPathCache;
  readonly fence?: FencedReadsDeps | undefined;
};

export class ForwardedRequests implements RequestHandler, ResponseEvents, SessionContext {
  /** Set after a stateless request, and cleared on any other message. */
  fastPath: FastPath | undefined;
  readonly #session: HandledSession;
  readonly ports: SessionPorts;
  readonly router: SessionRouter;
  readonly commonRequests: SharedFastPathCache;
  readonly responses: Responses;
  readonly out: Outbound;
  readonly nodes: SessionNodes;
  readonly transaction: ClientTransaction;
  readonly block = new TransactionBlock(this);
  readonly control = new BlockControl(this);
  readonly parameters = new LocalParameters((frame) => this.#reportParameter(frame));
  readonly names: ClientNames;
  readonly placement = new Placement(this);
  readonly executions = new Executions(this);
  readonly rejections = new Rejections(this);
  readonly internalQueries = new InternalQueries(this);
  readonly stateless = new StatelessRequests(this);
  readonly settings = new NodeSettings(this);
  readonly segment: Segment;
  readonly copyIn = new CopyIn(this);
  readonly effects: ResponseEffects;
  readonly extended: Extended;
  /** Undefined if the session started without `cache`. */
  readonly #cached: CachedResponses | undefined;
  readonly #queries: SimpleQueries;

  readonly losses: ConnectionLosses;
  /** Created lazily. */
  #retiring: RetiringNodes | undefined;
  /** Created by the first eviction. */
  #eviction: Eviction | undefined;
  readonly retryBuffer = new RetryBuffer();
  readonly retainsMessages = false;
  /** Undefined without the query cache. */
  readonly cache: SessionCache | undefined;
  readonly #transparent: boolean;
  #streamed: StreamedSql | undefined;
  readonly #unnamedBudget: UnnamedBudget | undefined;
  /** Created for the first large unnamed statement. */
  #largeUnnamed: LargeUnnamed | undefined;

  constructor(session: HandledSession, options: ForwardingOptions) {
    const { ports, router } = session;
    this.#session = session;
    this.ports = ports;
    this.router = router;
    this.commonRequests = options.commonRequests;
    this.#unnamedBudget = options.unnamedBudget;
    this.transaction = router.transaction;
    this.responses = new Responses(ports.client, this, this.transaction);
    this.out = new Outbound(session);
    for (const node of options.nodes) this.responses.attach(node.id, node.sink);
    const primaryLink = this.responses.links[options.primary];
    if (primaryLink === undefined) throw new Error(`no connection to node ${options.primary}`);
    this.responses.primaryLink = primaryLink;
    this.losses = new ConnectionLosses(this, session);
    this.nodes = new SessionNodes(this);
    this.names = new ClientNames(router.statements);
    this.transaction.servers = this.transaction.block = this.block;
    this.segment = new Segment(this);
    this.#transparent = options.transparent === true;
    this.extended = new Extended(this);
    this.#cached = options.cache && new CachedResponses(this);
    this.#queries = new SimpleQueries(this, this.#cached);

    this.effects = new ResponseEffects(this);
    this.cache = options.cache && this.#newCache(options.cache);
    router.fence = options.fence && new FencedReads(options.fence, this);
    router.requests = this;
    router.catalog.pooledState = ports.leases?.state;
    router.statements.locator = this.extended.locations;
  }

  get lastStatement(): StatementAnalysis | undefined {
    const last = this.fastPath?.pendingStatement ?? this.router.lastRouted;
    if (last === undefined || !isOnlyControl(last)) return last;
    return pendingBeforeControl(this.responses) ?? last;
  }

  get defersPrimary(): boolean {
    const { id, lost } = this.primaryLink;
    return (
      this.transaction.isOpen &&
      this.block.isMovable &&
      (lost || this.ports.leases?.isFree(id) === true)
    );
  }

  get isPinnedToNode(): boolean {
    const { block, primaryLink, responses, transaction } = this;
    const isBound = transaction.hasBegun && (!block.isMovable || block.link === primaryLink);
    const isUnderWay =
      !responses.empty || isBound || primaryLink.status !== IDLE || primaryLink.inSegment;
    return isUnderWay || this.nodes.awaitsInspection;
  }

  #newCache(deps: CacheDeps): SessionCache {
    const { internalQueries } = this;
    const cache = new SessionCache(deps, this, {
      row: (...args) => internalQueries.row(...args),
      catalog: (args, protocol) => internalQueries.catalog(args, protocol, true),
      background: internalQueries,
    });
    this.responses.reportsReads = true;
    return cache;
  }

  get isMidRequest(): boolean {
    if (!this.responses.empty || this.expects !== "request") return true;
    const [portal] = this.names.portals.values();
    return this.#queries.hasUnsentParts || (this.segment.isOpen && portal !== undefined);
  }

  inherit(handler: RequestHandler): void {
    if (!(handler instanceof ForwardedRequests)) return;
    const previous = handler.router;
    const { statements, session } = this.router;
    for (const statement of previous.statements.values()) {
      statements.set(statement.name, movedStatement(statement, this.ports.statements));
      if (statement instanceof InternalStatement) this.extended.internal.ensureStatements();
    }
    this.#onUnnamedParse(statements.parsed("")?.message.length ?? 0);
    session.mayHaveDefaults = previous.session.mayHaveDefaults;
    session.hasSetRole = previous.session.hasSetRole;
    if (!handler.block.isOffline) return;
    this.block.inherit(handler.block);
    session.inheritBlock(previous.session);
  }

  get observer(): Observer | undefined {
    return this.#observer;
  }
  set observer(observer: Observer | undefined) {
    this.catchUp();
    this.#observer = observer;
    this.responses.observer = observer;
  }
  #observer: Observer | undefined;

  get links(): readonly (NodeLink | undefined)[] {
    return this.responses.links;
  }

  get primaryLink(): NodeLink {
    return this.responses.primaryLink;
  }

  get isClientWaiting(): boolean {
    if (this.fastPath?.bypassesSession === true) return !this.fastPath.isIdle;
    return !this.responses.empty || this.stream.isBusy;
  }

  get inTransaction(): boolean {
    if (this.fastPath?.bypassesSession === true) return this.fastPath.inTransaction;
    return this.transaction.isOpen;
  }

  get isBlockParked(): boolean {
    return this.block.isOffline && (this.block.isLazy || this.block.error !== undefined);
  }

  get segmentState(): SegmentState {
    if (!this.segment.isOpen) return "closed";
    return this.segment.hasExecuted ? "executed" : "open";
  }

  get usesQueryCache(): boolean {
    return this.cache !== undefined;
  }

  get ended(): boolean {
    return this.#session.ended;
  }

  get rejectsBlocks(): boolean {
    return this.ports.leases?.rejectsBlocks === true;
  }

  get stateLevel(): SessionStateLevel {
    return this.#session.stateLevel;
  }

  get settingStatements(): readonly string[] | undefined {
    return this.settings.statements;
  }

  lacksSettings(node: NodeLink["id"]): boolean {
    const link = this.links[node];
    return link !== undefined && !this.settings.areAllOn(link);
  }

  get expects(): Expected {
    if (this.segment.discarding) return "sync";
    if (this.rejections.isBeingCancelled || this.#eviction?.blocksClient) return "nothing";
    return this.copyIn.mayRead ? "data" : "request";
  }

  // ---------------------------------------------------------------- fast path

  catchUp(): void {
    this.fastPath?.catchUp();
  }

  connectionAcquired(node: ByteSink): boolean {
    return this.fastPath?.sendWaiting(node) === true;
  }

  onFenceDone(options?: { readonly isRerouted: true }): void {
    runIsolated(this.ports, () => {
      if (this.ended) return;
      if (options?.isRerouted || this.fastPath?.sendFenced() !== true) this.nodesChanged();
    });
  }

  get releasable(): Releasable {
    const { fastPath } = this;
    if (fastPath?.isIdle !== true) return "unknown";
    return fastPath.inTransaction ? "none" : "responder";
  }

  get mayHaveIdleNodes(): boolean {
    if (this.fastPath?.bypassesSession === true) return false;
    return this.usesQueryCache || this.block.hasUnseenRead;
  }

  recordLastStatements(): void {
    this.catchUp();
  }

  useFastPath(fastPath: FastPath): void {
    this.fastPath = fastPath;
  }

  get hasOfflineBlock(): boolean {
    return this.fastPath?.bypassesSession ? this.fastPath.hasOnlyBegun : this.block.isOffline;
  }

  onBeginTimeout(): void {
    this.catchUp();
    // A BEGIN that waits for the next primary would start the timer again each time that it is read.
    if (!this.stream.isBusy) this.nodesChanged();
  }

  refreshClientSink(): boolean {
    this.fastPath = undefined;
    this.stateless.learner.clear();
    this.responses.client = this.ports.client;
    return !this.responses.midMessage;
  }

  clearRequestCache(): void {
    this.catchUp();
    this.fastPath = undefined;
    this.stateless.clear();
    this.router.stateless.clearPrivate();
    this.responses.clearSpares();
  }

  delaysRelease(): boolean {
    return this.#largeUnnamed?.delaysRelease() === true;
  }

  #onUnnamedParse(size: number): void {
    if (size <= LARGE_MESSAGE_SIZE || this.#unnamedBudget === undefined) return;
    countGarbage(size); // the decoded text
    this.#largeUnnamed ??= new LargeUnnamed(this, this.#unnamedBudget);
    this.#largeUnnamed.onParse();
  }

  // ---------------------------------------------------------------- the client's bytes

  get stream(): ClientStream {
    return this.#session.stream;
  }

  get admission(): StatementAdmission {
    return this.#session.admission;
  }

  fromClient(chunk: Uint8Array): void {
    this.router.fence?.onClientData();

    if (this.router.isAdaptive && !this.isClientWaiting) balanceReads(this, this.stateless.learner);
    if (this.fastPath?.fromClient(chunk) === true) {
      this.#largeUnnamed?.onMessages(chunk, 0, chunk.length);
      return;
    }
    this.catchUp();
    this.stream.receive(chunk);
    this.block.setIdle(!this.isClientWaiting);
  }

  rebalanceWaiting(node: NodeLink["id"]): void {
    const { router, responses } = this;
    if (node !== router.loadBalanceNode) {
      if (node === this.primaryLink.id && retryOnStandby(this) === "reroute") this.nodesChanged();
    } else if (router.isAdaptive && !this.inTransaction) {
      this.catchUp();
      if (responses.empty && balanceReads(this, this.stateless.learner, true)) this.nodesChanged();
    }
  }

  received(chunk: Uint8Array): boolean {
    this.router.session.isRetrying = false;
    if (this.#transparent) this.out.send(this.primaryLink, chunk);
    else if (this.responses.empty) followPrimary(this);
    else this.responses.splitBatch();
    return this.#transparent || this.ended;
  }

  begin(bytes: Uint8Array): void {
    const { responses } = this;
    responses.leaveSteadyState();
    this.fastPath = undefined;
    this.out.open(bytes, responses.empty && !this.segment.isOpen && !this.stream.isMidMessage);
    responses.splitBatch(); // these bytes may use the portal of the request before them
    this.#markRetryStart(0);
  }

  /** A retry can start at this offset if all earlier messages are complete and have left no work. */
  #markRetryStart(at: number): void {
    const { responses, router, segment } = this;
    // `Segment.releaseLocks` may have left an internal Sync.
    if (responses.size > 1 || (!responses.empty && responses.at(0)?.visibility !== "nothing"))
      return;
    responses.isMidRequest = false;
    const hasWork = segment.hasPortals || segment.hasExecuted || segment.discarding;
    this.retryBuffer.begin(!hasWork && !router.session.isRetrying, at);
  }

  flush(bytes: Uint8Array, from: number, to: number): void {
    this.out.close();
    // The client may learn of a commit before it sends its next bytes.
    if (this.router.fence !== undefined || this.router.rules.tracksWrites) this.segment.epoch++;
    if (to === from) return;
    if (!this.segment.isOpen) this.router.session.isRetrying = false;
    const link = this.responses.lastToRespond;
    if (link !== undefined) this.retryBuffer.add(bytes, from, to, link === this.primaryLink);
    if (this.responses.size > PENDING_MAX) this.#awaitResponses();
  }

  /** Pauses the client, unless a server may need more input before it responds. */
  #awaitResponses(): void {
    const { stream } = this.#session;
    if (!stream.isReading || stream.isMidMessage || this.copyIn.mayRead) return;
    this.waitDrained();
    stream.pauseForNodes();
    this.responses.onCaughtUp = () => stream.nodeDrained();
  }

  canStream(type: number, bytes: Uint8Array, at: number, end: number): boolean | "wait" {
    this.#streamed = undefined;
    if (type === FRONTEND.CopyData || this.block.error !== undefined) return true;
    const { mayRead, reading, probing } = this.copyIn;
    if (reading || probing) return false; // COPY reads the message and fails
    if (!mayRead) return this.extended.canStream(type, bytes, at, end);
    // The pending response will show whether the statement is a COPY.
    this.waitDrained();
    return "wait";
  }

  acquireConnection(): boolean {
    return this.block.error !== undefined || this.nodes.acquireAny();
  }

  analyseStreamed(prefix: string): StatementAnalysis {
    this.#streamed = new StreamedSql(this.router.analyzePrefix(prefix));
    return this.#streamed.analysis;
  }

  beginStreaming(bytes: Uint8Array, at: number): boolean {
    this.retryBuffer.invalidate();
    const isRead = this.out.beginMessage(bytes.length);
    if (isRead && this.#streamed) this.#scan(this.#streamed, bytes.subarray(at), false);
    return isRead;
  }

  forwardRest(bytes: Uint8Array, isLast: boolean): void {
    if (this.#streamed) this.#scan(this.#streamed, bytes, isLast);
    if (isLast) this.#streamed = undefined;
    this.out.forwardRest(bytes.length, isLast);
  }

  #scan(streamed: StreamedSql, bytes: Uint8Array, isLast: boolean): void {
    const sql = streamed.scan(bytes, isLast);
    // As for a Parse, only the names of settings are recorded. The execution is recorded separately.
    if (sql !== undefined)
      this.ports.leases?.state.recordStatement(
        this.primaryLink.id,
        "Parse",
        sql,
        streamed.analysis,
      );
  }

  // ---------------------------------------------------------------- the client's messages

  query(bytes: Uint8Array, at: number, end: number, isComplete: boolean): boolean {
    const isHandled = this.#queries.hasUnsentParts
      ? undefined
      : this.#control(bytes, at, end, isComplete);
    if (isHandled !== undefined) return isHandled;
    return isComplete
      ? this.#queries.query(bytes, at, end)
      : this.#queries.streamedQuery(bytes, at, end);
  }

  #control(bytes: Uint8Array, at: number, end: number, isComplete: boolean): boolean | undefined {
    const isHandled = this.control.handle(bytes, at, end, isComplete);
    // Drivers prepend BEGIN to their first statement.
    if (isHandled && this.block.isOffline && !this.block.error)
      this.#markRetryStart(this.stream.consumedUpTo(end));
    return isHandled;
  }

  parse(bytes: Uint8Array, at: number, end: number, isComplete: boolean): boolean {
    const sent =
      this.#control(bytes, at, end, isComplete) ??
      (isComplete ? this.#batch(bytes, at, end) : undefined);
    if (sent !== undefined) return sent;
    if (!this.extended.parses.parse(bytes, at, end, isComplete)) return false;
    if (bytes[at + 5] === 0) this.#onUnnamedParse(end - at);
    return true;
  }

  bind(bytes: Uint8Array, at: number, end: number, isComplete: boolean): boolean {
    this.#largeUnnamed?.onMessages(bytes, at, end);
    const sent =
      this.#control(bytes, at, end, isComplete) ??
      (isComplete ? this.#batch(bytes, at, end) : undefined);
    return sent ?? this.extended.bind(bytes, at, end);
  }

  /**
   * Handles one statement's messages up to Sync as a batch. Returns undefined if they are
   * incomplete or not eligible.
   */
  #batch(bytes: Uint8Array, at: number, end: number): boolean | undefined {
    const handler = this.#cached && this.cache?.cachesResults ? this.#cached : this.stateless;
    switch (handler.batch(bytes, at)) {
      case "sent":
        this.#session.stream.skip(handler.end - end);
        if (handler.end < bytes.length) this.responses.splitBatch();
        return true;
      case "wait":
        return this.waitDrained();
      case "lookup":
        return false;
      case "fallback":
        return undefined;
    }
  }

  describe(bytes: Uint8Array, at: number, end: number): boolean {
    return handleDescribe(this, this.extended, bytes, at, end);
  }

  execute(bytes: Uint8Array, at: number, end: number): boolean {
    return this.extended.execute(bytes, at, end);
  }

  close(bytes: Uint8Array, at: number, end: number): boolean {
    const isHandled = handleClose(this, this.extended, bytes, at, end);
    // Drivers prepend a Close to their next statement, and pgpool may have responded itself.
    if (isHandled) this.#markRetryStart(end);
    return isHandled;
  }

  sync(bytes: Uint8Array, at: number, end: number): boolean {
    if (!this.transaction.isOpen) this.names.internal?.clearPortals();
    this.control.onSync();
    this.rejections.onSync();
    return sync(this, at, end, end === bytes.length);
  }

  flushMessage(_: Uint8Array, at: number, end: number): boolean {
    return flush(this, at, end);
  }

  skipped(bytes: Uint8Array, at: number, end: number): void {
    this.extended.onMessageDropped();
    const message = bytes.subarray(at, end);
    if (!this.rejections.onSkipped(message) && this.primaryLink.lost) this.losses.skipped(message);
  }

  rejectStatement(message: Uint8Array, error: Uint8Array): boolean | undefined {
    if (this.#queries.hasUnsentParts) return undefined;
    return this.rejections.statement(message, error);
  }

  functionCall(_: Uint8Array, at: number, end: number): boolean {
    return this.#queries.functionCall(at, end);
  }

  terminate(): boolean {
    const { copyIn, responses } = this;
    if (copyIn.mayRead) {
      const mayBeOver = copyIn.mayBeDone && !responses.empty;
      return mayBeOver ? this.waitDrained() : this.#session.abortCopy();
    }
    this.#session.endLater({ kind: "terminate" });
    this.retryBuffer.invalidate();
    this.#session.stream.beginClose();
    this.segment.abort();
    if (responses.empty) this.#session.onIdle();
    return true;
  }

  // ---------------------------------------------------------------- COPY

  copyData(_: Uint8Array, at: number, end: number): void {
    this.copyIn.forward(at, end);
  }

  copyEnd(_: Uint8Array, at: number, end: number): void {
    this.copyIn.end(at, end);
  }

  unexpectedInCopy(type: number, at: number, end: number): boolean {
    return this.copyIn.unexpectedInCopy(type, at, end);
  }

  // ---------------------------------------------------------------- waiting

  waitDrained(): false {
    this.segment.flushPending(); // or the server would buffer its responses
    return false;
  }

  dropStalled(): void {
    this.#queries.clearParts();
    this.extended.onMessageDropped();
    this.#session.stream.dropStalled();
  }

  get #mayLackConnection(): boolean {
    return this.responses.empty && (this.primaryLink.lost || this.nodes.isPooled);
  }

  rejectWaiting(type: number, error: Uint8Array): boolean {
    return this.#mayLackConnection && this.rejections.waiting(type, error);
  }

  get isEvictable(): boolean {
    return this.#eviction?.blocksClient !== true && Eviction.linkOf(this) !== undefined;
  }

  evict(done: Promise<unknown>): void {
    this.#eviction ??= new Eviction(this);
    this.#eviction.begin(done);
  }

  onCancel(sending: Promise<unknown> | undefined): void {
    this.retryBuffer.invalidate();
    this.#eviction?.onClientCancel();
    this.rejections.onCancel(sending);
    this.router.fence?.onCancel();
  }

  /** No responses are pending, so the waiting message is retried. */
  onDrained(): void {
    this.retryBuffer.clear();
    this.stateless.onDrained();
    this.cache?.onDrained();
    this.nodes.onDrained();
    this.extended.parses.onDrained();
    this.copyIn.onDrained();
    this.#retiring?.drop();
    if (this.ended) return;
    const { waitingType } = this.#session.stream;
    this.#eviction?.onDrained();
    this.block.onDrained(waitingType === undefined);
    if (this.responses.empty) this.rejections.rejectIfCancelled();
    this.extended.locations.onDrained();
    if (waitingType === undefined) this.segment.releaseLocks();
    followPrimary(this);
    if (this.ended) return;
    this.transaction.pendingBoundary = "none";
    this.executions.onDrained();
    if (!this.responses.empty) return;
    this.block.setIdle(waitingType === undefined);
    if (waitingType === undefined) this.#session.onIdle();
    else inspectBeforeSwitch(this, this.#session);
  }

  resume(): void {
    if (!this.ended) runIsolated(this.ports, () => this.#session.stream.resume());
  }

  // ---------------------------------------------------------------- server messages

  fromNode(link: NodeLink, chunk: Uint8Array): void {
    this.router.fence?.onNodeData(link.id, chunk);
    if (this.fastPath?.fromNode(link, chunk) === true || this.ended) return;
    this.catchUp();
    if (this.#transparent) {
      this.responses.toClient(chunk);
      return;
    }
    this.responses.receive(link, chunk);
  }

  recordState(analysis: StatementAnalysis): void {
    this.#session.recordState(analysis);
  }

  onCommitted(analysis: StatementAnalysis): void {
    this.#session.onCommitted(analysis);
  }

  onBatchSplit(): void {
    this.stateless.onBatchSplit();
  }

  onStatelessResponse(): void {
    this.stateless.onResponse();
  }

  retire(link: NodeLink, graceful: boolean): void {
    this.responses.leaveSteadyState();
    this.#retiring ??= new RetiringNodes(this);
    this.#retiring.retire(link, graceful);
  }

  onInvalidMessage(link: NodeLink): void {
    const reason = "invalid message length from backend";
    // The server's state is unknown after an invalid message, so it cannot be emulated.
    if (link === this.primaryLink) this.losses.terminate(link, reason, link.fatal);
    else this.#session.nodeLost(link, reason);
  }

  onUnreplicatedCommit(link: NodeLink): void {
    this.losses.onUnreplicatedCommit(link);
  }

  shutdownError(link: NodeLink, frame: Uint8Array): boolean {
    if (this.#transparent) return false;
    this.losses.shutdownError(link, frame);
    return true;
  }

  mayRetryOn(link: NodeLink): boolean {
    return (
      link !== this.primaryLink ||
      this.block.isLazy ||
      this.#eviction?.expectsErrorOn(link) === true
    );
  }

  onRetryableError(link: NodeLink, error: Uint8Array): void {
    if (this.#eviction?.onError(link, error) !== true) retryOnPrimary(this, link, error);
  }

  #reportParameter(frame: Uint8Array): void {
    this.cache?.parameterChanged(this.primaryLink, this.router.onParameterStatus(frame));
    this.responses.sendAsync(frame);
  }

  onCopyIn(pending: PendingResponse): void {
    if (this.copyIn.onStarted(pending)) this.#session.stream.resume();
  }

  // ---------------------------------------------------------------- node changes

  nodeLost(link: NodeLink, message: string): void {
    if (!this.ended) this.losses.lost(link, message);
  }

  onShutdownChecked(link: NodeLink, isAlive: boolean): void {
    this.losses.onShutdownChecked(link, isAlive);
  }

  nodesChanged(): void {
    this.catchUp();
    const { stream } = this.#session;
    if (!this.responses.empty) this.responses.leaveSteadyState(); // `onDrained` must follow the response
    if (this.ended || !this.responses.empty || stream.isReading) return;
    // A drain may have been waiting for settings to be inspected.
    if (this.nodes.isPooled && !this.segment.isOpen) this.#retiring?.drop();
    if (!this.ended) followPrimary(this);
    if (this.ended) return;
    stream.resume();
    if (!stream.isBusy) this.control.openIfDue();
  }

  adopt(id: NodeLink["id"], sink: ByteSink): NodeLink {
    this.catchUp();
    return adopt(this, id, sink);
  }

  dependsOn(link: NodeLink): boolean {
    return !this.#transparent && link === this.block.link;
  }

  syncIdle(links: readonly NodeLink[]): boolean {
    if (this.segment.isOpen || this.expects !== "request") return false;
    this.retryBuffer.invalidate();
    for (const link of links) sendSync(this, link);
    return true;
  }

  released(link: NodeLink): boolean {
    this.catchUp();
    link.markClean();
    this.#largeUnnamed?.onReleased();
    if (link.fatal) this.losses.released(link);
    return this.extended.released(link);
  }

  onInternalQuery(link: NodeLink): void {
    this.extended.onInternalQuery(link);
  }

  // ---------------------------------------------------------------- the session

  tick(): void {}

  clientDrained(): void {
    this.responses.clientDrained();
  }

  sendAsync(frame: Uint8Array): void {
    this.responses.sendAsync(frame);
  }

  protocolViolation(message: string): true {
    return this.#session.protocolViolation(message);
  }

  prepareToEnd(error: Uint8Array | undefined): boolean {
    if (error !== undefined && !this.responses.midMessage) this.responses.toClient(error);
    return true;
  }

  finished(): void {
    this.block.stopTimers();
    this.#largeUnnamed?.end();
    this.cache?.onClosed();
    this.out.flush();
  }
}
