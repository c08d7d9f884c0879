/**
 * The client's transaction block, which is open on at most one server. Until it does something that
 * a replay cannot restore, it can move: it is rolled back where it is, and its log is sent ahead of
 * its next statement, to whichever connection that gets.
 */

import type { NodeId } from "../../../../core/base/state.ts";
import type { StatementAnalysis } from "../../../../core/sql/analysis/statement_analysis.ts";
import { isPlainEnd } from "../../../../core/sql/analysis/transaction_end.ts";
import { type TransactionStatus, toErrorResponse } from "../../../../core/wire/backend.ts";
import { isAscii } from "../../../../core/wire/encodings.ts";
import type { BlockLocation } from "../../../routing/client_transaction.ts";
import { isSetTransaction } from "../../../routing/local_settings.ts";
import type { Protocol } from "../../../routing/route.ts";
import { mayTakeSnapshot } from "../../../routing/snapshot_routing.ts";
import type { BlockDefaults } from "../../handler/ports.ts";
import { beginsTransaction, maySetTransactionMode } from "../../protocol/effects.ts";
import { transactionFailed } from "../../protocol/messages.ts";
import type { NodeLink, PendingResponse } from "../../protocol/pending_response.ts";
import { IDLE, IN_TRANSACTION } from "../../protocol/pending_response.ts";
import { isCancellation } from "../../protocol/server_frames.ts";
import { mayEnd } from "../../protocol/transaction_ends.ts";
import type { StatementText } from "../../statements/peek_statement.ts";
import type { Portal } from "../../statements/statements.ts";
import type { SessionNodes } from "../dispatch/nodes.ts";
import type { Segment } from "../extended/segment.ts";
import { sendAbort, sendSync } from "../internal_queries/internal_sends.ts";
import type { SessionCore } from "../session_core.ts";
import { BlockLog, type LogEntry } from "./block_log.ts";
import type { BlockReplayContext, Follower } from "./block_replay.ts";
import { expectReplayed, mayFollowReplay, sendReplay, sendRollback } from "./block_replay.ts";
import { BlockTimers } from "./block_timers.ts";
import { type BlockUse, needsPrimary, type Target } from "./block_use.ts";
import type { LocalParameters } from "./local_parameters.ts";

type TransactionBlockContext = Pick<
  SessionCore,
  | "ports"
  | "router"
  | "responses"
  | "transaction"
  | "names"
  | "cache"
  | "primaryLink"
  | "stateLevel"
  | "resume"
> &
  BlockReplayContext & {
    readonly parameters: LocalParameters;
    readonly nodes: SessionNodes;
    readonly internalQueries: {
      onAwaited(): void;
      row(link: NodeLink, sql: string, protocol: Protocol, onRow: (row?: Row) => void): false;
    };
    readonly rejections: { waitingAndResume(error: Uint8Array): void };
    readonly segment: Segment;
  };

type Row = readonly (string | null)[] | undefined;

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

/** The model of the catalogs can be out of date, so a read may have written. */
const hasOnlyReadSql = "SELECT pg_catalog.txid_current_if_assigned() IS NULL";

export class TransactionBlock implements BlockLocation {
  readonly #session: TransactionBlockContext;
  #state = none;
  /** Set while the block is lazy. */
  #timers: BlockTimers | undefined;
  /** A BEGIN that the primary is running, while nothing else has followed it. */
  #begin: StatementText | undefined;
  /** Whether the block's server may have missed a read, before a move or outside the block. */
  #hasUnseenRead = false;
  /** Whether a read was parsed but not executed. A migration must not come between the two. */
  #awaitsExecute = false;
  #isReplayPending = false;
  isMoving = false;
  /** The statement for which the pool has chosen the connection. Asking again would give no better one. */
  #chosenFor:
    | { readonly analysis: StatementAnalysis | undefined; readonly use: BlockUse }
    | undefined;
  /** Whether a replayable block has ended in the open segment, and nothing has followed. */
  #hasJustEnded = false;
  #isRejecting = false;

  constructor(session: TransactionBlockContext) {
    this.#session = session;
  }

