/** Predicts the servers after `pgpool rejoin` has created the standbys, for `pgpool init`. */

import type { NodeId } from "../../base/state.ts";
import type { FailoverServer } from "./failover_server.ts";

/** Debian's default cluster_name, such as 15/main, which every host has. */
const DEBIAN_CLUSTER_NAME = /^\d+\//;

/** A new standby is a copy of the primary, so it has the same settings and privileges. */
export function withNewStandbys(
  servers: readonly FailoverServer[],
  nodes: readonly NodeId[],
): readonly FailoverServer[] {
  const primary = servers.find(({ primaryInfo }) => primaryInfo !== undefined);
  if (primary?.primaryInfo === undefined || nodes.length === 0) return servers;
  const { primaryInfo, switchover, applicationName = "" } = primary;
  const standbys = nodes.map((node) => ({
    ...primary,
    node,
    applicationName: `server${node}`,
    primaryInfo: undefined,
    timeline: primaryInfo.timeline,
    lsn: primaryInfo.lsn,
    isEndUnknown: false,
    hasReceiver: true,
    switchover: switchover && { ...switchover, node, role: "standby" as const, isStreaming: true },
  }));
  const syncStates = new Map(primaryInfo.syncStates);
  for (const standby of standbys) syncStates.set(standby.applicationName, "async");
  const source = {
    ...primary,
    ...(DEBIAN_CLUSTER_NAME.test(applicationName) && { applicationName: `server${primary.node}` }),
    primaryInfo: { ...primaryInfo, syncStates },
  };
  return [...servers.map((each) => (each === primary ? source : each)), ...standbys].sort(
    (one, other) => one.node - other.node,
  );
}
