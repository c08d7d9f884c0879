/**
 * Applies each response to the session: prepared statements and portals, routing state, and segment
 * and transaction state.
 */

import type { NodeId } from "../../../../core/base/state.ts";
import type { StatementAnalysis } from "../../../../core/sql/analysis/analyze.ts";
import { stateFlag } from "../../../../core/sql/analysis/session_state_flags.ts";
import { recordResetRollback, setsSessionScope } from "../../../routing/session_routing.ts";
import { anyWriteSql, mayBeMultiStatement, mayPartlyPersist } from "../../protocol/effects.ts";
import { syncMessage } from "../../protocol/internal_messages.ts";
import { withPosition } from "../../protocol/messages.ts";
import {
  endsRequest,
  FAILED,
  FORCED_ABORT,
  IN_TRANSACTION,
  type NodeLink,
  type PendingResponse,
} from "../../protocol/pending_response.ts";
import { fieldOf, isBeforePortal, isCancellation, isFatal } from "../../protocol/server_frames.ts";
import { isChange } from "../../statements/client_names.ts";
import { withClientName } from "../../statements/shared_statements.ts";
import { Portal, Prepared, UNKNOWN } from "../../statements/statements.ts";
import type { SessionNodes } from "../dispatch/nodes.ts";
import type { Rejections } from "../dispatch/rejections.ts";
import type { Extended } from "../extended/extended.ts";
import type { Segment } from "../extended/segment.ts";
import type { ConnectionLosses } from "../failover/connection_losses.ts";
import type { RecentParses } from "../fast_path/recent_parses.ts";
import type { InternalQueries } from "../internal_queries/internal_queries.ts";
import type { SessionCore } from "../session_core.ts";
import type { NodeSettings } from "../settings/node_settings.ts";
import type { ParameterRestoreContext } from "../settings/parameter_restore.ts";
import { handleParameterStatus } from "../settings/parameter_restore.ts";
import { commitUninspected, recordUninspected } from "../settings/uninspected_settings.ts";
import type { CopyIn } from "../simple/copy_in.ts";
import type { LocalParameters } from "../transactions/local_parameters.ts";
import type { TransactionBlock } from "../transactions/transaction_block.ts";
import type { EffectEvents } from "./pending_queue.ts";
import { analysisOfPending, mayHaveCommitted } from "./pending_statements.ts";
import {
  AWAITED,
  BEFORE_QUERY,
  ClientNameParse,
  DescribedParse,
  isQueryMarker,
  MOVE,
  REPLAY,
  SETTINGS,
  type Subject,
  subjectOf,
} from "./subjects.ts";

type ResponseEffectsContext = Pick<
  SessionCore,
  | "ports"
  | "router"
  | "responses"
  | "out"
  | "transaction"
  | "names"
  | "cache"
  | "primaryLink"
  | "dropWaiting"
  | "recordState"
  | "onCommitted"
> &
  ParameterRestoreContext & {
    readonly parameters: LocalParameters;
    readonly nodes: SessionNodes;
    readonly block: TransactionBlock;
    readonly rejections: Rejections;
    readonly internalQueries: InternalQueries;
    readonly recentParses: RecentParses;
    readonly extended: Extended;
    readonly settings: NodeSettings;
    readonly losses: ConnectionLosses;
    readonly segment: Segment;
    readonly copyIn: CopyIn;
  };

const noNodes: readonly NodeId[] = [];

export class ResponseEffects implements EffectEvents {
  readonly #session: ResponseEffectsContext;
  /** RESET ALL removed primary-only settings, and its segment is still open. */
  #isResetOpen = false;

  constructor(session: ResponseEffectsContext) {
    this.#session = session;
  }

  // ---------------------------------------------------------------- complete responses

