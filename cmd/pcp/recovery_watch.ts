/** Shows the progress of online recovery for pcp_recovery_node. */
import { setTimeout as delay } from "node:timers/promises";
import { INITIAL_STEP, parseProgress } from "../../core/failover/recovery/recovery_progress.ts";
import { decodeSummary } from "../../core/pcp/status.ts";
import type { PcpClient } from "../../pcp/client.ts";
import { PcpFailure } from "../../pcp/client.ts";
import type { Progress } from "../cli/progress.ts";

const POLL_INTERVAL_MS = 500;

/** Polls until `signal` is aborted. Shows nothing for Pgpool-II, which lacks the status request. */
export async function watchRecovery(
  open: () => Promise<PcpClient>,
  node: number,
  progress: Progress,
  signal: AbortSignal,
): Promise<void> {
  let client: PcpClient | undefined;
  try {
    client = await open();
    while (!signal.aborted) {
      const { texts } = await client.request({ kind: "status" });
      const last = decodeSummary(texts)?.events.findLast(({ node_id }) => node_id === node);
      const found = last && parseProgress(last.text);
      if (found !== undefined && found.step !== INITIAL_STEP && !signal.aborted)
        progress.show(found.step, found.share);
      // Rejects only on abort, which ends the loop.
      await delay(POLL_INTERVAL_MS, undefined, { signal }).catch(() => {});
    }
  } catch (error) {
    if (!(error instanceof PcpFailure)) throw error;
  } finally {
    client?.close();
  }
}
