/**
 * In native replication, the COMMIT or ROLLBACK on the main node, when all other nodes have executed it and the client
 * has sent its next request. The session goes on as if the main node had succeeded too. Until its answer the session
 * sends the client nothing else, and begins only what the main node runs first (`Batch.behindOthers`).
 */
import { IDLE } from "../protocol/due_response.ts";
import { readyWith, text } from "../protocol/messages.ts";
import type { ReplicaGroup } from "./replica_group.ts";
import type { Asked, ReplicaGroupHost, Script } from "./scripts.ts";

interface Session extends ReplicaGroupHost {
  readonly group: ReplicaGroup;
  readonly isClientGone: boolean;
  /** Whether changed parameters or notifications must come before the next ReadyForQuery. */
  readonly hasNews: boolean;
  /** Whether the client's next messages have been received, up to a Query, a Sync or a Flush. */
  readonly isFollowed: boolean;
  /** The next messages must `hear` the main node before anything else is told. */
  followCommit(): void;
  ready(last?: Uint8Array): void;
}

type Due = {
  readonly main: Asked;
  readonly others: readonly Asked[];
  /** A ReadyForQuery follows the answer, with the message that has completed the statement in front of it. */
  ready?: { readonly last: Uint8Array | undefined };
};

const hasEnded = ({ replica, exchange }: Asked): boolean =>
  replica.status === IDLE && !exchange.lost && !exchange.failure && !exchange.hasChangedParameter;

export class LastCommit {
  readonly #session: Session;
  #due: Due | undefined;

  constructor(session: Session) {
    this.#session = session;
  }

  /**
   * Whether the session may go on without the main node's answer. In snapshot isolation the turn of the commit must end
   * first. Changed definitions and parameters decide how the next statement is parsed and routed.
   */
  mayBeLeft(others: readonly Asked[]): boolean {
    const session = this.#session;
    const { catalog } = session.router;
    if (session.group.isSnapshotMode || session.isClientGone || session.hasNews) return false;
    if (others.length === 0 || catalog.mayHaveChanged(catalog.generation)) return false;
    return others.every(hasEnded) && session.isFollowed;
  }

  /** Whether the client has yet to be told the answer to such a COMMIT or ROLLBACK. */
  get isDue(): boolean {
    return this.#due !== undefined;
  }

  /** The client gets the end of its answer as soon as `main` has answered. */
  leave(main: Asked, others: readonly Asked[]): void {
    const session = this.#session;
    const { replica, exchange } = main;
    const due: Due = { main, others };
    this.#due = due;
    replica.status = IDLE;
    exchange.onAnswered = () => this.#answered(due);
    session.followCommit();
    // The node gets the COMMIT even if an exception in the next message ends the session.
    if (!replica.flush()) session.client.stream.pauseForNodes();
  }

  /** Returns whether the client gets this ReadyForQuery later, with the main node's answer. */
  defersReady(last: Uint8Array | undefined): boolean {
    if (this.#due !== undefined) this.#due.ready = { last };
    return this.isDue;
  }

  #answered({ main, others, ready }: Due): void {
    const session = this.#session;
    const { replica, exchange } = main;
    this.#due = undefined;
    replica.commit = "free";
    // The statement behind the COMMIT could not be cancelled when the client left.
    if (session.isClientGone && replica.isCancellable) void session.replication.cancel(replica);
    const { differences } = session.group;
    const agreement = exchange.failure && differences.agreementOf([main, ...others]);
    if (agreement?.kind === "kinds") {
      const tag = others[0]?.exchange.outcome;
      differences.endSession(tag ? text(tag, 5, tag.length - 1) : "COMMIT", agreement);
      return;
    }
    if (exchange.audience === "rows" && exchange.outcome) session.toClient(exchange.outcome);
    if (ready !== undefined) session.ready(ready.last);
  }

  /** Waits for the answers of the nodes. If the main node was lost, the client gets the rest from another one. */
  *hear(): Script {
    yield "answers";
    if (this.#due === undefined) return;
    const { main, others, ready } = this.#due;
    this.#due = undefined;
    const { exchange } = main;
    const rest: (Uint8Array | undefined)[] =
      exchange.audience === "rows" ? exchange.unheardOf(others[0]?.exchange.whole ?? []) : [];
    if (ready !== undefined) rest.push(ready.last, readyWith(IDLE));
    for (const frame of rest) if (frame !== undefined) this.#session.toClient(frame);
  }
}
