/**
 * Where the client's transaction block is. It is open on at most one server, and can move until it
 * does something that a replay cannot restore. This class sends nothing: see `TransactionManager`.
 */

import type { NodeId } from "../../core/base/state.ts";
import type { StatementAnalysis } from "../../core/sql/analysis/statement_analysis.ts";
import type { TransactionStatus } from "../../core/wire/backend.ts";
import { isAscii } from "../../core/wire/encodings.ts";
import { beginsTransaction } from "../protocol/effects.ts";
import { transactionFailed } from "../protocol/messages.ts";
import type { NodeLink } from "../protocol/pending_response.ts";
import { IDLE, IN_TRANSACTION } from "../protocol/pending_response.ts";
import type { StatementText } from "../protocol/statement_text.ts";
import { BlockLog } from "./block_log.ts";
import type { BlockUse, Target } from "./block_use.ts";
import { needsPrimary } from "./block_use.ts";

/** `isReadOnly`: the server has a read-only BEGIN in place of the client's. */
type Movable = {
  readonly name: "movable";
  readonly log: BlockLog;
  readonly link: NodeLink;
  readonly isReadOnly: boolean;
};

/** The primary has the block until it ends. */
type Fixed = {
  readonly name: "fixed";
  readonly link: NodeLink;
  /** Remains until the statement that fixes the block succeeds, so that it can be retried. */
  readonly log: BlockLog | undefined;
  /** Remains while the block has only read or made settings, so that it can leave an incompatible connection. */
  readonly readLog?: BlockLog | undefined;
};

type State =
  /** No block, or one that the primary has and that could never move. */
  | { readonly name: "none" }
  /** The client's BEGIN has succeeded, and no server has the block. */
  | { readonly name: "declared"; readonly log: BlockLog }
  | Movable
  | Fixed
  /** No server has the block. `error` is set until the client has received it. */
  | { readonly name: "failed"; readonly log: BlockLog; readonly error: Uint8Array | undefined };

const none: State = { name: "none" };

/** Only a server can validate a BEGIN with non-ASCII characters. */
export const isDeclarable = ({ analysis, sql }: StatementText): boolean =>
  beginsTransaction(analysis) && !analysis.multiStatement && isAscii(sql);

export class TransactionBlock {
  readonly #transaction: { readonly status: TransactionStatus };
  /** Set if the session forwards its requests. */
  links: { readonly primaryLink: NodeLink } | undefined;
  #state = none;
  #isLazy = false;
  /** A BEGIN that the primary is running, while nothing else has followed it. */
  pendingBegin: StatementText | undefined;
  /** Whether the block's server may have missed a read, before a move or outside the block. */
  hasUnseenRead = false;
  /** Whether a read was parsed but not executed. A migration must not come between the two. */
  awaitsExecute = false;
  /** Whether a client's request follows a replay whose result is not known yet. */
  isReplayPending = false;
  /** Whether the block has begun to move for a statement that is not sent yet. */
  isMoving = false;
  /** The statement for which the pool has chosen the connection. Asking again would give no better one. */
  chosenFor:
    | { readonly analysis: StatementAnalysis | undefined; readonly use: BlockUse }
    | undefined;
  /** Whether a replayable block has ended in the open segment, and nothing has followed. */
  hasJustEnded = false;

  constructor(transaction: { readonly status: TransactionStatus }) {
    this.#transaction = transaction;
  }

  get state(): State {
    return this.#state;
  }

  /** The server that has the block. */
  get link(): NodeLink | undefined {
    const state = this.#state;
    if (state.name !== "none") return "link" in state ? state.link : undefined;
    const primary = this.links?.primaryLink;
    return primary?.status !== IDLE || this.#transaction.status !== "I" ? primary : undefined;
  }

  get transactionStatus(): TransactionStatus {
    const state = this.#state;
    if (state.name === "declared") return "T";
    if (state.name === "failed") return state.error === undefined ? "E" : "T";
    const link = state.name === "none" ? this.links?.primaryLink : state.link;
    return link?.hasFailed ? "E" : (link?.statusCode ?? "I");
  }

  get node(): NodeId | undefined {
    return this.link?.id;
  }

  /** Whether a block is open that no server has. */
  get isOffline(): boolean {
    return this.#state.name === "declared" || this.#state.name === "failed";
  }

