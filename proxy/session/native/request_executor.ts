/**
 * Executes requests in native replication. A single node's response is forwarded directly. With
 * several nodes the main node runs first, then the others, and the responses are compared.
 */

import { isChained, transactionEndOf } from "../../../core/sql/analysis/transaction_end.ts";
import { beginsTransaction } from "../../protocol/effects.ts";
import { cancelled } from "../../protocol/messages.ts";
import { IDLE, IN_TRANSACTION } from "../../protocol/pending_response.ts";
import { endOfLocks, undoSql } from "../../protocol/transaction_ends.ts";
import { connectionLost } from "../forwarding/responses/failover/lost_server.ts";
import { AbandonedWork } from "./abandoned_work.ts";
import type { Agreement } from "./agreement.ts";
import type { CommitCoordinator } from "./commit_coordinator.ts";
import { CopyToAll } from "./copy_to_all.ts";
import { Exchange, type ForwardMode } from "./exchange.ts";
import { InternalTransaction } from "./internal_transaction.ts";
import {
  haveDivergentSavepoints,
  mayBePartlyCommitted,
  maySurviveError,
  requestForOthers,
} from "./interrupted_queries.ts";
import type { LastCommit } from "./last_commit.ts";
import { ignoreLateError, undoLateErrors } from "./late_errors.ts";
import {
  allSucceededAlike,
  furthestFirst,
  isInterrupted,
  mayRunInParallel,
} from "./node_requests.ts";
import { beginWith, rollBackBegin, takeTurn } from "./pipelined_begin.ts";
import type { Replica } from "./replica.ts";
import {
  type InternalExchange,
  internalMessages,
  type ReplicaGroup,
  sendInternal,
} from "./replica_group.ts";
import {
  type LeadingBegin,
  type NodeExchange,
  type NodeRequest,
  type Outcome,
  type PreludeSteps,
  type ReplicaGroupHost,
  type Script,
  suspendForever,
  type Undo,
} from "./scripts.ts";
import { SequenceSync } from "./sequences.ts";
import { decodeTimestamp, timestampRequest } from "./timestamp_request.ts";

const none: readonly never[] = [];
const ABORTED_BY = "deadlock, serialization failure or cancel";
const STOPPED = "it was stopped on the main node";
const CANCELLED = "it was cancelled on some nodes";
const PARTLY_COMMITTED = "the nodes may differ after a statement that commits internally";
const same: Agreement = { kind: "same" };

const failure = ({ completed }: { readonly completed: number }): Outcome => ({
  failed: true,
  completed,
  unsentCompletion: undefined,
  isReadySent: false,
});

interface Session extends ReplicaGroupHost {
  readonly lastCommit: LastCommit;
}

export class RequestExecutor {
  readonly #host: Session;
  readonly #group: ReplicaGroup;
  readonly #coordinator: CommitCoordinator;
  readonly #internalTransaction: InternalTransaction;
  readonly #sequences: SequenceSync;
  readonly copyIn: CopyToAll;
  readonly abandoned: AbandonedWork;
  /** The running request, once sent to a node. */
  #sent: NodeRequest | undefined;

  constructor(host: Session, group: ReplicaGroup, endKind: CommitCoordinator) {
    this.#host = host;
    this.#group = group;
    this.#coordinator = endKind;
    this.#internalTransaction = new InternalTransaction(host, group, endKind);
    this.copyIn = new CopyToAll(host);
    this.abandoned = new AbandonedWork(host, group.cancels);
    this.#sequences = new SequenceSync(host, group, this.abandoned);
  }

