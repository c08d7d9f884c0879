/** Summarizes pool usage and pinned clients across pool modes. */

import { type PoolCounts, poolCounters, zeroCounts } from "./counters.ts";
import type { AdminView, PoolId, PoolTotals, TotalsView } from "./view.ts";

export type PoolUsage = PoolTotals & {
  /** Excludes the reserve. For client slots it is num_init_children, which all pools share. */
  readonly size: number;
  /** Includes pinned connections. */
  readonly inUse: number;
  readonly idle: number;
  readonly pinned: number;
  readonly waiting: number;
  readonly longestWaitSeconds: number;
};

export const poolKey = ({ server, node, database, user }: PoolId): string =>
  JSON.stringify([server, node, database, user]);

const noCounts = zeroCounts(poolCounters);

export const poolCountsOf = ({ pools }: TotalsView, id: PoolId): PoolCounts =>
  pools.get(poolKey(id)) ?? noCounts;

/** The pools that exist now, the busiest first. Omits unused ones. */
export function poolUsageOf(view: AdminView, now: number): readonly PoolUsage[] {
  const totals = view.totals();
  const rows = new Map<string, { -readonly [K in keyof PoolUsage]: PoolUsage[K] }>();
  const rowOf = (id: PoolId, size: number) => {
    const key = poolKey(id);
    const row = rows.get(key) ?? {
      ...{ server: id.server, node: id.node, database: id.database, user: id.user, size },
      ...{ inUse: 0, idle: 0, pinned: 0, waiting: 0, longestWaitSeconds: 0 },
      ...poolCountsOf(totals, id),
    };
    rows.set(key, row);
    return row;
  };
  for (const pool of view.serverPools()) {
    const row = rowOf(pool, pool.size);
    for (const name of ["inUse", "idle", "pinned", "waiting"] as const) row[name] += pool[name];
    row.longestWaitSeconds = Math.max(row.longestWaitSeconds, pool.longestWaitSeconds);
  }
  const slots = view.processes();
  const slotRowOf = ({ database, user }: PoolId) => rowOf({ database, user }, slots.length);
  for (const { pools } of slots)
    for (const set of pools) if (set) slotRowOf(set)[set.connected ? "inUse" : "idle"]++;
  for (const client of view.waiting()) {
    if (client.awaitsServer || view.gate.isPaused(client.database)) continue;
    const row = slotRowOf(client);
    row.waiting++;
    row.longestWaitSeconds = Math.max(row.longestWaitSeconds, (now - client.since) / 1000);
  }
  return [...rows.values()]
    .filter(({ inUse, idle, waiting, waits }) => inUse + idle + waiting + waits > 0)
    .sort((a, b) => b.waiting - a.waiting || b.inUse / b.size - a.inUse / a.size);
}

export type PinCount = { readonly reason: string; readonly clients: number };

/** Pinned clients by reason, the most frequent first. */
export function pinsOf(view: AdminView): readonly PinCount[] {
  const counts = new Map<string, number>();
  for (const { pinReason } of view.pooledClients())
    if (pinReason !== undefined) counts.set(pinReason, (counts.get(pinReason) ?? 0) + 1);
  return [...counts]
    .map(([reason, clients]) => ({ reason, clients }))
    .sort((a, b) => b.clients - a.clients);
}
