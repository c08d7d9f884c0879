/** The state of one engine for SHOW, PCP and metrics, as values that can be sent to another process. */
import { totalsOnly } from "../../core/reports/isolation/counts.ts";
import type { WorkerReport } from "../../core/reports/view/merged_view.ts";
import type { Histogram, TimesView } from "../../core/reports/view/view.ts";
import { adminView } from "../engine/admin.ts";
import type { Engine } from "../engine/engine.ts";

/** A brief report omits slots and clients, which may number thousands. */
export type ReportDetail = "brief" | "full";

export function reportOf(engine: Engine, detail: ReportDetail): WorkerReport {
  const view = adminView(engine);
  const counts = countsOf(engine);
  const brief = {
    ...counts,
    serverPools: view.serverPools(),
    times: timesOf(view.times()),
    isolation: view.isolation(),
    holders: view.holders(),
    loginDelays: view.loginDelays(),
    usage: { ...counts.usage, residentBytes: process.memoryUsage.rss() },
    servers: [...engine.cluster.connections.serverProcesses()],
  };
  if (detail === "brief") return brief;
  const processes = view.processes();
  return {
    ...brief,
    // Copying evaluates the getters.
    slots: engine.slots.all.map(({ index }, at) => {
      const slot = processes[at];
      if (slot === undefined) throw new Error("pool entry has no process");
      return {
        index,
        process: { ...slot, pools: slot.pools.map((set) => set && { ...set }) },
      };
    }),
    pooledClients: view.pooledClients().map((client) => ({ ...client })),
    consoleClients: view.consoleClients(),
    waiting: view.waiting(),
  };
}

/** The counters retained after a worker exits. Cheap, since no clients are listed. */
export function countsOf({ cluster, meters, loginDelays, loginFailures }: Engine): WorkerReport {
  const { state, counters } = cluster;
  const { user, system } = process.cpuUsage();
  return {
    ...{ slots: [], pooledClients: [], serverPools: [], waiting: [], servers: [], holders: [] },
    times: { ...timesOf(meters), perSecond: new Map() },
    isolation: meters.isolation.map(totalsOnly),
    loginFailures,
    loginDelays: { delayedCount: loginDelays.delayedCount, waitingCount: 0, origins: [] },
    nodes: state.nodes.map(({ id }) => ({
      counters: counters.of(id),
      reasons: counters.reasonsOf(id),
      waits: counters.waitsOf(id),
      fence: counters.fenceWaitsOf(id),
    })),
    usage: { cpuSeconds: (user + system) / 1_000_000, residentBytes: 0 },
  };
}

/** A cheap change indicator for the counters. */
export function activityOf({ loginFailures, meters, loginDelays }: Engine): number {
  let total = meters.activity + loginDelays.delayedCount;
  for (const count of loginFailures.values()) total += count;
  return total;
}

const timesOf = ({
  requests,
  overhead,
  waits,
  poolWaits,
  databases,
  perSecond,
}: TimesView): TimesView => ({
  requests: histogramOf(requests),
  overhead: histogramOf(overhead),
  waits: histogramOf(waits),
  poolWaits,
  databases,
  perSecond,
});

const histogramOf = ({ bounds, counts, sum }: Histogram): Histogram => ({ bounds, counts, sum });
