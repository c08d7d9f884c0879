/** The state of one engine for SHOW, PCP and metrics, as values that can be sent to another process. */
import { totalsOnly } from "../../core/reports/isolation/counts.ts";
import { noClients, type WorkerReport } from "../../core/reports/view/merged_view.ts";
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
    totals: view.totals(),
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
export function countsOf({ cluster, meters }: Engine): WorkerReport {
  const { state, counters } = cluster;
  const { user, system } = process.cpuUsage();
  return {
    ...noClients,
    totals: { ...meters.totals(), perSecond: new Map() },
    isolation: meters.isolation.map(totalsOnly),
    nodes: state.nodes.map(({ id }) => counters.statsOf(id)),
    usage: { cpuSeconds: (user + system) / 1_000_000, residentBytes: 0 },
  };
}
