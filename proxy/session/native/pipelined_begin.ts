/**
 * Native replication: pipelines a client's BEGIN with the following messages. The first node gets
 * them all before one Sync, so it discards them if BEGIN fails. The other nodes get only BEGIN, in
 * parallel. In snapshot isolation all nodes take their snapshots right after it. SAVEPOINT, RELEASE
 * and SET can follow BEGIN in the same way, or take its role inside a block.
 */
import { BACKEND } from "../../../core/wire/codes.ts";
import { beginsTransaction } from "../../protocol/effects.ts";
import { IDLE } from "../../protocol/pending_response.ts";
import { Exchange, type ForwardMode, isNotice } from "./exchange.ts";
import { haveDivergentSavepoints } from "./interrupted_queries.ts";
import { isAborted } from "./node_requests.ts";
import type { Replica } from "./replica.ts";
import type { ReplicaGroup } from "./replica_group.ts";
import type {
  LeadingBegin,
  NodeExchange,
  NodeRequest,
  ReplicaGroupHost,
  Script,
} from "./scripts.ts";

export type BeginResult =
  /** No node is in a transaction, or it has failed on all. The client has the error. */
  | { readonly kind: "failed"; readonly completed: number }
  /**
   * All nodes are in the transaction. `first` is undefined if its node was lost before any response
   * after BEGIN was forwarded.
   */
  | { readonly kind: "begun"; readonly first: NodeExchange | undefined };

export type OpeningOptions = {
  readonly host: ReplicaGroupHost;
  readonly group: ReplicaGroup;
  readonly leadingBegin: LeadingBegin;
  /** The node that gets all messages, and how its response is forwarded. */
  readonly replica: Replica;
  readonly forwardMode: ForwardMode;
  /**
   * Whether the other nodes must take their snapshots along with the read after BEGIN
   * (`ReplicaGroup.lacksSnapshots`).
   */
  readonly sharesSnapshot: boolean;
  send(request: NodeRequest, replica: Replica, forwardMode: ForwardMode): Exchange;
};

/**
 * Acquires the turn if snapshots are needed. Returns false if the wait was cancelled inside an open
 * block.
 */
export function* takeTurn(group: ReplicaGroup, { snapshotAfter }: LeadingBegin): Script<boolean> {
  if (snapshotAfter === 0) return true;
  if (group.inTransaction) return yield* group.turn.acquireForSnapshot();
  yield* group.turn.acquire("snapshot");
  return true;
}

/**
 * Sends the messages, and returns when either all nodes are in the transaction or none is. If they take snapshots,
 * the session must have its turn.
 */
