/** Reads the counters for the activity history and the lock monitor. It runs often, so it builds no client views. */
import type { ActivityCounters } from "../../core/reports/view/activity.ts";
import { statementCountOf } from "../../core/reports/view/counters.ts";
import type { Engine } from "./engine.ts";
import { replicationOf } from "./login_view.ts";
import { waitingClients } from "./waiting_clients.ts";

/** The clock advances once a second, so this is one to two seconds without a response. */
const SLOW_MS = 1500;

export function activityCounters({
  clients,
  coarseNow,
  cluster,
  meters,
}: Engine): ActivityCounters {
  let active = 0;
  let waiting = waitingClients(clients).length;
  let newestSlowMs = Number.POSITIVE_INFINITY;
  for (const client of clients.inSession) {
    const { session, leases, wait } = client;
    if (!session.busy || wait !== undefined) continue;
    if (leases?.isWaiting) waiting++;
    else active++;
    const slowMs = coarseNow - client.idle.lastReceivedAt - SLOW_MS;
    if (slowMs >= 0 && client.cluster === cluster && replicationOf(client.request) === undefined)
      newestSlowMs = Math.min(newestSlowMs, slowMs);
  }
  const totals = meters.totals();
  const traffic = [...totals.databases.values()];
  const nodes = cluster.state.nodes.map(({ id }) => cluster.counters.statsOf(id).counters);
  return {
    queries: sum(traffic.map(({ queries }) => queries)),
    transactions: sum(traffic.map(({ transactions }) => transactions)),
    serverErrors: sum(nodes.map(({ panic, fatal, error }) => panic + fatal + error)),
    loginFailures: sum([...totals.loginFailures.values()]),
    poolTimeouts: sum([...totals.pools.values()].map(({ timeouts }) => timeouts)),
    nodeStatements: nodes.map(statementCountOf),
    requests: totals.requests,
    overhead: totals.overhead,
    clients: { connected: clients.count, active, waiting },
    newestSlowMs: Number.isFinite(newestSlowMs) ? newestSlowMs : undefined,
  };
}

const sum = (values: readonly number[]): number => values.reduce((a, b) => a + b, 0);
