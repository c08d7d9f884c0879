/** Builds PCP responses about nodes, processes, health checks and settings. */

import { type BackendNode, roleOf, STATUS_NUMBERS } from "../core/base/state.ts";
import { PcpError } from "../core/pcp/frame.ts";
import { encodeNodeRecord, type NodeRecord, roleNames } from "../core/pcp/records.ts";
import { encodeArray, encodeTexts } from "../core/pcp/reply.ts";
import { requireInteger } from "../core/pcp/request.ts";
import { healthCheckStatsById } from "../core/reports/show/nodes.ts";
import { showPoolPools } from "../core/reports/show/processes.ts";
import { showPoolStatus } from "../core/reports/show/status.ts";
import type { Table } from "../core/reports/show/table.ts";
import { statementReport, statementsQuery } from "../core/reports/view/statement_report.ts";
import { summarize } from "../core/reports/view/summary.ts";
import type { AdminView } from "../core/reports/view/view.ts";
import type { NodeProbe, PcpServices } from "./services.ts";

/** The frames of a response. */
export type Frames = Iterable<Uint8Array>;

export const nodeCount = (view: AdminView): Frames => [
  encodeTexts("l", [String(view.cluster.nodes.length)]),
];

export function processList(view: AdminView): Frames {
  const pids = view.processes().map(({ pid }) => String(pid));
  return [encodeTexts("n", [String(pids.length), ...pids])];
}

/** `-1` means all nodes. Probes each server for its role first. */
export async function nodeInfo(services: PcpServices, argument: string): Promise<Frames> {
  const id = requireInteger(argument);
  const { nodes } = services.view().cluster;
  const wanted = id === -1 ? nodes : nodes.filter((node) => node.id === id);
  if (id !== -1 && wanted.length === 0) {
    const detail = `invalid node ID : ${argument}`;
    throw new PcpError("informing node info failed", { detail });
  }
  const probes = await Promise.all(wanted.map((node) => probe(services, node)));
  const view = services.view();
  const layout = view.config.pcp_node_info_layout;
  const records = wanted.flatMap(({ id: wantedId }, at) => {
    const node = view.cluster.nodes[wantedId];
    return node === undefined ? [] : [nodeRecord(view, node, probes[at] ?? notProbed)];
  });
  return encodeArray(
    "node_info",
    records.map((record) => encodeNodeRecord(record, layout)),
  );
}

const notProbed: NodeProbe = { pgStatus: "unknown", serverRole: "unknown" };

async function probe(services: PcpServices, node: BackendNode): Promise<NodeProbe> {
  return node.status === "unused" ? notProbed : await services.probe(node.id);
}

function nodeRecord(view: AdminView, node: BackendNode, probed: NodeProbe): NodeRecord {
  const { cluster } = view;
  const role = roleOf(cluster, node.id);
  return {
    hostname: node.hostname,
    port: node.port,
    status: STATUS_NUMBERS[node.status],
    quarantine: node.status === "quarantine",
    pgStatus: probed.pgStatus,
    weight: node.weight,
    role: roleNames.indexOf(role),
    // Only in streaming replication does the server know its role.
    pgRole: cluster.mode === "streaming_replication" ? probed.serverRole : role,
    delayByTime: node.delayByTime,
    delay: node.delay,
    replicationState: node.replicationState,
    replicationSyncState: node.replicationSyncState,
    lastStatusChange: Math.floor(node.lastStatusChange / 1000),
  };
}

export function healthCheckStats(view: AdminView, argument: string): Frames {
  const id = requireInteger(argument);
  const { rows } = healthCheckStatsById(view);
  const row = rows[id];
  if (row !== undefined) return [encodeTexts("h", texts(row))];
  const detail =
    id === rows.length ? `stats data for node ID ${id} does not exist` : `invalid node ID ${id}`;
  throw new PcpError("informing health check stats info failed", { detail });
}

/** `0` means all processes. */
export function processInfo(view: AdminView, argument: string): Frames {
  const pid = requireInteger(argument);
  const processes = view.processes().filter((process) => pid === 0 || process.pid === pid);
  if (processes.length === 0) {
    const detail = `invalid process ID : ${argument}`;
    throw new PcpError("informing process info failed", { detail });
  }
  return encodeArray(
    "process_info",
    showPoolPools({ ...view, processes: () => processes }).rows.map(texts),
  );
}

/** PCP has no NULL. */
const texts = (row: Table["rows"][number]): readonly string[] => row.map((value) => value ?? "");

export const poolStatus = (view: AdminView): Frames =>
  encodeArray("pool_status", showPoolStatus(view).rows.map(texts));

/** An extension to Pgpool-II's protocol: the version, and the status summary as JSON. */
export function status(services: PcpServices): Frames {
  const summary = summarize(services.view(), Date.now(), services.events());
  return [encodeTexts("s", [summary.version, JSON.stringify(summary)])];
}

/** JSON records: the totals, then each statement. One document could exceed the frame size limit. */
export async function statementStats(services: PcpServices, argument: string): Promise<Frames> {
  const [sort, limit] = argument.split(" ");
  const query = statementsQuery.safeParse({ sort, limit }).data;
  if (query === undefined) {
    const detail = `"${argument}" is not a sort column and a limit`;
    throw new PcpError("invalid PCP request", { detail });
  }
  const all = await services.statements();
  const { statements, ...totals } = statementReport(all, services.view().config, query);
  const records = [totals, ...statements].map((record) => [JSON.stringify(record)]);
  return encodeArray("statements", records);
}

export const blockedStatements = ({ blocks }: PcpServices): Frames =>
  encodeArray(
    "blocked_statements",
    blocks.all.map((block) => [JSON.stringify(block)]),
  );
