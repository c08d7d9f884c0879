/** Derives one worker's limits for a pool from the configuration. */
import type { NodeId } from "../../../core/base/state.ts";
import { limitsAllModes, poolSizeOf } from "../../../core/config/pool_limits.ts";
import { type PoolSettings, resolvePool } from "../../../core/config/pools/resolve.ts";
import type { Config } from "../../../core/config/schema.ts";
import { type Limits, limitShareOf, shareOf } from "../../../core/config/workers.ts";
import type { CapSpec, LimitSpecs } from "./connection_caps.ts";
import type { PoolLimits } from "./pool_limits.ts";

type ConfiguredEngine = {
  readonly config: Config;
  readonly limits: Limits;
  readonly server?: { readonly key: string } | undefined;
};

export class PoolConfig {
  readonly source: Config;
  readonly settings: PoolSettings;
  readonly limits: PoolLimits;
  readonly #caps: readonly CapSpec[];
  readonly #serverKey: string;
  /** Undefined unless the size applies to all pools of the entry and user together. */
  readonly #sizeScope: string | undefined;

  /** The `previous` settings remain if a reload has removed the entry or changed its user. */
  constructor({ config, limits: { share }, server }: ConfiguredEngine, previous: PoolSettings) {
    const { name, user, clientUser } = previous;
    const resolved = resolvePool(config, { database: name, user: clientUser });
    const settings = resolved?.user === user ? resolved : previous;
    const total = limitsAllModes(config) ? poolSizeOf(config, settings) : settings.size;
    const size = limitShareOf(total, share);
    const reserve = shareOf(settings.reserveSize, share);
    const stallReserve = limitShareOf(Math.min(config.stall_reserve_size, total), share);
    this.source = config;
    this.settings = settings;
    this.#serverKey = server?.key ?? "";
    this.limits = {
      size,
      baseSize: size,
      totalSize: total,
      stalledLoan: 0,
      min: shareOf(settings.minSize, share),
      reserve,
      stallReserve,
      reserveAfterMs: config.reserve_pool_timeout * 1000,
      waitMs: settings.queryWaitTimeoutMs,
      maxWaiting: limitShareOf(config.max_waiting_clients, share),
      idleMs: config.server_idle_timeout * 1000,
      checkMs: config.server_check_delay * 1000,
      lifeMs: settings.serverLifetime * 1000,
    };
    const cap = (name: CapSpec["name"], scope: string, limit: number): CapSpec => ({
      name,
      scope,
      limit: limitShareOf(limit, share),
      total: limit,
    });
    // Narrowest first, since a connection evicted for one cap also makes room under the wider ones.
    const entryCaps: readonly CapSpec[] = [
      // Some startup parameters need a separate pool.
      {
        name: "pool_size",
        scope: `${name}\0${user}`,
        limit: settings.isListed ? size + reserve + stallReserve : 0,
        total,
      },
      cap("max_db_connections", name, settings.maxDbConnections),
      cap("max_user_connections", user, settings.maxUserConnections),
    ];
    const serverCap = cap("max_server_connections", "", config.max_server_connections);
    // Outdated values must not override those of other pools.
    this.#caps = settings === resolved ? [...entryCaps, serverCap] : [serverCap];
    this.#sizeScope = settings === resolved && settings.isListed ? `${name}\0${user}` : undefined;
  }

  /** `poolKey` identifies the pool in all workers. */
  specsOn(node: NodeId, poolKey: string): LimitSpecs {
    const server = `${this.#serverKey} ${node}`;
    const { baseSize: base, totalSize: total } = this.limits;
    return {
      size: { key: `pool_size ${server} ${this.#sizeScope ?? poolKey}`, total, base },
      caps: this.#caps.map((cap) => ({ ...cap, scope: `${server} ${cap.scope}` })),
    };
  }
}

/**
 * CREATE DATABASE waits five seconds for other connections to its template to end. Clients keep one connection, as
 * the server may not accept their password again.
 */
export const templateLimits = (limits: PoolLimits, clientCount: number): PoolLimits => ({
  ...limits,
  min: Math.min(clientCount, 1),
  idleMs: 1,
});
