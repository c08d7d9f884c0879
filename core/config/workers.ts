/** The number of worker processes (`workers`), and how limits are divided among them. */
import { replicates } from "../base/state.ts";
import { usesTransactionPooling } from "./pool_modes.ts";
import { consistencyOf } from "./read_consistency.ts";
import type { Config } from "./schema.ts";

/** The index of a worker, and the number of workers. */
export type WorkerShare = { readonly index: number; readonly count: number };

/** Enforced per worker, so each gets a share. */
const DIVIDED_LIMITS = [
  "max_client_conn",
  "default_pool_size",
  "min_pool_size",
  "reserve_pool_size",
  "max_db_connections",
  "max_user_connections",
] as const;
/** A share of 0 would mean no clients or no limit. */
const NONZERO_LIMITS: readonly string[] = [
  "max_client_conn",
  "default_pool_size",
  "max_db_connections",
  "max_user_connections",
] satisfies readonly (typeof DIVIDED_LIMITS)[number][];

export type Limits = Pick<Config, (typeof DIVIDED_LIMITS)[number] | "reserved_connections">;

/**
 * One worker's limits. The shares sum to the configured value, provided it is at least the worker
 * count. 0 stays 0.
 */
export function limitsOf(
  config: Limits & Pick<Config, "num_init_children">,
  { index, count }: WorkerShare,
): Limits {
  const shareOf = (total: number) => Math.floor(total / count) + (index < total % count ? 1 : 0);
  const limits: { [name: string]: number } = {};
  for (const name of DIVIDED_LIMITS) {
    const total = config[name];
    const part = shareOf(total);
    limits[name] = total > 0 && NONZERO_LIMITS.includes(name) ? Math.max(1, part) : part;
  }
  // Divide the unreserved slots evenly, to match the distribution of clients.
  const { num_init_children: slots, reserved_connections: reserved } = config;
  limits["reserved_connections"] = shareOf(slots) - shareOf(Math.max(0, slots - reserved));
  return limits as Limits;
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
    ? singleWorkerReason(config)
    : "workers require transport = kernel";
  if (blocker !== undefined) return { count: 1, reason: blocker };
  const [name, least] = smallestLimit(config);
  return least < wanted
    ? { count: least, reason: `${name} = ${least}` }
    : { count: wanted, reason: undefined };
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
  if (consistencyOf(config) === "global") return "read_consistency = global";
  const { disable_load_balance_on_write: onWrite } = config;
  if (onWrite === "dml_adaptive_global") return `disable_load_balance_on_write = ${onWrite}`;
  return undefined;
}

function smallestLimit(config: Config): readonly [string, number] {
  const names = ["num_init_children", ...(usesTransactionPooling(config) ? NONZERO_LIMITS : [])];
  const limits = names
    .map((name) => [name, config[name as keyof Limits]] as const)
    .filter(([, limit]) => limit > 0);
  return limits.reduce((least, each) => (each[1] < least[1] ? each : least));
}
