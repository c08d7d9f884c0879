/**
 * The optional monitors of a client's traffic: statement timing and timeouts. Each exists only if
 * the configuration needs it, since it scans every response.
 */
import type { ByteSink } from "../../session/protocol/pending_response.ts";
import type { EngineServices } from "../engine_services.ts";
import { resolveRequest } from "../login/pool_request.ts";
import {
  needsTracker,
  StatementTracker,
  type TrackedClient,
} from "../tracking/statement_tracker.ts";
import { ClientTimeouts, hasTimeout, type TimedClient } from "./client_timeouts.ts";

export class ClientMonitors {
  readonly #client: TimedClient & TrackedClient;
  readonly #engine: EngineServices;
  /** Undefined until a timeout is configured. */
  timeouts: ClientTimeouts | undefined;
  /** Undefined unless statements are timed. */
  tracker: StatementTracker | undefined;
  #isTrackerStale = false;

  constructor(client: TimedClient & TrackedClient, engine: EngineServices) {
    this.#client = client;
    this.#engine = engine;
    if (this.#needsTracker) this.tracker = new StatementTracker(client, engine);
  }

  /** Responses pass through the tracker, then the timeouts, then the socket. */
  get sink(): ByteSink {
    return this.tracker ?? this.timeouts ?? this.#client.conn;
  }

  onClientData(): void {
    this.timeouts?.onClientData();
    if (this.#isTrackerStale) this.#updateTracker();
  }

  /** Called once the session exists, and after each reload. */
  applyConfig(): void {
    this.#updateTimeouts();
    this.#isTrackerStale = this.#needsTracker !== (this.tracker !== undefined);
  }

  get #needsTracker(): boolean {
    return needsTracker(this.#engine.config) && !this.#client.request.replication;
  }

  /** Tracking must start between requests, so a reload takes effect at the next one. */
  #updateTracker(): void {
    const { session } = this.#client;
    if (session.busy) return;
    session.run(() => {
      const { requests, stream } = session;
      if (stream.hasUnhandled || stream.isMidMessage || requests.expects !== "request") return;
      if (requests.segmentState !== "closed" || !requests.refreshClientSink()) return;
      this.tracker = this.#needsTracker
        ? new StatementTracker(this.#client, this.#engine)
        : undefined;
      this.#isTrackerStale = false;
      requests.refreshClientSink();
    });
  }

  #updateTimeouts(): void {
    const { pool, replication } =
      resolveRequest(this.#engine.config, this.#client.request.client) ?? this.#client.request;
    if (this.timeouts !== undefined) this.timeouts.settings = pool;
    else if (hasTimeout(pool) && !replication) {
      this.timeouts = new ClientTimeouts(this.#client, this.#engine, pool);
      this.timeouts.start();
    }
  }
}
