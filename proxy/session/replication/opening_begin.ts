/**
 * Native replication: pipelines a client's BEGIN with the following messages. The first node gets
 * them all before one Sync, so it discards them if BEGIN fails. The other nodes get only BEGIN, in
 * parallel. In snapshot isolation all nodes take their snapshots right after it. SAVEPOINT, RELEASE
 * and SET can follow BEGIN in the same way, or take its role inside a block.
 */
import { BACKEND } from "../../../core/wire/codes.ts";
import { IDLE } from "../protocol/due_response.ts";
import { begins } from "../protocol/effects.ts";
import { type Audience, Exchange, isNotice } from "./exchange.ts";
import { isAborted } from "./node_requests.ts";
import type { Replica } from "./replica.ts";
import type { ReplicaGroup } from "./replica_group.ts";
import type { Asked, NodeRequest, Opening, ReplicaGroupHost, Script } from "./scripts.ts";
import { haveOtherSavepoints } from "./stopped_queries.ts";

export type Begun =
  /** No node is in a transaction, or it has failed on all. The client has the error. */
  | { readonly kind: "failed"; readonly completed: number }
  /**
   * All nodes are in the transaction. `first` is undefined if its node was lost before any response
   * after BEGIN was forwarded.
   */
  | { readonly kind: "begun"; readonly first: Asked | undefined };

export type OpeningOptions = {
  readonly host: ReplicaGroupHost;
  readonly group: ReplicaGroup;
  readonly opening: Opening;
  /** The node that gets all messages, and how its response is forwarded. */
  readonly replica: Replica;
  readonly audience: Audience;
  /**
   * Whether the other nodes must take their snapshots along with the read after BEGIN
   * (`ReplicaGroup.lacksSnapshots`).
   */
  readonly sharesSnapshot: boolean;
  ask(unit: NodeRequest, replica: Replica, audience: Audience): Exchange;
};

/**
 * Acquires the turn if snapshots are needed. Returns false if the wait was cancelled inside an open
 * block.
 */
export function* takeTurn(group: ReplicaGroup, { snapshotAfter }: Opening): Script<boolean> {
  if (snapshotAfter === 0) return true;
  if (group.inTransaction) return yield* group.turn.takeForSnapshot();
  yield* group.turn.take("snapshot");
  return true;
}

/**
 * Sends the messages, and returns when either all nodes are in the transaction or none is. If they take snapshots,
 * the session must have its turn.
 */
