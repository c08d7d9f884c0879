/**
 * Applies each response to the session: prepared statements and portals, routing state, and segment
 * and transaction state.
 */

import type { StatementAnalysis } from "../../../../core/sql/analysis/analyze.ts";
import { stateFlag } from "../../../../core/sql/analysis/session_state_flags.ts";
import {
  recordResetRollback,
  recordSavepointsOnPrimary,
  setsSessionScope,
} from "../../../routing/session_routing.ts";
import {
  anyWriteSql,
  beginsTransaction,
  mayBeMultiStatement,
  mayPartlyPersist,
} from "../../protocol/effects.ts";
import { positionAfter, withPosition } from "../../protocol/messages.ts";
import {
  endsRequest,
  FORCED_ABORT,
  IDLE,
  IN_TRANSACTION,
  type NodeLink,
  type PendingResponse,
} from "../../protocol/pending_response.ts";
import { fieldOf, isBeforePortal, isFatal } from "../../protocol/server_frames.ts";
import { endsTransaction, hasRolledBack } from "../../protocol/transaction_ends.ts";
import { isChange } from "../../statements/client_names.ts";
import { withClientName } from "../../statements/shared_statements.ts";
import { Portal, Prepared, UNKNOWN } from "../../statements/statements.ts";
import type { SessionContext } from "../context.ts";
import type { Extended } from "../extended/extended.ts";
import type { ConnectionLosses } from "../failover/connection_losses.ts";
import { leavesNoState } from "../failover/retiring_nodes.ts";
import { NodeSettings, type SettingSession } from "../settings/node_settings.ts";
import { handleParameterStatus } from "../settings/parameter_restore.ts";
import type { EffectEvents } from "./pending_queue.ts";
import { analysisOfPending } from "./pending_statements.ts";
import {
  AWAITED,
  BEFORE_QUERY,
  BeginReplay,
  ClientNameParse,
  DescribedParse,
  isQueryMarker,
  type Subject,
  subjectOf,
} from "./subjects.ts";

const noNodes: readonly NodeLink["id"][] = [];

export class ResponseEffects implements EffectEvents {
  readonly #session: SessionContext & SettingSession;
  readonly #extended: Extended;
  readonly #losses: ConnectionLosses;
  /** RESET ALL removed primary-only settings, and its segment is still open. */
  #isResetOpen = false;
  /** Created by the first SET in the slot pool. */
  settings: NodeSettings | undefined;

  constructor(
    session: SessionContext & SettingSession,
    extended: Extended,
    losses: ConnectionLosses,
  ) {
    this.#session = session;
    this.#extended = extended;
    this.#losses = losses;
  }

  // ---------------------------------------------------------------- complete responses

