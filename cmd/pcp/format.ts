/** Output of the pcp_* programs. Scripts parse it, so the format matches Pgpool-II. */

import { formatTime } from "../../core/base/time.ts";
import {
  healthColumns,
  type NodeRecord,
  type ProcessColumn,
  type ProcessRecord,
  roleNames,
  statusName,
} from "../../core/pcp/records.ts";
import type { PcpReply } from "../../core/pcp/reply.ts";
import {
  nodesOf,
  type OutputOptions,
  visibleProcesses,
  watchdogOf,
} from "../../core/pcp/reply_records.ts";
import type { WatchdogInfo } from "../../core/pcp/watchdog_info.ts";

/** With --verbose the title and the value are printed, else the value. */
type Field = readonly [title: string, value: string];

/** Titles aligned, and an empty line after each record. */
function verboseRecord(fields: readonly Field[]): string {
  const width = Math.max(...fields.map(([title]) => title.length));
  const lines = fields.map(([title, value]) => `${title.padEnd(width)} : ${value}\n`);
  return `${lines.join("")}\n`;
}

const plainRecord = (fields: readonly Field[]): string =>
  `${fields.map(([, value]) => value).join(" ")}\n`;

const record = (fields: readonly Field[], { verbose }: OutputOptions): string =>
  verbose ? verboseRecord(fields) : plainRecord(fields);

// --- nodes -----------------------------------------------------------------------------------

export function nodeCountText({ texts }: PcpReply, { verbose }: OutputOptions): string {
  const count = texts[0] ?? "";
  return verbose ? `Node Count\n____________\n ${count}\n` : `${count}\n`;
}

/** Slots without a host name show with `-a` only. */
function shownNodes(response: PcpReply, { all }: OutputOptions): readonly NodeRecord[] {
  return nodesOf(response).filter((node) => all || node.hostname !== "");
}

export function nodeInfoText(response: PcpReply, options: OutputOptions): string {
  const nodes = shownNodes(response, options);
  if (nodes.length === 0) return "No node information available\n\n";
  return nodes.map((node) => record(nodeFields(node, options), options)).join("");
}

function nodeFields(node: NodeRecord, { verbose }: OutputOptions): readonly Field[] {
  // Pgpool-II sends `pgStatus` and `pgRole` since 4.3, and prints `none` for an empty state since then.
  const { pgStatus, pgRole } = node;
  const orNone = (state: string | undefined) => (pgRole !== undefined && !state ? "none" : state);
  const fields: (readonly [string, string | undefined])[] = [
    ["Hostname", node.hostname],
    ["Port", String(node.port)],
    ["Status", String(node.status)],
    ["Weight", node.weight.toFixed(6)],
    ["Status Name", statusName(node)],
    ["Backend Status Name", pgStatus],
    ["Role", roleNames[node.role] ?? "unknown"],
    ["Backend Role", pgRole],
    ["Replication Delay", delayText(node, verbose)],
    ["Replication State", orNone(node.replicationState)],
    ["Replication Sync State", orNone(node.replicationSyncState)],
    ["Last Status Change", formatTime(node.lastStatusChange * 1000)],
  ];
  return fields.flatMap(([title, value]) => (value === undefined ? [] : [[title, value]]));
}

function delayText({ delay, delayByTime }: NodeRecord, verbose: boolean): string {
  if (delay === Number.POSITIVE_INFINITY) return "unknown";
  if (!delayByTime) return String(delay);
  const seconds = delay / 1_000_000;
  const unit = seconds < 2 ? " second" : " seconds";
  return seconds.toFixed(6) + (verbose ? unit : "");
}

const healthTitles: { readonly [N in (typeof healthColumns)[number]]: string } = {
  node_id: "Node Id",
  hostname: "Host Name",
  port: "Port",
  status: "Status",
  role: "Role",
  last_status_change: "Last Status Change",
  total_count: "Total Count",
  success_count: "Success Count",
  fail_count: "Fail Count",
  skip_count: "Skip Count",
  retry_count: "Retry Count",
  average_retry_count: "Average Retry Count",
  max_retry_count: "Max Retry Count",
  max_duration: "Max Health Check Duration",
  min_duration: "Minimum Health Check Duration",
  average_duration: "Average Health Check Duration",
  last_health_check: "Last Health Check",
  last_successful_health_check: "Last Successful Health Check",
  last_skip_health_check: "Last Skip Health Check",
  last_failed_health_check: "Last Failed Health Check",
};

export const healthCheckText = ({ texts }: PcpReply, options: OutputOptions): string =>
  record(
    healthColumns.map((name, at) => [healthTitles[name], texts[at] ?? ""]),
    options,
  );

// --- processes -------------------------------------------------------------------------------

export function processCountText({ texts }: PcpReply, { verbose }: OutputOptions): string {
  const [, ...pids] = texts;
  if (!verbose) return `${pids.map((pid) => `${pid} `).join("")}\n`;
  const rows = pids.map((pid, at) => `${at} \t | \t ${pid}\n`).join("");
  return `No \t | \t PID\n${"_".repeat(21)}\n${rows}\nTotal Processes:${pids.length}\n`;
}

