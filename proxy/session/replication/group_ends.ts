/** Ends a transaction on several nodes so that either all of them commit it or none does. */
import type { Agreement } from "../../../core/routing/agreement.ts";
import type { Protocol } from "../../routing/route.ts";
import { FAILED, IDLE, IN_TRANSACTION } from "../protocol/due_response.ts";
import { checkDeferredKeys } from "./deferred_keys.ts";
import { Exchange } from "./exchange.ts";
import type { LastCommit } from "./last_commit.ts";
import type { Replica } from "./replica.ts";
import { failingMessages, ownMessages, type ReplicaGroup } from "./replica_group.ts";
import type { Asked, NodeRequest, ReplicaGroupHost, Script } from "./scripts.ts";

type Conclusion = { readonly asked: readonly Asked[]; readonly refusal: Uint8Array | undefined };

export class GroupEnds {
  readonly #host: ReplicaGroupHost;
  readonly #group: ReplicaGroup;
  /** The COMMIT sent by `commitAfterRead`. */
  #sent: Asked | undefined;

  constructor(host: ReplicaGroupHost, group: ReplicaGroup) {
    this.#host = host;
    this.#group = group;
  }

  /**
   * Pipelines the COMMIT of an internal transaction that only reads. It changes no rows, so it
   * needs no turn. After an error the server rolls back instead. `finish` must follow.
   */
  endBehindRead(replica: Replica, protocol: Protocol): void {
    const exchange = replica.ask(new Exchange("nothing"), ownMessages[protocol].commit);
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
    if (sent?.exchange.isAnswered === true && sent.replica.status === IDLE) {
      group.noteOwn("none");
      return sent.exchange.error;
    }
    const open = group.opened;
    const messages = ownMessages[protocol];
    const { own } = this.#host.router.transaction;
    const commits = own === "open" && open.every(({ status }) => status === IN_TRANSACTION);
    const ask = (replica: Replica) =>
      replica.ask(
        new Exchange(replica === group.main ? "notices" : "nothing"),
        commits ? messages.commit : messages.rollback,
      );
    const result = yield* this.conclude(
      open,
      commits ? "commit" : "rollback",
      ask,
      messages.rollback,
      last,
    );
    // A cancel request may have stopped the COMMIT before it ran. The client must not see the
    // failed transaction.
    const failed = group.members.filter(({ status }) => status === FAILED);
    if (failed.length > 0) yield* group.ask(failed, "ROLLBACK", protocol);
    group.noteOwn("none");
    if (result.refusal !== undefined || last?.isDue) return result.refusal;
    // Lost nodes have left the cluster, and do not count.
    const asked = result.asked.filter(({ exchange }) => !exchange.lost);
    if (asked.length < result.asked.length && group.main === undefined) {
      return yield* group.nobodyLeft();
    }
    const agreement = group.differences.agreementOf(asked);
    if (agreement.kind === "kinds") yield* group.differences.kindsDiffer("COMMIT", agreement);
    return asked[0]?.exchange.error;
  }

