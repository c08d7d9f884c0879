/** The part of `pgpool doctor` that inspects the running pgpool and logs in through it. */

import { BackendRefused } from "../../core/auth/client.ts";
import { AuthenticationFailed } from "../../core/base/errors.ts";
import { printableLine } from "../../core/base/printable.ts";
import { formatTimeWithZone } from "../../core/base/time.ts";
import { isFailoverExternal } from "../../core/config/external_failover.ts";
import { examineConfig } from "../../core/config/load.ts";
import type { Config } from "../../core/config/schema.ts";
import type { Advice } from "../../core/failover/diagnosis/diagnosis.ts";
import { describeFault } from "../../core/failover/diagnosis/faults.ts";
import { FOREIGN_SERVER_HINT } from "../../core/failover/servers/foreign_server.ts";
import type { StatementBlock } from "../../core/reports/console/statement_blocks.ts";
import { decodeBackend, errorField } from "../../core/wire/backend.ts";
import { frameOf } from "../../core/wire/frame.ts";
import { pgpoolAddress } from "../../proxy/server/address.ts";
import { queryRows } from "../../proxy/server/backend_query.ts";
import {
  type InternalLogin,
  type ProbeDeps,
  reasonOf,
  withServer,
} from "../../proxy/server/connection.ts";
import { type ConfigLocation, configSource, pidFileOf } from "../cli/load_config.ts";
import { readPidFile } from "../cli/pid_file.ts";
import { type RuntimeState, readRuntimeState } from "../server/process/runtime_state.ts";
import { backendName } from "./check_servers.ts";
import {
  analyzeWorkload,
  type LockWaiterCounts,
  readWorkload,
  type WorkloadResult,
} from "./doctor_workload.ts";

export type Instance =
  | {
      readonly kind: "running";
      readonly state: RuntimeState | undefined;
      readonly hasControlSocket?: true;
    }
  /** No running pgpool has the servers of the given URLs. */
  | { readonly kind: "none" }
  | { readonly kind: "missing" | "stale"; readonly pidFile: string }
  | { readonly kind: "unknown"; readonly reason: string };

export function findInstance({ configFile, input }: ConfigLocation): Instance {
  try {
    const { pidFile } = pidFileOf(configFile, input);
    if (pidFile === "") return { kind: "unknown", reason: "pid_file_name is empty" };
    const found = readPidFile(pidFile);
    if (found.kind !== "running") return { kind: found.kind, pidFile };
    return { kind: "running", state: readRuntimeState(pidFile, found.pid) };
  } catch (error) {
    return { kind: "unknown", reason: reasonOf(error) };
  }
}

export function instanceAdvice(
  instance: Instance,
  { configFile, input }: ConfigLocation,
): readonly Advice[] {
  switch (instance.kind) {
    case "running":
      return instance.state === undefined
        ? []
        : stateAdvice(
            instance.state,
            examineConfig(configSource(configFile, input)).config,
            instance.hasControlSocket,
          );
    case "none":
      return [
        {
          impact: "note",
          message: "found no running pgpool that was started from these URLs",
          fix: 'Start it with "pgpool serve", and run doctor again to test a login through it.',
        },
      ];
    case "missing":
      return [
        {
          impact: "note",
          message: `pgpool is not running: pid file "${instance.pidFile}" does not exist`,
          fix: "Start it, and run doctor again to test a login through it.",
        },
      ];
    case "stale":
      return [
        {
          impact: "outage",
          message: `pgpool has crashed or was killed: pid file "${instance.pidFile}" is stale`,
          fix: "See the pgpool log for the cause, and start it again.",
        },
      ];
    case "unknown":
      return [
        {
          impact: "monitoring",
          message: `could not determine whether pgpool is running: ${instance.reason}`,
          fix: "Set pid_file_name, and run doctor as the operating system user that runs pgpool.",
        },
      ];
  }
}

/** Marks the nodes that an operator detached as unused, since they may be stopped for maintenance. */
export function withoutDetachedNodes(config: Config, instance: Instance): Config {
  if (instance.kind !== "running" || !instance.state?.acceptsWrites) return config;
  const ids = instance.state.detached.filter((node) => node.byOperator).map(({ id }) => id);
  const backends = config.backends.map((node) =>
    ids.includes(node.id) ? { ...node, port: 0 } : node,
  );
  return { ...config, backends };
}

function reattachHint(
  { id, byOperator }: RuntimeState["detached"][number],
  config: Config,
  hasControlSocket: boolean,
): string {
  const hasPcp =
    hasControlSocket || config.pcp_listen_addresses.length > 0 || config.pcp_socket_dir.length > 0;
  if (isFailoverExternal(config) && !(byOperator && hasPcp))
    return "It is reattached automatically once it streams from the primary.";
  return hasPcp
    ? `Run "pcp_attach_node -n ${id}" if its data is current, or else "pcp_recovery_node -n ${id}".`
    : "PCP is disabled. Once its data is current, restart pgpool with -D.";
}

