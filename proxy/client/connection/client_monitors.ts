/**
 * The optional monitors of a client's traffic: statement timing, the reserve guard, lazy transactions
 * and timeouts. Each exists only if it is needed, since it scans responses.
 */

import { replicates } from "../../../core/base/state.ts";
import type { PoolSettings } from "../../../core/config/pools/resolve.ts";
import type { ServerConnection } from "../../pool/shared/connections/server_connection.ts";
import type { ClientLeases } from "../../pool/shared/lease/client_leases.ts";
import type { Lease } from "../../pool/shared/lease/lease.ts";
import type { ByteSink } from "../../session/protocol/pending_response.ts";
import type { Meter } from "../../stats/meter.ts";
import type { EngineServices } from "../engine_services.ts";
import { resolveRequest } from "../login/pool_request.ts";
import {
  needsTracker,
  StatementTracker,
  type TrackedClient,
} from "../tracking/statement_tracker.ts";
import { ClientTimeouts, hasTimeout, type TimedClient } from "./client_timeouts.ts";
import { type LazyClient, LazyTransactions } from "./lazy_transactions.ts";
import { openedBlockOf, ReserveGuard } from "./reserve_guard.ts";

type MonitoredClient = TimedClient &
  TrackedClient &
  LazyClient & {
    readonly monitors: { readonly afterReserveGuard: ByteSink };
    readonly leases: ClientLeases | undefined;
    readonly meter: Meter;
  };

export class ClientMonitors {
  readonly #client: MonitoredClient;
  readonly #engine: EngineServices;
  /** Undefined until a timeout is configured. */
  timeouts: ClientTimeouts | undefined;
  /** Undefined unless statements are timed. */
  tracker: StatementTracker | undefined;
  #isTrackerStale = false;
  /** Undefined until `lazy_transactions` is on. */
  lazy: LazyTransactions | undefined;
  #isLazyMissing = false;
  /** Undefined until a block acquires a connection for a local setting during a stall. */
  reserveGuard: ReserveGuard | undefined;

  constructor(client: MonitoredClient, engine: EngineServices) {
    this.#client = client;
    this.#engine = engine;
    if (this.#needsTracker) this.tracker = new StatementTracker(client, engine);
  }

  /** Responses pass through the tracker, the reserve guard, the lazy block, the timeouts and then the socket. */
  get sink(): ByteSink {
    return this.tracker ?? this.afterTracker;
  }

  get afterTracker(): ByteSink {
    return this.reserveGuard ?? this.afterReserveGuard;
  }

  get afterReserveGuard(): ByteSink {
    return this.lazy ?? this.timeouts ?? this.#client.conn;
  }

  onClientData(): void {
    this.timeouts?.onClientData();
    if (this.#isTrackerStale || this.#isLazyMissing) this.#updateMonitors();
  }

  /** Separate from `onClientData`, which would otherwise allocate the closures' scope on every call. */
  #updateMonitors(): void {
    if (this.#isTrackerStale) this.#betweenRequests(() => this.#updateTracker());
    if (this.#isLazyMissing) this.#betweenRequests(() => this.#addLazy());
  }

  onGrantedDuringStall(lease: Lease, server: ServerConnection): void {
    const { session, leases, meter } = this.#client;
    if (leases?.mode !== "transaction" || replicates(this.#engine.state) || lease.holdsOther)
      return;
    if (session.ended || this.reserveGuard?.replay.isRunning) return;
    const block = session.run(() => openedBlockOf(session, lease, server));
    if (block === undefined) return;
    this.reserveGuard ??= new ReserveGuard(this.#client, leases, this.#engine.gate);
    this.reserveGuard.watch(block);
    if (this.lazy === undefined) meter.interpose(this.reserveGuard);
  }

  /** Called once the session exists, and after each reload. */
  applyConfig(): void {
    const { config, state } = this.#engine;
    const { request, leases } = this.#client;
    const { pool, replication } = resolveRequest(config, request.client) ?? request;
    this.#updateTimeouts(pool, replication);
    const isLazy = pool.hasLazyTransactions && leases?.mode === "transaction" && !replicates(state);
    if (this.lazy !== undefined) this.lazy.isEnabled = isLazy;
    this.#isLazyMissing = isLazy && this.lazy === undefined;
    this.#isTrackerStale = this.#needsTracker !== (this.tracker !== undefined);
  }

  get #needsTracker(): boolean {
    return needsTracker(this.#engine.config) && !this.#client.request.replication;
  }

  /** Continues the block of a client that has moved here, even if this pool has the option off. */
  inherit({ lazy }: ClientMonitors): void {
    if (lazy?.block.isOpen !== true) return;
    this.#addLazy();
    this.#client.session.requests.refreshClientSink();
    this.lazy?.block.inherit(lazy.block);
  }

  /** A monitor must start between requests, so a reload takes effect at the next one. */
  #betweenRequests(change: () => void): void {
    const { session } = this.#client;
    if (session.busy) return;
    session.run(() => {
      const { requests, stream } = session;
      if (stream.hasUnhandled || stream.isMidMessage || requests.expects !== "request") return;
      if (requests.segmentState !== "closed" || !requests.refreshClientSink()) return;
      change();
      requests.refreshClientSink();
    });
  }

  #updateTracker(): void {
    this.tracker = this.#needsTracker
      ? new StatementTracker(this.#client, this.#engine)
      : undefined;
    this.#isTrackerStale = false;
  }

  #addLazy(): void {
    const { leases, meter } = this.#client;
    if (leases === undefined) return;
    this.lazy = new LazyTransactions(this.#client, leases);
    this.lazy.isEnabled = this.#isLazyMissing;
    this.#isLazyMissing = false;
    meter.interpose(this.lazy);
  }

  #updateTimeouts(pool: PoolSettings, replication: boolean): void {
    if (this.timeouts !== undefined) this.timeouts.settings = pool;
    else if (hasTimeout(pool) && !replication) {
      this.timeouts = new ClientTimeouts(this.#client, this.#engine, pool);
      this.timeouts.start();
    }
  }
}
