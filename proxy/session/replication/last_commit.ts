/**
 * In native replication, the COMMIT of pgpool on the main node, when all other nodes have committed and the client has
 * sent its next segment. The session goes on as if that COMMIT had succeeded. Until the answer it sends the client
 * nothing else, and begins only what the main node runs first (`Batch.behindOthers`).
 */
import { IDLE } from "../due_response.ts";
import { readyWith } from "../messages.ts";
import type { ReplicaGroup } from "./replica_group.ts";
import type { Asked, ReplicaGroupHost, Script } from "./scripts.ts";

interface Session extends ReplicaGroupHost {
  readonly group: ReplicaGroup;
  readonly isClientGone: boolean;
  /** Whether changed parameters or notifications must come before the next ReadyForQuery. */
  readonly hasNews: boolean;
  ready(): void;
}

export class LastCommit {
  readonly #session: Session;
  #sent: Asked | undefined;

  constructor(session: Session) {
    this.#session = session;
  }

  /**
   * Whether the session may go on without the answer. In snapshot isolation the turn of the commit must end first.
   * Changed definitions and parameters decide how the next statement is parsed and routed.
   */
  get mayBeLeft(): boolean {
    const { group, router, isClientGone, hasNews } = this.#session;
    const isRedefined = router.catalog.mayHaveChanged(router.catalog.generation);
    return !group.isSnapshotMode && !isClientGone && !hasNews && !isRedefined;
  }

  /** Whether the main node has such a COMMIT, and has not answered it. */
  get isDue(): boolean {
    return this.#sent?.exchange.isAnswered === false && !this.#sent.exchange.lost;
  }

  /** `asked` has all nodes. The client gets its ReadyForQuery as soon as `main` has answered. */
  leave(main: Asked, asked: readonly Asked[]): void {
    const session = this.#session;
    const { replica, exchange } = main;
    this.#sent = main;
    replica.status = IDLE;
    replica.commit = "bound";
    exchange.onAnswered = () => {
      replica.commit = "free";
      // The statement behind the COMMIT could not be cancelled when the client left.
      if (session.isClientGone && replica.isCancellable) void session.replication.cancel(replica);
      const { differences } = session.group;
      const agreement = exchange.error && differences.agreementOf(asked);
      if (agreement?.kind === "kinds") differences.endSession("COMMIT", agreement);
      else session.ready();
    };
    // The node gets the COMMIT even if an exception in the next message ends the session.
    if (!replica.flush()) session.client.stream.pauseForNodes();
  }

  /** Waits for the answers of the nodes. If the main node was lost, the others have committed all the same. */
  *hear(): Script {
    yield "answers";
    if (this.#sent?.exchange.lost === true) this.#session.toClient(readyWith(IDLE));
    this.#sent = undefined;
  }
}