function stateAdvice(
  { detached, unverified = [], acceptsWrites, hasQuorum, reloadError, blocks }: RuntimeState,
  config: Config,
  hasControlSocket = false,
): readonly Advice[] {
  const rejoinHint =
    config.backend_clustering_mode === "streaming_replication" && config.cluster_source === "static"
      ? '\nTo make an old primary a standby, run "pgpool rejoin -D DATADIR --application-name NAME URL" on its host.'
      : "";
  const advice = detached.map((node): Advice => {
    const { byOperator } = node;
    const hint = reattachHint(node, config, hasControlSocket);
    return {
      ...describeFault({ kind: "detached", name: backendName(node), byOperator }),
      fix: byOperator ? hint : `See the pgpool log for the cause. ${hint}${rejoinHint}`,
    };
  });
  for (const node of unverified) {
    advice.push({
      impact: "load",
      message: `${backendName(node)} gets no reads, because it is not known to replicate the primary`,
      fix: `This is normal for a few seconds after a restart, and while it lags. Otherwise: ${FOREIGN_SERVER_HINT}`,
    });
  }
  if (!acceptsWrites) {
    advice.push({
      ...describeFault({ kind: "no_writable_node" }),
      fix: "Start and attach the primary, or promote a standby.",
    });
  }
  if (hasQuorum === false) {
    advice.push({
      ...describeFault({ kind: "no_quorum" }),
      fix: 'Start or reconnect the other pgpools. "pgpool pcp watchdog_info" shows their state.',
    });
  }
  if (reloadError !== undefined) {
    advice.push({
      impact: "configuration",
      message: `the last reload failed: ${reloadError.detail}`,
      fix: 'The previous configuration is still in effect. Fix the error, and run "pgpool reload".',
    });
  }
  return [...advice, ...blocks.map(blockAdvice)];
}

function blockAdvice({ query_id, query, blocked_at, expires_at }: StatementBlock): Advice {
  const until = expires_at === null ? "with no expiry" : `until ${formatTimeWithZone(expires_at)}`;
  const unblock = `To lift the block, run "pgpool pcp unblock_statement ${query_id}".`;
  return {
    impact: "note",
    message: `statement ${query_id} is blocked since ${formatTimeWithZone(blocked_at)}, ${until}`,
    fix: query === null ? unblock : `${printableLine(query)}\n${unblock}`,
  };
}

const LOGIN_TIMEOUT_MS = 10_000;
const LOOPBACK: Readonly<Record<string, string>> = {
  "*": "127.0.0.1",
  "0.0.0.0": "127.0.0.1",
  "::": "::1",
};

/**
 * Logs in as a client, runs a query and analyzes the workload. Without `mustAuthenticate` a rejection
 * is only a note, because sr_check_user need not be allowed as a client.
 */
export async function checkAsClient(
  deps: ProbeDeps,
  listen: RuntimeState["listen"],
  login: InternalLogin,
  {
    mustAuthenticate,
    lockWaiters,
  }: { readonly mustAuthenticate: boolean; readonly lockWaiters: LockWaiterCounts },
): Promise<readonly Advice[]> {
  const untested = (reason: string): Advice => ({
    impact: "note",
    message: `could not test a login through pgpool: ${reason}`,
    fix: "Specify an application's user and database with -U and -d. The workload analysis also needs this login.",
  });
  if (login.user === "") return [untested("sr_check_user is not set")];
  const { port } = listen;
  const [host = ""] = [...listen.listen_addresses, ...listen.unix_socket_directories];
  const hostname = LOOPBACK[host] ?? host;
  const address = pgpoolAddress("local", hostname, port, LOGIN_TIMEOUT_MS);
  const limit = { timeoutMs: LOGIN_TIMEOUT_MS, signal: new AbortController().signal };
  const advice: Advice[] = [];
  let workload: WorkloadResult | undefined;
  try {
    await withServer(deps, address, login, limit, async (pgpool) => {
      // First, because it needs no server connection, and so can explain a timeout of the query.
      workload = await readWorkload(pgpool);
      await queryRows(pgpool, "SELECT 1");
    });
  } catch (error) {
    const reason = reasonWithDetail(error);
    if (!mustAuthenticate && isAuthenticationError(error)) return [untested(reason)];
    advice.push({
      impact: "outage",
      message: `login of user "${login.user}" through pgpool (${hostname}:${port}) failed: ${reason}`,
      fix: "See the pgpool log for the cause. After a timeout, check whether the pool is full, all client slots are in use, or the database is paused.",
    });
  }
  if (workload !== undefined)
    advice.push(...(await analyzeWorkload(workload, deps, login, lockWaiters)));
  return advice;
}

function isAuthenticationError(error: unknown): boolean {
  if (!(error instanceof BackendRefused)) return error instanceof AuthenticationFailed;
  // Like Pgpool-II, pgpool reports some of them with SQLSTATE XX000.
  return error.code?.startsWith("28") === true || /authenticat/.test(reasonOf(error));
}

function reasonWithDetail(error: unknown): string {
  if (!(error instanceof BackendRefused)) return reasonOf(error);
  const response = decodeBackend(frameOf(error.response));
  if (response.kind !== "ErrorResponse") return reasonOf(error);
  return [errorField(response, "M"), errorField(response, "D")].filter(Boolean).join(": ");
}
