/** `pgpool pcp status` shows nodes, sessions, pool and last events of a running server on one screen. */

import { setTimeout as delay } from "node:timers/promises";
import { formatTime } from "../../core/base/time.ts";
import { clampDelay } from "../../core/base/timer.ts";
import { snakeCased } from "../../core/pcp/json.ts";
import { decodeProcessRecord } from "../../core/pcp/records.ts";
import { nodesOf } from "../../core/pcp/reply_records.ts";
import { type PcpStatus, type ProbedNode, statusOf } from "../../core/pcp/status.ts";
import { isSlotPool, type StatusSummary } from "../../core/reports/view/summary_schema.ts";
import { type PcpClient, PcpFailure } from "../../pcp/client.ts";
import {
  type Command,
  defineCommand,
  type Invocation,
  usageError,
  type Values,
} from "../cli/options.ts";
import { formatTable } from "../cli/table.ts";
import {
  connectionFlags,
  connectPcp,
  defaultClientDeps,
  type PcpClientDeps,
  portOf,
  reportFlags,
  withCachedPassword,
} from "./connect.ts";
import { withLocalLogin } from "./local_login.ts";
import { reportFailure } from "./pcp.ts";
import { pinLines, poolTable, printable, readLines } from "./status_usage.ts";

const { json, help } = reportFlags;
const statusFlags = {
  ...connectionFlags,
  watch: { brief: "refresh until interrupted" },
  interval: { arg: "SECONDS", brief: "refresh interval for --watch (default: 2)" },
  json,
  help,
} as const;

type StatusValues = Values<typeof statusFlags>;

/** The terminal and the clock; tests replace them. */
type Screen = {
  readonly deps: PcpClientDeps;
  /** Whether output goes to a terminal, which can be cleared. */
  readonly terminal: boolean;
  readonly colors: boolean;
  readonly now: () => number;
  /** Waits for the next --watch refresh. Resolves to false to stop. */
  readonly pause: (ms: number) => Promise<boolean>;
};

const { NO_COLOR } = process.env;
const defaultScreen: Screen = {
  deps: defaultClientDeps,
  terminal: process.stdout.isTTY === true,
  colors: process.stdout.isTTY === true && !NO_COLOR,
  now: Date.now,
  pause: (ms) => delay(clampDelay(ms), true),
};

export function createStatusCommand(screen: Screen): Command<typeof statusFlags> {
  const command: Command<typeof statusFlags> = defineCommand({
    name: "pcp_status",
    brief: "show nodes, sessions, pools and recent events",
    usage: ["[OPTION]..."],
    flags: statusFlags,
    notes: `Without connection options, uses the files that "pgpool init" wrote to the current or the default
directory. Also works with Pgpool-II, which does not report events.
`,
    misuse: { show: "hint", to: "stderr", exitCode: 1 },
    async run(given, operands, call) {
      const { values, deps } = await withLocalLogin(given, screen.deps, { prefersInit: true });
      const [extra] = operands;
      if (extra !== undefined) return usageError(command, call, `unexpected argument "${extra}"`);
      if (portOf(values) === undefined) {
        return usageError(command, call, `Invalid port number "${values.port}"`);
      }
      const seconds = Number(values.interval ?? 2);
      if (!(seconds >= 0.1 && seconds <= 86_400)) {
        return usageError(command, call, `invalid interval "${values.interval}"`);
      }
      return values.watch
        ? await watch(values, seconds * 1000, call, {
            ...screen,
            deps: withCachedPassword(deps),
          })
        : await showOnce(values, call, { ...screen, deps });
    },
  });
  return command;
}

async function showOnce(values: StatusValues, call: Invocation, screen: Screen): Promise<number> {
  try {
    call.out(await renderStatus(values, call, screen));
    return 0;
  } catch (error) {
    if (!(error instanceof PcpFailure)) throw error;
    return reportFailure(error, values, call, 1);
  }
}

const CLEAR = "\x1b[H\x1b[2J";