  *run(request: NodeRequest, targets: readonly Replica[]): Script<Outcome> {
    const { leadingBegin } = request;
    const outcome = yield* leadingBegin
      ? this.#runWithBegin(request, leadingBegin, targets)
      : this.#run(request, targets);
    this.#sent = undefined;
    if (this.#preparations.length > 0) {
      for (const { exchange, undo } of this.#preparations.splice(0)) {
        if (exchange.error !== undefined) for (const each of undo) each(exchange);
      }
    }
    this.#group.clearUnchecked();
    // BEGIN failed, so the transaction stays internal
    if (this.#suppressesNotices && outcome.failed)
      this.#host.router.transaction.internalState = "doomed";
    const { statement, multiStatement } = request.analysis;
    const hasEnded = request.executes && !outcome.failed && !multiStatement && isChained(statement);
    if (hasEnded || this.#group.main?.status === IDLE) this.#group.hasSnapshot = false;
    if (request.executes && !this.#group.internal) this.recordExecuted(request, outcome.failed);
    return outcome;
  }

  /** The client's statement was executed. */
  recordExecuted({ analysis, sql }: Pick<NodeRequest, "analysis" | "sql">, failed: boolean): void {
    this.#sequences.savepoints.record(analysis, sql, this.#group.main?.status ?? IDLE, failed);
  }

  #recordLeading({ begin }: LeadingBegin, completed: number): void {
    for (const each of begin.statements ?? none)
      if (each.at < completed) this.recordExecuted(each, false);
  }

  hasSavepoint(name: string): boolean {
    return this.#sequences.savepoints.has(name);
  }

  /**
   * A lost connection terminates the session, so only some nodes may have run the current
   * statement.
   */
  onConnectionLost(why: string): void {
    if (this.#sent !== undefined) this.#sequences.warn(this.#sent, why);
  }

  *#run(request: NodeRequest, targets: readonly Replica[]): Script<Outcome> {
    const internalError = this.#group.internalError();
    if (internalError !== undefined) return yield* this.#fail(internalError);
    if (request.executes) this.#group.propagateReads(request.analysis);
    const wraps = yield* this.#internalTransaction.prepare(request, targets);
    if (wraps instanceof Uint8Array) return yield* this.#fail(wraps);
    // When these messages are the whole transaction, only their nodes need a snapshot.
    const isWhole = wraps && request.last;
    if (this.#group.isSnapshotMode && request.needsTransaction) {
      const isTaken = yield* this.#group.takeSnapshot(request, isWhole ? targets : undefined);
      if (!isTaken) return yield* this.#fail(cancelled);
    }
    const only = targets[0];
    if (only === undefined) return yield* this.#group.terminateNoNodes();
    if (targets.length === 1) {
      // Include the reading node, since the read may fail before it takes a snapshot.
      if (request.requiresSnapshot && this.#group.lacksSnapshots)
        this.#group.shareSnapshot(this.#group.members);
      this.#group.syncEarly(only);
      if (!isWhole || !request.analysis.isStatelessRead || request.prelude)
        return yield* this.#runOnOne(request, only);
      const sent = this.#send(request, only, "response");
      this.#coordinator.commitAfterRead(only, request.protocol);
      return yield* this.#runOnOne(request, only, sent);
    }
    const endKind = request.executes ? endOfLocks(request.analysis) : undefined;
    if (endKind !== undefined) return yield* this.#endByClient(request, targets, endKind);
    this.#group.progress = request.executes ? "bound" : "free";
    const isAutocommit = !this.#group.internal && !this.#group.inTransaction;
    const commitsItself =
      request.executes && (isAutocommit || undoSql(request.analysis) !== undefined);
    const outcome = yield* this.#runOnAll(request, targets, commitsItself);
    this.#group.clearCommitRoles();
    return outcome;
  }

  /** Runs the request pipelined after the client's BEGIN. */
  *#runWithBegin(
    request: NodeRequest,
    leadingBegin: LeadingBegin,
    targets: readonly Replica[],
  ): Script<Outcome> {
    const group = this.#group;
    const [replica] = targets;
    if (replica === undefined) return yield* group.terminateNoNodes();
    if (!(yield* takeTurn(group, leadingBegin))) return yield* this.#fail(cancelled);
    const isSingle = targets.length === 1;
    if (!isSingle && request.executes) group.progress = "bound";
    let outcome: Outcome;
    if (!isSingle && mayRunInParallel(request) && leadingBegin.snapshotAfter === 0) {
      outcome = yield* this.#runOnAll(leadingBegin.whole, targets, false);
      this.#recordLeading(leadingBegin, outcome.completed);
    } else {
      this.abandoned.onMainStart();
      const sharesSnapshot = isSingle && request.requiresSnapshot && group.lacksSnapshots;
      const forwardMode: ForwardMode = isSingle && !sharesSnapshot ? "response" : "rows";
      const send = this.#send.bind(this);
      const options = {
        host: this.#host,
        group,
        leadingBegin,
        replica,
        forwardMode,
        sharesSnapshot,
        send,
      };
      const begun = yield* beginWith(options);
      this.#recordLeading(
        leadingBegin,
        begun.kind === "begun" ? leadingBegin.count : begun.completed,
      );
      if (begun.kind === "failed") outcome = failure(begun);
      else if (begun.first === undefined) outcome = yield* this.#run(request, targets);
      else if (isSingle) outcome = yield* this.#runOnOne(request, replica, begun.first.exchange);
      else if (begun.first.exchange.lost) outcome = yield* this.#reportLost(begun.first);
      else outcome = yield* this.#runOnAll(request, targets, false, begun.first);
    }
    group.clearCommitRoles();
    return outcome;
  }

  /** BEGIN would warn about the internal transaction, which the client must not see. */
  get #suppressesNotices(): boolean {
    return this.#host.router.transaction.internalState === "adopted";
  }

