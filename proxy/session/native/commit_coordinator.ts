/** Ends a transaction on several nodes so that either all of them commit it or none does. */

import { FAILED, IDLE, IN_TRANSACTION } from "../../protocol/pending_response.ts";
import type { Protocol } from "../../routing/route.ts";
import type { Agreement } from "./agreement.ts";
import { checkDeferredKeys } from "./deferred_keys.ts";
import { Exchange } from "./exchange.ts";
import type { LastCommit } from "./last_commit.ts";
import type { Replica } from "./replica.ts";
import { abortMessages, internalMessages, type ReplicaGroup } from "./replica_group.ts";
import type { NodeExchange, NodeRequest, ReplicaGroupHost, Script } from "./scripts.ts";

type CommitResult = {
  readonly exchanges: readonly NodeExchange[];
  readonly rejection: Uint8Array | undefined;
};

export class CommitCoordinator {
  readonly #host: ReplicaGroupHost;
  readonly #group: ReplicaGroup;
  /** The COMMIT sent by `commitAfterRead`. */
  #sent: NodeExchange | undefined;

  constructor(host: ReplicaGroupHost, group: ReplicaGroup) {
    this.#host = host;
    this.#group = group;
  }

  /**
   * Pipelines the COMMIT of an internal transaction that only reads. It changes no rows, so it
   * needs no turn. After an error the server rolls back instead. `finish` must follow.
   */
  commitAfterRead(replica: Replica, protocol: Protocol): void {
    const exchange = replica.send(new Exchange("nothing"), internalMessages[protocol].commit);
    this.#sent = { replica, exchange };
  }

  /**
   * Commits or rolls back the internal transaction, if any, and returns the resulting error. With
   * `last`, the main node's response may still be pending afterwards.
   */
  *finish(protocol: Protocol, last?: LastCommit): Script<Uint8Array | undefined> {
    const group = this.#group;
    if (!group.internal) return undefined;
    const sent = this.#sent;
    this.#sent = undefined;
    if (sent?.exchange.isComplete === true && sent.replica.status === IDLE) {
      group.setInternalState("none");
      return sent.exchange.error;
    }
    const open = group.opened;
    const messages = internalMessages[protocol];
    const { internalState } = this.#host.router.transaction;
    const commits =
      internalState === "open" && open.every(({ status }) => status === IN_TRANSACTION);
    const send = (replica: Replica) =>
      replica.send(
        new Exchange(replica === group.main ? "notices" : "nothing"),
        commits ? messages.commit : messages.rollback,
      );
    const result = yield* this.endTransaction(
      open,
      commits ? "commit" : "rollback",
      send,
      messages.rollback,
      last,
    );
    // A cancel request may have stopped the COMMIT before it ran. The client must not see the
    // failed transaction.
    const failed = group.members.filter(({ status }) => status === FAILED);
    if (failed.length > 0) yield* group.query(failed, "ROLLBACK", protocol);
    group.setInternalState("none");
    if (result.rejection !== undefined || last?.isPending) return result.rejection;
    // Lost nodes have left the cluster, and do not count.
    const exchanges = result.exchanges.filter(({ exchange }) => !exchange.lost);
    if (exchanges.length < result.exchanges.length && group.main === undefined) {
      return yield* group.terminateNoNodes();
    }
    const agreement = group.mismatches.compare(exchanges);
    if (agreement.kind === "kinds") yield* group.mismatches.onKindMismatch("COMMIT", agreement);
    return exchanges[0]?.exchange.error;
  }

