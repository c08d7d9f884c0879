/** The PCP listeners, and the server's implementation of PCP commands. */

import { randomBytes } from "node:crypto";
import { readFileSync } from "node:fs";
import { isIP } from "node:net";
import { setTimeout as delay } from "node:timers/promises";
import { ConfigError } from "../../core/base/errors.ts";
import type { Log, ProcessControl } from "../../core/base/ports.ts";
import type { ClusterState, NodeId } from "../../core/base/state.ts";
import { clampDelay } from "../../core/base/timer.ts";
import type { Config } from "../../core/config/schema.ts";
import { formatProgress } from "../../core/failover/recovery/recovery_progress.ts";
import {
  ADMIN_WAIT_MS,
  type AdminResult,
  type PromoteOptions,
} from "../../core/failover/transitions/control.ts";
import { SALT_SIZE } from "../../core/pcp/auth.ts";
import { PcpError } from "../../core/pcp/frame.ts";
import { missingEffect, type NodeAction, stoppedServer } from "../../core/pcp/node_commands.ts";
import { ConsoleError, describeDatabase } from "../../core/reports/console/command.ts";
import type { ConsoleInfo } from "../../core/reports/console/show.ts";
import { ActivityHistory } from "../../core/reports/view/activity.ts";
import { EventHistory } from "../../core/reports/view/events.ts";
import { PcpServer, pcpAddresses } from "../../pcp/server.ts";
import type { NodeProbe, PcpServices } from "../../pcp/services.ts";
import type { ClientService } from "../../proxy/engine/client_service.ts";
import type { CurrentControlPlane } from "../../proxy/failover/current_control_plane.ts";
import { probeNode } from "../../proxy/failover/health/probes.ts";
import type { OnlineRecovery } from "../../proxy/failover/recovery.ts";
import { classifyFailure, type ProbeDeps } from "../../proxy/server/connection.ts";
import { isVirtualPid } from "../../proxy/server/virtual_pids.ts";
import { resolveHost } from "../../proxy/transport/address.ts";
import type { Transport } from "../../proxy/transport/conn.ts";
import { openListeners } from "../../proxy/transport/listener.ts";
import { sampleActivity } from "./activity_sampler.ts";
import type { BlockList } from "./block_list.ts";
import { errorDetails } from "./process/control.ts";
import { connOps, ListenSockets } from "./process/listen_sockets.ts";
import type { Watchdog } from "./watchdog/service.ts";

export const PCP_SOCKET_HINT = "Check pcp_port, pcp_listen_addresses and pcp_socket_dir.";

/** Opened as early as the SQL port, so that a port conflict fails startup at once. */
export async function openPcpSockets(
  transport: Transport,
  config: Config,
  log: Log,
): Promise<ListenSockets> {
  const addresses = pcpAddresses(config);
  const sockets = new ListenSockets(
    (add) => openListeners(transport, addresses, add, log),
    connOps,
  );
  try {
    if (addresses.length > 0) await sockets.open();
  } catch (error) {
    if (config.pcp_required || !(error instanceof ConfigError)) throw error;
    log.write("WARNING", `PCP is disabled: ${error.message}`, {
      detail: error.detail,
      hint: PCP_SOCKET_HINT,
    });
  }
  return sockets;
}

export type PcpServiceDeps = {
  readonly isDetachedByOperator: PcpServices["isDetachedByOperator"];
  readonly config: () => Config;
  readonly pcpFile: string;
  readonly clients: ClientService;
  readonly blocks: BlockList;
  /** Also acts on the clients of older processes. */
  readonly act: PcpServices["onDatabase"];
  readonly onPeers: PcpServices["onPeers"];
  readonly checkMove: PcpServices["checkMove"];
  /** Rejects if `pgpool upgrade` is replacing this process. */
  readonly runNodeCommand: <T>(execute: () => Promise<T>) => Promise<T>;
  /** Throws in the old process of an upgrade. */
  readonly requireReloadable: () => void;
  readonly cluster: CurrentControlPlane;
  readonly recovery: OnlineRecovery;
  readonly process: ProcessControl & { readonly stopping: boolean };
  /** Undefined without a watchdog. Cluster-wide commands then apply locally. */
  readonly watchdog: Watchdog | undefined;
  readonly probeDeps: ProbeDeps;
  readonly log: Log;
};

export function servePcp(
  sockets: ListenSockets,
  services: PcpServices,
  deps: PcpServiceDeps,
): PcpServer {
  const server = createPcpServer(services, deps, () => readPasswords(deps.pcpFile));
  sockets.clients.serve((conn) => server.accept(conn));
  return server;
}

