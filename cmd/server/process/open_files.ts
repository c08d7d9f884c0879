/** Checks the system's limit of open files against what the configuration may need. */
import { readFileSync } from "node:fs";
import type { ConfigMessage } from "../../../core/config/conf_file.ts";
import { hasSharedPools } from "../../../core/config/pool_limits.ts";
import { type Config, isUsed } from "../../../core/config/schema.ts";

/** Reserve for log and status files, listeners, PCP, health checks and the runtime. */
const OTHER_FILES = 64;

/** Descriptors in use when all clients are served and all pools are full. */
export function requiredOpenFiles(config: Config): number {
  const { num_init_children: clients, max_pool, connection_cache, backends } = config;
  const sets = clients * (connection_cache ? Math.max(1, max_pool) : 1);
  const servers = backends.filter(isUsed).length;
  const { max_client_conn, default_pool_size } = config;
  const shared = hasSharedPools(config) ? max_client_conn + servers * default_pool_size : 0;
  return clients + sets * servers + shared + OTHER_FILES;
}

/** A warning when the limit is too low. Without /proc the limit is unknown, and there is no warning. */
export function openFileWarnings(
  config: Config,
  limits: string | undefined = limitsOfProcess(),
): readonly ConfigMessage[] {
  const limit = Number(/^Max open files\s+(\d+)/m.exec(limits ?? "")?.[1] ?? Infinity);
  const required = requiredOpenFiles(config);
  if (required <= limit) return [];
  return [
    {
      severity: "WARNING",
      message: `the open file limit is ${limit}, but pgpool needs ${required} at full load`,
      hint: "Raise the limit (LimitNOFILE of a systemd unit, or ulimit -n), or lower num_init_children, max_pool or max_client_conn.",
    },
  ];
}

function limitsOfProcess(): string | undefined {
  try {
    return readFileSync("/proc/self/limits", "utf8");
  } catch {
    return undefined; // not Linux
  }
}