  onComplete(pending: PendingResponse): void {
    if (pending.subject instanceof BeginReplay) {
      this.#session.nodes.deferred?.onReplayed(pending, pending.subject);
      return;
    }
    const { cache, copyIn, router, nodes, segment, transaction, nodeTransactions } = this.#session;
    if (this.#isResetOpen) this.#trackReset(pending);
    this.settings?.onComplete(pending);
    cache?.onResponseComplete(pending);
    copyIn.onComplete(pending);
    // A Sync that COPY has ignored ends nothing, and the node's status is still that of an earlier request.
    if (pending.kind === "Sync" && pending.isRead === "no") return;
    const status = nodes.primaryLink.statusCode;
    if (endsRequest(pending)) router.onReady(status);
    switch (pending.kind) {
      case "Query":
        this.#queryDone(pending);
        break;
      case "FunctionCall":
        if (!pending.failed) this.#recordWrite(pending);
        break;
      case "Sync":
        if (pending.isRead === "maybe") segment.syncOthers(pending.links);
        break;
      case "Execute":
        if (!pending.failed) this.#executed(pending);
        else if (pending.outcome === "skipped") transaction.mayLackBegin ||= pending.nodeCount > 1;
        else if (pending.subject instanceof Prepared)
          this.#onFailure(pending.subject.analysis, pending);
        return;
      case "Parse":
      case "Bind":
      case "Close":
        this.#onNameComplete(pending);
        return;
      case "Describe":
        if (pending.subject instanceof DescribedParse)
          this.#extended.descriptions.onComplete(pending.subject, pending.main);
        return;
    }
    if (status === "I") {
      if (pending.failed || pending.kind === "Sync") router.onTransactionOver();
      if (pending.main === nodes.primaryLink) this.settings?.onIdle();
      const hasFailed =
        pending.kind === "Query" && pending.failed && pending.main === nodes.primaryLink;
      const mustUndoSet = hasFailed && nodeTransactions.mayHaveSet;
      this.#transactionEnded(pending.visibility === "all", mustUndoSet ? "rollback" : "commit");
    } else if (pending.subject !== FORCED_ABORT && transaction.reportedStatus === "E") {
      nodeTransactions.failEverywhere(status === "E" ? "primary" : "elsewhere");
    }
  }

  /** Called when a stateless statement, sent as one request, has succeeded. */
  onStatelessSuccess(analysis: StatementAnalysis, links: readonly NodeLink[]): void {
    const { router, primaryLink, transaction } = this.#session;
    router.onReady(primaryLink.statusCode);
    this.#record(links, analysis);
    if (transaction.isOpen) return;
    if (links[0] === primaryLink) this.settings?.onIdle();
    this.#transactionEnded(true, "commit");
  }

  /** Called when a Parse, Bind or Close completes. */
  #onNameComplete(pending: PendingResponse): void {
    const { links, outcome } = pending;
    const subject = subjectOf(pending);
    const { names, repreparer } = this.#extended;
    if (subject instanceof Prepared) repreparer.onComplete(subject, pending);
    if (subject instanceof ClientNameParse) subject.onComplete(pending.failed);
    if (isChange(subject)) names.resolve(subject, links, outcome);
    if (outcome !== "skipped" || !(subject instanceof Prepared) || subject.name !== "") return;
    // A node that did not fail has run the skipped Parse, replacing its previous unnamed statement.
    const earlier = names.statements.parsed("");
    if (earlier?.state !== "confirmed") return;
    for (const link of links) if (!link.skipping) earlier.evictFrom(link);
  }

