/**
 * Moves clients after a reload has given their pool another server or database. A running
 * transaction finishes where it began. Later input is buffered until the client has moved or is
 * disconnected, so it never reaches the old server.
 */

import { mainNode } from "../../core/base/state.ts";
import { type PoolSettings, resolvePool } from "../../core/config/pools/resolve.ts";
import type { Client } from "../client/connection/client.ts";
import { moveBlocker, moveReadiness, poolChanged } from "../client/connection/client_move.ts";
import type { ClientLogin, LoginEngine } from "../client/login/client_login.ts";
import { resolveRequest } from "../client/login/pool_request.ts";
import { sharedStartup } from "../pool/shared/login/startup_settings.ts";

/** Polling keeps the end of a transaction free of a check that almost never applies. */
const POLL_INTERVAL_MS = 5;

interface MovingEngine {
  /** The cluster of pgpool.conf. */
  readonly cluster: LoginEngine;
}

interface ClientList {
  readonly loggingIn: Iterable<ClientLogin>;
  each(work: (client: Client) => void): void;
}

export class ClientMoves {
  readonly #engine: MovingEngine;
  readonly #clients: ClientList;
  readonly #pending = new Set<Client>();
  /** Logins that began before a reload. */
  readonly #staleLogins = new WeakSet<ClientLogin>();
  #timer: ReturnType<typeof setTimeout> | undefined;

  constructor(engine: MovingEngine, clients: ClientList) {
    this.#engine = engine;
    this.#clients = clients;
  }

  onReload(clusters: Iterable<LoginEngine>): void {
    for (const cluster of clusters)
      for (const { pools, pool } of cluster.sharedPools.all())
        if (!this.#isCurrent(cluster, pools.settings)) pool.recycle();
    const { pool } = this.#engine.cluster.process;
    const outdated = pool.removeIdle((set) => !this.#isCurrent(set.cluster, set.identity.pool));
    for (const set of outdated) set.close();
    for (const login of this.#clients.loggingIn) this.#staleLogins.add(login);
    this.#clients.each((client) => this.#check(client));
    this.#poll();
  }

  /** Must precede the client's first message. */
  onAdmitted(login: ClientLogin, client: Client): void {
    if (!this.#staleLogins.has(login)) return;
    this.#check(client);
    this.#schedule();
  }

  /** Whether the pool's connections on this cluster match the configuration. */
  #isCurrent(cluster: object | undefined, pool: PoolSettings): boolean {
    const { cluster: main } = this.#engine;
    const now = resolvePool(main.config, { database: pool.name, user: pool.clientUser });
    if (now === undefined || now.connectQuery !== pool.connectQuery) return false;
    return isSameLogin(now, pool) && main.process.clusterOf(now.server) === cluster;
  }

  #check(client: Client): void {
    if (this.#isCurrent(client.cluster, client.request.pool)) return;
    this.#pending.add(client);
    client.set.markOutdated();
    client.input.ensurePausedMessages().awaitsMove = () => moveReadiness(client) !== "mid_request";
  }

  #schedule(): void {
    clearTimeout(this.#timer);
    if (this.#pending.size > 0) this.#timer = setTimeout(() => this.#poll(), POLL_INTERVAL_MS);
  }

  #poll(): void {
    for (const client of this.#pending) {
      client.activeSession?.run(() => this.#tryMove(client));
      if (client.activeSession !== undefined) continue;
      this.#pending.delete(client);
      // The last transactions may have opened connections since the reload.
      const pools = client.leases?.pools;
      if (pools?.clientCount === 0) for (const pool of pools.pools) pool?.recycle();
    }
    this.#schedule();
  }

  #tryMove(client: Client): void {
    client.leases?.inspectIfDue();
    const readiness = moveReadiness(client);
    const isPaused = this.#engine.cluster.gate.isPaused(client.request.pool.name);
    if (readiness === "ready") this.#move(client, undefined);
    // PAUSE does not wait for this request, so it must not continue after RESUME.
    else if (readiness === "mid_request" && isPaused)
      this.#move(client, "An extended query was in progress.");
    else client.input.pausedMessages?.resume();
  }

  #move(client: Client, requestBlocker: string | undefined): void {
    const { cluster: main } = this.#engine;
    const request = resolveRequest(main.config, client.request.client);
    if (request === undefined) {
      client.terminate(poolChanged(client, "The database is no longer listed."));
      return;
    }
    const target = main.process.clusterOf(request.pool.server);
    const blocker =
      requestBlocker ??
      moveBlocker(client, request.pool) ??
      (mainNode(target.state) === undefined || target.isBlocked
        ? "The new server is not accepting clients."
        : undefined);
    const prefersToStay = blocker !== undefined || client.leases?.mode === "session";
    if (prefersToStay && mayStay(client, target, request.pool)) {
      this.#pending.delete(client);
      client.input.pausedMessages?.cancelMove();
    } else if (blocker === undefined) {
      const pools = target.sharedPools.of(sharedStartup(request), request);
      client.moveTo(target, request, pools);
    } else client.terminate(poolChanged(client, blocker));
  }
}

const isSameLogin = (a: PoolSettings, b: PoolSettings): boolean =>
  a.dbname === b.dbname && a.user === b.user && a.target === b.target;

/**
 * Whether the client already uses the right server and database, as when the cluster of pgpool.conf
 * has moved and the client's entry has not.
 */
function mayStay({ cluster, request }: Client, target: LoginEngine, to: PoolSettings): boolean {
  if (!isSameLogin(request.pool, to)) return false;
  if (cluster === target) return true;
  // The target's query cache would miss this client's writes.
  if (target.changes?.cachesResults) return false;
  return addressesOf(cluster) === addressesOf(target);
}

const addressesOf = (cluster: Client["cluster"]): string =>
  cluster.state.nodes
    .map(({ id }) => cluster.addressOf(id))
    .map(({ hostname, port }) => `${hostname}:${port}`)
    .join();
