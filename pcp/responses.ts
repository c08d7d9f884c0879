/** Builds PCP responses about nodes, processes, health checks and settings. */

import { pinsOf, poolUsageOf } from "../core/admin/pool_usage.ts";
import { readRoutesOf } from "../core/admin/read_routes.ts";
import { healthCheckStatsById } from "../core/admin/show_nodes.ts";
import { showPoolPools } from "../core/admin/show_processes.ts";
import { showPoolStatus } from "../core/admin/show_status.ts";
import { statementReport, statementsQuery } from "../core/admin/statement_report.ts";
import type { Table } from "../core/admin/table.ts";
import type { AdminView } from "../core/admin/view.ts";
import { type BackendNode, roleOf, STATUS_NUMBERS } from "../core/base/state.ts";
import { productVersion } from "../core/base/version.ts";
import { usesTransactionPooling } from "../core/config/pool_modes.ts";
import { PcpError } from "../core/pcp/frame.ts";
import { encodeNodeRecord, type NodeRecord, roleNames } from "../core/pcp/records.ts";
import { encodeArray, encodeTexts } from "../core/pcp/reply.ts";
import { requireInteger } from "../core/pcp/request.ts";
import {
  CACHE_TAG,
  type OverviewShared,
  SHARED_TAG,
  type StatusDetails,
} from "../core/pcp/status.ts";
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

/**
 * An extension to Pgpool-II's protocol: the version, start time, and recent events as (time, node,
 * text) triples. The query cache adds a triple with node `cache` and JSON text. Transaction pooling
 * adds a similar one. A final field, which older clients ignore, has `StatusDetails` as JSON.
 */
export function status(services: PcpServices): Frames {
  const view = services.view();
  const { startedAt, cluster } = view;
  const cache = view.cache();
  const seconds = (ms: number) => String(Math.floor(ms / 1000));
  const history = services.events();
  const events = history.flatMap(({ at, node, text }) => [
    seconds(at),
    node === undefined ? "" : String(node),
    text,
  ]);
  const stats = [...taggedJson(CACHE_TAG, cache), ...taggedJson(SHARED_TAG, poolingStats(view))];
  const fields = [productVersion, seconds(startedAt), cluster.mode, ...events, ...stats];
  const details: StatusDetails = {
    pools: poolUsageOf(view, Date.now()),
    pins: pinsOf(view),
    reads: readRoutesOf(view),
    causes: history.map(({ cause }) => cause ?? null),
  };
  return [encodeTexts("s", [...fields, JSON.stringify(details)])];
}

const taggedJson = (mark: string, stats: object | undefined): readonly string[] =>
  stats === undefined ? [] : ["", mark, JSON.stringify(stats)];

function poolingStats(view: AdminView): OverviewShared | undefined {
  const pools = view.serverPools();
  if (pools.length === 0 && !usesTransactionPooling(view.config)) return undefined;
  const sum = (key: "inUse" | "idle" | "waiting", id?: number) =>
    pools
      .filter(({ server, node }) => id === undefined || (server === undefined && node === id))
      .reduce((total, pool) => total + pool[key], 0);
  const nodes = view.cluster.nodes.map(({ id }) => ({
    inUse: sum("inUse", id),
    idle: sum("idle", id),
  }));
  return { clients: view.pooledClients().length, waiting: sum("waiting"), nodes };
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
