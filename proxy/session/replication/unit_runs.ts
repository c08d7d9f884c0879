/**
 * Executes requests in native replication. A single node's response is forwarded directly. With
 * several nodes the main node runs first, then the others, and the responses are compared.
 */

import type { Agreement } from "../../../core/routing/agreement.ts";
import { endOf, isChained } from "../../../core/sql/analysis/transaction_end.ts";
import { connectionLost } from "../forwarding/failover/lost_server.ts";
import { IDLE, IN_TRANSACTION } from "../protocol/due_response.ts";
import { begins } from "../protocol/effects.ts";
import { cancelled } from "../protocol/messages.ts";
import { endOfLocks, undoingSql } from "../protocol/transaction_ends.ts";
import { AbandonedWork } from "./abandoned_work.ts";
import { CopyToAll } from "./copy_to_all.ts";
import { type Audience, Exchange } from "./exchange.ts";
import type { GroupEnds } from "./group_ends.ts";
import type { LastCommit } from "./last_commit.ts";
import { forgetLateError, undoLateErrors } from "./late_errors.ts";
import { furthestFirst, isGivenUp, isSame, mayRunAtOnce } from "./node_requests.ts";
import { beginWith, takeTurn, undoBegin } from "./opening_begin.ts";
import { OwnBlock } from "./own_block.ts";
import type { Replica } from "./replica.ts";
import { askOwn, type OwnQuestion, ownMessages, type ReplicaGroup } from "./replica_group.ts";
import {
  type Asked,
  type NodeRequest,
  type Opening,
  type Outcome,
  over,
  type PreludeSteps,
  type ReplicaGroupHost,
  type Script,
  type Undo,
} from "./scripts.ts";
import { UsedNumbers } from "./sequences.ts";
import {
  forOthers,
  haveOtherSavepoints,
  mayHaveLeftSteps,
  mayOutlastError,
} from "./stopped_queries.ts";
import { timeIn, timeQuestion } from "./time_question.ts";

const none: readonly never[] = [];
const ABORTED_BY = "deadlock, serialization failure or cancel";
const STOPPED = "it was stopped on the main node";
const CANCELLED = "it was cancelled on some nodes";
const STEPS_LEFT = "the nodes may differ after a statement that commits in steps";
const same: Agreement = { kind: "same" };

const failure = ({ completed }: { readonly completed: number }): Outcome => ({
  failed: true,
  completed,
  untold: undefined,
  readyTold: false,
});

interface Session extends ReplicaGroupHost {
  readonly lastCommit: LastCommit;
}

export class UnitRuns {
  readonly #host: Session;
  readonly #group: ReplicaGroup;
  readonly #ends: GroupEnds;
  readonly #block: OwnBlock;
  readonly #numbers: UsedNumbers;
  readonly copyIn: CopyToAll;
  readonly abandoned: AbandonedWork;
  /** The running request, once sent to a node. */
  #sent: NodeRequest | undefined;

  constructor(host: Session, group: ReplicaGroup, ends: GroupEnds) {
    this.#host = host;
    this.#group = group;
    this.#ends = ends;
    this.#block = new OwnBlock(host, group, ends);
    this.copyIn = new CopyToAll(host);
    this.abandoned = new AbandonedWork(host, group.cancels);
    this.#numbers = new UsedNumbers(host, group, this.abandoned);
  }

