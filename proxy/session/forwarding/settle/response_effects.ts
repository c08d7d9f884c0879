import type { NodeId } from "../../../../core/base/state.ts";
import type { StatementAnalysis } from "../../../../core/sql/analysis/analyze.ts";
import { stateFlag } from "../../../../core/sql/analysis/session_state_flags.ts";
import { anyWriteSql, mayBeMultiStatement, mayPartlyPersist } from "../../../protocol/effects.ts";
import {
  endsRequest,
  FAILED,
  IN_TRANSACTION,
  type NodeLink,
  type PendingResponse,
} from "../../../protocol/pending_response.ts";
import { recordResetRollback, setsSessionScope } from "../../../routing/session_routing.ts";
import { isChange } from "../../statements/client_names.ts";
import { Prepared, UNKNOWN } from "../../statements/statements.ts";
import type { NodeSettings } from "../connections/node_settings.ts";
import type { SessionNodes } from "../connections/nodes.ts";
import type { ParameterRestoreContext } from "../connections/parameter_restore.ts";
import { handleParameterStatus } from "../connections/parameter_restore.ts";
import { commitUninspected, recordUninspected } from "../connections/uninspected_settings.ts";
import type { Descriptions } from "../prepared/descriptions.ts";
import type { RecentParses } from "../prepared/recent_parses.ts";
import type { Repreparer } from "../prepared/repreparer.ts";
import type { StatementLocations } from "../prepared/statement_locations.ts";
import type { CopyIn } from "../queue/copy_in.ts";
import { analysisOfPending, mayHaveCommitted } from "../queue/pending_statements.ts";
import type { Segment } from "../queue/segment.ts";
import type { SessionCore } from "../queue/session_core.ts";
import {
  ClientNameParse,
  DescribedParse,
  isQueryMarker,
  MOVE,
  REPLAY,
  SETTINGS,
  subjectOf,
} from "../queue/subjects.ts";
import type { LocalParameters } from "../transactions/local_parameters.ts";
import type { TransactionManager } from "../transactions/transaction_manager.ts";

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
  | "recordState"
  | "onCommitted"
> &
  ParameterRestoreContext & {
    readonly parameters: LocalParameters;
    readonly nodes: SessionNodes;
    readonly transactions: TransactionManager;
    readonly recentParses: RecentParses;
    readonly descriptions: Descriptions;
    readonly locations: StatementLocations;
    readonly repreparer: Repreparer;
    readonly settings: NodeSettings;
    readonly segment: Segment;
    readonly copyIn: CopyIn;
  };

const noNodes: readonly NodeId[] = [];

export class ResponseEffects {
  readonly #session: ResponseEffectsContext;
  /** RESET ALL removed primary-only settings, and its segment is still open. */
  #isResetOpen = false;

  constructor(session: ResponseEffectsContext) {
    this.#session = session;
  }

  // ---------------------------------------------------------------- complete responses

  onComplete(pending: PendingResponse): void {
    const { cache, copyIn, primaryLink, router, segment, settings, transaction, transactions } =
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
      transactions.end();
      router.onTransactionOver();
    }
    if (endsRequest(pending) || pending.endsLostBlock) {
      transactions.onReady(link);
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
        if (subject instanceof DescribedParse) this.#session.descriptions.onComplete(subject, link);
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
    const { primaryLink, router, settings, transaction, transactions } = this.#session;
    transactions.onReady(link);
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
    const { names, repreparer } = this.#session;
    if (subject instanceof Prepared) repreparer.onComplete(subject, pending);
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
    const { locations, primaryLink, transaction } = this.#session;
    locations.onDeallocate(analysis, pending);
    if (!pending.failed) {
      this.#onSuccess(pending, analysis);
      if (!transaction.isOpen && pending.link === primaryLink) this.#session.onCommitted(analysis);
    } else if (!analysis.multiStatement || pending.completed > 0) {
      // Effects before the error may persist.
      locations.onFailure(analysis, pending);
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
      this.#session.locations.onDeallocate(analysis, pending);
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
    const {
      cache,
      locations,
      names,
      nodes,
      primaryLink,
      router,
      settings,
      transaction,
      transactions,
    } = this.#session;
    const { kind } = analysis.statement;
    // A pipelined statement is sent before its BEGIN, or the previous transaction's end, completes.
    if (kind === "write" || kind === "select") transaction.recordSnapshot(link.id);
    if (link === primaryLink) transaction.recordPrimaryLocks(analysis);
    locations.onSuccess(analysis, link);
    names.onSqlDone(analysis);
    transactions.onSuccess(analysis, link);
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

  /** Returns whether the client receives this ParameterStatus. */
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

  /** The last chance to send a ParameterStatus with this response. */
  beforeReady(): void {
    this.#session.parameters.beforeReady();
  }

  onNotification(link: NodeLink): void {
    // The client may now query for the change that caused the notification.
    if (link === this.#session.primaryLink) this.#session.router.fence?.invalidate();
  }
}