/** Keeps polling an unreachable server, since it may recover. */
async function watch(
  values: StatusValues,
  intervalMs: number,
  call: Invocation,
  screen: Screen,
): Promise<number> {
  const begin = screen.terminal && !values.json ? CLEAR : "";
  do {
    try {
      call.out(begin + (await renderStatus(values, call, screen)));
    } catch (error) {
      if (!(error instanceof PcpFailure)) throw error;
      call.out(begin);
      reportFailure(error, values, call, 1);
    }
  } while (await screen.pause(intervalMs));
  return 0;
}

async function renderStatus(
  values: StatusValues,
  call: Invocation,
  screen: Screen,
): Promise<string> {
  const warn = (line: string) => call.err(`${line}\n`);
  const client = await connectPcp(values, screen.deps, { warn });
  try {
    const status = await fetchStatus(client);
    return values.json ? `${JSON.stringify(snakeCased(status))}\n` : screenText(status, screen);
  } finally {
    client.close();
  }
}

async function fetchStatus(client: PcpClient): Promise<PcpStatus> {
  const nodes = nodesOf(await client.request({ kind: "node_info", argument: "-1" }));
  const { records } = await client.request({ kind: "process_info", argument: "0" });
  return statusOf(nodes, records.map(decodeProcessRecord), await requestSummary(client));
}

/** Must be the last request, because Pgpool-II closes the connection on it. */
async function requestSummary(client: PcpClient): Promise<readonly string[]> {
  try {
    return (await client.request({ kind: "status" })).texts;
  } catch (error) {
    if (error instanceof PcpFailure) return [];
    throw error;
  }
}

const EVENTS_SHOWN = 10;
const OTHER_VERSION =
  "clients, pools, reads and events are not shown: the running pgpool is another version";

/** Ends with a newline. */
export function screenText(status: PcpStatus, screen: Pick<Screen, "now" | "colors">): string {
  const { version, summary } = status;
  const now = screen.now();
  const product = version === undefined ? "Pgpool-II" : `pgpool ${version}`;
  const state = summary && `, ${summary.mode}, up ${duration((now - summary.started_at) / 1000)}`;
  const sections = [
    `${product}${state ?? ""}    ${formatTime(now)}`,
    nodeTable(status.nodes, screen.colors),
    ...(summary?.pools.length ? [poolTable(summary)] : []),
    ...(summary
      ? [[...slotLines(status), ...summaryLines(summary)].join("\n"), eventLines(summary)]
      : [version === undefined ? slotLines(status).join("\n") : OTHER_VERSION]),
  ];
  return `${sections.join("\n\n")}\n`;
}

function slotLines({ sessions, pool, summary }: PcpStatus): readonly string[] {
  const activities = sessions.byActivity.map(
    ({ activity, count }) => `${count} ${activity.toLowerCase()}`,
  );
  const lines = [
    `sessions   ${sessions.busy} of ${sessions.places}${listed(activities)}`,
    ...sessions.byOwner.slice(0, EVENTS_SHOWN).map(({ database, user, count }) => {
      return `           ${count} ${printable(user)} in ${printable(database)}`;
    }),
  ];
  if (summary && summary.clients.shared !== null && pool.used === 0) return lines;
  const usage = `${pool.inUse} in use, ${pool.used - pool.inUse} idle, limit ${pool.places}`;
  return [...lines, `pool       session mode: ${usage}`];
}

const summaryLines = (summary: StatusSummary): readonly string[] => [
  ...replayLines(summary),
  ...sharedPoolLines(summary),
  ...pinLines(summary),
  ...readLines(summary),
  ...cacheLines(summary),
];

const replayLines = ({ nodes }: StatusSummary): readonly string[] =>
  nodes.flatMap(({ node_id, replay_pause: cause }) =>
    cause === null ? [] : `replay     paused on node ${node_id}: ${printable(cause)}`,
  );

function sharedPoolLines({ clients, pools }: StatusSummary): readonly string[] {
  if (clients.shared === null) return [];
  const shared = pools.filter((pool) => !isSlotPool(pool));
  const sum = (key: "in_use" | "idle" | "waiting") =>
    shared.reduce((total, pool) => total + pool[key], 0);
  return [
    `pool       transaction mode: ${sum("in_use")} in use, ${sum("idle")} idle; ${clients.shared} clients, ${sum("waiting")} waiting`,
  ];
}

