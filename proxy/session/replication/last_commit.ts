/**
 * Native replication: pipelines the main node's COMMIT or ROLLBACK once all other nodes have
 * executed it and the client's next request has arrived. The session assumes success. Until the
 * response arrives it sends the client nothing else, and starts only work that the main node runs
 * first (`Batch.afterInFlight`).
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
  /** Makes the next messages `wait` for the main node before sending anything to the client. */
  followCommit(): void;
  ready(last?: Uint8Array): void;
}

type Due = {
  readonly main: Asked;
  readonly others: readonly Asked[];
  /** Set if ReadyForQuery must follow the response, preceded by the completion message `last`. */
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
   * Whether the session may continue without the main node's response. In snapshot isolation the
   * commit's turn must end first. DDL and parameter changes affect how the next statement is parsed
   * and routed.
   */
  mayBeLeft(others: readonly Asked[]): boolean {
    const session = this.#session;
    const { catalog } = session.router;
    if (session.group.isSnapshotMode || session.isClientGone || session.hasNews) return false;
    if (others.length === 0 || catalog.mayHaveChanged(catalog.generation)) return false;
    return others.every(hasEnded) && session.isFollowed;
  }

  /** Whether the client still awaits the response to a deferred COMMIT or ROLLBACK. */
  get isDue(): boolean {
    return this.#due !== undefined;
  }

  /** The client gets the rest of its response when `main` responds. */
  leave(main: Asked, others: readonly Asked[]): void {
    const session = this.#session;
    const { replica, exchange } = main;
    const due: Due = { main, others };
    this.#due = due;
    replica.status = IDLE;
    exchange.onAnswered = () => this.#answered(due);
    session.followCommit();
    // Flush now, in case an exception in the next message terminates the session.
    if (!replica.flush()) session.client.stream.pauseForNodes();
  }

  /** Returns whether this ReadyForQuery is deferred until the main node responds. */
  defersReady(last: Uint8Array | undefined): boolean {
    if (this.#due !== undefined) this.#due.ready = { last };
    return this.isDue;
  }

  #answered({ main, others, ready }: Due): void {
    const session = this.#session;
    const { replica, exchange } = main;
    this.#due = undefined;
    replica.commit = "free";
    // The statement after the COMMIT could not be cancelled when the client disconnected.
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

  /**
   * Waits for pending responses. If the main node was lost, forwards the rest from another node.
   */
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
