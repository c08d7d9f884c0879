/**
 * Native replication: pipelines the main node's COMMIT or ROLLBACK once all other nodes have
 * executed it and the client's next request has arrived. The session assumes success. Until the
 * response arrives it sends the client nothing else, and starts only work that the main node runs
 * first (`Batch.afterInFlight`).
 */

import { readyWith, text } from "../../protocol/messages.ts";
import { IDLE } from "../../protocol/pending_response.ts";
import type { ReplicaGroup } from "./replica_group.ts";
import type { NodeExchange, ReplicaGroupHost, Script } from "./scripts.ts";

interface Session extends ReplicaGroupHost {
  readonly group: ReplicaGroup;
  readonly isClientGone: boolean;
  /** Whether changed parameters or notifications must come before the next ReadyForQuery. */
  readonly hasAsyncMessages: boolean;
  /** Whether the client's next messages have been received, up to a Query, a Sync or a Flush. */
  readonly hasNextRequest: boolean;
  /** Makes the next messages `wait` for the main node before sending anything to the client. */
  followCommit(): void;
  ready(last?: Uint8Array): void;
}

type PendingCommit = {
  readonly main: NodeExchange;
  readonly others: readonly NodeExchange[];
  /** Set if ReadyForQuery must follow the response, preceded by the completion message `last`. */
  ready?: { readonly last: Uint8Array | undefined };
};

const hasEnded = ({ replica, exchange }: NodeExchange): boolean =>
  replica.status === IDLE && !exchange.lost && !exchange.failure && !exchange.hasChangedParameter;

export class LastCommit {
  readonly #session: Session;
  #pending: PendingCommit | undefined;

  constructor(session: Session) {
    this.#session = session;
  }

  /**
   * Whether the session may continue without the main node's response. In snapshot isolation the
   * commit's turn must end first. DDL and parameter changes affect how the next statement is parsed
   * and routed.
   */
  mayDefer(others: readonly NodeExchange[]): boolean {
    const session = this.#session;
    const { catalog } = session.router;
    if (session.group.isSnapshotMode || session.isClientGone || session.hasAsyncMessages)
      return false;
    if (others.length === 0 || catalog.visibility.ranDdl) return false;
    return others.every(hasEnded) && session.hasNextRequest;
  }

  /** Whether the client still awaits the response to a deferred COMMIT or ROLLBACK. */
  get isPending(): boolean {
    return this.#pending !== undefined;
  }

  /** The client gets the rest of its response when `main` responds. */
  defer(main: NodeExchange, others: readonly NodeExchange[]): void {
    const session = this.#session;
    const { replica, exchange } = main;
    const pending: PendingCommit = { main, others };
    this.#pending = pending;
    replica.assumeStatus(IDLE);
    exchange.onComplete = () => this.#onResponse(pending);
    session.followCommit();
    // Flush now, in case an exception in the next message terminates the session.
    if (!replica.flush()) session.client.stream.pauseForNodes();
  }

  /** Returns whether this ReadyForQuery is deferred until the main node responds. */
  defersReady(last: Uint8Array | undefined): boolean {
    if (this.#pending !== undefined) this.#pending.ready = { last };
    return this.isPending;
  }

  #onResponse({ main, others, ready }: PendingCommit): void {
    const session = this.#session;
    const { replica, exchange } = main;
    this.#pending = undefined;
    replica.commit = "free";
    // The statement after the COMMIT could not be cancelled when the client disconnected.
    if (session.isClientGone && replica.isCancellable) void session.replication.cancel(replica);
    const { mismatches } = session.group;
    const agreement = exchange.failure && mismatches.compare([main, ...others]);
    if (agreement?.kind === "kinds") {
      const tag = others[0]?.exchange.completion;
      mismatches.terminateSession(tag ? text(tag, 5, tag.length - 1) : "COMMIT", agreement);
      return;
    }
    if (exchange.forwardMode === "rows" && exchange.completion)
      session.toClient(exchange.completion);
    if (ready !== undefined) session.ready(ready.last);
  }

  /**
   * Waits for pending responses. If the main node was lost, forwards the rest from another node.
   */
  *wait(): Script {
    yield "responses";
    if (this.#pending === undefined) return;
    const { main, others, ready } = this.#pending;
    this.#pending = undefined;
    const { exchange } = main;
    const rest: (Uint8Array | undefined)[] =
      exchange.forwardMode === "rows"
        ? exchange.notYetForwarded(others[0]?.exchange.allBuffered ?? [])
        : [];
    if (ready !== undefined) rest.push(ready.last, readyWith(IDLE));
    for (const frame of rest) if (frame !== undefined) this.#session.toClient(frame);
  }
}