  // ---------------------------------------------------------------- state

  /** The server that has the block. */
  get link(): NodeLink | undefined {
    const state = this.#state;
    if (state.name !== "none") return "link" in state ? state.link : undefined;
    const { primaryLink, transaction } = this.#session;
    return primaryLink.status !== IDLE || transaction.status !== "I" ? primaryLink : undefined;
  }

  get node(): NodeId | undefined {
    return this.link?.id;
  }

  get transactionStatus(): TransactionStatus {
    const state = this.#state;
    if (state.name === "declared") return "T";
    if (state.name === "failed") return state.error === undefined ? "E" : "T";
    const link = state.name === "none" ? this.#session.primaryLink : state.link;
    return link.hasFailed ? "E" : link.statusCode;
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

  get isLazy(): boolean {
    return this.#timers !== undefined && this.isMovable;
  }

  get mayBeEvicted(): boolean {
    const { ports, primaryLink } = this.#session;
    return ports.leases?.isStalled?.(primaryLink.id) === true && this.isMovable;
  }

  get hasUnseenRead(): boolean {
    return this.#hasUnseenRead;
  }

  /** Whether a block that begins now could move. Notifications and session state need the primary. */
  get mayMove(): boolean {
    const { names, ports, stateLevel } = this.#session;
    if (stateLevel === "state" || ports.leases?.mayMoveBlocks === false) return false;
    return names.statements.parsed("")?.hasNoParse !== true; // a replay would replace it for good
  }

  // ---------------------------------------------------------------- beginning and ending

  /** Begins a block without a server. `defaults` make it lazy. Its first statement gets `error`. */
  declare(begin: StatementText, defaults?: BlockDefaults, error?: Uint8Array): void {
    const log = new BlockLog(begin);
    this.#state = error === undefined ? { name: "declared", log } : { name: "failed", log, error };
    this.#startTimers(defaults);
  }

  /** Continues the offline block of a client that has moved here. */
  inherit(previous: TransactionBlock): void {
    this.#state = previous.#state;
    this.#hasUnseenRead = previous.#hasUnseenRead;
    this.#startTimers(previous.#timers?.defaults);
  }

  #startTimers(defaults: BlockDefaults | undefined): void {
    const { leases } = this.#session.ports;
    this.#timers = defaults && leases && new BlockTimers(defaults, leases);
  }

  end(): void {
    this.#state = none;
    this.#chosenFor = undefined;
    this.#hasUnseenRead = this.#awaitsExecute = this.isMoving = false;
    this.stopTimers();
    this.#session.parameters.onBlockEnd();
  }

  stopTimers(): void {
    this.#timers?.stop();
    this.#timers = undefined;
  }

  /** Fails the block for an error that its server has not raised. */
  abort(): void {
    const { link } = this;
    const state = this.#state;
    this.#session.router.onError(true);
    if (state.name === "declared" || state.name === "failed") this.#fail(state.log);
    else if (link?.status === IN_TRANSACTION && !link.skipping) sendAbort(this.#session, link);
  }

  #fail(log: BlockLog, error?: Uint8Array): void {
    this.#state = { name: "failed", log, error };
    if (error === undefined) this.#session.router.onReady("E");
  }

  // ---------------------------------------------------------------- messages

