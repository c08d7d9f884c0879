/**
 * Emulates a lost primary. It responds to pending statements and the rest of the transaction as
 * PostgreSQL does in an aborted transaction, so the client learns what was lost. The session then
 * moves to another server, unless session state was lost too.
 *
 * A BEGIN succeeds, and the next statement reports the loss: drivers send no ROLLBACK after a failed
 * BEGIN.
 */

import type { StatementAnalysis } from "../../../../../core/sql/analysis/analyze.ts";
import { isRollbackTo } from "../../../../../core/sql/analysis/transaction_end.ts";
import { errorResponse, readyForQuery } from "../../../../../core/wire/backend.ts";
import { beginComplete, beginsTransaction, isSavepoint } from "../../../../protocol/effects.ts";
import {
  bindComplete,
  closeComplete,
  emptyDescription,
  noData,
  parseComplete,
  rolledBack,
  transactionFailed,
} from "../../../../protocol/messages.ts";
import type { ByteSink } from "../../../../protocol/pending_response.ts";
import {
  endsRequest,
  IDLE,
  IN_TRANSACTION,
  type NodeLink,
  type PendingResponse,
} from "../../../../protocol/pending_response.ts";
import { fieldOf } from "../../../../protocol/server_frames.ts";
import { commitOf, mayEnd, standaloneEnd } from "../../../../protocol/transaction_ends.ts";
import { Prepared } from "../../../statements/statements.ts";
import { analysisOfPending } from "../../queue/pending_statements.ts";
import { isQueryMarker } from "../../queue/subjects.ts";
import { boundaryOf } from "../../transactions/skipped_boundaries.ts";

/** The error for a client whose connection to a server was lost. */
export function connectionLost(
  severity: "ERROR" | "FATAL",
  link: NodeLink,
  detail: string,
  hint?: string,
): Uint8Array {
  const message = `unable to read data from DB node ${link.id}`;
  return errorResponse({ severity, code: "57P01", message, detail, hint });
}

/** Includes the standby's last error. A recovery conflict keeps its SQLSTATE, on which clients retry. */
export function standbyLost(
  link: NodeLink,
  reason: string,
  fatal: Uint8Array | undefined,
): Uint8Array {
  const cause = (fatal && fieldOf(fatal, "M")) ?? reason;
  if (fatal === undefined || fieldOf(fatal, "C") !== "40001")
    return connectionLost("ERROR", link, cause);
  const message = `unable to read data from DB node ${link.id}: ${cause}`;
  return errorResponse({ severity: "ERROR", code: "40001", message, detail: fieldOf(fatal, "D") });
}

const unknownOutcome = "The statement may have been executed. Check its outcome before retrying.";

interface LossOptions {
  readonly link: NodeLink;
  readonly reason: string;
  /** Whether a BEGIN has completed, even if its Sync has not. */
  readonly hasBegun: () => boolean;
  /** Whether no block is open after the last completed statement, even if its Sync is pending. */
  readonly hasEnded: () => boolean;
  /** Whether the open block can continue on another server. */
  readonly canMove: () => boolean;
  /** Ends the open segment with an internal Sync. */
  readonly closeSegment: () => void;
  /** Handles bytes as if they came from the server. */
  readonly deliver: (bytes: Uint8Array) => void;
  /** Runs a task when the session has finished its current work. */
  readonly soon: (task: () => void) => void;
}

export class LostServer implements ByteSink {
  readonly #loss: LossOptions;
  readonly link: NodeLink;
  #isPaused = false;
  #isScheduled = false;
  /**
   * The block that the current request opens. `begun`: its BEGIN succeeded, and no error followed.
   * `failed`: the BEGIN or a later message failed or was skipped.
   */
  #newBlock: "none" | "begun" | "failed" = "none";
  /** Whether the server may have ended the block, and so have committed later requests. */
  #mayHaveEnded = false;
  /** Whether the client has yet to end the lost transaction. Undefined until the first response. */
  #inTransaction: boolean | undefined;
  /** The server completed part of a segment, which only its Sync would have committed. */
  #hasUncommittedWork: boolean;
  /**
   * `waiting`: must not respond yet. `unreported`, `reported`: whether the loss was reported to the client.
   * `ambiguous`: reported, but the client may assume that only work after a savepoint was lost.
   */
  #state: "waiting" | "unreported" | "reported" | "ambiguous" = "waiting";

  /** Does not respond until `begin` is called. */
  constructor(options: LossOptions) {
    this.link = options.link;
    this.#loss = options;
    this.#hasUncommittedWork = options.link.inSegment;
  }

