/** Tells the lock monitor whether any process has stalled statements. */

import type { ClientService } from "../../proxy/engine/client_service.ts";
import type { LockMonitor } from "../../proxy/failover/health/lock_monitor.ts";

const INTERVAL_MS = 1000;

/** Runs until the process exits, and does not delay the exit. */
export async function watchStalls(
  clients: Pick<ClientService, "activity">,
  locks: Pick<LockMonitor, "tick">,
): Promise<void> {
  // A worker may exit during the request; that sample is skipped.
  const processes = await clients.activity().catch(() => undefined);
  const stalls = processes?.flatMap(({ newestStallMs }) => newestStallMs ?? []);
  if (stalls !== undefined) locks.tick(stalls.length === 0 ? undefined : Math.min(...stalls));
  setTimeout(() => void watchStalls(clients, locks), INTERVAL_MS).unref();
}