  *run(unit: NodeRequest, targets: readonly Replica[]): Script<Outcome> {
    const { opening } = unit;
    const outcome = yield* opening ? this.#open(unit, opening, targets) : this.#run(unit, targets);
    this.#sent = undefined;
    if (this.#brought.length > 0) {
      for (const { exchange, undo } of this.#brought.splice(0)) {
        if (exchange.error !== undefined) for (const each of undo) each(exchange);
      }
    }
    this.#group.checked();
    // BEGIN failed, so the transaction stays internal
    if (this.#isQuiet && outcome.failed) this.#host.router.transaction.own = "doomed";
    const { statement, multiStatement } = unit.facts;
    const hasEnded = unit.executes && !outcome.failed && !multiStatement && isChained(statement);
    if (hasEnded || this.#group.main?.status === IDLE) this.#group.hasSnapshot = false;
    if (unit.executes && !this.#group.internal) this.noteRun(unit, outcome.failed);
    return outcome;
  }

  /** The client's statement was executed. */
  noteRun({ facts, sql }: Pick<NodeRequest, "facts" | "sql">, failed: boolean): void {
    this.#numbers.savepoints.note(facts, sql, this.#group.main?.status ?? IDLE, failed);
  }

  #noteLeading({ begin }: Opening, completed: number): void {
    for (const each of begin.statements ?? none) if (each.at < completed) this.noteRun(each, false);
  }

  hasSavepoint(name: string): boolean {
    return this.#numbers.savepoints.has(name);
  }

  /**
   * A lost connection terminates the session, so only some nodes may have run the current
   * statement.
   */
  noteBroken(why: string): void {
    if (this.#sent !== undefined) this.#numbers.warn(this.#sent, why);
  }

  *#run(unit: NodeRequest, targets: readonly Replica[]): Script<Outcome> {
    const ownError = this.#group.ownError();
    if (ownError !== undefined) return yield* this.#fail(ownError);
    if (unit.executes) this.#group.showReads(unit.facts);
    const wraps = yield* this.#block.prepare(unit, targets);
    if (wraps instanceof Uint8Array) return yield* this.#fail(wraps);
    // When these messages are the whole transaction, only their nodes need a snapshot.
    const isWhole = wraps && unit.last;
    if (this.#group.isSnapshotMode && unit.lasting) {
      const isTaken = yield* this.#group.takeSnapshot(unit, isWhole ? targets : undefined);
      if (!isTaken) return yield* this.#fail(cancelled);
    }
    const only = targets[0];
    if (only === undefined) return yield* this.#group.nobodyLeft();
    if (targets.length === 1) {
      // Include the reading node, since the read may fail before it takes a snapshot.
      if (unit.looks && this.#group.lacksSnapshots) this.#group.shareSnapshot(this.#group.members);
      this.#group.syncEarly(only);
      if (!isWhole || !unit.facts.isPlainRead || unit.prelude)
        return yield* this.#alone(unit, only);
      const sent = this.#ask(unit, only, "answer");
      this.#ends.endBehindRead(only, unit.protocol);
      return yield* this.#alone(unit, only, sent);
    }
    const ends = unit.executes ? endOfLocks(unit.facts) : undefined;
    if (ends !== undefined) return yield* this.#endByClient(unit, targets, ends);
    this.#group.progress = unit.executes ? "bound" : "free";
    const isOwn = !this.#group.internal && !this.#group.inTransaction;
    const lasts = unit.executes && (isOwn || undoingSql(unit.facts) !== undefined);
    const outcome = yield* this.#together(unit, targets, lasts);
    this.#group.release();
    return outcome;
  }

  /** Runs the request pipelined after the client's BEGIN. */
  *#open(unit: NodeRequest, opening: Opening, targets: readonly Replica[]): Script<Outcome> {
    const group = this.#group;
    const [replica] = targets;
    if (replica === undefined) return yield* group.nobodyLeft();
    if (!(yield* takeTurn(group, opening))) return yield* this.#fail(cancelled);
    const isAlone = targets.length === 1;
    if (!isAlone && unit.executes) group.progress = "bound";
    let outcome: Outcome;
    if (!isAlone && mayRunAtOnce(unit) && opening.snapshotAfter === 0) {
      outcome = yield* this.#together(opening.whole, targets, false);
      this.#noteLeading(opening, outcome.completed);
    } else {
      this.abandoned.mainBegins();
      const sharesSnapshot = isAlone && unit.looks && group.lacksSnapshots;
      const audience: Audience = isAlone && !sharesSnapshot ? "answer" : "rows";
      const ask = this.#ask.bind(this);
      const options = { host: this.#host, group, opening, replica, audience, sharesSnapshot, ask };
      const begun = yield* beginWith(options);
      this.#noteLeading(opening, begun.kind === "begun" ? opening.count : begun.completed);
      if (begun.kind === "failed") outcome = failure(begun);
      else if (begun.first === undefined) outcome = yield* this.#run(unit, targets);
      else if (isAlone) outcome = yield* this.#alone(unit, replica, begun.first.exchange);
      else if (begun.first.exchange.lost) outcome = yield* this.#tellLost(begun.first);
      else outcome = yield* this.#together(unit, targets, false, begun.first);
    }
    group.release();
    return outcome;
  }

  /** BEGIN would warn about the internal transaction, which the client must not see. */
  get #isQuiet(): boolean {
    return this.#host.router.transaction.own === "adopted";
  }

  #ask(unit: NodeRequest, replica: Replica, audience: Audience): Exchange {
    this.#sent = unit;
    this.#group.open(replica);
    const before = this.#bring(unit, replica);
    // If setup fails, the client must get that error rather than the follow-on one.
    const passes = audience === "all" || audience === "answer";
    const held = passes && (before !== undefined || this.#group.hasUnchecked) ? "rows" : audience;
    const options = { before, quiet: this.#isQuiet, parameters: unit.parameters };
    const exchange = replica.ask(new Exchange(held, options), unit.message(replica));
    exchange.endsTransaction = unit.executes && undoingSql(unit.facts) !== undefined;
    unit.note(replica, exchange);
    return exchange;
  }

  #bring(unit: NodeRequest, replica: Replica): Exchange | undefined {
    const lacking = unit.before(replica);
    if (lacking === undefined || lacking.messages.length === 0) return undefined;
    const messages = Buffer.concat(lacking.messages);
    const exchange = this.#group.askInFront(replica, new Exchange("nothing"), messages);
    this.#brought.push({ exchange, undo: lacking.undo });
    return exchange;
  }

  readonly #brought: { readonly exchange: Exchange; readonly undo: Undo[] }[] = [];

  /**
   * Runs the request on one node and streams its response. `sent`: the exchange, if already sent.
   */
  *#alone(unit: NodeRequest, replica: Replica, sent?: Exchange): Script<Outcome> {
    if (unit.prelude !== undefined) {
      const prelude = yield* this.#prelude(unit.prelude, [replica]);
      if (prelude === undefined) {
        const next = this.#group.main;
        if (next === undefined) return yield* this.#group.nobodyLeft(replica.why);
        if (unit.repeatable) return yield* this.#alone(unit, next);
        return yield* this.#fail(connectionLost("ERROR", replica, replica.why));
      }
      if (prelude !== "done") return prelude;
    }
    // If BEGIN fails inside the internal transaction, the transaction stays internal.
    const isOver = unit.last && !this.#group.internal && !this.#isQuiet;
    const exchange = sent ?? this.#ask(unit, replica, isOver ? "all" : "answer");
    yield "answers";
    if (exchange.copying) yield* this.copyIn.run([{ replica, exchange }], unit);
    if (exchange.lost) {
      const next = this.#group.main;
      if (next === undefined) return yield* this.#group.nobodyLeft(replica.why);
      if (!exchange.isHeardBehind(0) && unit.repeatable) return yield* this.#alone(unit, next);
      return yield* this.#tellLost({ replica, exchange });
    }
    const isHeld = exchange.audience === "rows";
    const error = this.#group.ownError() ?? exchange.failure;
    if (error !== undefined) {
      if (isHeld) this.#host.toClient(error);
      yield* this.#group.failTogether();
    }
    return {
      failed: error !== undefined,
      completed: exchange.completed,
      untold: isHeld && error === undefined ? exchange.outcome : undefined,
      readyTold: exchange.audience === "all",
    };
  }

  /** If the main node was lost, forwards the rest of the response from another node. */
  #tellKept(main: Exchange | undefined, asked: readonly Asked[]): void {
    if (main?.lost === false) return;
    const next = asked.find(({ exchange }) => !exchange.lost)?.exchange;
    if (next === undefined) return;
    const rest = main?.unheardOf(next.whole) ?? [...next.whole];
    // The completion waits until all nodes agree, unless a later notice has already flushed it.
    next.outcome = rest.at(-1) === next.outcome ? rest.pop() : undefined;
    for (const frame of rest) this.#host.toClient(frame);
  }