function cacheLines({ cache }: StatusSummary): readonly string[] {
  if (cache === null) return [];
  const lookups = cache.hits + cache.misses;
  const ratio = lookups === 0 ? 0 : Math.round((100 * cache.hits) / lookups);
  return [
    `cache      ${cache.entries} results in ${bytes(cache.bytes)}, hit ratio ${ratio} % of ${lookups} reads, ${cache.invalidated} invalidated`,
  ];
}

const listed = (parts: readonly string[]): string =>
  parts.length === 0 ? "" : `: ${parts.join(", ")}`;

function eventLines({ events }: StatusSummary): string {
  if (events.length === 0) return "no events since startup";
  const latest = events.slice(-EVENTS_SHOWN).reverse();
  const lines = latest.map(({ at, text, cause }) => {
    return `${formatTime(at)}  ${text}${cause === null ? "" : ` (${printable(cause)})`}`;
  });
  return ["last events", ...lines].join("\n");
}

const nodeColumns = [
  ...["node", "server", "status", "backend", "role", "weight", "delay", "replication"],
  ...["connections", "since"],
];

function nodeTable(nodes: readonly ProbedNode[], colors: boolean): string {
  const text = formatTable({ columns: nodeColumns, rows: nodes.map(nodeCells) });
  if (!colors) return text;
  const headLines = 2;
  const lines = text.split("\n");
  return lines
    .map((line, at) => {
      const node = nodes[at - headLines];
      return node === undefined ? line : `${colorOf(node)}${line}\x1b[0m`;
    })
    .join("\n");
}

function nodeCells(node: ProbedNode): readonly string[] {
  const role = node.pgRole === node.role || node.pgRole === "unknown" ? "" : ` (is ${node.pgRole})`;
  const states = [node.replicationState, node.replicationSyncState].filter((state) => state !== "");
  return [
    String(node.id),
    `${node.hostname}:${node.port}`,
    node.status,
    node.pgStatus,
    node.role + role,
    node.weight.toFixed(2),
    delayText(node),
    states.join(" "),
    `${node.connectionsInUse} of ${node.pooledConnections} in use`,
    formatTime(node.lastStatusChange * 1000),
  ];
}

function delayText({ delay, delayByTime }: ProbedNode): string {
  if (delay === Number.POSITIVE_INFINITY) return "unknown";
  return delayByTime ? `${(delay / 1_000_000).toFixed(3)} s` : bytes(delay);
}

const green = "\x1b[32m";
const yellow = "\x1b[33m";
const red = "\x1b[31m";

/** Green: up, with the expected role. Red: down or foreign. Yellow: the rest. */
function colorOf({ status, pgStatus, role, pgRole, replicationState }: ProbedNode): string {
  if (status === "down" || replicationState === "foreign") return red;
  const agrees = pgRole === role || pgRole === "unknown";
  return status === "up" && pgStatus !== "down" && agrees ? green : yellow;
}

const units = ["B", "kB", "MB", "GB", "TB"] as const;

export function bytes(count: number): string {
  let value = count;
  let unit = 0;
  while (value >= 1024 && unit < units.length - 1) {
    value /= 1024;
    unit++;
  }
  return `${unit === 0 ? value : value.toFixed(1)} ${units[unit]}`;
}

/** `3 d 04:05:06`. Zero days are omitted. */
export function duration(seconds: number): string {
  const whole = Math.max(0, Math.floor(seconds));
  const pad2 = (value: number) => String(Math.floor(value)).padStart(2, "0");
  const time = `${pad2((whole % 86_400) / 3600)}:${pad2((whole % 3600) / 60)}:${pad2(whole % 60)}`;
  return whole < 86_400 ? time : `${Math.floor(whole / 86_400)} d ${time}`;
}

export const statusCommand = createStatusCommand(defaultScreen);
