/** Samples the standbys to choose the node that failover_command is to promote. */

import { type ClusterState, isLive, type NodeId } from "../../../core/base/state.ts";
import { scriptCandidate } from "../../../core/failover/promotion/script_candidate.ts";
import {
  ReplayProgress,
  STUCK_REPLAY_MS,
} from "../../../core/failover/replication/stuck_replay.ts";
import { type ProbeDeps, sleep, withBackend } from "../../server/connection.ts";
import { promotionLogin, reportOf, type ServerReport } from "./promotion_queries.ts";

const QUERY_TIMEOUT_MS = 3000;
const POLL_MS = 100;
const TIMEOUT_MS = STUCK_REPLAY_MS + 1000;

/** Falls back to `main` if the standbys cannot be compared. Never rejects. */
export async function chooseScriptCandidate(
  deps: ProbeDeps,
  state: ClusterState,
  main: NodeId,
  signal: AbortSignal,
): Promise<NodeId> {
  let nodes = state.nodes.filter(isLive).map(({ id }) => id);
  const progress = new ReplayProgress();
  let deadline: number | undefined;
  let lastPositions = "";
  while (nodes.length > 1 && !signal.aborted) {
    const reports = (await Promise.all(nodes.map((node) => sample(deps, node, signal)))).flat();
    const now = performance.now();
    deadline ??= now + TIMEOUT_MS;
    progress.update(reports, now);
    const candidate = scriptCandidate(
      main,
      reports.map((each) => (progress.isStuck(each.node) ? { ...each, isDelayed: true } : each)),
    );
    // Positions are comparable only once no more WAL arrives.
    const positions = reports.map(({ lsn }) => lsn).join();
    const isSettled = candidate === main || positions === lastPositions;
    if (isSettled && !progress.isUndetermined(candidate)) return candidate;
    if (now >= deadline) break;
    lastPositions = positions;
    nodes = reports.map(({ node }) => node);
    await sleep(POLL_MS, signal);
  }
  return main;
}

async function sample(deps: ProbeDeps, node: NodeId, signal: AbortSignal): Promise<ServerReport[]> {
  const config = deps.config();
  const limit = { timeoutMs: QUERY_TIMEOUT_MS, signal };
  const report = await withBackend(deps, node, promotionLogin(config), limit, reportOf).catch(
    () => undefined,
  );
  if (report === undefined) return [];
  const priority = config.backends[node]?.failover_priority;
  return [{ ...report, priority, streaming: report.source !== undefined }];
}
