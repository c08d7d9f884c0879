/**
 * Handles lost server connections. A standby is dropped, and its pending reads are retried if
 * possible. If the primary is lost, `LostServer` responds for the rest of the transaction.
 * The session then moves to the new primary, unless session state was lost too.
 */
import { emptyMap, writableMap } from "../../../../core/base/shared_empty.ts";
import type { StatementAnalysis } from "../../../../core/sql/analysis/analyze.ts";
import { errorResponse } from "../../../../core/wire/backend.ts";
import type { SessionEnd } from "../../handler/ports.ts";
import {
  IDLE,
  IN_TRANSACTION,
  type NodeLink,
  nullSink,
  type PendingResponse,
} from "../../protocol/pending_response.ts";
import {
  fieldOf,
  isIdleTimeout,
  isShutdownError,
  isTransactionTimeout,
} from "../../protocol/server_frames.ts";
import type { SessionContext } from "../context.ts";
import { headOf } from "../responses/node_queue.ts";
import type { LossResult } from "../responses/pending_queue.ts";
import {
  analysisOfPending,
  followsPendingEnd,
  isEndPending,
} from "../responses/pending_statements.ts";
import { connectionLost, isCompletedBegin, LostServer, standbyLost } from "./lost_server.ts";
import { retryAfterLoss } from "./read_retry.ts";
import { DIVERGED } from "./retiring_nodes.ts";
import { isServerFault } from "./standby_errors.ts";

interface SessionOwner {
  finish(terminate: SessionEnd): void;
}

export class ConnectionLosses {
  readonly #session: SessionContext;
  readonly #owner: SessionOwner;
  /** The last errors of servers that have closed their connections. */
  #shutdownErrors: Map<NodeLink, Uint8Array> = emptyMap;
  /**
   * Standbys that sent a shutdown error, with the message, until it is known whether the server is
   * going down.
   */
  #awaitingCheck: Map<NodeLink, string> = emptyMap;
  /** FATAL errors of standbys that do not terminate the session, such as recovery conflicts. */
  #faults: Map<NodeLink, Uint8Array> = emptyMap;
  /** The loss of a standby that was idle in the current transaction. */
  #unreported: { readonly error: Uint8Array; readonly hasAborted: boolean } | undefined;
  #lostServer: LostServer | undefined;

  constructor(session: SessionContext, owner: SessionOwner) {
    this.#session = session;
    this.#owner = owner;
  }

  /**
   * Whether it is still unknown if one of these servers is going down or only this backend was
   * terminated.
   */
  awaitsShutdownCheck(links: readonly NodeLink[]): boolean {
    return this.#awaitingCheck.size > 0 && links.some((link) => this.#awaitingCheck.has(link));
  }

  /**
   * Saves the error until it is known whether the server is going down or only this backend was
   * terminated.
   */
  shutdownError(link: NodeLink, frame: Uint8Array): void {
    this.#shutdownErrors = writableMap(this.#shutdownErrors);
    this.#shutdownErrors.set(link, frame.slice());
  }

