/** Finds standbys whose WAL replay is paused or stuck, with any failover method. */
import { isUsed } from "../../core/config/schema.ts";
import type { Advice } from "../../core/failover/diagnosis/diagnosis.ts";
import { describeFault } from "../../core/failover/diagnosis/faults.ts";
import { stuckReplayAdvice } from "../../core/failover/diagnosis/stuck_replay.ts";
import { replayPause } from "../../core/failover/replication/paused_replay.ts";
import { isInRecovery, srCheckLogin } from "../../proxy/failover/health/probes.ts";
import { queryReplayState } from "../../proxy/failover/replication/replay_monitor.ts";
import { queryStuckReplay } from "../../proxy/failover/replication/stuck_replay.ts";
import { type ProbeDeps, withBackend } from "../../proxy/server/connection.ts";

const QUERY_TIMEOUT_MS = 10_000;

export async function checkReplay(deps: ProbeDeps): Promise<readonly Advice[]> {
  const config = deps.config();
  const backends = config.backends.filter(isUsed);
  if (config.backend_clustering_mode !== "streaming_replication" || backends.length < 2) return [];
  const limit = { timeoutMs: QUERY_TIMEOUT_MS, signal: new AbortController().signal };
  const queries = backends.map((backend) =>
    withBackend(deps, backend.id, srCheckLogin(config), limit, async (server) => ({
      backend,
      inRecovery: await isInRecovery(server),
      state: await queryReplayState(server),
      stuck: await queryStuckReplay(server, limit.signal),
    })).catch(() => []),
  );
  // The login checks report the servers that fail.
  const servers = (await Promise.all(queries)).flat();
  const primary = servers.find(({ inRecovery }) => !inRecovery);
  return servers.flatMap(({ backend, state, stuck }): readonly Advice[] => {
    const pause = replayPause(state, primary?.state);
    const mayBePromoted = backend.failover_priority !== 0;
    if (pause === undefined)
      return stuck ? [stuckReplayAdvice(backend.id, stuck, mayBePromoted)] : [];
    const { cause, hint: fix } = pause;
    return [
      { ...describeFault({ kind: "replay_paused", node: backend.id, cause, mayBePromoted }), fix },
    ];
  });
}
