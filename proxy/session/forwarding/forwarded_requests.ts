/**
 * The request handler for all modes in which pgpool does not replicate. It offers data to the fast
 * path first. Otherwise `ForwardedMessages` handles the client's messages, and `ResponseReader` the servers'.
 */

import type { StatementAnalysis } from "../../../core/sql/analysis/statement_analysis.ts";
import { isOnlyControl } from "../../../core/sql/analysis/transaction_end.ts";
import type { ByteSink, NodeLink } from "../../protocol/pending_response.ts";
import { IDLE } from "../../protocol/pending_response.ts";
import { runIsolated } from "../handler/guarded.ts";
import type { Observer } from "../handler/ports.ts";
import type {
  HandledSession,
  Releasable,
  RequestHandler,
  SegmentState,
} from "../handler/request_handler.ts";
import type { SessionRouter } from "../router/router.ts";
import { InternalStatement } from "../statements/confirmed_statements.ts";
import { movedStatement } from "../statements/moved_statements.ts";
import type { FastPath } from "./fast_path/fast_path.ts";
import { ForwardedMessages } from "./forwarded_messages.ts";
import { sendSync } from "./queue/internal_sends.ts";
import { pendingBeforeControl } from "./queue/pending_statements.ts";
import { Eviction } from "./responses/failover/eviction.ts";
import { adopt, followPrimary } from "./responses/failover/node_changes.ts";
import { RetiringNodes } from "./responses/failover/retiring_nodes.ts";
import { balanceReads, retryOnStandby } from "./route/read_balancing.ts";
import type { ForwardingOptions } from "./session_parts.ts";
import { SessionParts } from "./session_parts.ts";

export class ForwardedRequests implements RequestHandler {
  /** A copy of `RouteLearner.fastPath`, which saves two memory loads per request. */
  fastPath: FastPath | undefined;
  transactionNumber = 0;
  readonly router: SessionRouter;
  readonly messages: ForwardedMessages;
  readonly #parts: SessionParts;