  /** The error for the next statement of a block that has failed offline. */
  get error(): Uint8Array | undefined {
    const state = this.#state;
    return state.name === "failed" ? (state.error ?? transactionFailed) : undefined;
  }

  /** Undefined unless the block can move. */
  get log(): BlockLog | undefined {
    const state = this.#state;
    return state.name === "none" || state.name === "fixed" ? undefined : state.log;
  }

  /** Undefined unless the block can move, if only to another connection to the primary. */
  get replayLog(): BlockLog | undefined {
    return this.#state.name === "fixed" ? this.#state.readLog : this.log;
  }

  get isReplayable(): boolean {
    return this.replayLog !== undefined;
  }

  get isMovable(): boolean {
    return this.log !== undefined;
  }

  /** Whether it can move, and stays so after a read on the primary (`lazy_transactions`). */
  get isLazy(): boolean {
    return this.#isLazy && this.isMovable;
  }

  mustMoveFor({ link, use }: Target): boolean {
    const state = this.#state;
    if (use === "alone") return false;
    if (state.name !== "movable") return this.isOffline;
    const needsBegin = needsPrimary(use) && state.isReadOnly && link === this.links?.primaryLink;
    return link !== state.link || needsBegin;
  }

  /** Whether the statements pending on this server could be rolled back and sent again. */
  mayUndoOn(link: NodeLink): boolean {
    if (link !== this.link) return link.status === IDLE || this.isOffline;
    const state = this.#state;
    const log = state.name === "fixed" ? state.log : this.log;
    return log !== undefined && link.status === IN_TRANSACTION;
  }

  // ---------------------------------------------------------------- transitions

  /** Begins a block without a server. Its first statement gets `error`. */
  declare(begin: StatementText, isLazy: boolean, error?: Uint8Array): void {
    const log = new BlockLog(begin);
    this.#state = error === undefined ? { name: "declared", log } : { name: "failed", log, error };
    this.#isLazy = isLazy;
  }

  /** Continues the offline block of a client that has moved here. */
  inherit(previous: TransactionBlock): void {
    this.#state = previous.#state;
    this.#isLazy = previous.#isLazy;
    this.hasUnseenRead = previous.hasUnseenRead;
  }

  /** This server has the block, and a rollback there would lose nothing. */
  onOpened(link: NodeLink, log: BlockLog, isReadOnly: boolean): void {
    this.#state = { name: "movable", log, link, isReadOnly };
  }

  /** No server has the block any more. */
  onRolledBack(log: BlockLog): void {
    this.#state = { name: "declared", log };
  }

  /** Like `onRolledBack`, after an error. `error` is given if the client has not received it. */
  onFailed(log: BlockLog, error?: Uint8Array): void {
    this.#state = { name: "failed", log, error };
  }

  /** A message with this use is about to be sent. */
  onUse(link: NodeLink, use: BlockUse, takesSnapshot: boolean): void {
    const state = this.#state;
    this.hasUnseenRead ||= takesSnapshot && (use === "alone" || use === "read");
    this.awaitsExecute ||= use === "read";
    if (use === "fix") this.forbidReplay();
    const { replayLog } = this;
    if (use === "set" && replayLog !== undefined) replayLog.needsPrimary = true;
    if (state.name !== "movable") return;
    const { log } = state;
    if (use === "fix") this.#state = { name: "fixed", link, log };
    // Only a server that would reject a hidden write may roll a read back unchecked.
    else if (use === "set" || (use === "read" && !state.isReadOnly))
      this.#state = { name: "fixed", link, log, readLog: log };
  }

  /** A statement is sent for execution. */
  onExecute(analysis: StatementAnalysis): void {
    this.awaitsExecute = this.isMoving = false;
    this.chosenFor = undefined;
    if (this.pendingBegin?.analysis !== analysis) this.pendingBegin = undefined;
  }

  /** A fixed block must keep its connection. */
  forbidReplay(): void {
    const state = this.#state;
    if (state.name === "fixed" && state.readLog) this.#state = { ...state, readLog: undefined };
  }

  /** The statement that has fixed the block has succeeded. */
  forbidRetry(): void {
    const state = this.#state;
    if (state.name === "fixed" && state.log) this.#state = { ...state, log: undefined };
  }

  endLaziness(): void {
    this.#isLazy = false;
  }

  end(): void {
    this.#state = none;
    this.chosenFor = undefined;
    this.#isLazy = this.hasUnseenRead = this.awaitsExecute = this.isMoving = false;
  }
}
