/**
 * The optional monitors of a client's traffic: statement timing and timeouts.
 * Each exists only if it is needed, since it scans responses.
 */

import type { PoolSettings } from "../../../core/config/pools/resolve.ts";
import type { ClientLeases } from "../../pool/shared/lease/client_leases.ts";
import type { ByteSink } from "../../protocol/pending_response.ts";
import type { EngineServices } from "../engine_services.ts";
import { resolveRequest } from "../login/pool_request.ts";
import {
  needsTracker,
  StatementTracker,
  type TrackedClient,
} from "../tracking/statement_tracker.ts";
import { ClientTimeouts, hasTimeout, type TimedClient } from "./client_timeouts.ts";

type MonitoredClient = TimedClient & TrackedClient & { readonly leases: ClientLeases | undefined };

export class ClientMonitors {
  readonly #client: MonitoredClient;
  readonly #engine: EngineServices;
  /** Undefined until a timeout is configured. */
  timeouts: ClientTimeouts | undefined;
  /** Undefined unless statements are timed. */
  tracker: StatementTracker | undefined;
  #isTrackerStale = false;

  constructor(client: MonitoredClient, engine: EngineServices) {
    this.#client = client;
    this.#engine = engine;
    if (this.#needsTracker) this.tracker = new StatementTracker(client, engine);
  }

  /** Responses pass through the tracker,  the timeouts and then the socket. */
  get sink(): ByteSink {
    return this.tracker ?? this.afterTracker;
  }

  get afterTracker(): ByteSink {
    return this.timeouts ?? this.#client.conn;
  }

  onClientData(): void {
    this.timeouts?.onClientData();
    if (this.#isTrackerStale) this.#updateTracker();
  }

  /** Called once the session exists, and after each reload. */
  applyConfig(): void {
    const { config } = this.#engine;
    const { request, leases } = this.#client;
    const { pool, replication } = resolveRequest(config, request.client) ?? request;
    this.#updateTimeouts(pool, replication);
    if (leases !== undefined)
      leases.hasLazyTransactions = pool.hasLazyTransactions && leases.mode === "transaction";
    this.#isTrackerStale = this.#needsTracker !== (this.tracker !== undefined);
  }

  get #needsTracker(): boolean {
    return needsTracker(this.#engine.config) && !this.#client.request.replication;
  }

  /** A tracker must start between requests, so a reload takes effect at the next one. */
  #updateTracker(): void {
    const { session } = this.#client;
    if (session.busy) return;
    session.run(() => {
      const { requests, stream } = session;
      if (stream.hasUnhandled || stream.isMidMessage || requests.messages.expects !== "request")
        return;
      if (requests.segmentState !== "closed" || !requests.refreshClientSink()) return;
      this.tracker = this.#needsTracker
        ? new StatementTracker(this.#client, this.#engine)
        : undefined;
      this.#isTrackerStale = false;
      requests.refreshClientSink();
    });
  }

  #updateTimeouts(pool: PoolSettings, replication: boolean): void {
    if (this.timeouts !== undefined) this.timeouts.settings = pool;
    else if (hasTimeout(pool) && !replication) {
      this.timeouts = new ClientTimeouts(this.#client, this.#engine, pool);
      this.timeouts.start();
    }
  }
}