  /**
   * Makes the target's server ready for a message, which must follow at once. Returns false if the
   * message must wait.
   */
  enter({ link, use }: Target, statement: StatementText | undefined, follower: Follower): boolean {
    const { nodes, parameters, segment, transaction } = this.#session;
    const analysis = statement?.analysis;
    const protocol = follower === "query" ? "simple" : "extended";
    if (!this.#checkConnection(link, use, analysis, protocol)) return false;
    if (use !== "alone" && this.#mustMove(link, use)) {
      if (!this.#move(link, use, statement, follower)) return false;
    } else if (transaction.isOpen && segment.isOpen && !link.inSegment) return this.#closeSegment();
    else if (!nodes.mayFollow(link, analysis) || this.#rejects(link, statement)) return false;
    else if (use !== "alone" && this.#lacksSnapshotFor(link, analysis)) {
      return this.#session.internalQueries.row(link, "SELECT", protocol, () => {
        this.#hasUnseenRead = false;
      });
    }
    this.#hasJustEnded = false;
    if (statement === undefined || this.#state.name === "none") this.#trackBegin(statement);
    if (analysis !== undefined && mayTakeSnapshot(analysis)) transaction.recordSnapshot(link.id);
    if (analysis !== undefined && link === this.#session.primaryLink)
      transaction.recordPrimaryLocks(analysis);
    if (analysis?.settingChanges.length && transaction.isOpen) parameters.onLocalSetting();
    this.#use(link, use, analysis === undefined || mayTakeSnapshot(analysis));
    return true;
  }

  #use(link: NodeLink, use: BlockUse, takesSnapshot: boolean): void {
    const state = this.#state;
    this.#hasUnseenRead ||= takesSnapshot && (use === "alone" || use === "read");
    this.#awaitsExecute ||= use === "read";
    if (state.name === "fixed" && use === "fix") this.#forbidReplay();
    const { replayLog } = this;
    if (use === "set" && replayLog !== undefined) replayLog.needsPrimary = true;
    if (state.name !== "movable") return;
    const { log } = state;
    if (use === "fix") this.#state = { name: "fixed", link, log };
    // Only a server that would reject a hidden write may roll a read back unchecked.
    else if (use === "set" || (use === "read" && !state.isReadOnly))
      this.#state = { name: "fixed", link, log, readLog: log };
  }

  #forbidReplay(): void {
    const state = this.#state;
    if (state.name === "fixed" && state.readLog) this.#state = { ...state, readLog: undefined };
  }

  #trackBegin(statement: StatementText | undefined): void {
    const { responses, segment, transaction } = this.#session;
    const isSame = this.#begin?.analysis === statement?.analysis;
    const isFirst = isSame || (responses.empty && !segment.hasExecuted && !transaction.isOpen);
    this.#begin = isFirst && statement && isDeclarable(statement) ? statement : undefined;
  }

