/** Finds the faults of replication that only an operator can repair. */

import { parseSyncNames } from "../synchronous/synchronous.ts";
import type { ReplicationFault } from "./fault.ts";
import {
  type Member,
  type ObservedCluster,
  type ObservedServer,
  serverOf,
  serversOf,
} from "./observed_cluster.ts";
import { retainedWal, slotFaults } from "./slot_faults.ts";

const BLOCKED_COMMITS_MS = 3000;
const SETTLE_MS = 15_000;

export function replicationFaults(cluster: ObservedCluster): readonly ReplicationFault[] {
  const primary = serverOf(cluster, cluster.primary);
  if (primary === undefined || primary.standby !== undefined) return [];
  return [
    ...blockedCommits(cluster, primary),
    ...cluster.members.flatMap((member) => stoppedStandby(cluster, member)),
    ...cluster.members.flatMap(unreadableServer),
    ...serversOf(cluster).flatMap((server) => retainedWal(server, server.standby !== undefined)),
    ...slotFaults(
      primary,
      serversOf(cluster).filter(({ standby }) => standby !== undefined),
    ),
  ];
}

function blockedCommits(
  cluster: ObservedCluster,
  { node, syncNames, syncCount }: ObservedServer,
): ReplicationFault[] {
  const rule = parseSyncNames(syncNames);
  if (typeof rule !== "object" || syncCount === undefined || syncCount >= rule.count) return [];
  const isListed = ({ applicationName }: Member) =>
    rule.names.includes("*") || rule.names.includes(applicationName.toLowerCase());
  const causes = describeStandbys(cluster, cluster.members.filter(isListed));
  return [
    {
      message: `commits on node ${node} wait for a synchronous standby`,
      detail: `synchronous_standby_names is ${syncNames}, and ${syncCount} of the ${rule.count} required standbys are streaming.${causes}`,
      hint: "Restore a standby, or change synchronous_standby_names on the primary.",
      afterMs: BLOCKED_COMMITS_MS,
    },
  ];
}

/** A sentence, with a leading space, for each of these standbys that is not eligible to be synchronous. */
export function describeStandbys(cluster: ObservedCluster, members: readonly Member[]): string {
  const sentences = members.flatMap((member) => {
    const cause = member.node === cluster.primary ? undefined : whyUnfit(cluster, member);
    return cause === undefined ? [] : [` Node ${member.node} ${cause}.`];
  });
  return sentences.join("");
}

function whyUnfit({ primary }: ObservedCluster, { server }: Member): string | undefined {
  if (server === undefined) return "does not respond";
  if (server.standby === undefined) return "is not a standby";
  const { isStreaming, isReplaying, upstreams } = server.standby;
  if (!isReplaying) return "has paused or delayed replay, or a recovery target";
  if (!isStreaming) return "does not stream";
  return upstreams.includes(primary) ? undefined : "replicates from another server";
}

function unreadableServer({ node, isManaged, refusal }: Member): ReplicationFault[] {
  if (!isManaged || refusal === undefined) return [];
  const message = `could not read the replication settings of node ${node}, so it cannot follow a new primary`;
  return [
    { message, detail: refusal, hint: "Use a superuser as recovery_user.", afterMs: SETTLE_MS },
  ];
}

function stoppedStandby(
  cluster: ObservedCluster,
  { node, isManaged, server }: Member,
): ReplicationFault[] {
  if (!isManaged || server?.standby?.isStreaming !== false) return [];
  const [upstream] = server.standby.upstreams;
  if (upstream === undefined) return []; // it may restore from an archive
  const isDown = serverOf(cluster, upstream) === undefined;
  return [
    {
      message: `node ${node} does not stream from node ${upstream}`,
      detail: isDown
        ? `Node ${upstream} does not respond.`
        : "It may be unable to log in, lack WAL that has been removed, or have diverged.",
      hint: `See the server log of node ${node}. "pgpool rejoin" repairs a diverged standby.`,
      afterMs: SETTLE_MS,
    },
  ];
}
