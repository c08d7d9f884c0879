/** Tells the lock monitor whether any process has slow statements. */

import type { ClientService } from "../../proxy/engine/client_service.ts";
import type { LockMonitor } from "../../proxy/failover/health/lock_monitor.ts";

const INTERVAL_MS = 1000;

/** Runs until the process exits, and does not delay the exit. */
export async function watchSlowStatements(
  clients: Pick<ClientService, "activity">,
  locks: Pick<LockMonitor, "tick">,
): Promise<void> {
  // A worker may exit during the request; that sample is skipped.
  const processes = await clients.activity().catch(() => undefined);
  const ages = processes?.flatMap(({ newestSlowMs }) => newestSlowMs ?? []);
  if (ages !== undefined) locks.tick(ages.length === 0 ? undefined : Math.min(...ages));
  setTimeout(() => void watchSlowStatements(clients, locks), INTERVAL_MS).unref();
}