/** `passwords` resolves to text in the format of pcp.conf. */
export function createPcpServer(
  services: PcpServices,
  deps: PcpServiceDeps,
  passwords: () => Promise<Uint8Array>,
): PcpServer {
  const log = deps.log.as({
    processName: "PCP CHILD",
    applicationName: "pcp_main",
    pid: process.pid,
  });
  return new PcpServer(
    {
      services,
      passwords,
      authFailureDelay: authFailureDelay,
      salt: () => randomBytes(SALT_SIZE),
      setTimer: (delayMs, callback) => {
        const timer = setTimeout(callback, clampDelay(delayMs));
        return () => clearTimeout(timer);
      },
      loginTimeoutMs: () => deps.config().authentication_timeout * 1000,
    },
    { log, logsSessions: () => deps.config().log_pcp_processes },
  );
}

const AUTH_FAILURE_DELAY_MS = 1000;
export const authFailureDelay = (): Promise<void> => delay(AUTH_FAILURE_DELAY_MS);

/**
 * Reads pcp.conf at each login, so that edits apply at once. Synchronous, because DNS lookups
 * exhaust the thread pool when the name server is unresponsive.
 */
export async function readPasswords(path: string): Promise<Uint8Array> {
  try {
    return readFileSync(path);
  } catch (error) {
    const { code } = error as { readonly code?: string };
    const reason = code === "ENOENT" ? "No such file or directory" : String(code ?? error);
    throw new PcpError("failed to authenticate PCP user", {
      severity: "FATAL",
      detail: `could not open ${path}. reason: ${reason}`,
    });
  }
}

/** What operators can see and do by PCP, HTTP and the console. */
export function createPcpServices(deps: PcpServiceDeps): PcpServices {
  const {
    clients,
    runNodeCommand,
    cluster,
    recovery,
    process: control,
    watchdog,
    probeDeps,
    log,
  } = deps;
  const history = new EventHistory(cluster.state);
  cluster.subscribe((state, cause) => history.record(state, Date.now(), cause));
  const activity = new ActivityHistory();
  if (deps.config().http_port !== 0) void sampleActivity(clients, activity);
  const nodeCommand = async (
    action: NodeAction,
    node: NodeId,
    execute: () => Promise<AdminResult>,
    options?: Partial<PromoteOptions>,
  ) => {
    const isForwarded = watchdog !== undefined && watchdog.leaderSince === undefined;
    const warnings = await awaitCommand(runNodeCommand(execute), { ...options, isForwarded });
    const missing = options?.dryRun ? undefined : missingEffect(action, node, cluster.state);
    return missing === undefined ? warnings : [...warnings, missing];
  };
  const tellPeers = async (what: string, name: string, args?: Record<string, string>) => {
    if ((await watchdog?.command(name, args)) !== false) return;
    const detail = `failed to propagate ${what} command through watchdog`;
    throw new PcpError(`PCP: error while processing ${what} request`, { detail });
  };
  return {
    refresh: () => clients.refresh(),
    view: () => clients.view(),
    statements: () => clients.statements(),
    resetStatements: async () => {
      await clients.resetStatements();
      log.write("LOG", "statement statistics were reset");
    },
    blocks: deps.blocks,
    events: () => {
      const { progress, failures } = recovery;
      const past = [...history.events, ...deps.blocks.events, ...failures].sort(
        (a, b) => a.at - b.at,
      );
      if (progress === undefined) return past;
      return [...past, { at: Date.now(), node: progress.node, text: formatProgress(progress) }];
    },
    recovery: () => recovery.progress,
    activity: () => activity.samples,
    changes: () => history.changes,
    isDetachedByOperator: deps.isDetachedByOperator,
    probe: (node) => probe(probeDeps, node),
    checkLocks: () => cluster.locks.check(),
    busyReason: () => {
      // During a smart shutdown the end of the leader's failover may never be reported. That must
      // not block a faster shutdown.
      const ongoing = control.stopping ? undefined : cluster.state.ongoing;
      return ongoing && `${ongoing} is in progress`;
    },
    attachNode: async (node) => {
      const [warnings, isStopped] = await Promise.all([
        nodeCommand("attach", node, () => cluster.attachNode(node)),
        refusesConnections(probeDeps, node),
      ]);
      return isStopped ? [stoppedServer(node), ...warnings] : warnings;
    },
    detachNode: (node, options) =>
      nodeCommand("detach", node, () => cluster.detachNode(node, options), options),
    promoteNode: (node, options) =>
      nodeCommand("promote", node, () => cluster.promoteNode(node, options), options),
    recoverNode: (node) => runNodeCommand(() => recovery.recover(node)),
    stopPeers: (mode) => tellPeers("shutdown", "SHUTDOWN_CLUSTER", { mode: mode.charAt(0) }),
    stop: (mode) => control.stop(mode),
    reload: async (scope) => {
      deps.requireReloadable();
      if (scope === "cluster") await tellPeers("reload config", "RELOAD_CONFIG_CLUSTER");
      const error = await control.reload();
      if (error !== undefined) throw new PcpError("reload failed", errorDetails(error));
      await clients.confirmReload();
    },
    rotateLog: async (scope) => {
      if (scope === "cluster") await tellPeers("log rotation", "LOGROTATE_CLUSTER");
      if (control.rotateLog()) return;
      const detail = "logging_collector is disabled";
      throw new PcpError("process log rotation request failed", { detail });
    },
    invalidateCache: async () => {
      if (clients.queryCache === undefined) throw new PcpError("query cache is not enabled");
      clients.queryCache.clear("command");
      log.write("LOG", "all query cache in shared memory deleted");
    },
    onDatabase: (action, database, signal, durationMs) => {
      log.write("LOG", `${action.toUpperCase()} of ${describeDatabase(database)}`);
      return deps.act(action, database, signal, durationMs);
    },
    onPeers: deps.onPeers,
    checkMove: deps.checkMove,
    killClient: async (id) => {
      if (await clients.killClient(id)) return;
      throw new ConsoleError(`client ${id} does not exist`, {
        detail: isVirtualPid(id)
          ? "It may have disconnected."
          : "Use the id from SHOW CLIENTS. The pool_pid of a client slot does not identify a client.",
      });
    },
    consoleInfo: ({ withHosts }) => consoleInfo(withHosts ? cluster.state.nodes : []),
    watchdogInfo: async (id) => {
      const detail = "watchdog is not enabled";
      if (watchdog === undefined) {
        throw new PcpError("PCP: informing watchdog info failed", { detail });
      }
      return await watchdog.info(id);
    },
  };
}