  /**
   * Handles a standby's FATAL error. A timeout terminates the session unless another server's timer
   * applies. So does a statement error made fatal by exit_on_error.
   */
  onStandbyFatal(link: NodeLink, frame: Uint8Array): void {
    const { ports, responses, stream, transaction } = this.#session;
    if (isIdleTimeout(frame)) {
      const isIdle = responses.empty && !stream.hasUnhandled && ports.isPaused !== true;
      if (isIdle && this.endsAtTimeout(link)) this.shutdownError(link, frame);
    } else if (isTransactionTimeout(frame)) {
      const isReading = headOf(link)?.main === link;
      if (isReading || (transaction.isOpen && this.#isSoleParticipant(link)))
        this.shutdownError(link, frame);
    } else if (isServerFault(frame)) {
      this.#faults = writableMap(this.#faults);
      this.#faults.set(link, frame.slice());
    } else {
      const pending = headOf(link);
      if (pending?.main === link && pending.visibility !== "nothing")
        this.shutdownError(link, frame);
    }
  }

  /** Ends the session instead of acknowledging a commit that a failover could lose. */
  onUnreplicatedCommit(link: NodeLink): void {
    const message = "the wait for synchronous replication was canceled";
    const detail = "The transaction has committed on the primary, but can be lost in a failover.";
    this.shutdownError(link, errorResponse({ severity: "FATAL", code: "08007", message, detail }));
    this.terminate(link, message, false);
  }

  /** Whether idle_in_transaction_session_timeout on this standby ends the session. */
  endsAtTimeout(link: NodeLink): boolean {
    return !this.#session.cache?.cachesResults && this.#isSoleParticipant(link);
  }

  /** Whether no other node has the transaction. */
  #isSoleParticipant(link: NodeLink): boolean {
    const { nodes, responses } = this.#session;
    const hasTransaction = (each: NodeLink | undefined) =>
      each !== undefined && each.status !== IDLE && nodes.deferred?.has(each) !== true;
    return !responses.links.some((each) => each !== link && hasTransaction(each));
  }

  /** The terminating connection was released. The session will acquire another. */
  released(link: NodeLink): void {
    this.#shutdownErrors.delete(link);
    this.#faults.delete(link);
    link.reopen();
  }

  lost(link: NodeLink, message: string): void {
    const session = this.#session;
    if (link.isMidMessage) {
      // The client has received a partial message, so no error can be sent.
      session.ports.servers.dropped(link, message);
      this.#owner.finish({ kind: "broken", reason: message });
      return;
    }
    if (link === session.primaryLink) {
      this.#primaryLost(link, message);
      return;
    }
    const shutdownError = this.#shutdownErrors.get(link);
    // A saved error other than a shutdown terminates the session (see `onStandbyFatal`).
    if (shutdownError !== undefined && !isShutdownError(shutdownError)) {
      this.terminate(link, `DB node ${link.id} says: ${fieldOf(shutdownError, "M")}`, false);
      return;
    }
    if (this.#awaitingCheck.has(link)) {
      this.#dropStandby(link, message);
      return;
    }
    session.router.onNodeLost(link.id);
    session.ports.servers.dropped(link, message);
    session.stream.nodeDrained(); // the lost node may have caused the backpressure
    if (this.#shutdownErrors.has(link)) {
      session.responses.replace(link, nullSink);
      link.markDiverged(); // its last status must not make the client's next transaction fail
      this.#awaitingCheck = writableMap(this.#awaitingCheck);
      this.#awaitingCheck.set(link, message);
      session.ports.servers.checkShutdown(link);
    } else this.#dropStandby(link, message);
  }

  #dropStandby(link: NodeLink, message: string): void {
    this.#awaitingCheck.delete(link);
    const fatal = this.#faults.get(link) ?? this.#shutdownErrors.get(link);
    this.#faults.delete(link);
    this.#shutdownErrors.delete(link);
    const { responses } = this.#session;
    if (retryAfterLoss(this.#session, link, (fatal && fieldOf(fatal, "M")) ?? message)) {
      responses.proceed();
      return;
    }
    const hadSnapshot =
      this.#session.router.snapshotNode === link.id && !isEndPending(responses, link);
    const error = standbyLost(link, message, fatal);
    const lost = responses.drop(link, error);
    if (lost === "none" && (link.status !== IDLE || link.inSegment))
      this.#unreported = { error, hasAborted: hadSnapshot && !this.#session.transaction.failed };
    if (lost !== "none") this.#failTransaction(lost);
    else if (hadSnapshot) this.#snapshotLost(error);
    responses.proceed();
    this.#session.nodes.deferred?.onResponse();
    this.#session.nodesChanged();
  }

  /**
   * Returns the loss of a standby if this error, a missing portal or an aborted transaction, is its
   * first visible consequence.
   */
  takeCause(pending: PendingResponse, error: Uint8Array): Uint8Array | undefined {
    const loss = this.#unreported;
    if (loss === undefined) return undefined;
    const code = fieldOf(error, "C");
    const isPortalLost =
      code === "34000" && pending.kind !== "Query" && analysisOfPending(pending) !== undefined;
    if (isPortalLost || loss.hasAborted) this.#unreported = undefined;
    return isPortalLost || (loss.hasAborted && code === "25P02") ? loss.error : undefined;
  }

  onTransactionEnd(): void {
    this.#unreported = undefined;
  }

  /** The node has failed where the primary has not. So the reads that it was sent meanwhile fail too. */
  diverged(link: NodeLink): void {
    const error = connectionLost("ERROR", link, DIVERGED);
    const lost = this.#session.responses.failPending(link, error);
    if (lost !== "none") this.#failTransaction(lost);
  }

  /** The node with the transaction's snapshot was lost while idle. */
  #snapshotLost(error: Uint8Array): void {
    const { primaryLink, nodeTransactions, router, transaction } = this.#session;
    if (!primaryLink.inSegment) {
      // The primary must reject the next statement, so that `takeCause` sees the error.
      router.onError("primary", transaction.isOpen);
      this.#failTransaction("none");
    } else if (!primaryLink.skipping) nodeTransactions.failSegment(error);
  }

