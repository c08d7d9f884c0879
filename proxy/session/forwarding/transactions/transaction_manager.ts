/** Carries out the transitions of the client's `TransactionBlock` on the servers, and follows their responses. */

import type { StatementAnalysis } from "../../../../core/sql/analysis/statement_analysis.ts";
import { isPlainEnd } from "../../../../core/sql/analysis/transaction_end.ts";
import type { NodeLink, PendingResponse } from "../../../protocol/pending_response.ts";
import { IDLE, IN_TRANSACTION } from "../../../protocol/pending_response.ts";
import { isCancellation } from "../../../protocol/server_frames.ts";
import type { StatementText } from "../../../protocol/statement_text.ts";
import { mayEnd } from "../../../protocol/transaction_ends.ts";
import { computesSettings, isSetTransaction } from "../../../routing/local_settings.ts";
import { mayTakeSnapshot } from "../../../routing/snapshot_routing.ts";
import { BlockLog, type LogEntry } from "../../../transaction/block_log.ts";
import type { BlockUse, Target } from "../../../transaction/block_use.ts";
import { needsPrimary } from "../../../transaction/block_use.ts";
import type { TransactionBlock } from "../../../transaction/transaction_block.ts";
import { isDeclarable } from "../../../transaction/transaction_block.ts";
import type { BlockDefaults } from "../../handler/ports.ts";
import type { Portal } from "../../statements/statements.ts";
import type { SessionNodes } from "../connections/nodes.ts";
import { sendAbort, sendSync } from "../queue/internal_sends.ts";
import type { Segment } from "../queue/segment.ts";
import type { SessionCore } from "../queue/session_core.ts";
import type { BlockReplayContext } from "./block_replay.ts";
import { expectReplayed, sendReplay, sendRollback } from "./block_replay.ts";
import { BlockTimers } from "./block_timers.ts";
import type { LocalParameters } from "./local_parameters.ts";

type TransactionManagerContext = Pick<
  SessionCore,
  "ports" | "router" | "responses" | "transaction" | "names" | "primaryLink" | "stateLevel"
> &
  BlockReplayContext & {
    readonly block: TransactionBlock;
    readonly parameters: LocalParameters;
    readonly nodes: SessionNodes;
    readonly segment: Segment;
  };

export class TransactionManager {
  readonly #session: TransactionManagerContext;

  /** Set while the block is lazy. */
  #timers: BlockTimers | undefined;

  constructor(session: TransactionManagerContext) {
    this.#session = session;
  }

