/** Watchdog cluster metrics, as seen by the local node. */

import type { Metric, Sample } from "./metric.ts";

/** The subset of the PCP watchdog response that the metrics use. */
export type WatchdogMetricsInfo = {
  /** The local node is first. */
  readonly nodes: readonly {
    readonly id: number;
    readonly nodeName: string;
    readonly hostName: string;
    readonly stateName: string;
  }[];
  readonly aliveNodeCount: number;
  /** Negative without a quorum. */
  readonly quorumStatus: number;
  readonly escalated: boolean;
  readonly leaderNodeName: string;
};

export function watchdogMetrics(info: WatchdogMetricsInfo): readonly Metric[] {
  const { nodes, aliveNodeCount, quorumStatus, escalated, leaderNodeName } = info;
  const [local] = nodes;
  const one = (value: number): readonly Sample[] => [{ labels: {}, value }];
  const gauge = (name: string, help: string, samples: readonly Sample[]): Metric => ({
    name: `pgpool_watchdog_${name}`,
    help,
    type: "gauge",
    samples,
  });
  return [
    gauge(
      "member",
      "State of each watchdog member; always 1",
      nodes.map(({ id, nodeName, hostName, stateName }) => {
        const labels = { id, name: nodeName, hostname: hostName, state: stateName };
        return { labels, value: 1 };
      }),
    ),
    gauge("others_alive", "Reachable remote members", one(aliveNodeCount)),
    gauge("quorum", "Whether the cluster has a quorum", one(Number(quorumStatus >= 0))),
    gauge(
      "leader",
      "Whether this instance is the leader",
      one(Number(local !== undefined && local.nodeName === leaderNodeName)),
    ),
    gauge(
      "escalated",
      "Whether the leader has escalated and acquired the virtual IP",
      one(Number(escalated)),
    ),
  ];
}