  onComplete(pending: PendingResponse): void {
    const { block, cache, copyIn, primaryLink, router, segment, settings, transaction } =
      this.#session;
    const { link, subject } = pending;
    if (subject === REPLAY) this.#session.parameters.onReplayed();
    if (subject === REPLAY || subject === MOVE || subject === SETTINGS) return;
    if (this.#isResetOpen) this.#trackReset(pending);
    settings.onComplete(pending);
    cache?.onResponseComplete(pending);
    copyIn.onComplete(pending);
    if (!pending.failed) pending.onSuccess?.(pending);
    // A Sync that COPY has ignored ends nothing, and the node's status is still that of an earlier request.
    if (pending.kind === "Sync" && pending.isRead === "no") return;
    if (pending.endsLostBlock) {
      block.end();
      router.onTransactionOver();
    }
    if (endsRequest(pending) || pending.endsLostBlock) {
      block.onReady(link);
      router.onReady(transaction.reportedStatus);
    }

    switch (pending.kind) {
      case "Query":
        this.#queryDone(pending);
        break;
      case "FunctionCall":
        if (!pending.failed) this.#recordWrite(pending);
        break;
      case "Sync":
        if (pending.isRead === "maybe") segment.syncOthers(link);
        break;
      case "Execute":
        if (!pending.failed) this.#executed(pending);
        else if (pending.outcome === "failed" && subject instanceof Prepared)
          this.#onFailure(subject.analysis, pending);
        return;
      case "Parse":
      case "Bind":
      case "Close":
        this.#onNameComplete(pending);
        return;
      case "Describe":
        if (subject instanceof DescribedParse)
          this.#session.extended.descriptions.onComplete(subject, link);
        return;
    }
    if (transaction.reportedStatus === "E" && !transaction.failed) router.onError(true);
    if (transaction.isOpen) return;
    if (pending.failed || pending.kind === "Sync") router.onTransactionOver();
    if (link === primaryLink) settings.onIdle();
    this.#transactionEnded(pending.visibility === "all");
  }

  /** A whole request has succeeded on the fast path, or without a server. */
  onStatelessSuccess(analysis: StatementAnalysis, link: NodeLink): void {
    const { block, router, primaryLink, settings, transaction } = this.#session;
    block.onReady(link);
    router.onReady(transaction.reportedStatus);
    this.#record(link, analysis);
    if (transaction.isOpen) return;
    if (link === primaryLink) settings.onIdle();
    this.#transactionEnded(true);
  }

  /** Called when a Parse, Bind or Close completes. */
  #onNameComplete(pending: PendingResponse): void {
    const { link, outcome } = pending;
    const subject = subjectOf(pending);
    const { names, extended } = this.#session;
    if (subject instanceof Prepared) extended.repreparer.onComplete(subject, pending);
    if (subject instanceof ClientNameParse) subject.onComplete(pending.failed);
    if (isChange(subject)) names.resolve(subject, link.asList, outcome);
    if (outcome !== "skipped" || !(subject instanceof Prepared) || subject.name !== "") return;
    // A node that did not fail has run the skipped Parse, replacing its previous unnamed statement.
    const earlier = names.statements.parsed("");
    if (earlier?.state === "confirmed" && !link.skipping) earlier.evictFrom(link);
  }