  /** `byClient` is false if an internal message ended it while the client's segment is open. */
  #transactionEnded(byClient: boolean, end: "commit" | "rollback"): void {
    const { nodes, nodeTransactions, responses, router, segment } = this.#session;
    const { portals } = this.#extended.names;
    if (byClient) {
      router.onIdle();
      this.#losses.onTransactionEnd();
    }
    if (responses.empty && !segment.isOpen) portals.clear();
    else if (byClient) portals.transactionEnded();
    nodeTransactions.onTransactionEnd();
    nodeTransactions.endElsewhere(end);
    nodes.deferred?.transactionEnded();
  }

  #queryDone(pending: PendingResponse): void {
    if (pending.failed && pending.part?.isLast === false) this.#session.dropStalled();
    let isUndone = pending.failed;
    if (pending.visibility === "all") {
      const analysis = pending.subject as StatementAnalysis;
      isUndone = hasRolledBack(analysis, pending);
      this.#session.nodeTransactions.onQueryComplete(analysis, pending);
      this.#extended.locations.onDeallocate(analysis, pending);
      if (!pending.failed) this.#querySucceeded(pending, analysis);
      else this.#queryFailed(pending, analysis);
      // The other nodes applied the leading COMMIT before its result was known.
      const commitFailed =
        analysis.multiStatement && endsTransaction(analysis) && pending.completed === 0;
      if (analysis.savepointsWithin === "some" || commitFailed) this.settings?.onDiverged();
      // The query string may have started the transaction itself.
      if (analysis.savepointsWithin === "some" && pending.completed > 0)
        recordSavepointsOnPrimary(
          this.#session.router.session,
          this.#session.nodeTransactions.mayHaveSet,
        );
    }
    const { nodeTransactions, router, segment, transaction } = this.#session;
    // The other nodes commit the segment's SET now. On the primary it has become a part of a block, which may roll back.
    if (segment.isLeftOpen && nodeTransactions.mayHaveSet && transaction.begunOn === "primary") {
      router.session.setOnPrimary = "session";
      this.settings?.onDiverged();
    }
    segment.queryEnded(isUndone);
  }

  #querySucceeded(pending: PendingResponse, analysis: StatementAnalysis): void {
    this.#onSuccess(pending, analysis);
    const { transaction, primaryLink } = this.#session;
    if (transaction.isOpen || !pending.links.includes(primaryLink)) return;
    this.#session.onCommitted(analysis);
    this.settings?.onCommitted(analysis, pending.links);
  }

  /** Effects before the error may persist. */
  #queryFailed(pending: PendingResponse, analysis: StatementAnalysis): void {
    if (analysis.multiStatement && pending.completed === 0) return;
    this.#extended.locations.onFailure(analysis, pending);
    this.#onFailure(analysis, pending);
  }

  #executed(pending: PendingResponse): void {
    const { links } = pending;
    const subject = subjectOf(pending);
    if (subject === UNKNOWN) this.#recordWrite(pending);
    else if (isQueryMarker(subject)) subject.onResult();
    else if (subject instanceof Prepared) {
      const { analysis } = subject;
      subject.ddlGeneration = subject.sentDdlGeneration;
      if (analysis.statement.kind === "transaction")
        this.#session.nodeTransactions.onRecovered(links);
      if (analysis.statement.kind === "deallocate")
        this.#extended.locations.onDeallocate(analysis, pending);
      this.#isResetOpen ||= this.#resetsPrimarySettings(analysis);
      this.#onSuccess(pending, analysis);
    }
  }

  /** Whether this is a RESET ALL, and the session may have settings that only the primary has. */
  #resetsPrimarySettings({ statement }: StatementAnalysis): boolean {
    if (statement.kind !== "set" || statement.form !== "reset_all") return false;
    const { setOnPrimary, executedFunctions } = this.#session.router.session;
    return setOnPrimary === "session" || executedFunctions.size > 0;
  }

  /** An error, ROLLBACK or BEGIN in the same segment may undo the RESET ALL. */
  #trackReset(pending: PendingResponse): void {
    const analysis = analysisOfPending(pending);
    const mayUndo =
      analysis && (analysis.statement.kind === "transaction" || mayBeMultiStatement(analysis));
    const isUndone = pending.failed || mayUndo === true;
    if (isUndone) recordResetRollback(this.#session.router.session);
    if (isUndone || endsRequest(pending)) this.#isResetOpen = false;
  }

  /** A statement with unknown effects has run, so later reads of the transaction go to the same node. */
  #recordWrite({ links }: PendingResponse): void {
    this.#record(links, this.#session.router.analysis(anyWriteSql));
    this.#session.transaction.recordLock();
  }

  #onSuccess(pending: PendingResponse, analysis: StatementAnalysis): void {
    const { links } = pending;
    this.#record(links, analysis);
    if (pending.joinsWork) this.#recordWrite(pending); // the work before the BEGIN may have written
    const { statements } = this.#extended.names;
    if (analysis.statement.kind === "execute" && !analysis.multiStatement)
      for (const executed of statements.executedBy(analysis))
        this.#record(links, executed.analysis);
    else
      for (const name of analysis.executed) this.#recordPartial(statements.parsed(name)?.analysis);
  }

  #onFailure(analysis: StatementAnalysis, { completed }: PendingResponse): void {
    const { primaryLink, transaction } = this.#session;
    if (mayPartlyPersist(analysis, transaction.isOpen, completed)) this.#recordPartial(analysis);
    // No rollback releases an advisory lock that was taken before the error, or unloads a library.
    const persistent =
      stateFlag.advisoryLocks | (analysis.multiStatement ? stateFlag.other : stateFlag.nothing);
    if (!primaryLink.lost && (analysis.stateFlags.acquires & persistent) !== 0)
      this.#session.recordState(analysis);
  }

  /** Records a statement that may or may not have been rolled back. */
  #recordPartial(analysis: StatementAnalysis | undefined): void {
    if (analysis === undefined) return;
    this.#session.router.onPartialSuccess(analysis);
    this.#recordState(analysis);
    this.settings?.onPartialSuccess(analysis, this.#session.nodes.primaryOnly);
  }

  #recordState(analysis: StatementAnalysis): void {
    const session = this.#session;
    session.recordState(analysis);
    if (session.activeSettings !== stateFlag.nothing && !session.nodes.isPooled)
      this.settings ??= new NodeSettings(session);
  }

  #record(links: readonly NodeLink[], analysis: StatementAnalysis): void {
    const { router, cache, primaryLink, transaction } = this.#session;
    const { kind } = analysis.statement;
    // A pipelined statement may be routed before its BEGIN, or the previous transaction's end,
    // completes.
    if ((kind === "write" || kind === "select") && links.length === 1 && links[0] === primaryLink)
      transaction.recordSnapshot(primaryLink.id);
    this.#extended.locations.onSuccess(analysis, links);
    this.#extended.names.onSqlDone(analysis);
    const needsNodeIds =
      beginsTransaction(analysis) ||
      analysis.prepares.length > 0 ||
      analysis.settingChanges.length > 0 ||
      setsSessionScope(analysis);
    router.onDone(analysis, needsNodeIds ? links.map(({ id }) => id) : noNodes);
    if (analysis.counter === "select") cache?.recordSelect();
    this.#recordState(analysis);
    this.settings?.onSuccess(analysis, links);
    this.#session.nodeTransactions.onSuccess(analysis, links);
  }

  // ---------------------------------------------------------------- asynchronous messages

  parameterStatus(link: NodeLink, frame: Uint8Array): boolean {
    const session = this.#session;
    const name = link === session.primaryLink ? session.router.onParameterStatus(frame) : undefined;
    if (name === "client_encoding") this.#extended.stateless.encodingChanged();
    const outcome = name === undefined ? "hidden" : handleParameterStatus(session, name, frame);
    session.ports.servers.parameterStatus(link, frame);
    session.cache?.parameterChanged(link, outcome === "hidden" ? undefined : name);
    return outcome === "passed";
  }

  onNotification(link: NodeLink): void {
    // The client may now query for the change that caused the notification.
    if (link === this.#session.primaryLink) this.#session.router.fence?.invalidate();
  }

  onUnsolicitedError(link: NodeLink, frame: Uint8Array): boolean {
    if (link === this.#session.primaryLink) return link.fatal;
    this.#losses.onStandbyFatal(link, frame);
    return false;
  }

  // ---------------------------------------------------------------- errors

  onFatal(link: NodeLink, frame: Uint8Array): void {
    this.#session.ports.recorder.onFatal?.(link, frame);
  }

  hasDivergedSettings(pending: PendingResponse, link: NodeLink): boolean {
    return this.#session.nodeTransactions.hasDivergedSettings(pending, link);
  }

  leavesNoState(pending: PendingResponse): boolean {
    return !this.#session.nodeTransactions.mayHaveSet && leavesNoState(pending);
  }

  onInternalError(
    link: NodeLink,
    pending: PendingResponse,
    frame: Uint8Array,
  ): "none" | "filtered" | "shown" {
    if (pending.visibility === "errors")
      return isQueryMarker(pending.subject) && this.#extended.internalQueries.recover(link, frame)
        ? "filtered"
        : "none";
    if (this.#session.nodes.deferred?.onError(link, pending, frame) === true) return "filtered";
    return this.#forwardsCancel(pending, link, frame) ? "shown" : "none";
  }

  /** Handles an ErrorResponse. Returns whether to forward it unchanged. */
  failed(pending: PendingResponse, link: NodeLink, frame: Uint8Array): boolean {
    const session = this.#session;
    if (pending.visibility === "nothing") return true;
    if (session.copyIn.consumedProbe(pending, frame)) session.dropStalled();
    session.ports.recorder.onError(link, frame, pending.kind === "Query");
    if (pending.kind === "Bind" && pending.subject instanceof Portal && isBeforePortal(frame))
      pending.subject.onBindRefused();
    const { primaryLink } = session;
    if (link !== primaryLink && primaryLink.status === IN_TRANSACTION && !primaryLink.skipping) {
      session.nodeTransactions.fail(primaryLink);
    }
    // The implicit commit failed, but the other nodes still commit the SET at their Sync.
    if (pending.kind === "Sync" && (!link.lost || link.status === IDLE))
      this.settings?.onDiverged();
    const where = link === primaryLink ? "primary" : "elsewhere";
    session.router.onError(where, session.transaction.isOpen || link.status !== IDLE);
    // In an aborted transaction PostgreSQL sends nothing before the error.
    if (pending.beforeError !== undefined && fieldOf(frame, "C") !== "25P02")
      session.responses.sendAsync(pending.beforeError);
    const replacement = this.#losses.takeCause(pending, frame) ?? replacementError(pending, frame);
    if (replacement !== undefined) session.responses.sendAsync(replacement);
    if (pending.kind === "Sync" && pending.visibility === "errors") {
      pending.visibility = "all";
      session.onStalledRejected();
      session.dropStalled(); // this is the waiting Query's response
    }
    if (!endsRequest(pending)) this.#onSegmentFailed(subjectOf(pending), link);
    return replacement === undefined;
  }

  /**
   * A cancel request or statement_timeout can hit an internal message in the client's segment. The
   * server then skips the client's later messages, so the error must be forwarded. Returns whether
   * it is.
   */
  #forwardsCancel(pending: PendingResponse, link: NodeLink, frame: Uint8Array): boolean {
    const isInternal = pending.main === link && !pending.failed && !endsRequest(pending);
    if (!isInternal || pending.subject === FORCED_ABORT || pending.subject instanceof BeginReplay)
      return false;
    if (fieldOf(frame, "C") !== "57014" || !this.#isInClientSegment(link)) return false;
    pending.visibility = "errors";
    return true;
  }

  /** Whether the next Sync of this node is the client's, and no error has ended that segment for the client. */
  #isInClientSegment({ queue, inSegment }: NodeLink): boolean {
    for (const pending of queue) {
      if (pending.outcome === "skipped") return false;
      if (pending.kind === "Sync") return pending.visibility === "all";
    }
    return inSegment && !this.#session.segment.discarding;
  }

  /** The segment has failed. The server ignores messages until the Sync, and so does pgpool. */
  #onSegmentFailed(subject: Subject, link: NodeLink): void {
    const { ports, segment } = this.#session;
    if (isQueryMarker(subject)) this.#extended.internalQueries.failed(link, subject);
    if (subject instanceof Portal && subject.shared !== undefined)
      ports.statements?.invalidate(link, subject.shared);
    let isForQuery =
      subject === BEFORE_QUERY || (isQueryMarker(subject) && subject.protocol === "simple");
    for (const later of link.queue) {
      isForQuery ||= later.subject === BEFORE_QUERY;
      if (later.kind !== "Sync" || later.isRead === "no") continue;
      if (later.subject === AWAITED) {
        later.visibility = "all";
        this.#session.onStalledRejected();
        this.#session.dropStalled();
      } else if (isQueryMarker(later.subject)) later.subject.failed();
      // Only this node was sent the Sync, as COPY might have read it.
      if (later.isRead === "maybe") segment.fail(link);
      return;
    }
    if (!link.inSegment) return;
    if (isForQuery || isQueryMarker(subject)) this.#session.onStalledRejected();
    if (isForQuery) {
      segment.failQuery(link);
      this.#session.dropStalled();
      return;
    }
    // The segment is one implicit transaction, so its work on other nodes is undone.
    segment.discardUntilSync();
    segment.fail(link);
  }
}

/**
 * Returns the error that PostgreSQL would raise first, or this error with the client's query
 * position or statement name.
 */
function replacementError(pending: PendingResponse, error: Uint8Array): Uint8Array | undefined {
  const { errorOverride, part } = pending;
  const subject = subjectOf(pending);
  if (part !== undefined && !isFatal(error)) return withPosition(error, positionAfter(part.before));
  if (errorOverride !== undefined && fieldOf(error, "V") === "ERROR") return errorOverride;
  if (!(subject instanceof Portal)) return undefined;
  const { statement, shared } = subject;
  return shared && withClientName(statement.name, shared, error);
}
