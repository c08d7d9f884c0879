/** Records activity in the background, so that the dashboard's plots are filled when it opens. */
import { type ActivityHistory, SAMPLE_INTERVAL_MS } from "../../core/reports/view/activity.ts";
import type { ClientService } from "../../proxy/engine/client_service.ts";

/** Runs until the process exits, and does not delay the exit. */
export async function sampleActivity(
  clients: Pick<ClientService, "activity">,
  history: ActivityHistory,
): Promise<void> {
  // A worker may exit during the request; that sample is skipped.
  const processes = await clients.activity().catch(() => undefined);
  if (processes !== undefined) history.record(processes, Date.now());
  setTimeout(() => void sampleActivity(clients, history), SAMPLE_INTERVAL_MS).unref();
}
