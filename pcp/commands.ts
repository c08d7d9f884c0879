/**
 * Validates and executes the requests of an authenticated PCP client. Error messages match
 * Pgpool-II.
 */

import type { StopMode } from "../core/base/ports.ts";
import { type BackendNode, type NodeId, nodeId, STATUS_NUMBERS } from "../core/base/state.ts";
import { standbyRefusal } from "../core/failover/promotion/recorded_promotion.ts";
import { PcpError } from "../core/pcp/frame.ts";
import { encodeArray, encodeTexts } from "../core/pcp/reply.ts";
import { type PcpRequest, replyTypeCode, requireInteger } from "../core/pcp/request.ts";
import { parseConsoleCommand } from "../core/reports/console/command.ts";
import type { AdminView } from "../core/reports/view/view.ts";
import { executeConsoleCommand, respondToOwner } from "./console.ts";
import {
  blockedStatements,
  type Frames,
  healthCheckStats,
  nodeCount,
  nodeInfo,
  poolStatus,
  processInfo,
  processList,
  statementStats,
  status,
} from "./responses.ts";
import type { PcpServices } from "./services.ts";

/** Requests that the connection itself handles. */
type ConnectionRequestKind = "salt" | "authenticate" | "set" | "disconnect";
export type PcpCommand = Exclude<PcpRequest, { readonly kind: ConnectionRequestKind }>;

type PcpResult = {
  readonly frames: Frames;
  readonly afterSend?: () => void;
};

/**
 * `signal` is aborted when the client has disconnected, which cancels only commands of the console.
 * @throws PgpoolError, which is sent to the client
 */
export async function executePcpCommand(
  command: PcpCommand,
  services: PcpServices,
  signal = new AbortController().signal,
): Promise<PcpResult> {
  await services.refresh();
  switch (command.kind) {
    case "node_count":
      return { frames: nodeCount(services.view()) };
    case "process_list":
      return { frames: processList(services.view()) };
    case "node_info":
      return { frames: await nodeInfo(services, command.argument) };
    case "health_check_stats":
      return { frames: healthCheckStats(services.view(), command.argument) };
    case "process_info":
      return { frames: processInfo(services.view(), command.argument) };
    case "pool_status":
      return { frames: poolStatus(services.view()) };
    case "status":
      return { frames: status(services) };
    case "statements":
      return { frames: await statementStats(services, command.argument) };
    case "blocked_statements":
      return { frames: blockedStatements(services) };
    case "console_query": {
      const response = await respondToOwner(command.argument, services, signal);
      // Split, because the size of a frame is limited.
      const records = (response.match(/.{1,65536}/g) ?? []).map((part) => [part]);
      return { frames: encodeArray("console_query", records) };
    }
    case "watchdog_info": {
      const json = await services.watchdogInfo(requireInteger(command.argument));
      return { frames: [encodeTexts("w", [json])] };
    }
    case "attach_node": {
      const node = attachable(services.view(), requireInteger(command.argument));
      return acknowledge(command, await services.attachNode(node));
    }
    case "detach_node": {
      const node = nodeId(requireInteger(command.argument));
      return acknowledge(command, await services.detachNode(node, command));
    }
    case "promote_node":
    case "switchover_dry_run": {
      const node = promotable(services.view(), requireInteger(command.argument));
      const options = command.kind === "promote_node" ? command : DRY_RUN;
      return acknowledge(command, await services.promoteNode(node, options));
    }
    case "stop_recovery":
      return { frames: [] }; // a no-op without a response, as in Pgpool-II
    case "stop":
      return await stop(command, services);
    default:
      await executeAction(command, services, signal);
      return acknowledge(command);
  }
}

/** The clients of Pgpool-II ignore strings after the acknowledgment. Notices would be truncated. */
const acknowledge = (command: PcpCommand, warnings?: readonly string[]): PcpResult => ({
  frames: [encodeTexts(replyTypeCode(command), warnings)],
});

const DRY_RUN = { switchover: true, gracefully: false, dryRun: true };

/** Requests whose response is only an acknowledgement. */
type Action = Extract<
  PcpCommand,
  {
    readonly kind: "recovery_node" | "reload" | "rotate_log" | "invalidate_cache" | "console";
  }