  begin(): void {
    if (this.#state === "waiting") this.#state = "unreported";
    this.#schedule();
  }

  send(): boolean {
    this.#schedule();
    return true;
  }

  pause(): void {
    this.#isPaused = true;
  }

  resume(): void {
    this.#isPaused = false;
    this.#schedule();
  }

  /** Responds asynchronously, like a server, and never while the session is still sending. */
  #schedule(): void {
    if (this.#isScheduled) return;
    this.#isScheduled = true;
    this.#loss.soon(() => {
      this.#isScheduled = false;
      this.#respondAll();
    });
  }

  #respondAll(): void {
    const { link } = this;
    const { queue } = link;
    while (!this.#isPaused && link.buffered === undefined && link.sink === this) {
      const pending = queue.peek();
      const response = pending && this.#responseTo(pending);
      if (response === undefined) return;
      const before = queue.size;
      this.#loss.deliver(response);
      if (queue.size === before && queue.peek() === pending) return; // the session has ended
    }
  }

  /** Records a statement skipped after an earlier error in its request. */
  skipped(boundary: "begin" | "end" | undefined): void {
    if (boundary !== undefined) this.#newBlock = boundary === "end" ? "none" : "failed";
  }

  #responseTo(pending: PendingResponse): Uint8Array | undefined {
    if (this.#state === "waiting") return undefined;
    if (this.#inTransaction === undefined) {
      this.#inTransaction = this.link.status !== IDLE;
      this.#mayHaveEnded = this.#inTransaction && this.#loss.hasEnded();
      if (!this.#inTransaction && this.#loss.hasBegun()) this.#newBlock = "begun";
    }
    return this.#respond(pending);
  }

  #respond(pending: PendingResponse): Uint8Array {
    switch (pending.kind) {
      case "Query":
      case "FunctionCall":
        return Buffer.concat([this.#execute(pending), this.#ready()]);
      case "Sync":
        return this.#sync(pending);
      case "Execute":
        return this.#execute(pending);
      case "Parse":
      case "Bind":
      case "Describe":
        return this.#prepare(pending);
      case "Close":
        return pending.interrupted && this.#fails(pending)
          ? this.#failure(pending)
          : ackOf(pending);
    }
  }

  /** A plain COMMIT ends its transaction also when it fails, as drivers send no ROLLBACK then. */
  #prepare(pending: PendingResponse): Uint8Array {
    const failsAtExecute = !pending.interrupted && endingOf(pending) !== undefined;
    if (failsAtExecute || !this.#fails(pending) || this.#beginsNext) return ackOf(pending);
    const failure = this.#failure(pending);
    if (this.#endsNext) this.#inTransaction = false;
    return failure;
  }

  /** Whether the client's next messages, as far as they have arrived, only open a block. */
  get #beginsNext(): boolean {
    for (const pending of this.#restOfRequest()) {
      if (pending.kind === "Close" || pending.visibility === "nothing") continue;
      if (!this.#opensBlock(pending)) return false;
      if (pending.kind === "Execute") break;
    }
    return true;
  }

  #opensBlock(pending: PendingResponse): boolean {
    return !this.#inTransaction && !pending.failed && isBeginOnly(analysisOfPending(pending));
  }

  /** Whether the client's next messages do nothing but execute a COMMIT or ROLLBACK. */
  get #endsNext(): boolean {
    for (const pending of this.#restOfRequest()) {
      if (pending.kind === "Close") continue;
      if (endingOf(pending) === undefined) return false;
      if (pending.kind === "Execute") return true;
    }
    return false;
  }

  /** Work since the last Sync is lost, even though each message succeeded. */
  #sync(pending: PendingResponse): Uint8Array {
    if (this.#newBlock === "begun" && !pending.failed) return this.#ready(); // it commits nothing
    const { status, skipping } = this.link;
    if (status === IN_TRANSACTION && !skipping && this.#loss.canMove()) return readyForQuery("T");
    const isUnreported = this.#inTransaction && this.#state === "unreported";
    const fails = pending.interrupted || this.#hasUncommittedWork || isUnreported;
    const isVisible = pending.visibility !== "nothing";
    return fails && isVisible && !skipping
      ? Buffer.concat([this.#failure(pending), this.#ready()])
      : this.#ready();
  }

  #ready(): Uint8Array {
    const hasBegun = this.#newBlock === "begun" && !this.link.skipping;
    // Statements after a lost BEGIN must fail, or the next server would autocommit them.
    if (this.#newBlock !== "none") this.#inTransaction = true;
    this.#newBlock = "none";
    this.#hasUncommittedWork = false;
    if (hasBegun) return readyForQuery("T");
    return readyForQuery(this.#inTransaction ? "E" : "I");
  }

  #execute(pending: PendingResponse): Uint8Array {
    if (this.#opensBlock(pending)) return this.#openBlock(pending);
    const fails = this.#fails(pending);
    const response = fails ? this.#failure(pending) : rolledBack;
    if (endingOf(pending) === undefined) return response;
    this.#inTransaction = false;
    if (fails) return response;
    this.#newBlock = "none";
    this.#hasUncommittedWork = false;
    // The rest of the segment is another transaction, which the next primary can run.
    if (this.link.inSegment && this.link.queue.size === 1) this.#loss.closeSegment();
    return response;
  }

  #openBlock(pending: PendingResponse): Uint8Array {
    this.#newBlock = "begun";
    this.#state = "unreported"; // an earlier error was about another transaction
    // The server may have sent the CommandComplete of a Query, but no ReadyForQuery.
    if (pending.completed > 0) return new Uint8Array(0);
    return beginComplete(analysisOfPending(pending) as StatementAnalysis);
  }

  /**
   * Whether the statement fails. ROLLBACK of a lost transaction succeeds, and so does COMMIT (as a
   * rollback) when the client knows of the loss.
   */
  #fails(pending: PendingResponse): boolean {
    // An error on an internal message is hidden, so the client's later messages would be skipped
    // silently.
    if (pending.visibility === "nothing") return false;
    // A lost internal query is retried on the next server, unless a segment is open.
    const mayMove = !this.#inTransaction && !this.#hasUncommittedWork && !this.link.inSegment;
    if (isQueryMarker(pending.subject) && mayMove) return false;
    if (pending.interrupted) return true;
    const ending = endingOf(pending);
    return ending === undefined || (ending === "commit" && this.#state !== "reported");
  }

  #failure(pending: PendingResponse): Uint8Array {
    const analysis = analysisOfPending(pending);
    const hint = pending.interrupted && this.#mayHaveCommitted() ? unknownOutcome : undefined;
    if (this.#newBlock === "begun") this.#newBlock = "failed";
    this.#recordSkipped();
    const isKnown =
      this.#state !== "unreported" && !pending.interrupted && endingOf(pending) === undefined;
    if (analysis !== undefined && usesSavepoint(analysis)) this.#state = "ambiguous";
    else if (this.#state === "unreported") this.#state = "reported";
    if (isKnown) return transactionFailed;
    return connectionLost("ERROR", this.link, this.#loss.reason, hint);
  }

  /** The current message and the rest of its request. */
  *#restOfRequest(): Generator<PendingResponse> {
    for (const pending of this.link.queue) {
      yield pending;
      if (endsRequest(pending)) return;
    }
  }

  /** Tracks BEGIN and COMMIT among the messages skipped after an error. */
  #recordSkipped(): void {
    for (const pending of this.#restOfRequest()) {
      const analysis = analysisOfPending(pending);
      // The Execute of a statement may still come while its segment is open.
      const mayRun = pending.kind === "Query" || pending.kind === "Execute" || this.link.inSegment;
      if (analysis !== undefined && mayRun) {
        this.skipped(boundaryOf(analysis));
        this.#mayHaveEnded ||= mayEnd(analysis);
      }
    }
  }

  /** Whether the server may have committed this message, or one that will be skipped with it. */
  #mayHaveCommitted(): boolean {
    if (!this.#inTransaction || this.#mayHaveEnded) return true;
    for (const pending of this.#restOfRequest()) {
      if (!pending.interrupted) return false;
      if (mayCommit(pending)) return true;
    }
    return false;
  }
}

const isBeginOnly = (analysis: StatementAnalysis | undefined): boolean =>
  analysis !== undefined && beginsTransaction(analysis) && !analysis.multiStatement;

/** The success response to a Parse, Bind, Describe or Close. Describe reports no columns. */
export function ackOf({ kind, subject }: PendingResponse): Uint8Array {
  if (kind === "Describe") return subject instanceof Prepared ? emptyDescription : noData;
  if (kind === "Close") return closeComplete;
  return kind === "Parse" ? parseComplete : bindComplete;
}

/** How the statement ends the transaction, if it does only that. */
function endingOf(pending: PendingResponse): "commit" | "rollback" | undefined {
  const analysis = analysisOfPending(pending);
  return analysis && standaloneEnd(analysis);
}

const usesSavepoint = (analysis: StatementAnalysis): boolean =>
  isSavepoint(analysis) || isRollbackTo(analysis.statement) || analysis.savepointsWithin !== "none";

function mayCommit(pending: PendingResponse): boolean {
  const analysis = analysisOfPending(pending);
  return analysis !== undefined && commitOf(analysis) === "may";
}
