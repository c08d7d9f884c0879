/**
 * Native replication: batches extended protocol messages, so that Parse, Bind, Describe, Execute
 * and Sync take one round trip per node, as do statements that can be pipelined (batch_rules.ts).
 * Changes to statement and portal names apply immediately, and are undone if the message is not
 * executed.
 */

import type { StatementAnalysis } from "../../../../core/sql/analysis/analyze.ts";
import { isSavepoint, maySetTransactionMode } from "../../../protocol/effects.ts";
import { flushMessage } from "../../../protocol/internal_messages.ts";
import type { StatementText } from "../../../protocol/statement_text.ts";
import { Closing } from "../../statements/client_names.ts";
import type { Replica } from "../replica.ts";
import type { Script } from "../scripts.ts";
import { BatchRequests } from "./batch_requests.ts";
import {
  areLeading,
  awaitsSnapshot,
  isOrderIndependent,
  kindOf,
  mayFollow,
  mayFollowCommit,
  mayFollowLeading,
  needsPreparation,
  opensTransaction,
} from "./batch_rules.ts";
import { RepeatedBinds } from "./repeated_binds.ts";
import {
  type BatchMessage,
  extendedForm,
  needsSnapshot,
  ReplicatedStatement,
  sameNodes,
  snapshotInSegment,
} from "./segment_messages.ts";
import type { SegmentsHost } from "./segments_host.ts";
import type { StatementCopies } from "./statement_copies.ts";

/** Limits batches with several executions, to bound response latency. */
const BATCH_BYTES_MAX = 16 * 1024;
/** Limits pipelined requests, since each uses memory until its response. */
const IN_FLIGHT_MAX = 256;

export class Batch {
  readonly #session: SegmentsHost;
  readonly #copies: StatementCopies;
  readonly #binds: RepeatedBinds;
  #pending: BatchMessage[] = [];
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
  #leadingCount = 0;
  /**
   * Runs the leading BEGIN alone. Set if it needs a separate ReadyForQuery because it came as a
   * Query or with a Sync.
   */
  #standaloneBegin: Script | undefined;
  /** The suspended scripts of in-flight requests, and their node. */
  #inFlight: Script<unknown>[] = [];
  #inFlightNode: Replica | undefined;
  /** Whether the only suspended script is the one that waits for the `LastCommit`. */
  #followsCommit = false;
  /** The target nodes of the batch. A leading BEGIN goes to all nodes. */
  replicas: readonly Replica[] = [];
  /** The analysis of the last statement run. */
  lastAnalysis: StatementAnalysis | undefined;

  constructor(session: SegmentsHost, copies: StatementCopies) {
    this.#session = session;
    this.#copies = copies;
    this.#binds = new RepeatedBinds(session.group);
  }

  get isEmpty(): boolean {
    return this.#pending.length === 0 && this.#inFlight.length === 0;
  }

  /** Whether the batch is empty and at most the `LastCommit` is pending. */
  get isAtStart(): boolean {
    return this.#pending.length === 0 && (this.#inFlight.length === 0 || this.#followsCommit);
  }

  /** Whether the nodes take their missing snapshots after this batch's leading statements. */
  get takesSnapshots(): boolean {
    const { isSnapshotMode, hasSnapshot } = this.#session.group;
    return this.#leadingCount > 0 && isSnapshotMode && !hasSnapshot;
  }

  /** Whether responses to earlier segments are pending. */
  get hasInFlight(): boolean {
    return this.#inFlight.length > 0;
  }

  /** The statement's Parse message, if it is in the batch. */
  parseOf(statement: ReplicatedStatement): BatchMessage | undefined {
    return this.#pending.find((each) => each.label === "Parse" && each.statement === statement);
  }

  /** The nodes that will get this batched message. */
  replicasOf(pending: BatchMessage): readonly Replica[] {
    const isLeading = this.#pending.indexOf(pending) < this.#leadingCount;
    return isLeading ? this.#session.group.members : this.replicas;
  }

  references(statement: ReplicatedStatement): boolean {
    return this.#pending.some((each) => each.statement === statement);
  }

