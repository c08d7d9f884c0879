/** Metrics without samples are omitted, so the reference needs a view with every feature in use. */

import { nodeId } from "../../core/base/state.ts";
import { metricsOf } from "../../core/reports/metrics/metrics.ts";
import { databaseCounters, poolCounters, zeroCounts } from "../../core/reports/view/counters.ts";
import type { AdminView, CacheView, PooledClientView } from "../../core/reports/view/view.ts";
import { AT, cluster, view } from "../core/reports/views.ts";

const cache: CacheView = {
  hits: 0,
  selects: 0,
  hashEntries: 0,
  usedHashEntries: 0,
  entries: 0,
  usedSize: 0,
  freeSize: 0,
  fragmentSize: 0,
  added: 0,
  evicted: 0,
  expired: 0,
  forgotten: {},
};

const pool = {
  ...{ node: nodeId(0), database: "app", user: "ann", clients: 1, connections: [] },
  ...{ size: 1, inUse: 1, pinned: 1, idle: 0, waiting: 0, longestWaitSeconds: 0 },
  ...zeroCounts(poolCounters),
};

const pinned: PooledClientView = {
  ...{ pid: 1, database: "app", user: "ann", applicationName: "", host: "", port: "", tls: "" },
  ...{ connectedAt: AT, lastActivityAt: AT, idleSeconds: 0, mode: "transaction" },
  ...{ status: "Idle", nodes: [], servers: [], statements: [] },
  ...{ pinReason: "LISTEN", allPinReasons: ["LISTEN"] },
};

const inspections = {
  ...({ work: "inspection", reason: "unknown", function: "", via: "", query: "" } as const),
  ...{ count: 1, recent: 1, activeMinutes: 0 },
};

const fullView: AdminView = {
  ...view,
  cluster: {
    ...cluster,
    nodes: cluster.nodes.map((node) => ({ ...node, delayByTime: node.id === 1 })),
  },
  cache: () => cache,
  totals: () => ({
    ...view.totals(),
    loginFailures: new Map([["28P01", 1]]),
    databases: new Map([["app", zeroCounts(databaseCounters)]]),
    pools: new Map([["app", pool]]),
  }),
  serverPools: () => [pool],
  isolation: () => [{ ...pool, recentTransactions: 0, counts: [inspections] }],
  pooledClients: () => [pinned],
};

export const sampleMetrics = metricsOf(fullView, {
  now: AT,
  cpuSeconds: 0,
  residentBytes: 0,
  certificates: [{ parameter: "ssl_cert", file: "server.crt", to: AT }],
  blockedStatements: 0,
  changes: { lostNodes: 0, primaries: 0 },
  watchdog: {
    nodes: [{ id: 0, nodeName: "a", hostName: "a", stateName: "LEADER" }],
    aliveNodeCount: 0,
    quorumStatus: 1,
    escalated: true,
    leaderNodeName: "a",
  },
});
