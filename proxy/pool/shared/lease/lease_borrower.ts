/** Gets a lease a connection that has the client's state, and returns it to the pool. */
import { BackendRefused } from "../../../../core/auth/client.ts";
import type { NodeId } from "../../../../core/base/state.ts";
import { CatalogsUnreadable } from "../../../catalog/catalog_errors.ts";
import { ConnectionSetup } from "../../../isolation/connection_setup.ts";
import type { SessionSettings } from "../../../server/session_settings.ts";
import type { Borrower } from "../borrower.ts";
import type { ServerConnection } from "../connections/server_connection.ts";
import type { QueuePosition } from "../queue/queue_position.ts";
import type { ServerPool } from "../server_pool.ts";
import { Affinity } from "./affinity.ts";
import { CurrvalPin } from "./currval_pin.ts";
import type { LeaseClient } from "./lease_client.ts";
import { LeaseStatement } from "./lease_statement.ts";
import { LeaseStatus } from "./lease_status.ts";

/** After a failed pipelined setup, the client's request is either resent or canceled. */
export type SetupOutcome = "done" | "resend" | "cancel";

/** Receives the result of an acquire that had to wait. */
export interface AcquireHandler {
  /** The lease may be closed by now. For `unsolicited`, see `Backend.unsolicited`. */
  onReady(server: ServerConnection, outcome: SetupOutcome, unsolicited?: Uint8Array[]): void;
  onRefused(error: Error): void;
}

export class LeaseBorrower implements Borrower {
  readonly client: LeaseClient;
  readonly node: NodeId;
  readonly status = new LeaseStatus();
  readonly position: QueuePosition;
  readonly setup: ConnectionSetup;
  readonly affinity: Affinity;
  readonly currvalPin: CurrvalPin;
  readonly statement: LeaseStatement;
  readonly #pool: ServerPool;
  readonly #handler: AcquireHandler;

  constructor(client: LeaseClient, node: NodeId, pool: ServerPool, handler: AcquireHandler) {
    this.client = client;
    this.node = node;
    this.position = client.position;
    this.setup = new ConnectionSetup(client.state, node);
    this.affinity = new Affinity(client.state, this.setup, pool.connections.pins);
    this.currvalPin = new CurrvalPin(pool, this.setup);
    this.statement = new LeaseStatement(client, node, this.status, this.currvalPin);
    this.#pool = pool;
    this.#handler = handler;
  }

  get settings(): SessionSettings {
    return this.client.state.settings;
  }

  get isPinned(): boolean {
    return this.client.state.isPinned(this.node);
  }

  /** Whether the client has a connection while others wait for one. */
  get isAwaited(): boolean {
    return this.status.server !== undefined && this.#pool.waiters.count > 0;
  }

  // ---------------------------------------------------------------- waiting

  /** Returns a connection if one is ready now. Otherwise the handler gets the result. */
  acquire(): ServerConnection | undefined {
    const { activeSession, monitors } = this.client.host;
    const requests = activeSession?.requests;
    this.position.onRequest(requests?.transactionNumber ?? 0, requests?.inTransaction === true);
    const server = this.currvalPin.take(this) ?? this.#pool.tryAcquire(this);
    if (server !== undefined) return this.#startSetup(server) ? server : undefined;
    this.status.phase = "waiting";
    monitors.tracker?.beginWait();
    this.#pool.wait(this);
    return undefined;
  }

  cancelWait(options?: { readonly isRerouted: boolean }): void {
    if (!this.status.isWaiting) return;
    this.#endWait();
    this.#pool.cancelWait(this, options);
  }

  retryBegin(): void {
    const session = this.client.host.activeSession;
    this.cancelWait({ isRerouted: true });
    session?.nodesChanged();
  }

  onGranted(server: ServerConnection): void {
    this.#endWait();
    if (this.#startSetup(server)) this.#handler.onReady(server, "done");
  }

  refused(error: Error): void {
    this.#endWait();
    this.#handler.onRefused(error);
  }

  #endWait(): void {
    this.status.phase = "idle";
    this.client.host.monitors.tracker?.endWait();
  }

  // ---------------------------------------------------------------- setup

  /** Returns whether the connection is ready now. */
  #startSetup(server: ServerConnection): boolean {
    const { setup } = this;
    this.status.server = server;
    if (setup.needsUndefinedSetting) server.neededAt = this.#pool.now;
    setup.plan(server.state, this.affinity.onAcquire(server));
    this.client.host.meter?.recordAssignment();
    if (server.needsCheck) void this.#checkAndSetUp(server);
    else if (!this.#hasSharedChannels && setup.start(server.state)) return true;
    else this.#awaitSetup(server, this.#runSetup(server));
    return false;
  }

  /** Whether the connection must take over channels from the shared LISTEN connection. */
  get #hasSharedChannels(): boolean {
    const { listener } = this.client;
    return listener?.lease.status === this.status && listener.isShared;
  }

  /** Nothing of the client has been sent yet, so a dead connection is replaced without an error. */
  async #checkAndSetUp(server: ServerConnection): Promise<void> {
    const { status } = this;
    status.phase = "configuring";
    if (await this.#pool.closer.check(server)) {
      this.#awaitSetup(server, this.#runSetup(server));
      return;
    }
    status.phase = "idle";
    status.server = undefined;
    const next = status.isClosed ? undefined : this.acquire();
    if (next !== undefined) this.#handler.onReady(next, "done");
  }

  async #runSetup(server: ServerConnection): Promise<SetupOutcome> {
    await this.setup.run(server.state);
    if (this.#hasSharedChannels && !this.status.isClosed)
      await this.client.listener?.restore(server);
    return "done";
  }

  /** Repeats a failed pipelined setup in its own round trips. The server has skipped these messages. */
  repeatSetup(server: ServerConnection, skipped: Uint8Array[]): void {
    const work = this.#runSetup(server).then(async () =>
      (await this.setup.skipIfCancelled(server.state, skipped)) ? "cancel" : "resend",
    );
    this.#awaitSetup(server, work);
  }

  #awaitSetup(server: ServerConnection, work: Promise<SetupOutcome>): void {
    const { status } = this;
    status.phase = "configuring";
    work.then(
      (outcome) => {
        status.phase = "idle";
        const { unsolicited } = server.backend;
        server.backend.unsolicited = undefined;
        this.#handler.onReady(server, outcome, unsolicited);
      },
      (error: Error) => {
        status.phase = "idle";
        status.server = undefined;
        this.#onSetupIncomplete(server);
        const isIntact = error instanceof BackendRefused || error instanceof CatalogsUnreadable;
        if (isIntact && !server.isOutdated) this.#pool.release(server);
        else this.#pool.closer.drop(server);
        if (!status.isClosed) this.#handler.onRefused(error);
      },
    );
  }

  #onSetupIncomplete({ state }: ServerConnection): void {
    this.affinity.clear();
    this.setup.onIncomplete(state);
  }

  // ---------------------------------------------------------------- release

  release(): void {
    const server = this.detach();
    if (server === undefined) return;
    if (this.status.isClosed || !this.currvalPin.tryKeep(server, this.affinity.clientId))
      this.#pool.release(server);
  }

  /** No further connection will be acquired. The current one stays until it is released. */
  close(): void {
    this.status.isClosed = true;
    this.cancelWait();
    this.currvalPin.end();
  }

  /** Gives up the connection without returning it to the pool. */
  detach(): ServerConnection | undefined {
    const { server } = this.status;
    this.status.server = undefined;
    if (server !== undefined && !this.setup.onRelease(server.state))
      this.#onSetupIncomplete(server);
    return server;
  }
}
