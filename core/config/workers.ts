/** The number of worker processes (`workers`), and how limits are divided among them. */
import { replicates } from "../base/state.ts";
import { sharesConnections } from "./pool_modes.ts";
import { consistencyOf } from "./read_consistency.ts";
import type { Config } from "./schema.ts";

/** The index of a worker, and the number of workers. */
export type Part = { readonly index: number; readonly count: number };

/** Limits that each worker applies by itself, so each gets its share. */
const divided = [
  "max_client_conn",
  "default_pool_size",
  "min_pool_size",
  "reserve_pool_size",
  "max_db_connections",
  "max_user_connections",
] as const;
/** With 0 of these a worker could serve no clients, or would have no limit. */
const needed: readonly string[] = [
  "max_client_conn",
  "default_pool_size",
  "max_db_connections",
  "max_user_connections",
] satisfies readonly (typeof divided)[number][];

export type Limits = Pick<Config, (typeof divided)[number] | "reserved_connections">;

/**
 * The limits of one worker. The sum for all workers is the configured value, if that is at least their
 * number. 0 stays 0.
 */
export function limitsOf(
  config: Limits & Pick<Config, "num_init_children">,
  { index, count }: Part,
): Limits {
  const partOf = (whole: number) => Math.floor(whole / count) + (index < whole % count ? 1 : 0);
  const limits: { [name: string]: number } = {};
  for (const name of divided) {
    const whole = config[name];
    const part = partOf(whole);
    limits[name] = whole > 0 && needed.includes(name) ? Math.max(1, part) : part;
  }
  // Only the unreserved places are divided evenly, as clients are.
  const { num_init_children: places, reserved_connections: reserved } = config;
  limits["reserved_connections"] = partOf(places) - partOf(Math.max(0, places - reserved));
  return limits as Limits;
}

export type WorkerCount = {
  readonly count: number;
  /** Why this is less than the parameter `workers`; undefined when it is not. */
  readonly why: string | undefined;
};

/** `hasDescriptors`: whether the system allows passing sockets to another process. */
export function workerCountOf(
  config: Config,
  machine: { readonly cores: number; readonly hasDescriptors: boolean },
): WorkerCount {
  const wanted = config.workers === 0 ? machine.cores : config.workers;
  if (wanted === 1) return { count: 1, why: undefined };
  const obstacle = machine.hasDescriptors ? obstacleIn(config) : "that takes transport = kernel";
  if (obstacle !== undefined) return { count: 1, why: obstacle };
  const [name, least] = smallestLimit(config);
  return least < wanted
    ? { count: least, why: `${name} = ${least}` }
    : { count: wanted, why: undefined };
}

/**
 * The configuration after a reload with several workers. Parameters that they do not support stay the same
 * until a restart; `remark` is for the operator.
 */
export function reloadedFor(
  count: number,
  config: Config,
  before: Config,
): { readonly config: Config; readonly remark: string | undefined } {
  const obstacle = obstacleIn(config);
  if (obstacle !== undefined) {
    const { disable_load_balance_on_write } = before;
    const remark = `${obstacle} takes a restart, as ${count} workers serve clients`;
    return { config: { ...config, disable_load_balance_on_write }, remark };
  }
  const [name, least] = smallestLimit(config);
  if (least >= count) return { config, remark: undefined };
  const remark = `${name} = ${least} takes a restart: until then each of ${count} workers has one`;
  return { config, remark };
}

/**
 * The reason for a single worker: some features need to know the writes of all clients, which only one
 * process can.
 */
function obstacleIn(config: Config): string | undefined {
  const { backend_clustering_mode: mode } = config;
  if (replicates({ mode })) return `backend_clustering_mode = ${mode}`;
  if (config.memory_cache_enabled) return "memory_cache_enabled = on";
  if (mode === "raw") return undefined; // one server answers all reads, whatever was written
  const consistency = consistencyOf(config);
  if (consistency !== "eventual") return `read_consistency = ${consistency}`;
  const { disable_load_balance_on_write: onWrite } = config;
  if (onWrite === "dml_adaptive_global") return `disable_load_balance_on_write = ${onWrite}`;
  return undefined;
}

function smallestLimit(config: Config): readonly [string, number] {
  const names = ["num_init_children", ...(sharesConnections(config) ? needed : [])];
  const limits = names
    .map((name) => [name, config[name as keyof Limits]] as const)
    .filter(([, limit]) => limit > 0);
  return limits.reduce((least, each) => (each[1] < least[1] ? each : least));
}