/** In the order in which they are printed, which is not that of the protocol. */
const processTitles: readonly (readonly [ProcessColumn, string])[] = [
  ["database", "Database"],
  ["username", "Username"],
  ["start_time", "Start time"],
  ["create_time", "Creation time"],
  ["client_connection_count", "Client connection count"],
  ["majorversion", "Major"],
  ["minorversion", "Minor"],
  ["backend_connection_time", "Backend connection time"],
  ["client_connection_time", "Client connection time"],
  ["client_idle_duration", "Client idle duration"],
  ["client_disconnection_time", "Client disconnection time"],
  ["pool_counter", "Pool Counter"],
  ["pool_backendpid", "Backend PID"],
  ["pool_connected", "Connected"],
  ["pool_pid", "PID"],
  ["backend_id", "Backend ID"],
  ["status", "Status"],
  ["load_balance_node", "Load balance node"],
  ["client_host", "client_host"],
  ["client_port", "client_port"],
  ["statement", "statement"],
];

export function processInfoText(response: PcpReply, options: OutputOptions): string {
  const rows = visibleProcesses(response, options);
  if (rows.length === 0) return "No process information available\n\n";
  return rows.map((row) => record(processFields(row), options)).join("");
}

function processFields(row: ProcessRecord): readonly Field[] {
  return processTitles.flatMap(([name, title]): readonly Field[] => {
    const value = row.get(name);
    if (value === undefined) return [];
    const old = row.has("create_time") && name === "start_time"; // seconds since the epoch, before 4.3
    return [[title, old || name === "create_time" ? formatTime(Number(value) * 1000) : value]];
  });
}

// --- settings --------------------------------------------------------------------------------

export function poolStatusText({ records }: PcpReply, { verbose }: OutputOptions): string {
  return records
    .map(([name = "", value = "", description = ""], at) =>
      verbose
        ? `Name [${String(at).padStart(3)}]:\t${name}\nValue:      \t${value}\nDescription:\t${description}\n\n`
        : `name : ${name}\nvalue: ${value}\ndesc : ${description}\n\n`,
    )
    .join("");
}

// --- watchdog --------------------------------------------------------------------------------

export function watchdogText(response: PcpReply, { verbose }: OutputOptions): string {
  const info = watchdogOf(response);
  return verbose ? watchdogVerbose(info) : watchdogPlain(info);
}

const yesNo = (yes: boolean): string => (yes ? "YES" : "NO");

function watchdogPlain(info: WatchdogInfo): string {
  const { memberRemoteNodeCount: members } = info;
  const head = [
    info.remoteNodeCount + 1,
    ...(members === undefined ? [] : [members + 1]),
    yesNo(info.escalated),
    info.leaderNodeName,
    info.leaderHostName,
  ];
  const lines = info.nodes.map((node) =>
    [
      node.nodeName,
      node.hostName,
      node.pgpoolPort,
      node.wdPort,
      node.state,
      node.stateName,
      ...(node.membership === undefined ? [] : [node.membership, node.membershipName]),
      ...(node.lifecheckStarted === undefined ? [] : [yesNo(node.lifecheckStarted)]),
    ].join(" "),
  );
  return [head.join(" "), "", ...lines].map((line) => `${line}\n`).join("");
}

const quorumLabels: { readonly [state: string]: string } = {
  "1": "QUORUM EXIST",
  "0": "QUORUM IS ON THE EDGE",
  "-1": "QUORUM ABSENT",
  "-2": "NO LEADER NODE",
};

function watchdogVerbose(info: WatchdogInfo): string {
  const { memberRemoteNodeCount, nodesRequiredForQuorum } = info;
  const cluster = formatFields(25, [
    ["Total Nodes", info.remoteNodeCount + 1],
    ["Remote Nodes", info.remoteNodeCount],
    ["Member Remote Nodes", memberRemoteNodeCount],
    ["Alive Remote Nodes", info.aliveNodeCount],
    ["Nodes required for quorum", nodesRequiredForQuorum],
    ["Quorum state", quorumLabels[String(info.quorumStatus)] ?? "UNKNOWN"],
    ["Local node escalation", yesNo(info.escalated)],
    ["Leader Node Name", info.leaderNodeName],
    ["Leader Host Name", info.leaderHostName],
  ]);
  const nodes = info.nodes.map((node) => {
    const { lifecheckStarted } = node;
    return formatFields(18, [
      ["Node Name", node.nodeName],
      ["Host Name", node.hostName],
      ["Delegate IP", node.delegateIp],
      ["Pgpool port", node.pgpoolPort],
      ["Watchdog port", node.wdPort],
      ["Node priority", node.priority],
      ["Status", node.state],
      ["Status Name", node.stateName],
      ["Membership Status", node.membershipName],
      ["Lifecheck Started", lifecheckStarted === undefined ? undefined : yesNo(lifecheckStarted)],
    ]);
  });
  return `Watchdog Cluster Information \n${cluster}\nWatchdog Node Information \n${nodes.join("\n")}\n`;
}

/** Pads titles to `width`, and skips fields that older servers omit. */
function formatFields(
  width: number,
  rows: readonly (readonly [string, string | number | undefined])[],
): string {
  return rows
    .filter(([, value]) => value !== undefined)
    .map(([title, value]) => `${title.padEnd(width)}: ${value}\n`)
    .join("");
}