  #send(request: NodeRequest, replica: Replica, forwardMode: ForwardMode): Exchange {
    this.#sent = request;
    this.#group.open(replica);
    const before = this.#prepareMissing(request, replica);
    // If setup fails, the client must get that error rather than the follow-on one.
    const passes = forwardMode === "all" || forwardMode === "response";
    const effectiveMode =
      passes && (before !== undefined || this.#group.hasUnchecked) ? "rows" : forwardMode;
    const options = {
      before,
      suppressNotices: this.#suppressesNotices,
      parameters: request.parameters,
    };
    const exchange = replica.send(new Exchange(effectiveMode, options), request.message(replica));
    exchange.endsTransaction = request.executes && undoSql(request.analysis) !== undefined;
    request.onSend(replica, exchange);
    return exchange;
  }

  #prepareMissing(request: NodeRequest, replica: Replica): Exchange | undefined {
    const missing = request.before(replica);
    if (missing === undefined || missing.messages.length === 0) return undefined;
    const messages = Buffer.concat(missing.messages);
    const exchange = this.#group.sendBefore(replica, new Exchange("nothing"), messages);
    this.#preparations.push({ exchange, undo: missing.undo });
    return exchange;
  }

  readonly #preparations: { readonly exchange: Exchange; readonly undo: Undo[] }[] = [];

  /**
   * Runs the request on one node and streams its response. `sent`: the exchange, if already sent.
   */
  *#runOnOne(request: NodeRequest, replica: Replica, sent?: Exchange): Script<Outcome> {
    if (request.prelude !== undefined) {
      const prelude = yield* this.#prelude(request.prelude, [replica]);
      if (prelude === undefined) {
        const next = this.#group.main;
        if (next === undefined) return yield* this.#group.terminateNoNodes(replica.lossReason);
        if (request.repeatable) return yield* this.#runOnOne(request, next);
        return yield* this.#fail(connectionLost("ERROR", replica, replica.lossReason));
      }
      if (prelude !== "done") return prelude;
    }
    // If BEGIN fails inside the internal transaction, the transaction stays internal.
    const isFinal = request.last && !this.#group.internal && !this.#suppressesNotices;
    const exchange = sent ?? this.#send(request, replica, isFinal ? "all" : "response");
    yield "responses";
    if (exchange.copying) yield* this.copyIn.run([{ replica, exchange }], request);
    if (exchange.lost) {
      const next = this.#group.main;
      if (next === undefined) return yield* this.#group.terminateNoNodes(replica.lossReason);
      if (!exchange.hasForwardedAfter(0) && request.repeatable)
        return yield* this.#runOnOne(request, next);
      return yield* this.#reportLost({ replica, exchange });
    }
    const isHeld = exchange.forwardMode === "rows";
    const error = this.#group.internalError() ?? exchange.failure;
    if (error !== undefined) {
      if (isHeld) this.#host.toClient(error);
      yield* this.#group.abortOnAll();
    }
    return {
      failed: error !== undefined,
      completed: exchange.completed,
      unsentCompletion: isHeld && error === undefined ? exchange.completion : undefined,
      isReadySent: exchange.forwardMode === "all",
    };
  }

  /** If the main node was lost, forwards the rest of the response from another node. */
  #forwardBuffered(main: Exchange | undefined, exchanges: readonly NodeExchange[]): void {
    if (main?.lost === false) return;
    const next = exchanges.find(({ exchange }) => !exchange.lost)?.exchange;
    if (next === undefined) return;
    const rest = main?.notYetForwarded(next.allBuffered) ?? [...next.allBuffered];
    // The completion waits until all nodes agree, unless a later notice has already flushed it.
    next.completion = rest.at(-1) === next.completion ? rest.pop() : undefined;
    for (const frame of rest) this.#host.toClient(frame);
  }

  /** Sends the client the error, and makes its transaction fail on all nodes. */
  *#fail(error: Uint8Array, answered?: Exchange): Script<Outcome> {
    yield* this.#group.fail(error);
    return failure(answered ?? { completed: 0 });
  }

  *#reportLost({ replica, exchange }: NodeExchange): Script<Outcome> {
    const outcome = yield* this.#fail(
      connectionLost("ERROR", replica, replica.lossReason),
      exchange,
    );
    return { ...outcome, lostAfter: exchange.statementsForwarded };
  }

  /**
   * Runs the request on the main node, then on the others, and compares the responses. `sent`: the
   * main node has already run it.
   */
  *#runOnAll(
    request: NodeRequest,
    targets: readonly Replica[],
    commitsItself: boolean,
    sent?: NodeExchange,
  ): Script<Outcome> {
    const exchanges: NodeExchange[] = [];
    const isInBlock = this.#group.internal || this.#group.inTransaction;
    if (sent === undefined) this.abandoned.onMainStart();
    const { standardStrings, encoding } = this.#host.router;
    const texts = { standardStrings, encoding }; // the response may change them
    const isSingle = this.#host.replication.settings().num_init_children === 1;
    const isParallel = sent === undefined && mayRunInParallel(request);
    const isReady =
      request.prelude === undefined && request.onTimestamp === undefined && sent === undefined;
    if (isParallel || (isSingle && isReady)) {
      for (const replica of this.#group.alive(targets)) {
        const forwardMode = exchanges.length === 0 ? "rows" : isParallel ? "buffered" : "nothing";
        exchanges.push(this.#sendTo(request, replica, forwardMode));
      }
      yield "responses";
      if (isParallel) this.#forwardBuffered(exchanges[0]?.exchange, exchanges);
      else if (exchanges[0]?.exchange.lost === true) return yield* this.#reportLost(exchanges[0]);
    } else {
      const first = sent ?? (yield* this.#runOnMain(request, targets));
      if (!("replica" in first)) return first;
      ignoreLateError(request, first, texts);
      const { exchange } = first;
      const internalError = this.#group.internalError(first.replica);
      const hasSetupFailed = (internalError ?? exchange.before?.error) !== undefined;
      const rest = requestForOthers(request, first, texts);
      if (!hasSetupFailed && mayBePartlyCommitted(request, first))
        this.#host.replication.warn(PARTLY_COMMITTED, `${STOPPED}: ${request.sql}`);
      if (exchange.failure !== undefined && (hasSetupFailed || rest === undefined)) {
        // If setup failed on the main node, the request did not run there and must not run
        // elsewhere.
        if (!hasSetupFailed)
          this.#host.replication.warn(
            `received ${ABORTED_BY} error message from main node. query: ${request.sql}`,
          );
        this.#host.toClient(internalError ?? exchange.failure);
        if (!hasSetupFailed && isInBlock) yield* this.#sequences.sync(request, targets);
        else if (!hasSetupFailed) this.#sequences.warn(request, STOPPED);
        yield* this.#group.abortOnAll();
        return failure(exchange);
      }
      if (rest !== request) this.#sequences.warn(request, STOPPED);
      exchanges.push(first);
      if (commitsItself) this.#group.setCommitRole(targets);
      if (request.executes) this.#group.progress = "others_run";
      const hasNoEnd = !request.analysis.containsTransactionEnd && exchange.commits === 0;
      this.#group.mayRollBackMain =
        hasNoEnd && (!commitsItself || beginsTransaction(request.analysis));
      for (const replica of this.#group.alive(targets)) {
        if (replica !== first.replica)
          exchanges.push(this.#sendTo(rest ?? request, replica, "nothing"));
      }
      const isDoomed = exchange.failure !== undefined && hasNoEnd;
      this.abandoned.setRunningOn(
        isDoomed ? exchanges.slice(1).map(({ replica }) => replica) : none,
      );
      yield "responses";
      this.abandoned.setRunningOn();
    }
    if (exchanges.some(({ exchange }) => exchange.copying))
      yield* this.copyIn.run(exchanges, request);
    for (const each of exchanges) ignoreLateError(request, each, texts);
    this.#group.savepointsDiffer = haveDivergentSavepoints(request, exchanges, texts);
    const uncancelled = exchanges.filter(({ replica }) => !this.abandoned.wasCancelledOn(replica));
    if (uncancelled.length < exchanges.length) this.#sequences.warn(request, CANCELLED);
    return yield* this.#compare(request, uncancelled, isInBlock);
  }

  /** Undefined if the main node was lost; the caller retries on the next one. */
  *#prelude(
    steps: PreludeSteps,
    replicas: readonly Replica[],
  ): Script<"done" | Outcome | undefined> {
    for (const replica of replicas) this.#group.open(replica);
    const [main, ...others] = replicas;
    const prelude = main && (yield* steps(main, others));
    const result = prelude === "done" ? (this.#group.internalError() ?? prelude) : prelude;
    return result instanceof Uint8Array ? yield* this.#fail(result) : result;
  }

  #sendTo(request: NodeRequest, replica: Replica, forwardMode: ForwardMode): NodeExchange {
    return { replica, exchange: this.#send(request, replica, forwardMode) };
  }

  /** If the first node is lost, retries on the next, since no other node has run the request. */
  *#runOnMain(request: NodeRequest, targets: readonly Replica[]): Script<NodeExchange | Outcome> {
    for (;;) {
      const alive = this.#group.alive(targets);
      const [replica] = alive;
      if (replica === undefined) return yield* this.#group.terminateNoNodes();
      if (request.prelude !== undefined) {
        const prelude = yield* this.#prelude(request.prelude, alive);
        if (prelude === undefined) continue;
        if (prelude !== "done") return prelude;
      }
      const timestamp = this.#requestTimestamp(request, replica);
      const exchanges = this.#sendTo(request, replica, "rows");
      yield "responses";
      const { exchange } = exchanges;
      if (timestamp?.exchange.error !== undefined) {
        return yield* this.#fail(timestamp.exchange.error, exchange);
      }
      if (!exchange.lost) {
        // The others run the request even after an error here, since it may have side effects such
        // as consumed sequence values.
        const time = timestamp?.rows[0];
        if (time !== undefined) request.onTimestamp?.([decodeTimestamp(time)]);
        return exchanges;
      }
      if (exchange.hasForwardedAfter(0)) return yield* this.#reportLost(exchanges);
    }
  }

  /** `isInBlock`: the statement has run in a transaction that was open before, and so under its locks. */
  *#compare(
    request: NodeRequest,
    all: readonly NodeExchange[],
    isInBlock: boolean,
  ): Script<Outcome> {
    const exchanges = all.filter(({ exchange }) => !exchange.lost);
    const main = exchanges[0]?.exchange;
    if (main === undefined) return yield* this.#group.terminateNoNodes();
    const internalError = this.#group.internalError();
    if (internalError !== undefined)
      return yield* this.#abort(internalError, request, all, isInBlock, main);
    const agreement = allSucceededAlike(exchanges)
      ? same
      : this.#group.mismatches.compare(exchanges);
    const mayFail = agreement !== same && this.#canRollBack(request, exchanges);
    switch (agreement.kind) {
      case "same":
        if (main.failure !== undefined && exchanges.some(({ exchange }) => isInterrupted(exchange)))
          this.#sequences.warn(request, CANCELLED);
        break;
      case "rows": {
        // The main node has released its locks at its error, so the others may have failed at another statement.
        if (
          main.failure !== undefined &&
          !exchanges.some((each) => maySurviveError(request, each))
        ) {
          if (isInBlock) yield* this.#sequences.sync(request, furthestFirst(exchanges));
          break;
        }
        const error = this.#group.mismatches.onRowCountMismatch(request.sql, agreement);
        if (error === undefined) return yield* suspendForever();
        if (mayFail && isInBlock) yield* this.#sequences.syncAll(request, furthestFirst(exchanges));
        return yield* this.#fail(error, main);
      }
      case "kinds": {
        const undo = undoSql(request.analysis);
        if (undo !== undefined)
          return failure(yield* this.#coordinator.undo(undo, request, exchanges, agreement));
        if (
          !isInBlock &&
          mayRunInParallel(request) &&
          (yield* rollBackBegin(this.#group, exchanges))
        )
          break;
        const areInterrupted = exchanges.every(
          ({ exchange }) => exchange.failure === undefined || isInterrupted(exchange),
        );
        const error = exchanges.find(({ exchange }) => isInterrupted(exchange))?.exchange.failure;
        if (mayFail && areInterrupted && error !== undefined)
          return yield* this.#abort(error, request, all, isInBlock, main);
        const { mismatches } = this.#group;
        const isRace = mayFail && mismatches.isRace(request, main, agreement);
        if (mayFail && isInBlock) yield* this.#sequences.syncAll(request, furthestFirst(exchanges));
        if (!isRace) return yield* mismatches.onKindMismatch(request.sql, agreement);
      }
    }
    if (main.failure === undefined) {
      const { completed, completion: unsentCompletion } = main;
      return { failed: false, completed, unsentCompletion, isReadySent: false };
    }
    return yield* this.#fail(main.failure, main);
  }

  /** Whether the statement can be undone on all these nodes. */
  #canRollBack({ analysis, executes }: NodeRequest, exchanges: readonly NodeExchange[]): boolean {
    const commits = exchanges[0]?.exchange.commits;
    if (endOfLocks(analysis) !== undefined) return false;
    if (exchanges.some(({ exchange }) => exchange.commits !== commits)) return false;
    return this.#group.internal || this.#group.inTransaction || !executes;
  }

  /** Aborts on all nodes after one aborted because of concurrent sessions or a cancel request. */
  *#abort(
    error: Uint8Array,
    request: NodeRequest,
    all: readonly NodeExchange[],
    isInBlock: boolean,
    main: Exchange,
  ): Script<Outcome> {
    this.#host.toClient(error);
    if (isInBlock) yield* this.#sequences.sync(request, furthestFirst(all));
    yield* this.#group.abortOnAll();
    return failure(main);
  }

  *#endByClient(
    request: NodeRequest,
    targets: readonly Replica[],
    end: "commit" | "rollback",
  ): Script<Outcome> {
    const commits = end === "commit" && this.#group.status === IN_TRANSACTION;
    const otherEnd =
      transactionEndOf(request.analysis.statement) === "two_phase" ? "two_phase" : "rollback";
    const main = targets[0];
    const send = (replica: Replica) =>
      this.#send(request, replica, replica === main ? "rows" : "buffered");
    const rollback = internalMessages[request.protocol].rollback;
    const last = this.#host.lastCommit;
    const result = yield* this.#coordinator.endTransaction(
      targets,
      commits ? "commit" : otherEnd,
      send,
      rollback,
      last,
    );
    if (last.isPending) {
      const completed = result.exchanges[0]?.exchange.completed ?? 0;
      return { failed: false, completed, unsentCompletion: undefined, isReadySent: false };
    }
    if (result.rejection === undefined) {
      yield* undoLateErrors(this.#group, request, result.exchanges);
      this.#forwardBuffered(
        result.exchanges.find(({ replica }) => replica === main)?.exchange,
        result.exchanges,
      );
      return yield* this.#compare(request, result.exchanges, false);
    }
    const [refused] = result.exchanges;
    for (const frame of refused?.exchange.buffered ?? []) this.#host.toClient(frame);
    this.#host.toClient(result.rejection);
    return failure({ completed: refused?.exchange.completed ?? 0 });
  }

  #requestTimestamp({ onTimestamp }: NodeRequest, main: Replica): InternalExchange | undefined {
    if (onTimestamp === undefined) return undefined;
    this.#group.open(main);
    return sendInternal(main, timestampRequest);
  }
}
