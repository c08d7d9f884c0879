/**
 * Native replication: batches extended protocol messages, so that Parse, Bind, Describe, Execute
 * and Sync take one round trip per node, as do statements that can be pipelined (batch_rules.ts).
 * Changes to statement and portal names apply immediately, and are undone if the message is not
 * executed.
 */

import type { StatementFacts } from "../../../../core/sql/analysis/facts.ts";
import { isSavepoint, mindsReads } from "../../protocol/effects.ts";
import { flushMessage } from "../../protocol/own_messages.ts";
import { Closing } from "../../statements/client_names.ts";
import type { StatementText } from "../../statements/statement_ahead.ts";
import type { Replica } from "../replica.ts";
import type { Script } from "../scripts.ts";
import { BatchRequests } from "./batch_requests.ts";
import {
  areLeading,
  awaitsSnapshot,
  kindOf,
  mayFollow,
  mayFollowCommit,
  mayFollowLeading,
  needsNoOrder,
  needsPreparation,
  opens,
} from "./batch_rules.ts";
import { RepeatedBinds } from "./repeated_binds.ts";
import {
  extendedForm,
  needsSnapshot,
  type Pending,
  ReplicatedStatement,
  sameNodes,
  snapshotInSegment,
} from "./segment_messages.ts";
import type { SegmentsHost } from "./segments_host.ts";
import type { StatementCopies } from "./statement_copies.ts";

/** Limits batches with several executions, to bound response latency. */
const GATHERED_BYTES_MAX = 16 * 1024;
/** Limits pipelined requests, since each uses memory until its response. */
const AHEAD_MAX = 256;

export class Batch {
  readonly #session: SegmentsHost;
  readonly #copies: StatementCopies;
  readonly #binds: RepeatedBinds;
  #pending: Pending[] = [];
  #bytes = 0;
  /**
   * The statements of the batched Execute messages. The next message shows whether the segment has
   * ended.
   */
  #executed: ReplicatedStatement[] = [];
  /**
   * If statements that `areLeading` are batched with a later one, the number of messages through
   * their last Execute; otherwise 0. The later statement is routed as if they had succeeded.
   */
  #beginCount = 0;
  /**
   * Runs the leading BEGIN alone. Set if it needs a separate ReadyForQuery because it came as a
   * Query or with a Sync.
   */
  #alone: Script | undefined;
  /** The suspended scripts of in-flight requests, and their node. */
  #ahead: Script<unknown>[] = [];
  #aheadOn: Replica | undefined;
  /** Whether the only suspended script is the one that waits for the `LastCommit`. */
  #followsCommit = false;
  /** The target nodes of the batch. A leading BEGIN goes to all nodes. */
  replicas: readonly Replica[] = [];
  /** The analysis of the last statement run. */
  lastFacts: StatementFacts | undefined;

  constructor(session: SegmentsHost, copies: StatementCopies) {
    this.#session = session;
    this.#copies = copies;
    this.#binds = new RepeatedBinds(session.group);
  }

  get isEmpty(): boolean {
    return this.#pending.length === 0 && this.#ahead.length === 0;
  }

  /** Whether the batch is empty and at most the `LastCommit` is pending. */
  get isAtStart(): boolean {
    return this.#pending.length === 0 && (this.#ahead.length === 0 || this.#followsCommit);
  }

  /** Whether the nodes take their missing snapshots after this batch's leading statements. */
  get takesSnapshots(): boolean {
    const { isSnapshotMode, hasSnapshot } = this.#session.group;
    return this.#beginCount > 0 && isSnapshotMode && !hasSnapshot;
  }

  /** Whether responses to earlier segments are pending. */
  get isBehindOthers(): boolean {
    return this.#ahead.length > 0;
  }

  /** The statement's Parse message, if it is in the batch. */
  parseOf(statement: ReplicatedStatement): Pending | undefined {
    return this.#pending.find((each) => each.label === "Parse" && each.statement === statement);
  }

  /** The nodes that will get this batched message. */
  replicasOf(pending: Pending): readonly Replica[] {
    const isLeading = this.#pending.indexOf(pending) < this.#beginCount;
    return isLeading ? this.#session.group.members : this.replicas;
  }