  /** `byClient` is false if an internal message ended it while the client's segment is open. */
  #transactionEnded(byClient: boolean): void {
    const { names, primaryLink, responses, router, segment } = this.#session;
    if (byClient) router.onIdle();
    if (responses.empty && !segment.isOpen) names.portals.clear();
    else if (byClient) names.portals.transactionEnded();
    commitUninspected(primaryLink);
  }

  #queryDone(pending: PendingResponse): void {
    if (pending.visibility !== "all") return;
    const analysis = pending.subject as StatementAnalysis;
    const { extended, primaryLink, transaction } = this.#session;
    extended.locations.onDeallocate(analysis, pending);
    if (!pending.failed) {
      this.#onSuccess(pending, analysis);
      if (!transaction.isOpen && pending.link === primaryLink) this.#session.onCommitted(analysis);
    } else if (!analysis.multiStatement || pending.completed > 0) {
      // Effects before the error may persist.
      extended.locations.onFailure(analysis, pending);
      this.#onFailure(analysis, pending);
    }
  }

  #executed(pending: PendingResponse): void {
    const { link } = pending;
    const subject = subjectOf(pending);
    if (subject === UNKNOWN) this.#recordWrite(pending);
    else if (isQueryMarker(subject)) subject.onResult();
    else if (subject instanceof Prepared) {
      const { analysis } = subject;
      subject.ddlGeneration = subject.sentDdlGeneration;
      // Only a statement that recovers from the error can succeed. The next ReadyForQuery confirms it.
      if (analysis.statement.kind === "transaction" && link.status === FAILED && !link.skipping)
        link.assumeStatus(IN_TRANSACTION);
      this.#session.extended.locations.onDeallocate(analysis, pending);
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
  #recordWrite({ link }: PendingResponse): void {
    this.#record(link, this.#session.router.analysis(anyWriteSql));
    this.#session.transaction.recordLock();
  }

  #onSuccess(pending: PendingResponse, analysis: StatementAnalysis): void {
    const { link } = pending;
    this.#record(link, analysis);
    if (pending.joinsWork) this.#recordWrite(pending); // the work before the BEGIN may have written
    const { statements } = this.#session.names;
    if (analysis.statement.kind === "execute" && !analysis.multiStatement)
      for (const executed of statements.executedBy(analysis)) this.#record(link, executed.analysis);
    else
      for (const name of analysis.executed) this.#recordPartial(statements.parsed(name)?.analysis);
  }

  #onFailure(analysis: StatementAnalysis, pending: PendingResponse): void {
    const { primaryLink, transaction } = this.#session;
    if (
      mayHaveCommitted(pending) ||
      mayPartlyPersist(analysis, transaction.isOpen, pending.completed)
    )
      this.#recordPartial(analysis);
    // No rollback releases an advisory lock that was taken before the error, or unloads a library.
    const persistent =
      stateFlag.advisoryLocks | (analysis.multiStatement ? stateFlag.other : stateFlag.nothing);
    if (!primaryLink.lost && (analysis.stateFlags.acquires & persistent) !== 0)
      this.#session.recordState(analysis);
  }

  /** Records a statement that may or may not have been rolled back. */
  #recordPartial(analysis: StatementAnalysis | undefined): void {
    if (analysis === undefined) return;
    const { nodes, router, settings } = this.#session;
    router.onPartialSuccess(analysis);
    this.#session.recordState(analysis);
    if (!nodes.isPooled) settings.onPartialSuccess(analysis);
    else if (setsSessionScope(analysis)) router.onSettingsUnknown();
  }

  #record(link: NodeLink, analysis: StatementAnalysis): void {
    const { block, cache, extended, names, nodes, primaryLink, router, settings, transaction } =
      this.#session;
    const { kind } = analysis.statement;
    // A pipelined statement is sent before its BEGIN, or the previous transaction's end, completes.
    if (kind === "write" || kind === "select") transaction.recordSnapshot(link.id);
    if (link === primaryLink) transaction.recordPrimaryLocks(analysis);
    extended.locations.onSuccess(analysis, link);
    names.onSqlDone(analysis);
    block.onSuccess(analysis, link);
    router.onDone(analysis, analysis.prepares.length > 0 ? [link.id] : noNodes);
    if (analysis.counter === "select") cache?.recordSelect();
    this.#session.recordState(analysis);
    if (!nodes.isPooled) settings.onSuccess(analysis);
    else if (link === primaryLink) {
      recordUninspected(link, analysis);
      if (setsSessionScope(analysis)) router.onSettingsUnknown();
    }
  }

  // ---------------------------------------------------------------- asynchronous messages

  parameterStatus(link: NodeLink, frame: Uint8Array): boolean {
    const session = this.#session;
    const isShown = session.parameters.admits(
      frame,
      link.queue.peek(),
      link === session.primaryLink,
    );
    const name = isShown ? session.router.onParameterStatus(frame) : undefined;
    if (name === "client_encoding") session.recentParses.clear();
    const outcome = name === undefined ? "hidden" : handleParameterStatus(session, name, frame);
    session.ports.servers.parameterStatus(link, frame);
    session.cache?.parameterChanged(link, outcome === "hidden" ? undefined : name);
    return outcome === "passed";
  }

  beforeReady(): void {
    this.#session.parameters.beforeReady();
  }

  /** Sends the client a ParameterStatus that no server has sent. */
  reportParameter(frame: Uint8Array): void {
    const { cache, primaryLink, responses, router } = this.#session;
    cache?.parameterChanged(primaryLink, router.onParameterStatus(frame));
    responses.sendAsync(frame);
  }

  onNotification(link: NodeLink): void {
    // The client may now query for the change that caused the notification.
    if (link === this.#session.primaryLink) this.#session.router.fence?.invalidate();
  }

  onUnsolicitedError(link: NodeLink, frame: Uint8Array): boolean {
    if (link === this.#session.primaryLink) return link.fatal;
    this.#session.losses.onStandbyFatal(link, frame);
    return false;
  }

  // ---------------------------------------------------------------- errors

  onFatal(link: NodeLink, frame: Uint8Array): void {
    this.#session.ports.recorder.onFatal?.(link, frame);
  }

  onInternalError(
    link: NodeLink,
    pending: PendingResponse,
    frame: Uint8Array,
  ): "none" | "filtered" | "shown" {
    const { block, internalQueries, settings } = this.#session;
    const { subject, visibility } = pending;
    if (visibility === "errors")
      return isQueryMarker(subject) && internalQueries.recover(link, frame) ? "filtered" : "none";
    if (subject === REPLAY) block.onReplayFailed(link, frame.slice());
    else if (subject === SETTINGS) settings.onRejected(link, frame);
    else if (this.#forwardsCancel(pending, link, frame)) return "shown";
    return "none";
  }

  /** Handles an ErrorResponse. Returns whether to forward it unchanged. */
  failed(pending: PendingResponse, link: NodeLink, frame: Uint8Array): boolean {
    const session = this.#session;
    if (pending.visibility === "nothing") return true;
    if (session.copyIn.consumedProbe(pending, frame)) session.dropWaiting();
    session.ports.recorder.onError(link, frame, pending.kind === "Query");
    if (pending.kind === "Bind" && pending.subject instanceof Portal && isBeforePortal(frame))
      pending.subject.onBindRefused();
    if (pending.subject === REPLAY) this.#onReplayFailed(link);
    session.router.onError(session.transaction.isOpen);
    session.block.onError(link);
    // In an aborted transaction PostgreSQL sends nothing before the error.
    if (pending.beforeError !== undefined && fieldOf(frame, "C") !== "25P02")
      session.responses.sendAsync(pending.beforeError);
    const replacement = replacementError(pending, frame);
    if (replacement !== undefined) session.responses.sendAsync(replacement);
    if (pending.kind === "Sync" && pending.visibility === "errors") {
      pending.visibility = "all";
      session.rejections.onWaitingFailed();
      session.dropWaiting(); // this is the waiting Query's response
    }
    if (!endsRequest(pending)) this.#onSegmentFailed(subjectOf(pending), link);
    return replacement === undefined;
  }

  /** The server skips the client's request. A Query then needs a Sync to end it. */
  #onReplayFailed(link: NodeLink): void {
    const { block, out, responses } = this.#session;
    block.onReplayFailed(link, undefined);
    if (link.inSegment || [...link.queue].some(({ kind }) => kind === "Sync")) return;
    responses.expect("Sync", link, undefined);
    out.send(link, syncMessage);
  }

  /**
   * A cancel request or statement_timeout can hit an internal message in the client's segment. The
   * server then skips the client's later messages, so the error must be forwarded. Returns whether
   * it is.
   */
  #forwardsCancel(pending: PendingResponse, link: NodeLink, frame: Uint8Array): boolean {
    if (pending.failed || endsRequest(pending) || pending.subject === FORCED_ABORT) return false;
    if (!isCancellation(frame) || !this.#isInClientSegment(link)) return false;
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
    if (isQueryMarker(subject)) this.#session.internalQueries.failed(link, subject);
    if (subject instanceof Portal && subject.shared !== undefined)
      ports.statements?.invalidate(link, subject.shared);
    let isForQuery =
      subject === BEFORE_QUERY || (isQueryMarker(subject) && subject.protocol === "simple");
    for (const later of link.queue) {
      isForQuery ||= later.subject === BEFORE_QUERY;
      if (later.kind !== "Sync" || later.isRead === "no") continue;
      if (later.subject === AWAITED) {
        later.visibility = "all";
        this.#session.rejections.onWaitingFailed();
        this.#session.dropWaiting();
      } else if (isQueryMarker(later.subject)) later.subject.failed();
      // Only this node was sent the Sync, as COPY might have read it.
      if (later.isRead === "maybe") segment.fail(link);
      return;
    }
    if (!link.inSegment) return;
    if (isForQuery || isQueryMarker(subject)) this.#session.rejections.onWaitingFailed();
    if (isForQuery) {
      segment.failQuery(link);
      this.#session.dropWaiting();
      return;
    }
    // The segment is one implicit transaction, so its work on the primary is undone.
    segment.discardUntilSync();
    segment.fail(link);
  }
}

/**
 * Returns the error that PostgreSQL would raise first, or this error with the client's
 * statement name.
 */
function replacementError(pending: PendingResponse, error: Uint8Array): Uint8Array | undefined {
  const { errorOverride } = pending;
  const subject = subjectOf(pending);
  // A position would refer to another statement.
  if (subject === REPLAY) return isFatal(error) ? undefined : withPosition(error, () => undefined);
  if (errorOverride !== undefined && fieldOf(error, "V") === "ERROR") return errorOverride;
  if (!(subject instanceof Portal)) return undefined;
  const { statement, shared } = subject;
  return shared && withClientName(statement.name, shared, error);
}
