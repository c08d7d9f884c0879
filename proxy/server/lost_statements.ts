/**
 * Cancels the statements that were running on the primary when it was detached. Their clients got an
 * error, but the server does not notice a closed socket, so they would keep writing.
 */
import { setTimeout as delay } from "node:timers/promises";
import type { Log } from "../../core/base/ports.ts";
import type { NodeId } from "../../core/base/state.ts";
import type { Backend } from "./backend.ts";
import { queryRows } from "./backend_query.ts";
import type { GuardedCluster } from "./cancel_guard.ts";
import { type CancelDeps, cancelOn } from "./cancel_keys.ts";

/** Most statements end by themselves within one interval. */
const INTERVAL_MS = 100;
const TIMEOUT_MS = 3000;

type Deps = CancelDeps & Pick<GuardedCluster, "config" | "monitorConnections">;

/** Repeats the request while the process exists, because a commit or an exception handler can consume it. */
export async function cancelLostStatements(
  node: NodeId,
  backends: readonly Backend[],
  deps: Deps,
  log: Log,
): Promise<void> {
  const deadline = performance.now() + TIMEOUT_MS;
  let running = backends;
  while (running.length > 0 && performance.now() < deadline) {
    await delay(INTERVAL_MS, undefined, { ref: false });
    const pids = await queryProcessIds(node, deps);
    running = running.filter(({ processId }) => pids.has(processId));
    await Promise.all(running.map((backend) => cancelOn(backend, deps, log)));
  }
}

/** Needs no privileges. Empty if the query fails, so that a failed server gets no cancel requests. */
async function queryProcessIds(node: NodeId, deps: Deps): Promise<ReadonlySet<number>> {
  const { config, monitorConnections } = deps;
  if (config.recovery_user === "" && config.sr_check_user === "") return new Set();
  const limit = { timeoutMs: TIMEOUT_MS, signal: new AbortController().signal };
  const query = (on: Backend) => queryRows(on, "SELECT pid FROM pg_catalog.pg_stat_activity");
  const rows = await monitorConnections?.query(node, limit, query).catch(() => []);
  return new Set(rows?.map(([pid]) => Number(pid)));
}