  /**
   * Commits on the main node last, because other sessions wait for its locks. One other node
   * commits first; if it fails, no node commits. For a possibly SERIALIZABLE transaction the main
   * node goes first, since only it knows what the transactions have read. If `last` is pending
   * afterwards, `exchanges` omits the main node.
   */
  *conclude(
    targets: readonly Replica[],
    end: "commit" | "rollback" | "two_phase",
    ask: (replica: Replica) => Exchange,
    rollback: Uint8Array,
    last?: LastCommit,
  ): Script<Conclusion> {
    const group = this.#group;
    const refused = end === "commit" && (yield* this.#checkDeferred(targets, ask, rollback));
    if (refused) return refused;
    if (group.hasSnapshot) yield* group.turn.take("commit");
    group.progress = "bound";
    const [main, ...others] = targets;
    const asked: Asked[] = [];
    const asking = (replica: Replica): Asked => {
      const exchange = ask(replica);
      exchange.endsTransaction = true;
      return { replica, exchange };
    };
    let refusal: Uint8Array | undefined;
    const isMainAhead = this.#host.router.transaction.serializable.isPossible && others.length > 0;
    const ahead = end === "commit" ? (isMainAhead ? main : others.shift()) : undefined;
    if (ahead !== undefined) {
      ahead.commit = "ahead";
      asked.push(asking(ahead));
      yield "answers";
      ahead.commit = "free";
      const first = asked[0]?.exchange;
      // A lost connection or an error after the commit is not a rejection.
      refusal = first?.lost || first?.hasExecuted ? undefined : first?.failure;
      // A node whose connection has ended meanwhile lacks the commit. Detached nodes are not in `links` any
      // more.
      const parted = refusal === undefined ? targets.filter((each) => each.lost) : [];
      for (const each of parted) if (group.links[each.id] === each) group.differences.parted(each);
    }
    const part = end === "rollback" || refusal !== undefined ? "undoing" : "bound";
    group.bind(targets, part);
    if (refusal === undefined) {
      for (const replica of group.alive(others)) asked.push(asking(replica));
      if (others.length > 0) yield "answers";
      if (main !== undefined && main !== ahead && group.alive([main]).length > 0) {
        const sent = asking(main);
        if (main === group.main && last?.mayBeLeft(asked)) {
          group.release();
          group.bind([main], part);
          last.leave(sent, asked);
          return { asked, refusal };
        }
        asked.unshift(sent);
        yield "answers";
      }
    } else {
      // If the transaction still exists on that node, it never tried to commit, so leave it failed
      // on all nodes.
      const undoing = ahead?.status === FAILED ? failingMessages : rollback;
      for (const replica of group.alive(targets)) {
        if (replica !== ahead) replica.ask(new Exchange("nothing"), undoing);
      }
      yield "answers";
    }
    group.release();
    if (group.main?.status === IDLE) group.hasSnapshot = false;
    group.turn.leave();
    return { asked, refusal };
  }

  /**
   * Checks deferred constraints on the main node before any node commits. The checks take locks and
   * could otherwise deadlock there after another node has committed. Returns undefined unless they
   * fail.
   */
  *#checkDeferred(
    targets: readonly Replica[],
    ask: (replica: Replica) => Exchange,
    rollback: Uint8Array,
  ): Script<Conclusion | undefined> {
    const group = this.#group;
    const { catalog, transaction } = this.#host.router;
    const [main] = targets;
    if (catalog.hasDeferredKeys === false || main === undefined || targets.length === 1) return;
    if (transaction.serializable.isPossible || !(transaction.wroteData || group.internal)) return;
    group.progress = "bound";
    const refusal = yield* checkDeferredKeys(this.#host, group, main);
    if (refusal === undefined) return;
    // The main node responds to the COMMIT's Parse and Bind. Its Execute only rolls back, so it
    // counts as failed.
    const exchange = ask(main);
    yield "answers";
    if (exchange.hasExecuted) exchange.completed--;
    // A COMMIT AND CHAIN has begun another transaction there, and a cancel request may end a ROLLBACK.
    const isOpen = ({ status }: Replica) => status !== IDLE;
    while (group.alive(targets).some(isOpen)) {
      for (const each of group.alive(targets).filter(isOpen))
        each.ask(new Exchange("nothing"), rollback);
      yield "answers";
    }
    group.release();
    group.hasSnapshot = false;
    return { asked: [{ replica: main, exchange }], refusal };
  }

  /**
   * Undoes a statement on the other nodes after one node rejected it. Returns that node's exchange.
   */
  *undo(
    sql: string,
    unit: NodeRequest,
    asked: readonly Asked[],
    agreement: Extract<Agreement, { kind: "kinds" }>,
  ): Script<Exchange> {
    const refusal = asked.find(({ exchange }) => exchange.failure !== undefined)?.exchange;
    const done = asked.filter(({ exchange }) => exchange.failure === undefined);
    const replicas = done.map(({ replica }) => replica);
    this.#group.progress = "bound";
    this.#group.bind(replicas);
    const undone = yield* this.#group.ask(replicas, sql, unit.protocol);
    this.#group.release();
    const left = replicas.filter((_, i) => undone[i]?.lost || undone[i]?.error !== undefined);
    for (const { id } of left)
      this.#host.replication.warn(`node ${id} has kept what others refused: ${unit.sql}`, sql);
    if (refusal?.failure === undefined || undone.some(({ error }) => error !== undefined)) {
      return yield* this.#group.differences.kindsDiffer(unit.sql, agreement);
    }
    this.#host.toClient(refusal.failure);
    return refusal;
  }
}
