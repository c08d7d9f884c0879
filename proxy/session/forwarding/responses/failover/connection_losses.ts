/**
 * Handles lost server connections. Pending reads are retried if possible, and a block that can move
 * continues elsewhere. If the primary is lost with another transaction, `LostServer` responds for the
 * rest of it. The session then moves to the new primary, unless session state was lost too.
 */

import { emptyMap, writableMap } from "../../../../../core/base/shared_empty.ts";
import { errorResponse } from "../../../../../core/wire/backend.ts";
import { type NodeLink, nullSink } from "../../../../protocol/pending_response.ts";
import {
  fieldOf,
  isIdleTimeout,
  isShutdownError,
  isTransactionTimeout,
} from "../../../../protocol/server_frames.ts";
import type { TransactionBlock } from "../../../../transaction/transaction_block.ts";
import type { SessionEnd } from "../../../handler/ports.ts";
import { headOf } from "../../queue/node_queue.ts";
import type { LossResult } from "../../queue/pending_queue.ts";
import { pendingEnd } from "../../queue/pending_statements.ts";
import type { Segment } from "../../queue/segment.ts";
import type { HandlerEvents, SessionCore } from "../../queue/session_core.ts";
import { skippedBoundaryIn } from "../../transactions/skipped_boundaries.ts";
import type { TransactionManager } from "../../transactions/transaction_manager.ts";
import type { ResponseReader } from "../response_reader.ts";
import { isServerFault } from "../standby_errors.ts";
import { ackOf, connectionLost, LostServer, standbyLost } from "./lost_server.ts";
import type { ReadRetryContext } from "./read_retry.ts";
import { retryAfterLoss } from "./read_retry.ts";

type ConnectionLossesContext = Pick<
  SessionCore,
  | "ports"
  | "router"
  | "stream"
  | "responses"
  | "transaction"
  | "cache"
  | "primaryLink"
  | "ended"
  | "stateLevel"
> &
  ReadRetryContext & {
    readonly block: TransactionBlock;
    readonly transactions: TransactionManager;
    readonly segment: Segment;
    readonly reader: ResponseReader;
    readonly handler: HandlerEvents;
  };

interface SessionOwner {
  finish(terminate: SessionEnd): void;
}

export class ConnectionLosses {
  readonly #session: ConnectionLossesContext;
  readonly #owner: SessionOwner;
  /** The last errors of servers that have closed their connections. */
  #shutdownErrors: Map<NodeLink, Uint8Array> = emptyMap;
  /** FATAL errors of standbys that do not terminate the session, such as recovery conflicts. */
  #faults: Map<NodeLink, Uint8Array> = emptyMap;
  #lostServer: LostServer | undefined;

