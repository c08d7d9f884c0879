/**
 * Enforces query_timeout, idle_transaction_timeout, transaction_timeout and client_idle_timeout.
 * It sits between the session and the socket, and only for clients that have one of them.
 */
import type { PgpoolError } from "../../../core/base/errors.ts";
import type { Log } from "../../../core/base/ports.ts";
import { replicates } from "../../../core/base/state.ts";
import { MessageTap } from "../../../core/wire/message_tap.ts";
import type { ClientLeases } from "../../pool/shared/lease/client_leases.ts";
import type { ByteSink } from "../../protocol/pending_response.ts";
import type { Backend } from "../../server/backend.ts";
import { cancelOn } from "../../server/cancel_keys.ts";
import type { Session } from "../../session/session.ts";
import type { EngineServices } from "../engine_services.ts";
import {
  type Activity,
  ActivityTimer,
  activityListener,
  type Timeouts,
} from "../tracking/activity_timer.ts";

export interface TimedClient {
  readonly conn: ByteSink;
  readonly session: Session;
  readonly log: Log;
  readonly input: { readonly isPaused: boolean };
  readonly leases: Pick<ClientLeases, "mode" | "nodesInUse"> | undefined;
  readonly servers: { readonly awaitsServer: boolean; runningBackends(): readonly Backend[] };
  terminate(error: PgpoolError): void;
}

export const hasTimeout = (timeouts: Timeouts): boolean =>
  timeouts.queryTimeoutMs > 0 ||
  timeouts.idleTransactionTimeoutMs > 0 ||
  timeouts.transactionTimeoutMs > 0 ||
  timeouts.clientIdleTimeoutMs !== undefined;

export class ClientTimeouts implements ByteSink {
  settings: Timeouts;
  readonly #client: TimedClient;
  readonly #engine: EngineServices;
  #timer: ActivityTimer | undefined;
  readonly #responses = new MessageTap(activityListener);
  /** A replicated session may outlive its timeout, to finish a write on all nodes. */
  #hasExpired = false;

  constructor(client: TimedClient, engine: EngineServices, settings: Timeouts) {
    this.#client = client;
    this.#engine = engine;
    this.settings = settings;
  }

  /** Scanning must start at a message boundary. After a reload, `check` retries until there is one. */
  start(): void {
    const { session } = this.#client;
    if (session.run(() => session.requests.refreshClientSink()) !== true) return;
    this.#timer = new ActivityTimer(this.#engine.steadyClock, session.inTransaction);
  }

  onClientData(): void {
    this.#timer?.onProgress();
  }

  /** The time from the last `check` to the next timeout, if the client stays idle. */
  get remainingMs(): number {
    return this.#timer?.remainingMs ?? Infinity;
  }

  check(): void {
    if (this.#hasExpired || this.#client.session.ended) return;
    if (this.#timer === undefined) this.start();
    const error = this.#timer?.tick(this.#activity, this.#applicable);
    if (error !== undefined) this.#expire(error);
  }

  /** A session that has acquired its connection may be idle to hold a lock or to listen. */
  get #applicable(): Timeouts {
    const { leases } = this.#client;
    const holdsServer = leases?.mode === "session" && leases.nodesInUse.length > 0;
    return holdsServer ? { ...this.settings, clientIdleTimeoutMs: undefined } : this.settings;
  }

  get #activity(): Activity {
    const { session, input, servers } = this.#client;
    if (!session.busy && !input.isPaused) return "idle";
    const isWaiting = servers.awaitsServer || !session.busy;
    return isWaiting && !this.#engine.config.disconnect_on_wait_timeout ? "waiting" : "running";
  }

  /** The connections are never reused, so a late cancel request cannot hit another client. */
  #expire(error: PgpoolError): void {
    const client = this.#client;
    const { state } = this.#engine;
    this.#hasExpired = true;
    // A replicated session cancels its own statements, unless the nodes would diverge.
    for (const backend of replicates(state) ? [] : client.servers.runningBackends()) {
      // A hung server would never close the connection, which counts toward the pool size.
      void cancelOn(backend, this.#engine, client.log).then((result) => {
        if (result !== "withheld") backend.conn.destroy();
      });
    }
    client.terminate(error);
  }

  // ---------------------------------------------------------------- ByteSink

  send(bytes: Uint8Array): boolean {
    if (this.#timer !== undefined) this.#responses.push(this.#timer, bytes);
    return this.#client.conn.send(bytes);
  }

  pause(): void {
    this.#client.conn.pause();
  }

  resume(): void {
    this.#client.conn.resume();
  }

  get reportsHangup(): boolean {
    return this.#client.conn.reportsHangup === true;
  }
}
