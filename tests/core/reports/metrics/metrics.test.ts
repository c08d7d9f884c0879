import { expect, test } from "bun:test";
import { nodeId } from "../../../../core/base/state.ts";
import type { Metric } from "../../../../core/reports/metrics/metric.ts";
import { metricsOf } from "../../../../core/reports/metrics/metrics.ts";
import type { AdminView } from "../../../../core/reports/view/view.ts";
import { AT, busy, view } from "../views.ts";

const info = {
  now: AT + 5000,
  cpuSeconds: 1,
  residentBytes: 2,
  certificates: [],
  blockedStatements: 0,
  changes: { lostNodes: 1, primaries: 2 },
};

function metric(name: string, seen: AdminView = view): Metric["samples"] | undefined {
  return metricsOf(seen, info).find((each) => each.name === name)?.samples;
}

test("names are those that exporters of Pgpool-II use", () => {
  const node = { hostname: "127.0.0.1", port: "25002", role: "standby" };
  expect(metric("pgpool2_pool_nodes_select_cnt")?.[1]).toEqual({ labels: node, value: 72 });
  expect(metric("pgpool2_pool_nodes_status")?.[1]).toEqual({ labels: node, value: 1 });
  expect(metric("pgpool2_frontend_used")).toEqual([
    { labels: { username: "ann", database: "app" }, value: 1 },
  ]);
  expect(metric("pgpool2_frontend_used_ratio")).toEqual([{ labels: {}, value: 0.5 }]);
  expect(metric("pgpool2_backend_total")).toEqual([{ labels: {}, value: 8 }]);
  expect(metric("pgpool2_backend_used")).toEqual([{ labels: {}, value: 2 }]);
});

test("per-client metrics are omitted with many clients", () => {
  const processes = (count: number) => () => Array.from({ length: count }, () => busy);
  const name = "pgpool2_backend_by_process_total";
  expect(metric(name, { ...view, processes: processes(200) })).toHaveLength(200);
  expect(metric(name, { ...view, processes: processes(201) })).toBeUndefined();
  expect(metric("pgpool2_backend_used", { ...view, processes: processes(201) })).toHaveLength(1);
});

test("reports waiting clients and the longest wait", () => {
  const waiting = [3000, 1000].map((ago) => ({
    database: "app",
    user: "ann",
    since: info.now - ago,
  }));
  const seen = { ...view, waiting: () => waiting };
  expect(metric("pgpool_clients_waiting", seen)).toEqual([{ labels: {}, value: 2 }]);
  expect(metric("pgpool_clients_waiting_longest_seconds", seen)).toEqual([
    { labels: {}, value: 3 },
  ]);
});

test("histogram buckets are cumulative", () => {
  const requests = { bounds: [0.1, 1], counts: [5, 2, 1], sum: 9 };
  const totals = () => ({ ...view.totals(), requests });
  const samples = metric("pgpool_request_seconds", { ...view, totals }) ?? [];
  expect(samples.map(({ labels: { le }, value, suffix }) => [suffix, le, value])).toEqual([
    ["_bucket", 0.1, 5],
    ["_bucket", 1, 7],
    ["_bucket", "+Inf", 8],
    ["_sum", undefined, 9],
    ["_count", undefined, 8],
  ]);
});

test("wait time is reported in seconds for statements that waited", () => {
  expect(metric("pgpool_routed_statements_waited_seconds_total")).toEqual([
    { labels: { node: nodeId(1), reason: "load_balanced" }, value: 0.0015 },
  ]);
});

test("an unknown delay has no numeric value", () => {
  const nodes = view.cluster.nodes.map((node) => ({ ...node, delay: Number.POSITIVE_INFINITY }));
  const seen = { ...view, cluster: { ...view.cluster, nodes } };
  expect(metric("pgpool_replication_delay_bytes", seen)).toBeUndefined();
  expect(metric("pgpool_replication_delay_bytes")?.[1]).toEqual({
    labels: { node: 1 },
    value: 1_500_000,
  });
});

test("watchdog metrics are reported if it is enabled", () => {
  const member = (id: number, nodeName: string, stateName: string) => ({
    ...{ id, nodeName, stateName, hostName: `host${id}`, delegateIp: "10.0.0.9", priority: 1 },
    ...{ state: 4, membership: 0, membershipName: "MEMBER", lifecheckStarted: true },
    ...{ wdPort: 9000, pgpoolPort: 9999 },
  });
  const watchdog = {
    ...{ remoteNodeCount: 1, memberRemoteNodeCount: 1, nodesRequiredForQuorum: 2 },
    ...{ quorumStatus: 0, aliveNodeCount: 2, escalated: true },
    ...{ leaderNodeName: "one", leaderHostName: "host1" },
    nodes: [member(0, "zero", "STANDBY"), member(1, "one", "LEADER")],
  };
  const found = new Map(
    metricsOf(view, { ...info, watchdog })
      .filter(({ name }) => name.startsWith("pgpool_watchdog_"))
      .map(({ name, samples }) => [name.slice("pgpool_watchdog_".length), samples]),
  );
  expect(found.get("member")?.[1]).toEqual({
    labels: { id: 1, name: "one", hostname: "host1", state: "LEADER" },
    value: 1,
  });
  const values = ["others_alive", "quorum", "leader", "escalated"];
  expect(values.map((name) => found.get(name)?.[0]?.value)).toEqual([2, 1, 0, 1]);
  expect(metric("pgpool_watchdog_quorum")).toBeUndefined();
});