  /** Whether the server would accept a change of the transaction's modes only because it missed a read. */
  #lacksSnapshotFor(link: NodeLink, analysis: StatementAnalysis | undefined): boolean {
    if (analysis === undefined || !maySetTransactionMode(analysis) || link.hasFailed) return false;
    const { cache, transaction } = this.#session;
    this.#hasUnseenRead ||= cache?.takeUnseen() === true;
    return this.#hasUnseenRead && transaction.isOpen && transaction.pendingBoundary !== "end";
  }

  /** Call when a statement that a move must repeat is sent. */
  expectLogged(entry: LogEntry, pending: PendingResponse): void {
    this.replayLog?.expect(entry, pending, (analysis) => {
      // A block that can no longer move keeps the empty value, instead of failing on it.
      if (this.isReplayable) this.#session.ports.leases?.onSettingsSkipped?.(analysis);
    });
  }

  /** Call when a statement is sent for execution. */
  onExecute(analysis: StatementAnalysis): void {
    this.#awaitsExecute = this.isMoving = false;
    this.#chosenFor = undefined;
    if (this.#begin?.analysis !== analysis) this.#begin = undefined;
    // The next statement's route and use depend on the result.
    if (this.#state.name === "movable" && isSetTransaction(analysis))
      this.#session.nodes.blockNext();
  }

  /** Call after the client's Sync or Query. `isLast`: no more input has arrived. */
  onRequestSent(link: NodeLink, isLast: boolean): void {
    if (this.#state.name === "none" && !this.#session.transaction.isOpen) return;
    // In a failed block, the response decides whether it has recovered.
    if (isLast && !link.hasFailed && this.#mayRelease) this.#leave();
    // After an error, the next request would run outside the block.
    if (link !== this.link || this.#isReplayPending) this.#session.nodes.blockNext("all");
  }

  /** The fast path has sent this server the BEGIN, and then a statement. */
  onFastPathSent(link: NodeLink, isPending: boolean): void {
    const { primaryLink, nodes } = this.#session;
    const state = this.#state;
    if (state.name === "declared") {
      this.#state = { name: "movable", log: state.log, link, isReadOnly: link !== primaryLink };
      if (isPending) {
        expectReplayed(this.#session, link, true);
        nodes.blockNext("all");
      }
    }
    this.#use(link, link === primaryLink ? "fix" : "read", true);
    this.#awaitsExecute = false;
  }

  /** The fast path has sent the primary this BEGIN. */
  onFastPathBegin(begin: StatementText): void {
    this.#begin = isDeclarable(begin) ? begin : undefined;
  }

  // ---------------------------------------------------------------- connections

  /** Takes the next step to leave a pooled connection that is incompatible with the statement. True if there is none. */
  #checkConnection(
    link: NodeLink,
    use: BlockUse,
    analysis: StatementAnalysis | undefined,
    protocol: Protocol,
  ): boolean {
    const { ports, responses, segment } = this.#session;
    const { leases } = ports;
    const log = this.replayLog;
    this.#announce(use);
    if (leases?.isCompatible === undefined) return true;
    if (log === undefined) {
      const mayEndSegment = this.#hasJustEnded && segment.isOpen;
      return !mayEndSegment || leases.isCompatible(link) || this.#closeSegment();
    }
    const chosenFor = this.#chosenFor;
    const isChosen = chosenFor?.use === use && chosenFor.analysis === analysis;
    if (isChosen || use === "none" || this.transactionStatus === "E") return true;
    if (leases.isFree(link.id)) this.#chosenFor = { analysis, use };
    if (leases.isCompatible(link)) return true;
    if (!responses.empty || segment.isOpen) return this.#closeSegment();
    if (link === this.link) return this.#leaveChecked(link, log, protocol);
    this.#chosenFor = { analysis, use };
    leases.inspectNow();
    ports.soon(() => this.#session.resume());
    return false;
  }

  #announce(use: BlockUse): void {
    const log = this.replayLog?.entries;
    this.#session.ports.leases?.setBlock?.(log !== undefined && use !== "fix", log);
  }

  /** Always returns false. */
  #leaveChecked(link: NodeLink, log: BlockLog, protocol: Protocol): false {
    const { internalQueries, router, transaction } = this.#session;
    const values = log.computedValuesSql;
    if (this.#state.name === "fixed" && (!transaction.readOnlyTransaction || values.length > 0)) {
      const sql = [hasOnlyReadSql, ...values].join(", ");
      return internalQueries.row(link, sql, protocol, (row) => {
        if (row?.[0] !== "t") return this.#forbidReplay();
        log.logComputedValues(row.slice(1), (each) => router.analysis(each));
        this.#state = { name: "movable", log, link, isReadOnly: false };
      });
    }
    this.isMoving = true;
    // The pool has seen the block's settings, but does not see this rollback.
    if (log.needsPrimary) this.#session.ports.leases?.state.ranUnknown(link.id);
    this.#rollBack(link, log, false);
    internalQueries.onAwaited();
    return false;
  }

  /** Fails a statement that would see another client's state, unless a pending response may free the connection. */
  #rejects(link: NodeLink, statement: StatementText | undefined): boolean {
    const { ports, rejections, responses } = this.#session;
    const conflict = statement && !link.hasFailed ? ports.leases?.conflictOn?.(link) : undefined;
    if (conflict === undefined) return false;
    if (this.#isRejecting || !responses.empty) return true;
    this.#isRejecting = true;
    ports.soon(() => {
      this.#isRejecting = false;
      rejections.waitingAndResume(toErrorResponse(conflict));
    });
    return true;
  }

  // ---------------------------------------------------------------- moves

  #mustMove(link: NodeLink, use: BlockUse): boolean {
    const state = this.#state;
    if (state.name !== "movable") return this.isOffline;
    const needsBegin = needsPrimary(use) && state.isReadOnly && link === this.#session.primaryLink;
    return link !== state.link || needsBegin;
  }

  /** Takes the next step of a move. Returns whether the client's message may follow it. */
  #move(
    link: NodeLink,
    use: BlockUse,
    statement: StatementText | undefined,
    follower: Follower,
  ): boolean {
    const { internalQueries, nodes, ports, responses, segment } = this.#session;
    this.isMoving ||= this.link !== undefined;
    // BEGIN would adopt the segment's snapshot.
    if (!responses.empty || segment.isOpen) return this.#closeSegment();
    this.#leave();
    if (responses.empty && nodes.mayFollow(link, statement?.analysis)) {
      if (this.#rejects(link, statement)) return false;
      const isFollowed =
        statement !== undefined &&
        follower !== "nothing" &&
        mayFollowReplay(statement.analysis) &&
        this.#state.name === "declared" &&
        !this.#lacksSnapshotFor(link, statement.analysis);
      this.#open(link, use, isFollowed);
      if (isFollowed) {
        if (follower === "segment") link.joinSegment();
        // The replay has announced its own statements.
        ports.leases?.beforeStatement(statement.analysis, statement.sql, false);
        this.#announce(use);
        return true;
      }
    }
    if (!responses.empty) internalQueries.onAwaited();
    return false;
  }

  /** Within a block, an early Sync has no effect. Always returns false. */
  #closeSegment(): false {
    const { responses, segment } = this.#session;
    if (responses.empty) segment.close();
    return false;
  }

  #open(link: NodeLink, use: BlockUse, isFollowed: boolean): void {
    const session = this.#session;
    const state = this.#state;
    if (state.name !== "declared" && state.name !== "failed") return;
    const { log } = state;
    const isReadOnly = link !== session.primaryLink || (this.isLazy && !needsPrimary(use));
    sendReplay(session, link, log, { isReadOnly, isFollowed });
    this.#state = { name: "movable", log, link, isReadOnly };
    this.#isReplayPending = isFollowed;
    if (state.name === "failed") sendAbort(session, link);
    else if (!isFollowed) sendSync(session, link);
    // If the replay fails, a message after its Sync would run outside the block.
    if (!isFollowed) session.nodes.blockNext("all");
  }

  /**
   * Gives a server the block of an idle client, if a connection is free. Its now() and the server's
   * timeouts then count from about the client's BEGIN.
   */
  openIfIdle(): void {
    const { ports, responses, router, segment } = this.#session;
    if (this.#state.name !== "declared" || this.isLazy || !responses.empty || segment.isOpen)
      return;
    const link = responses.links[router.expectedNode];
    if (link?.connection !== "open" || this.mayBeEvicted) return;
    this.#announce("none");
    if (this.#session.nodes.mayFollow(link)) this.#open(link, "none", false);
    else ports.leases?.acquire(undefined); // the client does not wait for this
  }

  get #mayRelease(): boolean {
    const { names, primaryLink, transaction } = this.#session;
    // In a stall, the first statement that fixes the block must compete for a connection.
    const isReleased = this.isLazy || (this.link === primaryLink && this.mayBeEvicted);
    if (!isReleased || this.#awaitsExecute || transaction.pendingBoundary === "end") return false;
    return !names.portals.values().some(isUnfinished);
  }

  /** Takes a movable block off its server. */
  #leave(): void {
    const state = this.#state;
    if (state.name === "movable") this.#rollBack(state.link, state.log, state.link.hasFailed);
  }

  #rollBack(link: NodeLink, log: BlockLog, hasFailed: boolean): void {
    if (hasFailed) this.#fail(log);
    else this.#state = { name: "declared", log };
    this.#awaitsExecute = false;
    this.#session.names.portals.transactionEnded();
    sendRollback(this.#session, link);
  }

  // ---------------------------------------------------------------- retries

  /** Whether the statements pending on this server could be rolled back and sent again. */
  mayUndoOn(link: NodeLink): boolean {
    if (link !== this.link) return link.status === IDLE || this.isOffline;
    const state = this.#state;
    const log = state.name === "fixed" ? state.log : this.log;
    return log !== undefined && link.status === IN_TRANSACTION;
  }

  /** Requires `mayUndoOn`, and that the server's segment has ended. */
  undoOn(link: NodeLink): void {
    const state = this.#state;
    if ("link" in state && state.link === link && state.log) this.#rollBack(link, state.log, false);
  }

  // ---------------------------------------------------------------- responses

  onSuccess(analysis: StatementAnalysis, link: NodeLink): void {
    const { transaction } = this.#session;
    const state = this.#state;
    if (state.name === "none") {
      const begin = this.#begin;
      this.#begin = undefined;
      if (begin?.analysis !== analysis || transaction.wasOpen || !this.mayMove) return;
      this.#state = { name: "movable", log: new BlockLog(begin), link, isReadOnly: false };
      link.assumeStatus(IN_TRANSACTION);
    } else if (link !== this.link) return;
    else if (!mayEnd(analysis)) {
      if (state.name === "fixed" && state.log) this.#state = { ...state, log: undefined };
    } else if (!this.isReplayable) this.stopTimers();
    else if (isPlainEnd(analysis)) {
      link.assumeStatus(IDLE); // its Sync may not have been sent
      this.end();
      this.#hasJustEnded = true;
    }
  }

  /** A server has sent ReadyForQuery. */
  onReady(link: NodeLink): void {
    const state = this.#state;
    if ("link" in state && state.link === link && link.status === IDLE) this.end();
  }

  /** The client receives this server's error. */
  onError(link: NodeLink): void {
    if (link !== this.link && this.transactionStatus !== "I") this.abort();
  }

  /** `error` is undefined if the client receives it as the response to the message that followed. */
  onReplayFailed(link: NodeLink, error: Uint8Array | undefined): void {
    const { primaryLink, router } = this.#session;
    const state = this.#state;
    if (state.name === "none" || state.log === undefined) return;
    // A standby may lack a role or a privilege that the primary has.
    const isRetried = error !== undefined && link !== primaryLink && !isCancellation(error);
    if (isRetried && !router.session.failed) {
      router.session.isRetrying = true;
      this.#state = { name: "declared", log: state.log };
    } else this.#fail(state.log, error);
  }

  /** A block on a standby can always continue elsewhere. */
  onStandbyLost(link: NodeLink): void {
    const state = this.#state;
    if (state.name !== "movable" || state.link !== link) return;
    const { hasFailed } = link;
    link.markDisconnected();
    this.#rollBack(link, state.log, hasFailed);
  }

  /** Requires that no response is pending. */
  onPrimaryLost(): void {
    const { link } = this;
    if (link?.lost !== true || link.skipping || !this.isMovable) return;
    this.#session.segment.endedOn(link);
    this.#leave();
  }

  /** Fails the blocks that a rejected request would have begun, so that nothing autocommits. */
  declareFailed(): void {
    const { router } = this.#session;
    this.#fail(new BlockLog({ sql: "BEGIN", analysis: router.analysis("BEGIN") }));
    router.onError(true);
  }

  /** Call when no responses are pending. `isIdle`: no client message is waiting either. */
  onDrained(isIdle: boolean): void {
    const { names, responses, segment } = this.#session;
    this.#isReplayPending = false;
    this.onPrimaryLost();
    if (segment.isOpen) return;
    if (isIdle && this.#mayRelease) this.#leave();
    if (!responses.empty) return;
    // A cancel request may have hit a replay or a rollback.
    for (const link of responses.links)
      if (link !== undefined && link !== this.link && link.status !== IDLE)
        sendRollback(this.#session, link);
    if (this.isOffline) names.portals.clear();
  }

  /** Call after each response that leaves the client idle, and when it sends data. */
  setIdle(isIdle: boolean): void {
    this.#timers?.setIdle(isIdle && this.isOffline);
  }
}

const isUnfinished = ({ isOpen, isFinished }: Portal): boolean => isOpen !== "no" && !isFinished;

/** Only a server can validate a BEGIN with non-ASCII characters. */
export const isDeclarable = ({ analysis, sql }: StatementText): boolean =>
  beginsTransaction(analysis) && !analysis.multiStatement && isAscii(sql);
