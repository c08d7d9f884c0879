/** Describes a lease's waiting or running statement to the pool, for stall protection and overload. */
import type { NodeId } from "../../../../core/base/state.ts";
import {
  isBegin,
  isOnlyControl,
  transactionEndOf,
} from "../../../../core/sql/analysis/transaction_end.ts";
import { FRONTEND } from "../../../../core/wire/codes.ts";
import type { BorrowerStatement } from "../borrower.ts";
import type { CurrvalPin } from "./currval_pin.ts";
import type { LeaseClient } from "./lease_client.ts";
import type { LeaseStatus } from "./lease_status.ts";

export class LeaseStatement implements BorrowerStatement {
  readonly #client: LeaseClient;
  readonly #node: NodeId;
  readonly #status: Readonly<LeaseStatus>;
  readonly #currvalPin: CurrvalPin;

  constructor(client: LeaseClient, node: NodeId, status: LeaseStatus, currvalPin: CurrvalPin) {
    this.#client = client;
    this.#node = node;
    this.#status = status;
    this.#currvalPin = currvalPin;
  }

  get queryId(): string | undefined {
    const { isClosed, isBusy, isWaiting, server } = this.#status;
    if (isClosed || isBusy || (server !== undefined && this.#client.isWaiting)) return undefined;
    const session = this.#client.host.activeSession;
    const analysis = session?.busy ? session.requests.lastStatement : undefined;
    if (session === undefined || analysis === undefined) return undefined;
    // A BEGIN that could not be deferred stands for its block, which may stall.
    if (isWaiting && this.isOnlyBegin) return this.#client.queryIdOf(analysis);
    // BEGIN itself does not stall, and COMMIT may wait for a standby.
    const { statement } = analysis;
    const isBoundary = isBegin(statement) || transactionEndOf(statement) !== "none";
    if (isBoundary && isOnlyControl(analysis)) return undefined;
    // In a block it may stand for later statements that stall, while it is quick by itself.
    const isInBlock = session.requests.isLastStatementInBlock === true;
    return this.#client.queryIdOf(analysis) + (isInBlock ? " in a block" : "");
  }

  get isOnlyBegin(): boolean {
    const analysis = this.#client.host.activeSession?.requests.lastStatement;
    if (analysis === undefined || this.#status.hasUnsent) return false;
    return isOnlyControl(analysis) && isBegin(analysis.statement);
  }

  /** An error cannot replace a Sync, or precede pending responses. */
  canReject(): boolean {
    const { activeSession: session } = this.#client.host;
    const type = session?.run(() => session.stream.waitingType);
    if (type === undefined || type === FRONTEND.Sync || this.#status.hasUnsent) return false;
    return session?.currentLinks().some((link) => link?.busy) === false;
  }

  get isEvictable(): boolean | undefined {
    const session = this.#client.host.activeSession;
    if (session === undefined || this.#client.state.retains(this.#node)) return false;
    return session.run(() => session.requests.isEvictable);
  }

  evict(done: Promise<boolean>): void {
    const { session } = this.#client.host;
    session.run(() => session.requests.evict?.(done));
    // A connection that is pinned for currval() would stay with the evicted statement.
    void done.then((isCanceled) => isCanceled && this.#currvalPin.end());
  }
}
