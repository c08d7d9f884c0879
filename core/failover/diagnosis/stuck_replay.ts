/** Describes stuck WAL replay for `pgpool doctor`. */

import type { NodeId } from "../../base/state.ts";
import { formatBytes } from "../promotion/catch_up.ts";
import type { Advice } from "./diagnosis.ts";

export type StuckReplay = {
  /** Received but not replayed. */
  readonly backlogBytes: bigint;
  /** Of the startup process, if it is visible. */
  readonly waitEvent: string | undefined;
  /** It waits for a query. */
  readonly isConflict: boolean;
};

export function stuckReplayAdvice(
  node: NodeId,
  stuck: StuckReplay,
  mayBePromoted: boolean,
): Advice {
  const { backlogBytes, waitEvent, isConflict } = stuck;
  const message = `WAL replay is stuck on node ${node}, with ${formatBytes(backlogBytes)} to replay`;
  // A failover ends the conflict by itself, and max_standby_streaming_delay usually does.
  if (isConflict)
    return {
      impact: "configuration",
      message: `${message}: it waits for a query (recovery conflict)`,
      fix: "End the long queries on that standby, or lower max_standby_streaming_delay.",
    };
  return {
    impact: mayBePromoted ? "failover" : "configuration",
    message: waitEvent === undefined ? message : `${message} (wait event ${waitEvent})`,
    fix: "Check its startup process, storage and server log. Until replay resumes, it cannot be promoted.",
  };
}
