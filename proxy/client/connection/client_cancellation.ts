/** A client's cancel key, and the cancellation of its running or waiting statement. */
import { CanceledWhileWaiting, type PgpoolError } from "../../../core/base/errors.ts";
import type { Log } from "../../../core/base/ports.ts";
import { CommitOutcomeUnknown } from "../../../core/failover/synchronous/commit_waits.ts";
import type { BackendSet } from "../../pool/backend_set.ts";
import type { ClientLeases } from "../../pool/shared/lease/client_leases.ts";
import {
  type CancelKey,
  type Cancellable,
  cancelOn,
  orphanedStatements,
} from "../../server/cancel_keys.ts";
import type { SessionEnd } from "../../session/handler/ports.ts";
import { cancelledWithoutPrimary, type Session } from "../../session/session.ts";
import type { EngineServices } from "../engine_services.ts";
import type { ClientServers } from "./client_servers.ts";

interface CancellationDeps {
  readonly engine: EngineServices;
  readonly session: Session;
  readonly set: BackendSet;
  readonly leases: Pick<ClientLeases, "isWaiting" | "hasInternalWork" | "cancelWait"> | undefined;
  readonly servers: Pick<
    ClientServers,
    "awaitsPrimary" | "awaitsServer" | "reconnection" | "runningBackends"
  >;
  readonly input: { readonly isPaused: boolean };
  readonly lifecycle: { terminate(error: PgpoolError): void };
}

const cancelledInQueue = new CanceledWhileWaiting("a free server connection");
const cancelledDuringInternalQuery = new CanceledWhileWaiting("an internal query");

export class ClientCancellation implements Cancellable {
  readonly #deps: CancellationDeps;
  #key: CancelKey | undefined;

  constructor(deps: CancellationDeps) {
    this.#deps = deps;
  }

  issueKey(model: CancelKey): CancelKey {
    this.#key = this.#deps.engine.process.cancelKeys.issue(model, this);
    return this.#key;
  }

  /** A client keeps its key when it moves to another server. */
  inherit(previous: ClientCancellation): void {
    this.#key = previous.#key;
    if (this.#key !== undefined) this.#deps.engine.process.cancelKeys.transfer(this.#key, this);
  }

  /** A driver that times out may disconnect before its cancel request arrives. */
  revokeKey(end: SessionEnd): void {
    if (this.#key === undefined) return;
    const { engine, servers } = this.#deps;
    const running = end.kind === "terminate" ? [] : servers.runningBackends();
    if (running.length === 0) engine.process.cancelKeys.revoke(this.#key);
    else engine.process.cancelKeys.revokeLater(this.#key, orphanedStatements(running, engine));
  }

  /** Cancels the statement that is running, or waits for a server. */
  async cancel(log: Log): Promise<void> {
    const { engine, session, set, lifecycle } = this.#deps;
    const error = this.#waitCancelError();
    if (error !== undefined && session.cancelWaiting(error)) {
      this.#endWait();
      return;
    }
    const busy = set.backends.filter(
      (each) => each && session.currentLinks()[each.node]?.isCancellable,
    );
    const sending = Promise.all(busy.map((each) => cancelOn(each, engine, log)));
    session.run(() => session.requests.onCancel(busy.length > 0 ? sending : undefined));
    // The client wants to stop waiting, and neither success nor an error would be true.
    if ((await sending).includes("withheld") && session.busy)
      lifecycle.terminate(new CommitOutcomeUnknown());
  }

  /** A statement that waits for a server does not get one after it is blocked. */
  rejectWaitingIfBlocked(): void {
    const { session, servers } = this.#deps;
    if (!session.hasBlockedWaiting() || !servers.awaitsServer) return;
    session.run(() => session.stream.resume());
    this.#endWait();
  }

  /** The waiting statement has failed. A later one in the pipeline may be waiting now. */
  #endWait(): void {
    const { session, servers, leases } = this.#deps;
    if (session.ended) return;
    if (!session.busy) servers.reconnection?.cancel();
    if (session.stream.waitingType === undefined) leases?.cancelWait();
  }

  /** The error for cancelling a statement that is not yet sent; undefined if none is waiting. */
  #waitCancelError(): PgpoolError | undefined {
    const { leases, servers, input } = this.#deps;
    if (leases?.isWaiting) return cancelledInQueue;
    if (servers.awaitsPrimary) return cancelledWithoutPrimary;
    return leases?.hasInternalWork && !input.isPaused ? cancelledDuringInternalQuery : undefined;
  }
}