>;

async function executeAction(
  action: Action,
  services: PcpServices,
  signal: AbortSignal,
): Promise<void> {
  switch (action.kind) {
    case "recovery_node":
      rejectIfBusy(services);
      return await services.recoverNode(nodeId(requireInteger(action.argument)));
    case "console":
      return await runConsole(action.argument, services, signal);
    case "reload":
      return await services.reload(action.scope);
    case "rotate_log":
      return await services.rotateLog(action.scope);
    case "invalidate_cache":
      if (!services.view().config.memory_cache_enabled) {
        throw new PcpError("query cache is not enabled");
      }
      return await services.invalidateCache();
  }
}

/** Responds after the command completes. */
async function runConsole(text: string, services: PcpServices, signal: AbortSignal): Promise<void> {
  const command = parseConsoleCommand(text);
  if (command.kind === "show" || command.kind === "set")
    throw new PcpError(`${command.kind.toUpperCase()} is available only in the admin console`);
  await executeConsoleCommand(command, services, signal);
}

const stopModes: { readonly [letter: string]: StopMode } = {
  s: "smart",
  f: "fast",
  i: "immediate",
};

async function stop(
  { mode, scope }: Extract<PcpCommand, { kind: "stop" }>,
  services: PcpServices,
): Promise<PcpResult> {
  rejectIfBusy(services);
  const stopMode = stopModes[mode];
  if (stopMode === undefined) {
    const detail = `invalid shutdown mode "${mode}"`;
    throw new PcpError("PCP: error while processing shutdown request", { detail });
  }
  if (scope === "cluster") await services.stopPeers(stopMode);
  return { frames: [encodeTexts("t")], afterSend: () => services.stop(stopMode) };
}

function rejectIfBusy(services: PcpServices): void {
  const detail = services.busyReason();
  if (detail === undefined) return;
  throw new PcpError("failed to process PCP request at the moment", { detail });
}

const nodeAt = ({ cluster }: AdminView, id: number): BackendNode | undefined => cluster.nodes[id];

/** Pgpool-II accepts any number below this, even if there is no such node. */
const NODE_COUNT_MAX = 128;

/** Attaching a node that is up has no effect. */
function attachable(view: AdminView, id: number): NodeId {
  const node = nodeAt(view, id);
  if (node === undefined || node.status === "unused") {
    throw new PcpError(
      `invalid failback request, node id: ${id} is out of range. node id must be between [0 and ${NODE_COUNT_MAX}]`,
    );
  }
  if (view.cluster.mode === "raw" && node.status !== "down") {
    throw new PcpError(
      `invalid failback request, node id : ${id} status: [${STATUS_NUMBERS[node.status]}] not valid for failback`,
    );
  }
  return node.id;
}

/**
 * Not applied to PCP: as with Pgpool-II, scripts may attach a server that is still starting.
 * @throws PcpError if the node's server does not accept connections
 */
export async function requireRunning(services: PcpServices, id: number): Promise<void> {
  const node = attachable(services.view(), id);
  if ((await services.probe(node)).pgStatus !== "down") return;
  throw new PcpError(`cannot attach node ${node}: its server does not accept connections`, {
    detail: "Start the server and attach it again, or recover the node.",
  });
}

/** @throws PcpError if the server is in recovery */
export async function requirePromoted(services: PcpServices, id: number): Promise<void> {
  if ((await services.probe(promotable(services.view(), id))).serverRole !== "standby") return;
  const { why, detail } = standbyRefusal(id);
  throw new PcpError(why, { detail });
}

function promotable(view: AdminView, id: number): NodeId {
  if (nodeAt(view, id) === undefined) {
    const detail = `node id ${id} is not valid`;
    throw new PcpError("could not process promote request", { detail });
  }
  if (view.cluster.mode !== "streaming_replication") {
    throw new PcpError("invalid pgpool mode for process promote request", { severity: "FATAL" });
  }
  if (view.cluster.primary === id) {
    throw new PcpError("invalid promote request", {
      severity: "FATAL",
      detail: `specified node is already primary node, can't promote node id ${id}`,
    });
  }
  return nodeId(id);
}