export function* beginWith(options: OpeningOptions): Script<Begun> {
  const { host, group, replica, audience, sharesSnapshot, ask } = options;
  const { begin, count, whole, snapshotAfter } = options.opening;
  const exchange = ask(whole, replica, audience);
  const rest = group.members.filter((each) => each !== replica);
  const asked = rest.map((each) => ({ replica: each, exchange: ask(begin, each, "kept") }));
  if (sharesSnapshot) group.shareSnapshot(rest);
  const snapshots =
    snapshotAfter > 0 ? group.askSnapshots(rest, { replica, exchange, after: snapshotAfter }) : [];
  // After a BEGIN with an early response, these queries end with a Flush.
  if (sharesSnapshot || snapshotAfter > 0) group.syncEarly(replica);
  yield "answers";
  const others = asked.filter((each) => !each.exchange.lost);
  const hasRefused = exchange.error !== undefined && !replica.fatal && exchange.completed < count;
  let told = exchange;
  let first: Asked | undefined = { replica, exchange };
  if (exchange.lost && !hasRefused) {
    // Forward the rest of the BEGIN response from another node.
    const next = others[0]?.exchange ?? (yield* group.nobodyLeft(replica.why));
    const frames = next.whole;
    for (const frame of exchange.unheardOf(frames)) host.toClient(frame);
    const answers = frames.filter((frame) => !isNotice(frame)).length;
    if (!exchange.isHeardBehind(answers) || exchange.completed < count)
      [first, told] = [undefined, next];
  }
  const [head = begin, second] = begin.statements ?? [];
  const isBegin = begins(head.facts);
  const isOnlyBegin = isBegin && second === undefined;
  if (isBegin && !told.hasExecuted) {
    if (told.audience !== "answer" && told.failure !== undefined) host.toClient(told.failure);
    yield* group.ask(group.begun, "ROLLBACK");
    return { kind: "failed", completed: told.completed };
  }
  // A cancel request may have ended the BEGIN on some nodes only.
  const late = others.filter((each) => each.exchange.failure !== undefined);
  const unbegun = late.filter((each) => isOnlyBegin || each.replica.status === IDLE);
  const refusing = isBegin ? yield* beginAgain(group, unbegun, head.sql) : [];
  if (refusing.length > 0) {
    // Compare only BEGIN. The first node's response may end with a later message's error.
    const begun = new Exchange("nothing");
    begun.kind = BACKEND.CommandComplete;
    const answers = group.members.map(
      (each) => refusing.find((one) => one.replica === each) ?? { replica: each, exchange: begun },
    );
    const agreement = group.differences.agreementOf(answers);
    if (agreement.kind === "kinds") yield* group.differences.kindsDiffer(head.sql, agreement);
    return yield* group.nobodyLeft();
  }
  // The turn is over, so a node without a snapshot would now get a different one. Only BEGIN can be
  // retried; any other failure has aborted the transaction.
  const lacking = snapshotAfter > 0 || !isOnlyBegin ? [...late, ...snapshots] : [];
  const isStopped = told.completed < (isOnlyBegin ? count : Math.max(count, snapshotAfter));
  const ownError = told.lost && !isStopped ? undefined : told.failure;
  const error =
    (isStopped ? ownError : undefined) ??
    lacking.find(({ exchange }) => exchange.failure && !exchange.lost)?.exchange.failure;
  if (error === undefined) return { kind: "begun", first };
  const all = [{ replica, exchange: told }, ...others];
  group.savepointsDiffer = haveOtherSavepoints(begin, all, host.router);
  if (sharesSnapshot) host.router.transaction.isSnapshotShared = false;
  if ((sharesSnapshot || snapshotAfter > 0) && !isOnlyBegin) {
    // A ROLLBACK TO must not lead back into a transaction of which only some nodes have a snapshot.
    const isTaken = all.some(({ exchange }) => exchange.completed >= count);
    if (snapshotAfter > 0) group.hasSnapshot = isTaken;
    group.savepointsDiffer ||= isTaken;
  }
  if (ownError === undefined || told.audience !== "answer") host.toClient(ownError ?? error);
  yield* group.failTogether();
  return { kind: "failed", completed: told.completed };
}

/** Returns the nodes that reject BEGIN again. */
function* beginAgain(
  group: ReplicaGroup,
  late: readonly Asked[],
  sql: string,
): Script<readonly Asked[]> {
  const replicas = late.map(({ replica }) => replica);
  // A cancel request that comes at the very end of the BEGIN leaves a failed transaction.
  const failed = replicas.filter(({ status }) => status !== IDLE);
  if (failed.length > 0) yield* group.ask(failed, "ROLLBACK");
  const again = yield* group.ask(replicas, sql);
  return late.filter((_, i) => again[i]?.error !== undefined && !again[i].lost);
}

/**
 * Rolls back the other nodes when a parallel BEGIN was cancelled on the main node (first in
 * `exchanges`). Returns false if the responses differ for another reason.
 */
export function* undoBegin(group: ReplicaGroup, asked: readonly Asked[]): Script<boolean> {
  const [main] = asked;
  if (main === undefined || !isAborted(main.exchange) || group.inTransaction) return false;
  const idle = asked.filter(({ replica }) => replica.status === IDLE);
  if (idle.some(({ exchange }) => exchange.failure === undefined)) return false;
  yield* group.ask(group.begun, "ROLLBACK");
  return true;
}