  constructor(session: HandledSession, options: ForwardingOptions) {
    this.router = session.router;
    this.#parts = new SessionParts(session, this, options);
    this.messages = new ForwardedMessages(this.#parts, session);
    this.router.requests = this;
  }

  // ---------------------------------------------------------------- state

  get links(): readonly (NodeLink | undefined)[] {
    return this.#parts.responses.links;
  }

  get primaryLink(): NodeLink {
    return this.#parts.responses.primaryLink;
  }

  get lastStatement(): StatementAnalysis | undefined {
    const last = this.fastPath?.pendingStatement ?? this.router.lastRouted;
    if (last === undefined || !isOnlyControl(last)) return last;
    return pendingBeforeControl(this.#parts.responses) ?? last;
  }

  get isLastStatementInBlock(): boolean {
    if (this.inTransaction || this.fastPath?.hasPendingBegin === true) return true;
    return this.router.transaction.pendingBoundary !== "none";
  }

  get defersPrimary(): boolean {
    const { id, lost } = this.#parts.primaryLink;
    return (
      this.#parts.transaction.isOpen &&
      this.#parts.block.isMovable &&
      (lost || this.#parts.ports.leases?.isFree(id) === true)
    );
  }

  get mayBeEvicted(): boolean {
    return this.#parts.transactions.mayBeEvicted;
  }

  get isBoundToNode(): boolean {
    const { block, primaryLink, responses, transaction } = this.#parts;
    const isBound = transaction.hasBegun && (!block.isMovable || block.link === primaryLink);
    const isUnderWay =
      !responses.empty || isBound || primaryLink.status !== IDLE || primaryLink.inSegment;
    return isUnderWay || this.#parts.nodes.awaitsInspection;
  }

  get isMidRequest(): boolean {
    if (!this.#parts.responses.empty || this.messages.expects !== "request") return true;
    const [portal] = this.#parts.names.portals.values();
    return this.#parts.segment.isOpen && portal !== undefined;
  }

  get isClientWaiting(): boolean {
    if (this.fastPath?.bypassesSession === true) return !this.fastPath.isIdle;
    return !this.#parts.responses.empty || this.#parts.stream.isBusy;
  }

  get inTransaction(): boolean {
    if (this.fastPath?.bypassesSession === true) return this.fastPath.inTransaction;
    return this.#parts.transaction.isOpen;
  }

  get isBlockParked(): boolean {
    return this.#parts.block.isOffline && this.#parts.block.isLazy;
  }

  get hasOfflineBlock(): boolean {
    return this.fastPath?.bypassesSession
      ? this.fastPath.hasOnlyBegun
      : this.#parts.block.isOffline;
  }

  get segmentState(): SegmentState {
    if (!this.#parts.segment.isOpen) return "closed";
    return this.#parts.segment.hasExecuted ? "executed" : "open";
  }

  get usesQueryCache(): boolean {
    return this.#parts.cache !== undefined;
  }

  get settingStatements(): readonly string[] | undefined {
    return this.#parts.settings.statements;
  }

  lacksSettings(node: NodeLink["id"]): boolean {
    const link = this.#parts.links[node];
    return link !== undefined && !this.#parts.settings.areAvailableTo(link);
  }

  get releasable(): Releasable {
    const { fastPath } = this;
    if (fastPath?.isIdle !== true) return "unknown";
    return fastPath.inTransaction ? "none" : "responder";
  }

  get mayHaveIdleNodes(): boolean {
    if (this.fastPath?.bypassesSession === true) return false;
    return this.usesQueryCache || this.#parts.block.hasUnseenRead;
  }

  dependsOn(link: NodeLink): boolean {
    return !this.#parts.isTransparent && link === this.#parts.block.link;
  }

  get observer(): Observer | undefined {
    return this.#parts.observer;
  }

  set observer(observer: Observer | undefined) {
    this.catchUp();
    this.#parts.observer = this.#parts.responses.observer = observer;
  }

  // ---------------------------------------------------------------- data

  fromClient(chunk: Uint8Array): void {
    this.router.fence?.onClientData();
    if (!this.inTransaction && !this.isClientWaiting) this.transactionNumber++;
    if (this.router.isAdaptive && !this.isClientWaiting) this.#balanceReads(false);
    if (this.fastPath?.fromClient(chunk) === true) {
      this.#parts.largeUnnamed?.onMessages(chunk, 0, chunk.length);
      return;
    }
    this.catchUp();
    this.#parts.stream.receive(chunk);
    this.#parts.transactions.setIdle(!this.isClientWaiting);
    this.fastPath = this.#parts.learner.fastPath;
  }

  fromNode(link: NodeLink, chunk: Uint8Array): void {
    this.router.fence?.onNodeData(link.id, chunk);
    if (this.fastPath?.fromNode(link, chunk) === true || this.#parts.ended) return;
    this.catchUp();
    if (this.#parts.isTransparent) {
      this.#parts.responses.toClient(chunk);
      return;
    }
    this.#parts.reader.receive(link, chunk);
    this.fastPath = this.#parts.learner.fastPath;
  }

  clientDrained(): void {
    this.#parts.responses.clientDrained();
  }

  sendAsync(frame: Uint8Array): void {
    this.#parts.responses.sendAsync(frame);
  }

  // ---------------------------------------------------------------- the fast path

  catchUp(): void {
    const received = this.fastPath?.catchUp();
    if (received !== undefined) this.#parts.reader.receive(received.link, received.bytes);
  }

  connectionAcquired(node: ByteSink): boolean {
    return this.fastPath?.sendWaiting(node) === true;
  }

  onFenceDone(options?: { readonly isRerouted: true }): void {
    runIsolated(this.#parts.ports, () => {
      if (this.#parts.ended) return;
      if (options?.isRerouted || this.fastPath?.sendFenced() !== true) this.nodesChanged();
    });
  }

  recordLastStatements(): void {
    this.catchUp();
  }

  onBeginTimeout(): void {
    this.catchUp();
    // A BEGIN that waits for the next primary would start the timer again each time that it is read.
    if (!this.#parts.stream.isBusy) this.nodesChanged();
  }

  refreshClientSink(): boolean {
    this.fastPath = undefined;
    this.#parts.learner.clear();
    this.#parts.responses.client = this.#parts.ports.client;
    return !this.#parts.responses.midMessage;
  }

  clearRequestCache(): void {
    this.catchUp();
    this.fastPath = undefined;
    this.#parts.learner.clear();
    this.#parts.recentParses.clear();
    this.router.stateless.clearPrivate();
    this.#parts.responses.clearSpares();
  }

  // ---------------------------------------------------------------- waiting and canceling

  rebalanceWaiting(node: NodeLink["id"]): void {
    const { router, responses } = this.#parts;
    if (node !== router.loadBalanceNode) {
      if (node === this.#parts.primaryLink.id && retryOnStandby(this.#parts) === "reroute")
        this.nodesChanged();
    } else if (router.isAdaptive && !this.inTransaction) {
      this.catchUp();
      if (responses.empty && this.#balanceReads(true)) this.nodesChanged();
    }
  }

  /** Returns whether the read node has changed. */
  #balanceReads(isWaiting: boolean): boolean {
    const from = this.router.loadBalanceNode;
    if (this.inTransaction || !balanceReads(this.#parts, isWaiting)) return false;
    const to = this.router.loadBalanceNode;
    if (from !== undefined && to !== undefined) this.#parts.learner.switchReadNode(from, to);
    return true;
  }

  rejectWaiting(type: number, error: Uint8Array): boolean {
    const { nodes, primaryLink, rejections, responses, transactions } = this.#parts;
    const mayLackConnection = responses.empty && (primaryLink.lost || nodes.isPooled);
    const isRejected = mayLackConnection && rejections.waiting(type, error);
    if (isRejected) transactions.setIdle(true);
    return isRejected;
  }

  get isEvictable(): boolean | undefined {
    return this.#parts.eviction?.blocksClient !== true && Eviction.isPossible(this.#parts);
  }

  evict(done: Promise<unknown>): void {
    this.#parts.eviction ??= new Eviction(this.#parts);
    this.#parts.eviction.begin(done);
  }

  onCancel(sending: Promise<unknown> | undefined): void {
    this.#parts.retryBuffer.invalidate();
    this.#parts.eviction?.onClientCancel();
    this.#parts.rejections.onCancel(sending);
    this.router.fence?.onCancel();
  }

  // ---------------------------------------------------------------- connections

  nodeLost(link: NodeLink, message: string): void {
    this.#parts.losses.lost(link, message);
  }

  onShutdownChecked(link: NodeLink, isAlive: boolean): void {
    this.#parts.losses.onShutdownChecked(link, isAlive);
  }

  nodesChanged(): void {
    this.catchUp();
    const { stream } = this.#parts;
    if (this.#parts.ended || !this.#parts.responses.empty || stream.isReading) return;
    // A drain may have been waiting for settings to be inspected.
    if (this.#parts.nodes.isPooled && !this.#parts.segment.isOpen) this.#parts.retiring?.drop();
    if (!this.#parts.ended) followPrimary(this.#parts);
    if (this.#parts.ended) return;
    const { model } = this.router.catalog;
    model.isRerouting = this.#parts.nodes.hasQueuedStatement;
    stream.resume();
    model.isRerouting = false;
    if (!stream.isBusy) this.#parts.control.openIfDue();
  }

  retire(link: NodeLink, graceful: boolean): void {
    this.#parts.responses.leaveSteadyState();
    this.#parts.retiring ??= new RetiringNodes(this.#parts);
    this.#parts.retiring.retire(link, graceful);
  }

  adopt(id: NodeLink["id"], sink: ByteSink): NodeLink {
    this.catchUp();
    return adopt(this.#parts, id, sink);
  }

  syncIdle(links: readonly NodeLink[]): boolean {
    if (this.#parts.segment.isOpen || this.messages.expects !== "request") return false;
    this.#parts.retryBuffer.invalidate();
    for (const link of links) sendSync(this.#parts, link);
    return true;
  }

  delaysRelease(): boolean {
    return this.#parts.largeUnnamed?.delaysRelease() === true;
  }

  released(link: NodeLink): boolean {
    this.catchUp();
    link.markClean();
    this.#parts.largeUnnamed?.onReleased();
    if (link.fatal) this.#parts.losses.released(link);
    link.uninspected = "nothing";
    const hadReserved = this.#parts.reserved.release(link);
    const hasInternalStatement = this.#parts.internalQueries.released(link);
    return this.router.statements.evictFrom(link) || hadReserved || hasInternalStatement;
  }

  onInternalQuery(link: NodeLink): void {
    link.uninspected = "nothing"; // on the primary, that query inspects the client's settings
    this.router.statements.parsed("")?.evictFrom(link);
  }

  // ---------------------------------------------------------------- the session

  inherit(handler: RequestHandler): void {
    if (!(handler instanceof ForwardedRequests)) return;
    const previous = handler.router;
    const { statements, session } = this.router;
    for (const statement of previous.statements.values()) {
      statements.set(statement.name, movedStatement(statement, this.#parts.ports.statements));
      if (statement instanceof InternalStatement) this.#parts.internalResponses.ensureStatements();
    }
    this.#parts.onUnnamedParse(statements.parsed("")?.message.length ?? 0);
    session.mayHaveDefaults = previous.session.mayHaveDefaults;
    session.hasSetRole = previous.session.hasSetRole;
    if (!handler.#parts.block.isOffline) return;
    this.#parts.transactions.inherit(handler.#parts.transactions);
    session.inheritBlock(previous.session);
  }

  tick(): void {}

  prepareToEnd(error: Uint8Array | undefined): boolean {
    if (error !== undefined && !this.#parts.responses.midMessage)
      this.#parts.responses.toClient(error);
    return true;
  }

  finished(): void {
    this.#parts.transactions.stopTimers();
    this.#parts.largeUnnamed?.end();
    this.#parts.cache?.onClosed();
    this.#parts.out.flush();
  }
}