  constructor(session: ConnectionLossesContext, owner: SessionOwner) {
    this.#session = session;
    this.#owner = owner;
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
   * Handles a standby's FATAL error. A timeout of the block's server terminates the session. So does a statement error made fatal by exit_on_error.
   */
  onStandbyFatal(link: NodeLink, frame: Uint8Array): void {
    const { block, ports, responses, stream } = this.#session;
    if (isIdleTimeout(frame)) {
      const isIdle = responses.empty && !stream.hasUnhandled && ports.isPaused !== true;
      if (isIdle && link === block.link) this.shutdownError(link, frame);
    } else if (isTransactionTimeout(frame)) {
      if (link.busy || link === block.link) this.shutdownError(link, frame);
    } else if (isServerFault(frame)) {
      this.#faults = writableMap(this.#faults);
      this.#faults.set(link, frame.slice());
    } else {
      const pending = headOf(link);
      if (pending !== undefined && pending.visibility !== "nothing")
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

  /** The terminating connection was released. The session will acquire another. */
  released(link: NodeLink): void {
    this.#shutdownErrors.delete(link);
    this.#faults.delete(link);
    link.reopen();
  }

  lost(link: NodeLink, message: string): void {
    const session = this.#session;
    if (session.ended) return;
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
    if (link.uncheckedLoss !== undefined) {
      this.#dropStandby(link, message);
      return;
    }
    session.router.onNodeLost(link.id);
    session.ports.servers.dropped(link, message);
    session.stream.nodeDrained(); // the lost node may have caused the backpressure
    if (this.#shutdownErrors.has(link)) {
      session.responses.replace(link, nullSink);
      link.uncheckedLoss = message;
      session.ports.servers.checkShutdown(link);
    } else this.#dropStandby(link, message);
  }

  #dropStandby(link: NodeLink, message: string): void {
    link.uncheckedLoss = undefined;
    const fatal = this.#faults.get(link) ?? this.#shutdownErrors.get(link);
    this.#faults.delete(link);
    this.#shutdownErrors.delete(link);
    const { block, responses, transactions } = this.#session;
    const error = standbyLost(link, message, fatal);
    const hadBlock = link === block.link;
    transactions.onStandbyLost(link);
    const isRetried = retryAfterLoss(
      this.#session,
      link,
      (fatal && fieldOf(fatal, "M")) ?? message,
    );
    // Drivers send no ROLLBACK after a failed COMMIT, so it ends the block. In PostgreSQL only an
    // error of its Execute does that.
    const end = hadBlock ? pendingEnd(link) : [];
    for (const pending of end) {
      if (pending === end.at(-1)) pending.endsLostBlock = true;
      else pending.lossResponse = ackOf(pending);
    }
    const lost = responses.drop(link, error);
    if (lost !== "none") this.#failTransaction(lost);
    this.#session.reader.proceed();
    if (!isRetried) this.#session.handler.nodesChanged();
  }

  /** The client receives an error for the loss. */
  #failTransaction(lost: LossResult): void {
    const { segment, transaction, transactions } = this.#session;
    if (lost === "open") segment.discardUntilSync();
    if (transaction.isOpen) transactions.abort();
    // The segment is one implicit transaction, so its Sync must not commit work on the primary.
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
    if (isReported || session.stateLevel === "state" || link.uninspected === "committed") {
      this.terminate(link, message, isReported);
      return;
    }
    const { block, responses, transaction, transactions } = session;
    // A statement that has fixed the block may have had effects that a crash does not undo.
    const isRetried = block.isMovable && retryAfterLoss(session, link, message);
    const lostServer = new LostServer({
      link,
      reason: message,
      hasBegun: () => transaction.status !== "I" && block.link === link,
      hasEnded: () => transaction.status === "I",
      canMove: () => block.isMovable,
      closeSegment: () => session.segment.close(),
      deliver: (bytes) => this.#deliverSynthetic(link, bytes),
      soon: (task) => session.ports.soon(task),
    });
    session.responses.replace(link, lostServer);
    this.#lostServer = lostServer;
    session.stream.nodeDrained(); // the lost node may have caused the backpressure
    if (sentShutdownError) session.ports.servers.checkShutdown(link);
    else lostServer.begin();
    if (isRetried) this.#session.reader.proceed();
    else if (responses.empty) transactions.onPrimaryLost();
  }

  /** An error of the lost primary has made the session skip this message. */
  skipped(message: Uint8Array): void {
    this.#lostServer?.skipped(skippedBoundaryIn(message, this.#session.router));
  }

  #deliverSynthetic(link: NodeLink, bytes: Uint8Array): void {
    if (this.#session.ended) return;
    if (link.isMidMessage) {
      this.#owner.finish({ kind: "broken", reason: "lost in the middle of a message" });
      return;
    }
    this.#session.reader.receiveSynthetic(link, bytes);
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
    const lostStandby = link.uncheckedLoss;
    if (isAlive) this.terminate(link, "terminated by an administrator", false);
    else if (lostStandby !== undefined) this.#dropStandby(link, lostStandby);
    else if (link === this.#session.primaryLink) this.#lostServer?.begin();
    this.#shutdownErrors.delete(link);
  }
}