async function consoleInfo(nodes: ClusterState["nodes"]): Promise<ConsoleInfo> {
  const { heapUsed, heapTotal, rss, external } = process.memoryUsage();
  const names = [...new Set(nodes.map(({ hostname }) => hostname))].filter(isHostName);
  const hosts = names.map(async (name) => {
    return { name, addresses: await resolveHost(name).catch(() => []) };
  });
  return {
    now: Date.now(),
    memory: [
      { name: "process", used: rss, total: rss },
      { name: "heap", used: heapUsed, total: heapTotal },
      { name: "buffers", used: external, total: external },
    ],
    hosts: await Promise.all(hosts),
  };
}

/** False for addresses and for directories of Unix sockets. */
const isHostName = (host: string): boolean =>
  isIP(host) === 0 && !host.startsWith("/") && host !== "";

/** Resolves to the warnings of the command. Only a command in the local queue is acknowledged early. */
export async function awaitCommand(
  pending: Promise<AdminResult>,
  options: Partial<PromoteOptions> & { readonly isForwarded?: boolean } = {},
): Promise<readonly string[]> {
  const { promise: timeout, resolve } = Promise.withResolvers<undefined>();
  const mustComplete =
    options.gracefully || options.switchover || options.force || options.isForwarded;
  const timer = mustComplete ? undefined : setTimeout(resolve, ADMIN_WAIT_MS);
  const result = await Promise.race([pending, timeout]);
  clearTimeout(timer);
  if (result?.kind === "refused") throw new PcpError(result.why, { detail: result.detail });
  return result?.warnings ?? [];
}

/** A refusal takes one round trip. A timeout proves nothing, because the server may only be busy. */
const REFUSAL_TIMEOUT_MS = 1_000;
const refusesConnections = (probeDeps: ProbeDeps, node: NodeId): Promise<boolean> =>
  probeNode(probeDeps, node, AbortSignal.timeout(REFUSAL_TIMEOUT_MS)).then(
    () => false,
    (error: unknown) => classifyFailure(error) === "refused",
  );

/** On timeout the server is shown as down. */
const PROBE_TIMEOUT_MS = 3_000;
async function probe(probeDeps: ProbeDeps, node: NodeId): Promise<NodeProbe> {
  try {
    const { inRecovery } = await probeNode(probeDeps, node, AbortSignal.timeout(PROBE_TIMEOUT_MS));
    return { pgStatus: "up", serverRole: inRecovery ? "standby" : "primary" };
  } catch (error) {
    // A server that rejects the login is still up.
    const pgStatus = classifyFailure(error) === "alive" ? "up" : "down";
    return { pgStatus, serverRole: "unknown" };
  }
}