  /** A part of the transaction is lost, so it fails. */
  #failTransaction(lost: LossResult): void {
    const { primaryLink, transaction, segment } = this.#session;
    if (lost === "open") segment.discardUntilSync();
    // The BEGIN may still be pending.
    if (primaryLink.status === IN_TRANSACTION || transaction.status === "T")
      this.#session.nodeTransactions.failOnPrimary();
    // The segment is one implicit transaction, so its Sync must not commit a SET on the other nodes.
    else if (lost === "open") segment.fail();
  }

  #primaryLost(link: NodeLink, message: string): void {
    if (link.lost) return;
    const session = this.#session;
    session.cache?.onAbandoned();
    session.router.onNodeLost(link.id);
    session.ports.servers.dropped(link, message);
    const sentShutdownError = this.#shutdownErrors.has(link);
    const isReported = link.fatal && !sentShutdownError;
    if (
      isReported ||
      session.stateLevel === "state" ||
      session.nodeTransactions.hasUnknownSettings(link)
    ) {
      this.terminate(link, message, isReported);
      return;
    }
    const lostServer = new LostServer({
      link,
      reason: message,
      hasBegun: () =>
        session.transaction.status !== "I" || isCompletedBegin(session.responses.at(0)),
      followsEnd: (pending) => followsPendingEnd(session.responses, pending),
      closeSegment: () => session.segment.close(),
      deliver: (bytes) => this.#deliverSynthetic(link, bytes),
      soon: (task) => session.ports.soon(task),
    });
    session.responses.replace(link, lostServer);
    this.#lostServer = lostServer;
    session.stream.nodeDrained(); // the lost node may have caused the backpressure
    if (sentShutdownError) session.ports.servers.checkShutdown(link);
    else lostServer.begin();
  }

  /** An error of the lost primary has made the session skip this statement. */
  skipped(analysis: StatementAnalysis): void {
    this.#lostServer?.skipped(analysis);
  }

  #deliverSynthetic(link: NodeLink, bytes: Uint8Array): void {
    if (this.#session.ended) return;
    if (link.isMidMessage) {
      this.#owner.finish({ kind: "broken", reason: "lost in the middle of a message" });
      return;
    }
    this.#session.responses.receiveSynthetic(link, bytes);
    this.#session.nodes.deferred?.onResponse();
  }

  /**
   * Terminates a session that cannot continue without this node. `isReported`: the client already
   * has the error.
   */
  terminate(link: NodeLink, message: string, isReported: boolean): void {
    const { responses } = this.#session;
    if (!isReported && !responses.midMessage) {
      responses.toClient(this.#shutdownErrors.get(link) ?? connectionLost("FATAL", link, message));
    }
    this.#owner.finish({ kind: "broken", reason: message });
  }

  /**
   * If the server is still running, only this backend was terminated, so the session terminates
   * too.
   */
  onShutdownChecked(link: NodeLink, isAlive: boolean): void {
    const lostStandby = this.#awaitingCheck.get(link);
    if (isAlive) this.terminate(link, "terminated by an administrator", false);
    else if (lostStandby !== undefined) this.#dropStandby(link, lostStandby);
    else if (link === this.#session.primaryLink) this.#lostServer?.begin();
    this.#shutdownErrors.delete(link);
  }
}