export function* beginWith(options: OpeningOptions): Script<BeginResult> {
  const { host, group, replica, forwardMode, sharesSnapshot, send } = options;
  const { begin, count, whole, snapshotAfter } = options.leadingBegin;
  const exchange = send(whole, replica, forwardMode);
  const rest = group.members.filter((each) => each !== replica);
  const exchanges = rest.map((each) => ({
    replica: each,
    exchange: send(begin, each, "buffered"),
  }));
  if (sharesSnapshot) group.shareSnapshot(rest);
  const snapshots =
    snapshotAfter > 0
      ? group.requestSnapshots(rest, { replica, exchange, after: snapshotAfter })
      : [];
  // After a BEGIN with an early response, these queries end with a Flush.
  if (sharesSnapshot || snapshotAfter > 0) group.syncEarly(replica);
  yield "responses";
  const others = exchanges.filter((each) => !each.exchange.lost);
  const hasRejected = exchange.error !== undefined && !replica.fatal && exchange.completed < count;
  let reported = exchange;
  let first: NodeExchange | undefined = { replica, exchange };
  if (exchange.lost && !hasRejected) {
    // Forward the rest of the BEGIN response from another node.
    const next = others[0]?.exchange ?? (yield* group.terminateNoNodes(replica.lossReason));
    const frames = next.allBuffered;
    for (const frame of exchange.notYetForwarded(frames)) host.toClient(frame);
    const responses = frames.filter((frame) => !isNotice(frame)).length;
    if (!exchange.hasForwardedAfter(responses) || exchange.completed < count)
      [first, reported] = [undefined, next];
  }
  const [head = begin, second] = begin.statements ?? [];
  const isBegin = beginsTransaction(head.analysis);
  const isOnlyBegin = isBegin && second === undefined;
  if (isBegin && !reported.hasExecuted) {
    if (reported.forwardMode !== "response" && reported.failure !== undefined)
      host.toClient(reported.failure);
    yield* group.query(group.begun, "ROLLBACK");
    return { kind: "failed", completed: reported.completed };
  }
  // A cancel request may have ended the BEGIN on some nodes only.
  const late = others.filter((each) => each.exchange.failure !== undefined);
  const toRetry = late.filter((each) => isOnlyBegin || each.replica.status === IDLE);
  const rejecting = isBegin ? yield* retryBegin(group, toRetry, head.sql) : [];
  if (rejecting.length > 0) {
    // Compare only BEGIN. The first node's response may end with a later message's error.
    const begun = new Exchange("nothing");
    begun.kind = BACKEND.CommandComplete;
    const responses = group.members.map(
      (each) => rejecting.find((one) => one.replica === each) ?? { replica: each, exchange: begun },
    );
    const agreement = group.mismatches.compare(responses);
    if (agreement.kind === "kinds") yield* group.mismatches.onKindMismatch(head.sql, agreement);
    return yield* group.terminateNoNodes();
  }
  // The turn is over, so a node without a snapshot would now get a different one. Only BEGIN can be
  // retried; any other failure has aborted the transaction.
  const missing = snapshotAfter > 0 || !isOnlyBegin ? [...late, ...snapshots] : [];
  const isStopped = reported.completed < (isOnlyBegin ? count : Math.max(count, snapshotAfter));
  const reportedError = reported.lost && !isStopped ? undefined : reported.failure;
  const error =
    (isStopped ? reportedError : undefined) ??
    missing.find(({ exchange }) => exchange.failure && !exchange.lost)?.exchange.failure;
  if (error === undefined) return { kind: "begun", first };
  const all = [{ replica, exchange: reported }, ...others];
  group.savepointsDiffer = haveDivergentSavepoints(begin, all, host.router);
  if (sharesSnapshot) host.router.transaction.isSnapshotShared = false;
  if ((sharesSnapshot || snapshotAfter > 0) && !isOnlyBegin) {
    // A ROLLBACK TO must not lead back into a transaction of which only some nodes have a snapshot.
    const isTaken = all.some(({ exchange }) => exchange.completed >= count);
    if (snapshotAfter > 0) group.hasSnapshot = isTaken;
    group.savepointsDiffer ||= isTaken;
  }
  if (reportedError === undefined || reported.forwardMode !== "response")
    host.toClient(reportedError ?? error);
  yield* group.abortOnAll();
  return { kind: "failed", completed: reported.completed };
}

/** Returns the nodes that reject BEGIN again. */
function* retryBegin(
  group: ReplicaGroup,
  late: readonly NodeExchange[],
  sql: string,
): Script<readonly NodeExchange[]> {
  const replicas = late.map(({ replica }) => replica);
  // A cancel request that comes at the very end of the BEGIN leaves a failed transaction.
  const failed = replicas.filter(({ status }) => status !== IDLE);
  if (failed.length > 0) yield* group.query(failed, "ROLLBACK");
  const again = yield* group.query(replicas, sql);
  return late.filter((_, i) => again[i]?.error !== undefined && !again[i].lost);
}

/**
 * Rolls back the other nodes when a parallel BEGIN was cancelled on the main node (first in
 * `exchanges`). Returns false if the responses differ for another reason.
 */
export function* rollBackBegin(
  group: ReplicaGroup,
  exchanges: readonly NodeExchange[],
): Script<boolean> {
  const [main] = exchanges;
  if (main === undefined || !isAborted(main.exchange) || group.inTransaction) return false;
  const idle = exchanges.filter(({ replica }) => replica.status === IDLE);
  if (idle.some(({ exchange }) => exchange.failure === undefined)) return false;
  yield* group.query(group.begun, "ROLLBACK");
  return true;
}
