/** The number of worker processes (`workers`), and how limits are divided among them. */

import { ConfigError } from "../base/errors.ts";
import { replicates } from "../base/state.ts";
import { hasSharedPools, limitsAllModes } from "./pool_limits.ts";
import type { Config } from "./schema.ts";

/** The index of a worker, and the number of workers. */
export type WorkerShare = { readonly index: number; readonly count: number };

/** Enforced per worker, so each needs a share of at least 1. */
const DIVIDED_LIMITS = [
  "max_client_conn",
  "default_pool_size",
  "pool_size",
  "max_db_connections",
  "max_user_connections",
  "max_server_connections",
] as const;
const CLIENT_LIMITS = ["max_db_client_connections", "max_user_client_connections"] as const;

type LimitName = (typeof DIVIDED_LIMITS | typeof CLIENT_LIMITS)[number];
type NamedLimit = readonly [name: string, limit: number];

export type Limits = Pick<Config, "max_client_conn" | "reserved_connections"> & {
  /** Divides the limits of each pool. Absent without workers. */
  readonly share?: WorkerShare;
};

const SINGLE_PROCESS: WorkerShare = { index: 0, count: 1 };

/** The shares of all workers sum to `total`. */
export const shareOf = (total: number, { index, count } = SINGLE_PROCESS): number =>
  Math.floor(total / count) + (index < total % count ? 1 : 0);

/** Like `shareOf`, where a share of 0 would mean no connections or no limit. */
export const limitShareOf = (total: number, share?: WorkerShare): number =>
  total === 0 ? 0 : Math.max(1, shareOf(total, share));

/** One worker's limits. */
export function limitsOf(config: Config, share: WorkerShare): Limits {
  const { num_init_children: slots, reserved_connections: reserved } = config;
  return {
    share,
    max_client_conn: limitShareOf(config.max_client_conn, share),
    // Divide the unreserved slots evenly, to match the distribution of clients.
    reserved_connections: shareOf(slots, share) - shareOf(Math.max(0, slots - reserved), share),
  };
}

export type WorkerCount = {
  readonly count: number;
  /** Set if `count` is lower than the `workers` parameter. */
  readonly reason: string | undefined;
};

/** `canPassDescriptors`: whether sockets can be passed to another process. */
export function workerCountOf(
  config: Config,
  machine: { readonly cores: number; readonly canPassDescriptors: boolean },
): WorkerCount {
  const wanted = config.workers === 0 ? machine.cores : config.workers;
  if (wanted === 1) return { count: 1, reason: undefined };
  const blocker = machine.canPassDescriptors
    ? (singleWorkerReason(config) ?? indivisibleLimit(config))
    : "workers require transport = kernel";
  if (blocker !== undefined) return { count: 1, reason: blocker };
  const [name, least] = smallestLimit(config);
  return least < wanted
    ? { count: least, reason: `${name} = ${least}` }
    : { count: wanted, reason: undefined };
}

/** @throws ConfigError if `count` running workers cannot enforce the reloaded limits. */
export function checkLimitsForWorkers(count: number, config: Config): void {
  const [name, least] = smallestLimit(config);
  const isTooSmall = limitsAllModes(config) && least < count;
  const reason = isTooSmall ? `${name} = ${least}` : indivisibleLimit(config);
  if (reason === undefined) return;
  throw new ConfigError(`${reason} requires a restart, as ${count} workers serve clients`, {
    hint: "Restart pgpool, which then uses fewer workers.",
  });
}

/**
 * Adjusts a reloaded configuration for multiple workers. Unsupported changes wait for a restart,
 * with a `warning` for the operator.
 */
export function reloadForWorkers(
  count: number,
  config: Config,
  before: Config,
): { readonly config: Config; readonly warning: string | undefined } {
  const blocker = singleWorkerReason(config);
  if (blocker !== undefined) {
    const { disable_load_balance_on_write } = before;
    const warning = `${blocker} requires a restart, as ${count} workers serve clients`;
    return { config: { ...config, disable_load_balance_on_write }, warning };
  }
  const [name, least] = smallestLimit(config);
  if (least >= count) return { config, warning: undefined };
  const warning = `${name} = ${least} requires a restart: until then each of ${count} workers has one`;
  return { config, warning };
}

/** Some features must see the writes of all clients, which requires a single process. */
function singleWorkerReason(config: Config): string | undefined {
  const { backend_clustering_mode: mode } = config;
  if (replicates({ mode })) return `backend_clustering_mode = ${mode}`;
  if (config.memory_cache_enabled) return "memory_cache_enabled = on";
  if (mode === "raw") return undefined; // one server handles all reads and writes
  const { disable_load_balance_on_write: onWrite } = config;
  if (onWrite === "dml_adaptive_global") return `disable_load_balance_on_write = ${onWrite}`;
  return undefined;
}

/**
 * Capacity that clients hold until they disconnect cannot be divided: one worker would block
 * clients while another has room.
 */
function indivisibleLimit(config: Config): string | undefined {
  const [clientLimit] = configuredLimits(config, CLIENT_LIMITS);
  if (clientLimit !== undefined) return clientLimit.join(" = ");
  if (!limitsAllModes(config) || !usesSessionPooling(config)) return undefined;
  return `pool_mode = session with ${config.pools ? "pools_file" : "max_server_connections"}`;
}

function usesSessionPooling({ pool_mode, poolModes, pools }: Config): boolean {
  const modes = [
    ...poolModes.user.values(),
    ...poolModes.database.values(),
    ...(pools?.modes ?? []),
  ];
  const usesDefault = pools?.databases.values().some((entry) => !entry.pool_mode) ?? true;
  return modes.includes("session") || (usesDefault && pool_mode === "session");
}

/** The nonzero values in pgpool.conf and in all entries of pools_file. */
function* configuredLimits(config: Config, names: readonly LimitName[]): Generator<NamedLimit> {
  const { pools } = config;
  const entries = pools ? [...pools.databases.values(), ...pools.users.values()] : [];
  const sources: readonly { readonly [Name in LimitName]?: number }[] = [config, ...entries];
  for (const source of sources)
    for (const name of names) if (source[name]) yield [name, source[name]];
}

function smallestLimit(config: Config): NamedLimit {
  let least: NamedLimit = ["num_init_children", config.num_init_children];
  if (!hasSharedPools(config)) return least;
  for (const each of configuredLimits(config, DIVIDED_LIMITS)) if (each[1] < least[1]) least = each;
  return least;
}