  concerns(statement: ReplicatedStatement): boolean {
    return this.#pending.some((each) => each.statement === statement);
  }

  /**
   * Runs the batch if it has an Execute and `next` cannot be appended. Returns true if the batch
   * failed, so the next message must be discarded.
   */
  *isCutOff(next?: StatementText): Script<boolean> {
    const executed = this.#executed.at(-1);
    if (executed !== undefined && !(next && this.#goesOn(executed, next)))
      yield* this.runPending(next);
    else if (this.#mustHear(next)) yield* this.hearAhead();
    return this.#session.discarding;
  }

  /** Whether `next` joins the batch after `executed`. */
  #goesOn(executed: ReplicatedStatement, next: StatementText): boolean {
    const { group } = this.#session;
    if (this.#bytes >= GATHERED_BYTES_MAX) return false;
    // Such a statement may need an internal query first (`ReplicaGroup.propagateReads`).
    if (this.#beginCount > 0 && group.inTransaction && mindsReads(next.facts)) return false;
    const follows = mayFollow(executed, next, this.replicas, group);
    // A SET with the same nodes as the next statement need not lead, unless snapshots are taken in
    // between.
    const lacksSnapshot = group.isSnapshotMode && !group.hasSnapshot;
    if (follows && !(lacksSnapshot && kindOf(next) === "write"))
      return this.#beginCount === 0 || !awaitsSnapshot(next, group);
    const mayLead = areLeading(this.#executed, group) && mayFollowLeading(executed, next, group);
    return (mayLead && this.#lead(next)) || follows;
  }

  /**
   * Marks the batched statements to be sent to all nodes in parallel, if possible. The router
   * assumes they succeed.
   */
  #lead(next: StatementText): boolean {
    const { group, router } = this.#session;
    const count = this.#pending.findLastIndex(({ executes }) => executes) + 1;
    if (isSavepoint(next.facts) || (count > this.#beginCount && this.#executed.length > 1)) {
      // Parsing a query takes locks. The segment after a standalone BEGIN may have to run without
      // it.
      if (this.#alone !== undefined || this.#pending.some(needsSnapshot)) return false;
    }
    if (count === this.#beginCount) return true;
    // A portal of an earlier batch is bound again by further messages (`RepeatedBinds`).
    const isNew = this.#pending.every(({ portal }) => (portal?.state ?? "sent") === "sent");
    if (!isNew || !sameNodes(this.replicas, group.members)) return false;
    router.questions.doubtIsolation();
    for (const { executes } of this.#pending.slice(this.#beginCount)) {
      if (executes) router.assumeBegun(executes.facts);
    }
    this.#beginCount = count;
    return true;
  }

  /** `change` applies the message to the client's names. */
  *add(pending: Pending, replicas: readonly Replica[], change?: () => Pending["change"]): Script {
    if (this.#pending.length > 0 && this.#isApart(pending, replicas)) {
      yield* this.runPendingBefore(needsSnapshot(pending) ? pending.statement : undefined);
    }
    if (this.#session.discarding) return;
    this.replicas = replicas;
    this.#pending.push(pending);
    this.#bytes += pending.bytes.length;
    if (pending.executes !== undefined) this.#executed.push(pending.executes);
    if (change !== undefined) pending.change = change();
  }

  /** Whether the batch must complete before this message is sent. */
  #isApart(pending: Pending, replicas: readonly Replica[]): boolean {
    const [first] = this.#executed;
    if (first !== undefined && needsPreparation(pending, replicas, first)) return true;
    if (this.#pending.length > this.#beginCount && !sameNodes(replicas, this.replicas)) return true;
    // The internal transaction may have to end before this message, but not before the batched
    // ones.
    const { statement } = pending;
    return (
      statement?.facts.inBlock === "refused" &&
      !(this.#beginCount > 0 && isSavepoint(statement.facts)) &&
      this.#pending.some((each) => (each.statement ?? each.portal?.statement) !== statement)
    );
  }

  /**
   * Batches a BEGIN that came as a Query. It is sent in the extended protocol so that nodes discard
   * the following messages if it fails. `standaloneBegin` runs it if nothing is appended.
   */
  *addBegin(begin: StatementText, alone: Script): Script {
    for (const each of extendedForm(begin)) yield* this.add(each, this.#session.group.members);
    this.#alone = alone;
  }

  /**
   * Defers a batched BEGIN to the next segment, like `addBegin`, replacing its Sync with a Flush.
   * Returns false if the batch has anything else.
   */
  keepBegin(alone: Script): boolean {
    const { group, hasNews } = this.#session;
    const last = this.#pending.at(-1);
    if (last?.executes === undefined || last.portal?.name !== "" || hasNews) return false;
    if (!opens(last.executes.facts, group)) return false;
    if (this.#ahead.length > 0 && !this.#followsCommit) return false;
    last.bytes = Buffer.concat([last.bytes, flushMessage]);
    this.#alone = alone;
    return true;
  }

  /**
   * Whether the statement must wait for in-flight segments. It can be pipelined only if it
   * `isOrderIndependent` and does not depend on a pending Parse, which may still fail.
   */
  #mustHear(next: StatementText | undefined): boolean {
    if (this.#ahead.length === 0) return false;
    if (next === undefined) return true;
    const { group } = this.#session;
    if (!(this.#followsCommit ? mayFollowCommit(next.facts, group) : needsNoOrder(next, group)))
      return true;
    if (!(next instanceof ReplicatedStatement)) return false;
    return next.state !== "confirmed" && this.parseOf(next) === undefined;
  }

  /**
   * Whether an order-independent request can be pipelined. It must go to the same node as the
   * in-flight ones, and need neither a snapshot nor an internal transaction.
   */
  mayReadAhead(replicas: readonly Replica[]): boolean {
    const { group } = this.#session;
    if (replicas.length > 1 || this.#copies.hasLeftovers || group.internal || group.failed)
      return false;
    if (group.hasUnchecked || (group.isSnapshotMode && !group.hasSnapshot)) return false;
    return this.#ahead.length === 0 || replicas[0] === this.#aheadOn;
  }

  /** Sends the request, and waits for responses unless the client's next request has arrived. */
  *readAhead(script: Script<unknown>, replica = this.replicas[0]): Script {
    this.#sendAhead(script, replica);
    if (!this.#session.isFollowed || this.#ahead.length >= AHEAD_MAX) yield* this.hearAhead();
  }

  /**
   * Whether the batched segment can be pipelined. All its statements must be prepared on the node.
   */
  get mayGoAhead(): boolean {
    const { replicas } = this;
    if (this.#executed.length === 0 || !this.mayReadAhead(replicas)) return false;
    return this.#pending.every((each) => {
      const statement = each.statement ?? each.portal?.statement;
      if (each.change instanceof Closing) return false;
      return (
        statement?.isOnAll(replicas) &&
        needsNoOrder(statement, this.#session.group) &&
        !each.question
      );
    });
  }

  /** Runs a script until it has sent its messages. `drain` runs the rest. */
  #sendAhead(script: Script<unknown>, replica: Replica | undefined): void {
    const ahead = this.#ahead;
    this.#ahead = [];
    this.#aheadOn = replica;
    this.#followsCommit = false;
    script.next();
    ahead.push(script);
    this.#ahead = ahead;
  }

  /** Lets the next messages be batched while the `LastCommit` is pending on the main node. */
  followCommit(): void {
    this.#sendAhead(this.#session.lastCommit.hear(), this.#session.group.main);
    this.#followsCommit = true;
  }

  /**
   * Runs a script after the in-flight segments complete. After a commit it starts immediately if
   * `first`, the first node to run it, is the main node.
   */
  *behindOthers(
    script: Script<unknown>,
    first = this.#pending.length > 0 ? this.replicas[0] : undefined,
  ): Script {
    const isNow = this.#followsCommit && first === this.#aheadOn;
    if (isNow) this.#sendAhead(script, first);
    yield* this.hearAhead();
    if (!isNow) yield* script;
  }

  /** Waits for the responses to in-flight segments. */
  *hearAhead(): Script {
    if (this.#ahead.length === 0) return;
    this.#followsCommit = false;
    yield "answers";
    for (const script of this.#ahead.splice(0)) yield* script;
  }

  /**
   * Runs the batch in the middle of a segment. A commit may stay pending if `next` can follow it.
   */
  *runPending(next?: StatementText): Script {
    if (this.#pending.length > 0) yield* this.behindOthers(this.run(false));
    if (this.#mustHear(next)) yield* this.hearAhead();
  }

  /** Like `runPending`. If that begins a transaction, `next` has been routed without the snapshots that it needs. */
  *runPendingBefore(next: StatementText | undefined): Script {
    const { group } = this.#session;
    yield* this.runPending();
    if (next === undefined || !group.isSnapshotMode || this.#session.discarding) return;
    // The caller cannot fail its message, so retry after a cancel request.
    while (!(yield* group.takeSnapshot({ facts: next.facts, protocol: "extended" })));
  }

  /** Returns whether the client has received ReadyForQuery. */
  *run(last: boolean): Script<boolean> {
    const session = this.#session;
    const { replicas, takesSnapshots } = this;
    // When nothing has joined the leading statements, the last of them follows the others.
    const end = Math.min(this.#beginCount, this.#pending.length - 1);
    const count = this.#pending.findLastIndex(({ executes }, i) => executes && i < end) + 1;
    const alone = this.#alone;
    this.#alone = undefined;
    if (alone !== undefined && count === 0) {
      if (this.#pending.at(-1)?.label === "") this.#take(); // the Query is sent unchanged
      yield* alone;
      return false;
    }
    const gathered = this.#binds.complete(this.#take());
    const looks = count > 0 && takesSnapshots && gathered.some(needsSnapshot);
    const pending = looks ? gathered.toSpliced(count, 0, ...snapshotInSegment) : gathered;
    const readyAfter = alone === undefined ? 0 : count;
    const requests = new BatchRequests(session, this.#copies, pending, { last, readyAfter });
    const unit = requests.request(count, looks ? count + snapshotInSegment.length : 0);
    this.lastFacts = unit.facts;
    const outcome = yield* session.runs.run(unit, replicas);
    const { failed, completed, untold, readyTold, lostAfter } = outcome;
    // After a client disconnect, an internal cancel request may have failed the BEGIN, and nothing
    // may be committed.
    if (failed && completed < readyAfter && !session.isClientGone) {
      // The server discarded the segment after BEGIN, which PostgreSQL would have run as a separate
      // transaction.
      this.#settle(pending.slice(0, count), completed, requests, replicas);
      session.noteDone(unit.facts, true, replicas);
      session.ready();
      this.#pending = gathered.slice(count);
      return yield* this.run(last);
    }
    this.#settle(pending, failed ? completed : pending.length, requests, replicas);
    if (lostAfter) this.#copies.doneBeforeError(unit, lostAfter, []);
    // After a failure the last statement does not count as done even if the main node completed it:
    // another node may have rejected it.
    const executions = pending.filter(({ executes }) => executes).length;
    const done = pending
      .slice(0, failed ? completed : undefined)
      .flatMap((each) => each.executes ?? []);
    for (const { facts } of new Set(done.slice(0, failed ? executions - 1 : undefined))) {
      session.noteDone(facts, false, replicas);
    }
    const read = failed ? undefined : gathered.find(needsSnapshot)?.statement;
    if (read !== undefined) session.group.noteRead(read.facts, replicas);
    if (looks) session.group.turn.tellRouter(); // `onDone` for the BEGIN reset it
    if (untold !== undefined) session.toClient(untold);
    if (!failed) return readyTold;
    session.discarding = !last;
    session.noteDone(unit.facts, true, replicas);
    return readyTold;
  }

  /** Empties the batch, and returns its messages. */
  #take(): readonly Pending[] {
    this.#executed = [];
    this.#bytes = this.#beginCount = 0;
    return this.#pending.splice(0);
  }

  /** `completed` messages were executed, the next one has failed, and the following ones were discarded. */
  #settle(
    pending: readonly Pending[],
    completed: number,
    requests: BatchRequests,
    replicas: readonly Replica[],
  ): void {
    const { names } = this.#session;
    for (const [i, { change }] of pending.entries()) {
      if (change === undefined) continue;
      if (i < completed) {
        names.settled(change, replicas, "good");
        this.#copies.doneBy(change, requests.doneBy(i));
        continue;
      }
      if (change instanceof ReplicatedStatement) this.#copies.refused(change, requests.doneBy(i));
      names.settled(change, replicas, i === completed ? "failed" : "skipped");
    }
  }
}