  /**
   * Runs the batch if it has an Execute and `next` cannot be appended. Returns true if the batch
   * failed, so the next message must be discarded.
   */
  *flushBefore(next?: StatementText): Script<boolean> {
    const executed = this.#executed.at(-1);
    if (executed !== undefined && !(next && this.#canAppend(executed, next)))
      yield* this.runPending(next);
    else if (this.#mustDrain(next)) yield* this.drain();
    return this.#session.discarding;
  }

  /** Whether `next` joins the batch after `executed`. */
  #canAppend(executed: ReplicatedStatement, next: StatementText): boolean {
    const { group } = this.#session;
    if (this.#bytes >= BATCH_BYTES_MAX) return false;
    // Such a statement may need an internal query first (`ReplicaGroup.propagateReads`).
    if (this.#leadingCount > 0 && group.inTransaction && maySetTransactionMode(next.analysis))
      return false;
    const follows = mayFollow(executed, next, this.replicas, group);
    // A SET with the same nodes as the next statement need not lead, unless snapshots are taken in
    // between.
    const lacksSnapshot = group.isSnapshotMode && !group.hasSnapshot;
    if (follows && !(lacksSnapshot && kindOf(next) === "write"))
      return this.#leadingCount === 0 || !awaitsSnapshot(next, group);
    const mayLead = areLeading(this.#executed, group) && mayFollowLeading(executed, next, group);
    return (mayLead && this.#markLeading(next)) || follows;
  }

  /**
   * Marks the batched statements to be sent to all nodes in parallel, if possible. The router
   * assumes they succeed.
   */
  #markLeading(next: StatementText): boolean {
    const { group, router } = this.#session;
    const count = this.#pending.findLastIndex(({ executes }) => executes) + 1;
    if (isSavepoint(next.analysis) || (count > this.#leadingCount && this.#executed.length > 1)) {
      // Parsing a query takes locks. The segment after a standalone BEGIN may have to run without
      // it.
      if (this.#standaloneBegin !== undefined || this.#pending.some(needsSnapshot)) return false;
    }
    if (count === this.#leadingCount) return true;
    // A portal of an earlier batch is bound again by further messages (`RepeatedBinds`).
    const isNew = this.#pending.every(({ portal }) => (portal?.state ?? "sent") === "sent");
    if (!isNew || !sameNodes(this.replicas, group.members)) return false;
    router.lookups.expireIsolation();
    for (const { executes } of this.#pending.slice(this.#leadingCount)) {
      if (executes) router.assumeBegun(executes.analysis);
    }
    this.#leadingCount = count;
    return true;
  }

  /** `change` applies the message to the client's names. */
  *add(
    pending: BatchMessage,
    replicas: readonly Replica[],
    change?: () => BatchMessage["change"],
  ): Script {
    if (this.#pending.length > 0 && this.#needsNewBatch(pending, replicas)) {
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
  #needsNewBatch(pending: BatchMessage, replicas: readonly Replica[]): boolean {
    const [first] = this.#executed;
    if (first !== undefined && needsPreparation(pending, replicas, first)) return true;
    if (this.#pending.length > this.#leadingCount && !sameNodes(replicas, this.replicas))
      return true;
    // The internal transaction may have to end before this message, but not before the batched
    // ones.
    const { statement } = pending;
    return (
      statement?.analysis.blockBehavior === "refused" &&
      !(this.#leadingCount > 0 && isSavepoint(statement.analysis)) &&
      this.#pending.some((each) => (each.statement ?? each.portal?.statement) !== statement)
    );
  }

  /**
   * Batches a BEGIN that came as a Query. It is sent in the extended protocol so that nodes discard
   * the following messages if it fails. `standaloneBegin` runs it if nothing is appended.
   */
  *addBegin(begin: StatementText, standaloneBegin: Script): Script {
    for (const each of extendedForm(begin)) yield* this.add(each, this.#session.group.members);
    this.#standaloneBegin = standaloneBegin;
  }

  /**
   * Defers a batched BEGIN to the next segment, like `addBegin`, replacing its Sync with a Flush.
   * Returns false if the batch has anything else.
   */
  deferBegin(standaloneBegin: Script): boolean {
    const { group, hasAsyncMessages } = this.#session;
    const last = this.#pending.at(-1);
    if (last?.executes === undefined || last.portal?.name !== "" || hasAsyncMessages) return false;
    if (!opensTransaction(last.executes.analysis, group)) return false;
    if (this.#inFlight.length > 0 && !this.#followsCommit) return false;
    last.bytes = Buffer.concat([last.bytes, flushMessage]);
    this.#standaloneBegin = standaloneBegin;
    return true;
  }

  /**
   * Whether the statement must wait for in-flight segments. It can be pipelined only if it
   * `isOrderIndependent` and does not depend on a pending Parse, which may still fail.
   */
  #mustDrain(next: StatementText | undefined): boolean {
    if (this.#inFlight.length === 0) return false;
    if (next === undefined) return true;
    const { group } = this.#session;
    if (
      !(this.#followsCommit
        ? mayFollowCommit(next.analysis, group)
        : isOrderIndependent(next, group))
    )
      return true;
    if (!(next instanceof ReplicatedStatement)) return false;
    return next.state !== "confirmed" && this.parseOf(next) === undefined;
  }

  /**
   * Whether an order-independent request can be pipelined. It must go to the same node as the
   * in-flight ones, and need neither a snapshot nor an internal transaction.
   */
  mayPipeline(replicas: readonly Replica[]): boolean {
    const { group } = this.#session;
    if (replicas.length > 1 || this.#copies.hasPendingCloses || group.internal || group.failed)
      return false;
    if (group.hasUnchecked || (group.isSnapshotMode && !group.hasSnapshot)) return false;
    return this.#inFlight.length === 0 || replicas[0] === this.#inFlightNode;
  }

  /** Sends the request, and waits for responses unless the client's next request has arrived. */
  *pipeline(script: Script<unknown>, replica = this.replicas[0]): Script {
    this.#sendPipelined(script, replica);
    if (!this.#session.hasNextRequest || this.#inFlight.length >= IN_FLIGHT_MAX)
      yield* this.drain();
  }

  /**
   * Whether the batched segment can be pipelined. All its statements must be prepared on the node.
   */
  get mayPipelineSegment(): boolean {
    const { replicas } = this;
    if (this.#executed.length === 0 || !this.mayPipeline(replicas)) return false;
    return this.#pending.every((each) => {
      const statement = each.statement ?? each.portal?.statement;
      if (each.change instanceof Closing) return false;
      return (
        statement?.isOnAll(replicas) &&
        isOrderIndependent(statement, this.#session.group) &&
        !each.lookup
      );
    });
  }

  /** Runs a script until it has sent its messages. `drain` runs the rest. */
  #sendPipelined(script: Script<unknown>, replica: Replica | undefined): void {
    const inFlight = this.#inFlight;
    this.#inFlight = [];
    this.#inFlightNode = replica;
    this.#followsCommit = false;
    script.next();
    inFlight.push(script);
    this.#inFlight = inFlight;
  }

  /** Lets the next messages be batched while the `LastCommit` is pending on the main node. */
  followCommit(): void {
    this.#sendPipelined(this.#session.lastCommit.wait(), this.#session.group.main);
    this.#followsCommit = true;
  }

  /**
   * Runs a script after the in-flight segments complete. After a commit it starts immediately if
   * `first`, the first node to run it, is the main node.
   */
  *afterInFlight(
    script: Script<unknown>,
    first = this.#pending.length > 0 ? this.replicas[0] : undefined,
  ): Script {
    const isNow = this.#followsCommit && first === this.#inFlightNode;
    if (isNow) this.#sendPipelined(script, first);
    yield* this.drain();
    if (!isNow) yield* script;
  }

  /** Waits for the responses to in-flight segments. */
  *drain(): Script {
    if (this.#inFlight.length === 0) return;
    this.#followsCommit = false;
    yield "responses";
    for (const script of this.#inFlight.splice(0)) yield* script;
  }

  /**
   * Runs the batch in the middle of a segment. A commit may stay pending if `next` can follow it.
   */
  *runPending(next?: StatementText): Script {
    if (this.#pending.length > 0) yield* this.afterInFlight(this.run(false));
    if (this.#mustDrain(next)) yield* this.drain();
  }

  /** Like `runPending`. If that begins a transaction, `next` has been routed without the snapshots that it needs. */
  *runPendingBefore(next: StatementText | undefined): Script {
    const { group } = this.#session;
    yield* this.runPending();
    if (next === undefined || !group.isSnapshotMode || this.#session.discarding) return;
    // The caller cannot fail its message, so retry after a cancel request.
    while (!(yield* group.takeSnapshot({ analysis: next.analysis, protocol: "extended" })));
  }

  /** Returns whether the client has received ReadyForQuery. */
  *run(last: boolean): Script<boolean> {
    const session = this.#session;
    const { replicas, takesSnapshots } = this;
    // When nothing has joined the leading statements, the last of them follows the others.
    const end = Math.min(this.#leadingCount, this.#pending.length - 1);
    const count = this.#pending.findLastIndex(({ executes }, i) => executes && i < end) + 1;
    const standaloneBegin = this.#standaloneBegin;
    this.#standaloneBegin = undefined;
    if (standaloneBegin !== undefined && count === 0) {
      if (this.#pending.at(-1)?.label === "") this.#take(); // the Query is sent unchanged
      yield* standaloneBegin;
      return false;
    }
    const batched = this.#binds.withRebinds(this.#take());
    const requiresSnapshot = count > 0 && takesSnapshots && batched.some(needsSnapshot);
    const pending = requiresSnapshot ? batched.toSpliced(count, 0, ...snapshotInSegment) : batched;
    const readyAfter = standaloneBegin === undefined ? 0 : count;
    const requests = new BatchRequests(session, this.#copies, pending, { last, readyAfter });
    const request = requests.request(
      count,
      requiresSnapshot ? count + snapshotInSegment.length : 0,
    );
    this.lastAnalysis = request.analysis;
    const outcome = yield* session.executor.run(request, replicas);
    const { failed, completed, unsentCompletion, isReadySent, lostAfter } = outcome;
    // After a client disconnect, an internal cancel request may have failed the BEGIN, and nothing
    // may be committed.
    if (failed && completed < readyAfter && !session.isClientGone) {
      // The server discarded the segment after BEGIN, which PostgreSQL would have run as a separate
      // transaction.
      this.#resolveNames(pending.slice(0, count), completed, requests, replicas);
      session.onDone(request.analysis, true, replicas);
      session.ready();
      this.#pending = batched.slice(count);
      return yield* this.run(last);
    }
    this.#resolveNames(pending, failed ? completed : pending.length, requests, replicas);
    if (lostAfter) this.#copies.onPartialSuccess(request, lostAfter, []);
    // After a failure the last statement does not count as done even if the main node completed it:
    // another node may have rejected it.
    const executions = pending.filter(({ executes }) => executes).length;
    const done = pending
      .slice(0, failed ? completed : undefined)
      .flatMap((each) => each.executes ?? []);
    for (const { analysis } of new Set(done.slice(0, failed ? executions - 1 : undefined))) {
      session.onDone(analysis, false, replicas);
    }
    const read = failed ? undefined : batched.find(needsSnapshot)?.statement;
    if (read !== undefined) session.group.recordRead(read.analysis, replicas);
    if (requiresSnapshot) session.group.turn.updateRouter(); // `onDone` for the BEGIN reset it
    if (unsentCompletion !== undefined) session.toClient(unsentCompletion);
    if (!failed) return isReadySent;
    session.discarding = !last;
    session.onDone(request.analysis, true, replicas);
    return isReadySent;
  }

  /** Empties the batch, and returns its messages. */
  #take(): readonly BatchMessage[] {
    this.#executed = [];
    this.#bytes = this.#leadingCount = 0;
    return this.#pending.splice(0);
  }

  /** `completed` messages were executed, the next one has failed, and the following ones were discarded. */
  #resolveNames(
    pending: readonly BatchMessage[],
    completed: number,
    requests: BatchRequests,
    replicas: readonly Replica[],
  ): void {
    const { names } = this.#session;
    for (const [i, { change }] of pending.entries()) {
      if (change === undefined) continue;
      if (i < completed) {
        names.resolve(change, replicas, "good");
        this.#copies.onExecuted(change, requests.executedOn(i));
        continue;
      }
      if (change instanceof ReplicatedStatement)
        this.#copies.onParseFailed(change, requests.executedOn(i));
      names.resolve(change, replicas, i === completed ? "failed" : "skipped");
    }
  }
}