  get #block(): TransactionBlock {
    return this.#session.block;
  }

  /** Whether the block can move, and its pool is stalled, so that it may have to be evicted. */
  get mayBeEvicted(): boolean {
    const { ports, primaryLink } = this.#session;
    return ports.leases?.isStalled?.(primaryLink.id) === true && this.#block.isMovable;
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
    this.#block.declare(begin, defaults !== undefined, error);
    this.#startTimers(defaults);
  }

  /** Continues the timeouts of a client that has moved here. */
  inherit(previous: TransactionManager): void {
    this.#startTimers(previous.#timers?.defaults);
  }

  #startTimers(defaults: BlockDefaults | undefined): void {
    const { leases } = this.#session.ports;
    this.#timers = defaults && leases && new BlockTimers(defaults, leases);
  }

  end(): void {
    this.#block.end();
    this.stopTimers();
    this.#session.parameters.onBlockEnd();
  }

  stopTimers(): void {
    this.#block.endLaziness();
    this.#timers?.stop();
    this.#timers = undefined;
  }

  /** Fails the block for an error that its server has not raised. */
  abort(): void {
    const { link, state } = this.#block;
    this.#session.router.onError(true);
    if (state.name === "declared" || state.name === "failed") this.#fail(state.log);
    else if (link?.status === IN_TRANSACTION && !link.skipping) sendAbort(this.#session, link);
  }

  #fail(log: BlockLog, error?: Uint8Array): void {
    this.#block.onFailed(log, error);
    if (error === undefined) this.#session.router.onReady("E");
  }

  // ---------------------------------------------------------------- messages

  /** Call directly before a message is sent to its target. */
  onMessage({ link, use }: Target, statement: StatementText | undefined): void {
    const { parameters, primaryLink, transaction } = this.#session;
    const block = this.#block;
    const analysis = statement?.analysis;
    block.hasJustEnded = false;
    if (statement === undefined || block.state.name === "none") this.#trackBegin(statement);
    if (analysis !== undefined && mayTakeSnapshot(analysis)) transaction.recordSnapshot(link.id);
    if (analysis !== undefined && link === primaryLink) transaction.recordPrimaryLocks(analysis);
    if (analysis?.settingChanges.length && transaction.isOpen) parameters.onLocalSetting();
    block.onUse(link, use, analysis === undefined || mayTakeSnapshot(analysis));
  }

  #trackBegin(statement: StatementText | undefined): void {
    const { responses, segment, transaction } = this.#session;
    const isSame = this.#block.pendingBegin?.analysis === statement?.analysis;
    const isFirst = isSame || (responses.empty && !segment.hasExecuted && !transaction.isOpen);
    this.#block.pendingBegin =
      isFirst && statement && isDeclarable(statement) ? statement : undefined;
  }

  /** Call when a statement that a move must repeat is sent. */
  expectLogged(entry: LogEntry, pending: PendingResponse): void {
    const { analysis } = entry;
    this.#block.replayLog?.expect(entry, pending, {
      isComputed: computesSettings(analysis),
      onNoRows: () => {
        // A block that can no longer move keeps the empty value, instead of failing on it.
        if (this.#block.isReplayable) this.#session.ports.leases?.onSettingsSkipped?.(analysis);
      },
    });
  }

  /** Call when a statement is sent for execution. */
  onExecute(analysis: StatementAnalysis): void {
    this.#block.onExecute(analysis);
    // The next statement's route and use depend on the result.
    if (this.#block.state.name === "movable" && isSetTransaction(analysis))
      this.#session.nodes.blockNext();
  }

  /** Call after the client's Sync or Query. `isLast`: no more input has arrived. */
  onRequestSent(link: NodeLink, isLast: boolean): void {
    if (this.#block.state.name === "none" && !this.#session.transaction.isOpen) return;
    // In a failed block, the response decides whether it has recovered.
    if (isLast && !link.hasFailed && this.#mayRelease) this.leaveServer();
    // After an error, the next request would run outside the block.
    if (link !== this.#block.link || this.#block.isReplayPending)
      this.#session.nodes.blockNext("all");
  }

  /** The fast path has sent this server the BEGIN, and then a statement. */
  onFastPathSent(link: NodeLink, isPending: boolean): void {
    const { primaryLink, nodes } = this.#session;
    const { state } = this.#block;
    if (state.name === "declared") {
      this.#block.onOpened(link, state.log, link !== primaryLink);
      if (isPending) {
        expectReplayed(this.#session, link, state.log.beginMessages, true);
        nodes.blockNext("all");
      }
    }
    this.#block.onUse(link, link === primaryLink ? "fix" : "read", true);
    this.#block.awaitsExecute = false;
  }

  /** The fast path has sent the primary this BEGIN. */
  onFastPathBegin(begin: StatementText): void {
    this.#block.pendingBegin = isDeclarable(begin) ? begin : undefined;
  }

  // ---------------------------------------------------------------- moves

  /** Replays an offline block. `isFollowed`: a message of the client follows without a Sync. */
  openOn(link: NodeLink, use: BlockUse, isFollowed: boolean): void {
    const session = this.#session;
    const { state } = this.#block;
    if (state.name !== "declared" && state.name !== "failed") return;
    const { log } = state;
    const isReadOnly = link !== session.primaryLink || (this.#block.isLazy && !needsPrimary(use));
    sendReplay(session, link, log, { isReadOnly, isFollowed });
    this.#block.onOpened(link, log, isReadOnly);
    this.#block.isReplayPending = isFollowed;
    if (state.name === "failed") sendAbort(session, link);
    else if (!isFollowed) sendSync(session, link);
    // If the replay fails, a message after its Sync would run outside the block.
    if (!isFollowed) session.nodes.blockNext("all");
  }

  get #mayRelease(): boolean {
    const { names, primaryLink, transaction } = this.#session;
    // In a stall, the first statement that fixes the block must compete for a connection.
    const isReleased =
      this.#block.isLazy || (this.#block.link === primaryLink && this.mayBeEvicted);
    if (!isReleased || this.#block.awaitsExecute || transaction.pendingBoundary === "end")
      return false;
    return !names.portals.values().some(isUnfinished);
  }

  /** Takes a movable block off its server. */
  leaveServer(): void {
    const { state } = this.#block;
    if (state.name === "movable") this.rollBack(state.link, state.log, state.link.hasFailed);
  }

  rollBack(link: NodeLink, log: BlockLog, hasFailed: boolean): void {
    if (hasFailed) this.#fail(log);
    else this.#block.onRolledBack(log);
    this.#block.awaitsExecute = false;
    this.#session.names.portals.transactionEnded();
    sendRollback(this.#session, link);
  }

  /** Requires `mayUndoOn`, and that the server's segment has ended. */
  undoOn(link: NodeLink): void {
    const { state } = this.#block;
    if ("link" in state && state.link === link && state.log) this.rollBack(link, state.log, false);
  }

  // ---------------------------------------------------------------- responses

  onSuccess(analysis: StatementAnalysis, link: NodeLink): void {
    const { transaction } = this.#session;
    const { state } = this.#block;
    if (state.name === "none") {
      const begin = this.#block.pendingBegin;
      this.#block.pendingBegin = undefined;
      if (begin?.analysis !== analysis || transaction.wasOpen || !this.mayMove) return;
      this.#block.onOpened(link, new BlockLog(begin), false);
      link.assumeStatus(IN_TRANSACTION);
    } else if (link !== this.#block.link) return;
    else if (!mayEnd(analysis)) this.#block.forbidRetry();
    else if (!this.#block.isReplayable) this.stopTimers();
    else if (isPlainEnd(analysis)) {
      link.assumeStatus(IDLE); // its Sync may not have been sent
      this.end();
      this.#block.hasJustEnded = true;
    }
  }

  /** A server has sent ReadyForQuery. */
  onReady(link: NodeLink): void {
    const { state } = this.#block;
    if ("link" in state && state.link === link && link.status === IDLE) this.end();
  }

  /** The client receives this server's error. */
  onError(link: NodeLink): void {
    if (link !== this.#block.link && this.#block.transactionStatus !== "I") this.abort();
  }

  /** `error` is undefined if the client receives it as the response to the message that followed. */
  onReplayFailed(link: NodeLink, error: Uint8Array | undefined): void {
    const { primaryLink, router } = this.#session;
    const { state } = this.#block;
    if (state.name === "none" || state.log === undefined) return;
    // A standby may lack a role or a privilege that the primary has.
    const isRetried = error !== undefined && link !== primaryLink && !isCancellation(error);
    if (isRetried && !router.session.failed) {
      router.session.isRetrying = true;
      this.#block.onRolledBack(state.log);
    } else this.#fail(state.log, error);
  }

  /** A block on a standby can always continue elsewhere. */
  onStandbyLost(link: NodeLink): void {
    const { state } = this.#block;
    if (state.name !== "movable" || state.link !== link) return;
    const { hasFailed } = link;
    link.markDisconnected();
    this.rollBack(link, state.log, hasFailed);
  }

  /** Requires that no response is pending. */
  onPrimaryLost(): void {
    const { link } = this.#block;
    if (link?.lost !== true || link.skipping || !this.#block.isMovable) return;
    this.#session.segment.endedOn(link);
    this.leaveServer();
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
    this.#block.isReplayPending = false;
    this.onPrimaryLost();
    if (segment.isOpen) return;
    if (isIdle && this.#mayRelease) this.leaveServer();
    if (!responses.empty) return;
    // A cancel request may have hit a replay or a rollback.
    for (const link of responses.links)
      if (link !== undefined && link !== this.#block.link && link.status !== IDLE)
        sendRollback(this.#session, link);
    if (this.#block.isOffline) names.portals.clear();
  }

  /** Call after each response that leaves the client idle, and when it sends data. */
  setIdle(isIdle: boolean): void {
    this.#timers?.setIdle(isIdle && this.#block.isOffline);
  }
}

const isUnfinished = ({ isOpen, isFinished }: Portal): boolean => isOpen !== "no" && !isFinished;
