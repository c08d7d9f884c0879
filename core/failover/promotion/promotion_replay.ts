/** Finds the standbys on which a query delays writes after a promotion. */

import type { NodeId } from "../../base/state.ts";
import { type ObservedCluster, serverOf } from "../replication/observed_cluster.ts";
import { parseSyncNames } from "../synchronous/synchronous.ts";

/** A standby connects to the new primary only after replaying its WAL, and commits may wait for it. */
export function standbysToUnblock(cluster: ObservedCluster): readonly NodeId[] {
  const primary = serverOf(cluster, cluster.primary);
  const rule = parseSyncNames(primary?.syncNames ?? "");
  if (primary?.syncCount === undefined || typeof rule !== "object") return [];
  if (primary.syncCount >= rule.count) return [];
  return cluster.members
    .filter(
      ({ server, isManaged, applicationName }) =>
        isManaged &&
        server?.standby?.isReplayBlocked === true &&
        server.systemIdentifier === primary.systemIdentifier &&
        server.timeline < primary.timeline &&
        ["*", applicationName.toLowerCase()].some((name) => rule.names.includes(name)),
    )
    .map(({ node }) => node);
}