  /** Sends the client the error, and makes its transaction fail on all nodes. */
  *#fail(error: Uint8Array, answered?: Exchange): Script<Outcome> {
    yield* this.#group.fail(error);
    return failure(answered ?? { completed: 0 });
  }

  *#tellLost({ replica, exchange }: Asked): Script<Outcome> {
    const outcome = yield* this.#fail(connectionLost("ERROR", replica, replica.why), exchange);
    return { ...outcome, lostAfter: exchange.statementsHeard };
  }

  /**
   * Runs the request on the main node, then on the others, and compares the responses. `sent`: the
   * main node has already run it.
   */
  *#together(
    unit: NodeRequest,
    targets: readonly Replica[],
    lasts: boolean,
    sent?: Asked,
  ): Script<Outcome> {
    const asked: Asked[] = [];
    const isInBlock = this.#group.internal || this.#group.inTransaction;
    if (sent === undefined) this.abandoned.mainBegins();
    const { standardStrings, encoding } = this.#host.router;
    const texts = { standardStrings, encoding }; // the response may change them
    const isAlone = this.#host.replication.settings().num_init_children === 1;
    const isHarmless = sent === undefined && mayRunAtOnce(unit);
    const isReady = unit.prelude === undefined && unit.along === undefined && sent === undefined;
    if (isHarmless || (isAlone && isReady)) {
      for (const replica of this.#group.alive(targets)) {
        const audience = asked.length === 0 ? "rows" : isHarmless ? "kept" : "nothing";
        asked.push(this.#asking(unit, replica, audience));
      }
      yield "answers";
      if (isHarmless) this.#tellKept(asked[0]?.exchange, asked);
      else if (asked[0]?.exchange.lost === true) return yield* this.#tellLost(asked[0]);
    } else {
      const first = sent ?? (yield* this.#first(unit, targets));
      if (!("replica" in first)) return first;
      forgetLateError(unit, first, texts);
      const { exchange } = first;
      const ownError = this.#group.ownError(first.replica);
      const isUnbrought = (ownError ?? exchange.before?.error) !== undefined;
      const rest = forOthers(unit, first, texts);
      if (!isUnbrought && mayHaveLeftSteps(unit, first))
        this.#host.replication.warn(STEPS_LEFT, `${STOPPED}: ${unit.sql}`);
      if (exchange.failure !== undefined && (isUnbrought || rest === undefined)) {
        // If setup failed on the main node, the request did not run there and must not run
        // elsewhere.
        if (!isUnbrought)
          this.#host.replication.warn(
            `received ${ABORTED_BY} error message from main node. query: ${unit.sql}`,
          );
        this.#host.toClient(ownError ?? exchange.failure);
        if (!isUnbrought && isInBlock) yield* this.#numbers.level(unit, targets);
        else if (!isUnbrought) this.#numbers.warn(unit, STOPPED);
        yield* this.#group.failTogether();
        return failure(exchange);
      }
      if (rest !== unit) this.#numbers.warn(unit, STOPPED);
      asked.push(first);
      if (lasts) this.#group.bind(targets);
      if (unit.executes) this.#group.progress = "others_run";
      const hasNoEnd = !unit.facts.endsWithin && exchange.commits === 0;
      this.#group.mayUndoMain = hasNoEnd && (!lasts || begins(unit.facts));
      for (const replica of this.#group.alive(targets)) {
        if (replica !== first.replica) asked.push(this.#asking(rest ?? unit, replica, "nothing"));
      }
      const isVain = exchange.failure !== undefined && hasNoEnd;
      this.abandoned.isDoneBy(isVain ? asked.slice(1).map(({ replica }) => replica) : none);
      yield "answers";
      this.abandoned.isDoneBy();
    }
    if (asked.some(({ exchange }) => exchange.copying)) yield* this.copyIn.run(asked, unit);
    for (const each of asked) forgetLateError(unit, each, texts);
    this.#group.savepointsDiffer = haveOtherSavepoints(unit, asked, texts);
    const heard = asked.filter(({ replica }) => !this.abandoned.wasCancelledOn(replica));
    if (heard.length < asked.length) this.#numbers.warn(unit, CANCELLED);
    return yield* this.#agree(unit, heard, isInBlock);
  }

  /** Undefined if the main node was lost; the caller retries on the next one. */
  *#prelude(
    steps: PreludeSteps,
    replicas: readonly Replica[],
  ): Script<"done" | Outcome | undefined> {
    for (const replica of replicas) this.#group.open(replica);
    const [main, ...others] = replicas;
    const prelude = main && (yield* steps(main, others));
    const result = prelude === "done" ? (this.#group.ownError() ?? prelude) : prelude;
    return result instanceof Uint8Array ? yield* this.#fail(result) : result;
  }

  #asking(unit: NodeRequest, replica: Replica, audience: Audience): Asked {
    return { replica, exchange: this.#ask(unit, replica, audience) };
  }

  /** If the first node is lost, retries on the next, since no other node has run the request. */
  *#first(unit: NodeRequest, targets: readonly Replica[]): Script<Asked | Outcome> {
    for (;;) {
      const alive = this.#group.alive(targets);
      const [replica] = alive;
      if (replica === undefined) return yield* this.#group.nobodyLeft();
      if (unit.prelude !== undefined) {
        const prelude = yield* this.#prelude(unit.prelude, alive);
        if (prelude === undefined) continue;
        if (prelude !== "done") return prelude;
      }
      const told = this.#askAlong(unit, replica);
      const asked = this.#asking(unit, replica, "rows");
      yield "answers";
      const { exchange } = asked;
      if (told?.exchange.error !== undefined) {
        return yield* this.#fail(told.exchange.error, exchange);
      }
      if (!exchange.lost) {
        // The others run the request even after an error here, since it may have side effects such
        // as consumed sequence values.
        const time = told?.rows[0];
        if (time !== undefined) unit.along?.([timeIn(time)]);
        return asked;
      }
      if (exchange.isHeardBehind(0)) return yield* this.#tellLost(asked);
    }
  }

  /** `isInBlock`: the statement has run in a transaction that was open before, and so under its locks. */
  *#agree(unit: NodeRequest, all: readonly Asked[], isInBlock: boolean): Script<Outcome> {
    const asked = all.filter(({ exchange }) => !exchange.lost);
    const main = asked[0]?.exchange;
    if (main === undefined) return yield* this.#group.nobodyLeft();
    const ownError = this.#group.ownError();
    if (ownError !== undefined) return yield* this.#abort(ownError, unit, all, isInBlock, main);
    const agreement = isSame(asked) ? same : this.#group.differences.agreementOf(asked);
    const mayFail = agreement !== same && this.#mayStillFail(unit, asked);
    switch (agreement.kind) {
      case "same":
        if (main.failure !== undefined && asked.some(({ exchange }) => isGivenUp(exchange)))
          this.#numbers.warn(unit, CANCELLED);
        break;
      case "rows": {
        // The main node has released its locks at its error, so the others may have failed at another statement.
        if (main.failure !== undefined && !asked.some((each) => mayOutlastError(unit, each))) {
          if (isInBlock) yield* this.#numbers.level(unit, furthestFirst(asked));
          break;
        }
        const error = this.#group.differences.rowsDiffer(unit.sql, agreement);
        if (error === undefined) return yield* over();
        if (mayFail && isInBlock) yield* this.#numbers.levelAmong(unit, furthestFirst(asked));
        return yield* this.#fail(error, main);
      }
      case "kinds": {
        const undo = undoingSql(unit.facts);
        if (undo !== undefined)
          return failure(yield* this.#ends.undo(undo, unit, asked, agreement));
        if (!isInBlock && mayRunAtOnce(unit) && (yield* undoBegin(this.#group, asked))) break;
        const areGivenUp = asked.every(
          ({ exchange }) => exchange.failure === undefined || isGivenUp(exchange),
        );
        const error = asked.find(({ exchange }) => isGivenUp(exchange))?.exchange.failure;
        if (mayFail && areGivenUp && error !== undefined)
          return yield* this.#abort(error, unit, all, isInBlock, main);
        const { differences } = this.#group;
        const isRace = mayFail && differences.isRace(unit, main, agreement);
        if (mayFail && isInBlock) yield* this.#numbers.levelAmong(unit, furthestFirst(asked));
        if (!isRace) return yield* differences.kindsDiffer(unit.sql, agreement);
      }
    }
    if (main.failure === undefined) {
      const { completed, outcome: untold } = main;
      return { failed: false, completed, untold, readyTold: false };
    }
    return yield* this.#fail(main.failure, main);
  }

  /** Whether the statement can be undone on all these nodes. */
  #mayStillFail({ facts, executes }: NodeRequest, asked: readonly Asked[]): boolean {
    const commits = asked[0]?.exchange.commits;
    if (endOfLocks(facts) !== undefined) return false;
    if (asked.some(({ exchange }) => exchange.commits !== commits)) return false;
    return this.#group.internal || this.#group.inTransaction || !executes;
  }

  /** Aborts on all nodes after one aborted because of concurrent sessions or a cancel request. */
  *#abort(
    error: Uint8Array,
    unit: NodeRequest,
    all: readonly Asked[],
    isInBlock: boolean,
    main: Exchange,
  ): Script<Outcome> {
    this.#host.toClient(error);
    if (isInBlock) yield* this.#numbers.level(unit, furthestFirst(all));
    yield* this.#group.failTogether();
    return failure(main);
  }

  *#endByClient(
    unit: NodeRequest,
    targets: readonly Replica[],
    end: "commit" | "rollback",
  ): Script<Outcome> {
    const commits = end === "commit" && this.#group.status === IN_TRANSACTION;
    const otherEnd = endOf(unit.facts.statement) === "two_phase" ? "two_phase" : "rollback";
    const main = targets[0];
    const ask = (replica: Replica) => this.#ask(unit, replica, replica === main ? "rows" : "kept");
    const rollback = ownMessages[unit.protocol].rollback;
    const last = this.#host.lastCommit;
    const result = yield* this.#ends.conclude(
      targets,
      commits ? "commit" : otherEnd,
      ask,
      rollback,
      last,
    );
    if (last.isDue) {
      const completed = result.asked[0]?.exchange.completed ?? 0;
      return { failed: false, completed, untold: undefined, readyTold: false };
    }
    if (result.refusal === undefined) {
      yield* undoLateErrors(this.#group, unit, result.asked);
      this.#tellKept(result.asked.find(({ replica }) => replica === main)?.exchange, result.asked);
      return yield* this.#agree(unit, result.asked, false);
    }
    const [refused] = result.asked;
    for (const frame of refused?.exchange.kept ?? []) this.#host.toClient(frame);
    this.#host.toClient(result.refusal);
    return failure({ completed: refused?.exchange.completed ?? 0 });
  }

  #askAlong({ along }: NodeRequest, main: Replica): OwnQuestion | undefined {
    if (along === undefined) return undefined;
    this.#group.open(main);
    return askOwn(main, timeQuestion);
  }
}