  /**
   * Commits on the main node last, because other sessions wait for its locks. One other node
   * commits first; if it fails, no node commits. For a possibly SERIALIZABLE transaction the main
   * node goes first, since only it knows what the transactions have read. If `last` is pending
   * afterwards, `exchanges` omits the main node.
   */
  *endTransaction(
    targets: readonly Replica[],
    end: "commit" | "rollback" | "two_phase",
    send: (replica: Replica) => Exchange,
    rollback: Uint8Array,
    last?: LastCommit,
  ): Script<CommitResult> {
    const group = this.#group;
    const refused = end === "commit" && (yield* this.#checkDeferred(targets, send, rollback));
    if (refused) return refused;
    if (group.hasSnapshot) yield* group.turn.acquire("commit");
    group.progress = "bound";
    const [main, ...others] = targets;
    const exchanges: NodeExchange[] = [];
    const sendTo = (replica: Replica): NodeExchange => {
      const exchange = send(replica);
      exchange.endsTransaction = true;
      return { replica, exchange };
    };
    let rejection: Uint8Array | undefined;
    const isMainFirst = this.#host.router.transaction.serializable.isPossible && others.length > 0;
    const firstCommitter = end === "commit" ? (isMainFirst ? main : others.shift()) : undefined;
    if (firstCommitter !== undefined) {
      firstCommitter.commit = "ahead";
      exchanges.push(sendTo(firstCommitter));
      yield "responses";
      firstCommitter.commit = "free";
      const first = exchanges[0]?.exchange;
      // A lost connection or an error after the commit is not a rejection.
      rejection = first?.lost || first?.hasExecuted ? undefined : first?.failure;
      // A node whose connection has ended meanwhile lacks the commit. Detached nodes are not in `links` any
      // more.
      const disconnected = rejection === undefined ? targets.filter((each) => each.lost) : [];
      for (const each of disconnected)
        if (group.links[each.id] === each) group.mismatches.onLostDuringCommit(each);
    }
    const role = end === "rollback" || rejection !== undefined ? "undoing" : "bound";
    group.setCommitRole(targets, role);
    if (rejection === undefined) {
      for (const replica of group.alive(others)) exchanges.push(sendTo(replica));
      if (others.length > 0) yield "responses";
      if (main !== undefined && main !== firstCommitter && group.alive([main]).length > 0) {
        const sent = sendTo(main);
        if (main === group.main && last?.mayDefer(exchanges)) {
          group.clearCommitRoles();
          group.setCommitRole([main], role);
          last.defer(sent, exchanges);
          return { exchanges, rejection };
        }
        exchanges.unshift(sent);
        yield "responses";
      }
    } else {
      // If the transaction still exists on that node, it never tried to commit, so leave it failed
      // on all nodes.
      const undoing = firstCommitter?.status === FAILED ? abortMessages : rollback;
      for (const replica of group.alive(targets)) {
        if (replica !== firstCommitter) replica.send(new Exchange("nothing"), undoing);
      }
      yield "responses";
    }
    group.clearCommitRoles();
    if (group.main?.status === IDLE) group.hasSnapshot = false;
    group.turn.release();
    return { exchanges, rejection };
  }

  /**
   * Checks deferred constraints on the main node before any node commits. The checks take locks and
   * could otherwise deadlock there after another node has committed. Returns undefined unless they
   * fail.
   */
  *#checkDeferred(
    targets: readonly Replica[],
    send: (replica: Replica) => Exchange,
    rollback: Uint8Array,
  ): Script<CommitResult | undefined> {
    const group = this.#group;
    const { catalog, transaction } = this.#host.router;
    const [main] = targets;
    if (catalog.deferredKeys.exist === false || main === undefined || targets.length === 1) return;
    if (transaction.serializable.isPossible || !(transaction.wroteData || group.internal)) return;
    // The fast path needed no check and sent the COMMIT, but the cache was invalidated since.
    if (group.isTakingOver) return;
    group.progress = "bound";
    const rejection = yield* checkDeferredKeys(this.#host, group, main);
    if (rejection === undefined) return;
    // The main node responds to the COMMIT's Parse and Bind. Its Execute only rolls back, so it
    // counts as failed.
    const exchange = send(main);
    yield "responses";
    if (exchange.hasExecuted) exchange.completed--;
    // A COMMIT AND CHAIN has begun another transaction there, and a cancel request may end a ROLLBACK.
    const isOpen = ({ status }: Replica) => status !== IDLE;
    while (group.alive(targets).some(isOpen)) {
      for (const each of group.alive(targets).filter(isOpen))
        each.send(new Exchange("nothing"), rollback);
      yield "responses";
    }
    group.clearCommitRoles();
    group.hasSnapshot = false;
    return { exchanges: [{ replica: main, exchange }], rejection };
  }

  /**
   * Undoes a statement on the other nodes after one node rejected it. Returns that node's exchange.
   */
  *undo(
    sql: string,
    request: NodeRequest,
    exchanges: readonly NodeExchange[],
    agreement: Extract<Agreement, { kind: "kinds" }>,
  ): Script<Exchange> {
    const rejection = exchanges.find(({ exchange }) => exchange.failure !== undefined)?.exchange;
    const done = exchanges.filter(({ exchange }) => exchange.failure === undefined);
    const replicas = done.map(({ replica }) => replica);
    this.#group.progress = "bound";
    this.#group.setCommitRole(replicas);
    const undone = yield* this.#group.query(replicas, sql, request.protocol);
    this.#group.clearCommitRoles();
    const notUndone = replicas.filter((_, i) => undone[i]?.lost || undone[i]?.error !== undefined);
    for (const { id } of notUndone)
      this.#host.replication.warn(
        `node ${id} committed a statement that failed on other nodes: ${request.sql}`,
        sql,
      );
    if (rejection?.failure === undefined || undone.some(({ error }) => error !== undefined)) {
      return yield* this.#group.mismatches.onKindMismatch(request.sql, agreement);
    }
    this.#host.toClient(rejection.failure);
    return rejection;
  }
}
