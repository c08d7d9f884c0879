/**
 * A dry run of startup, in the order of serve.ts: log file, pid file and sockets. It binds each
 * port briefly and creates no file.
 */
import { createSocket } from "node:dgram";
import { once } from "node:events";
import { accessSync, constants, existsSync, statSync } from "node:fs";
import { dirname } from "node:path";
import { createSecureContext } from "node:tls";
import { ConfigError, PgpoolError } from "../../core/base/errors.ts";
import type { Log } from "../../core/base/ports.ts";
import type { ConfigMessage } from "../../core/config/conf_file.ts";
import { directoryOf, resolvePath } from "../../core/config/path.ts";
import type { Config } from "../../core/config/schema.ts";
import { pcpAddresses } from "../../pcp/server.ts";
import { hasStaleSocket } from "../../proxy/transport/address.ts";
import type { ListenAddress, Listener, UnixListenAddress } from "../../proxy/transport/conn.ts";
import { codeOf, systemError } from "../../proxy/transport/connect_error.ts";
import { openListeners } from "../../proxy/transport/listener.ts";
import { nodeTransport } from "../../proxy/transport/node.ts";
import { heartbeatListenAddresses } from "../../watchdog/election/settings.ts";
import { findAccountByName } from "../cli/account.ts";
import { workDirectory } from "../cli/default_paths.ts";
import { accountName, fileProblem } from "../cli/file_problem.ts";
import { readPidFile } from "../cli/pid_file.ts";
import { findPgpoolOnPort } from "../cli/port_owner.ts";
import { bindHttp } from "../server/http_service.ts";
import { PCP_SOCKET_HINT } from "../server/pcp_service.ts";
import { canWrite } from "../server/process/file_owner.ts";
import { addressesOf } from "../server/process/listen_sockets.ts";
import { logFilePath } from "../server/process/log_destination.ts";
import { readRuntimeState } from "../server/process/runtime_state.ts";
import { tlsOf } from "../server/watchdog/connections.ts";
import { bindPort } from "../server/watchdog/life_check.ts";
import { MessageList } from "./check.ts";

/** If this pgpool is running, the result is that of a restart: its own ports count as free. */
export async function checkStart(
  config: Config,
  configFile: string,
): Promise<readonly ConfigMessage[]> {
  const configDir = directoryOf(configFile);
  const pathOf = (name: string) => (name === "" ? "" : resolvePath(configDir, name));
  const log = new MessageList();
  const step = async (run: () => unknown, severity: "ERROR" | "WARNING" = "ERROR") => {
    try {
      await run();
    } catch (error) {
      if (!(error instanceof PgpoolError)) throw error;
      log.write(severity, error.message, { detail: error.detail, hint: error.hint });
    }
  };
  const sockets = new SocketProbe(log);
  const listen = async (
    addresses: readonly ListenAddress[],
    port: number,
    hint: string,
    severity: "ERROR" | "WARNING" = "ERROR",
  ) => {
    const transport = { listen: (address: ListenAddress) => sockets.listen(address, port) };
    try {
      await openListeners(transport, addresses, () => {}, log);
    } catch (error) {
      if (!(error instanceof ConfigError)) throw error;
      log.write(severity, error.message, { detail: error.detail, hint: error.hint ?? hint });
    }
  };
  try {
    if (config.logging_collector)
      await step(() => requireLogFile(logFilePath(config, configDir, Date.now())));
    await step(() => {
      const pidFile = pathOf(config.pid_file_name);
      if (pidFile === "") return;
      sockets.ownPorts = runningPorts(config, pidFile);
      if (!warnOfRuntimeDirectory(dirname(pidFile), log))
        requireDirectory("pid_file_name", dirname(pidFile));
    });
    const pidDirectory = config.pid_file_name && dirname(pathOf(config.pid_file_name));
    const logFile = config.logging_collector ? logFilePath(config, configDir, Date.now()) : "";
    for (const path of [logFile, pidDirectory])
      await step(() => requireUserAccess(path, config.run_as_user), "WARNING");
    // An unwritable pgpool_status does not prevent startup.
    const workDir = workDirectory(configDir, config.work_dir);
    await step(() => requireDirectory("work_dir", workDir), "WARNING");
    const sqlHint = "Check port, listen_addresses and unix_socket_directories.";
    await listen(addressesOf(config), config.port, sqlHint);
    const pcp = pcpAddresses(config);
    if (pcp.length > 0)
      await listen(
        pcp,
        config.pcp_port,
        PCP_SOCKET_HINT,
        config.pcp_required ? "ERROR" : "WARNING",
      );
    await step(() => bindHttp(config, pathOf, (host, port) => sockets.bind(host, config[port])));
    if (config.use_watchdog) await step(() => probeWatchdog(config, pathOf, sockets, log));
  } finally {
    await sockets.close();
  }
  // Several files can share a runtime directory.
  const distinct = new Map(log.messages.map((each) => [JSON.stringify(each), each]));
  return [...distinct.values()].filter(({ severity }) => severity !== "LOG");
}

function runningPorts(config: Config, pidFile: string): readonly number[] {
  const found = readPidFile(pidFile);
  if (found.kind !== "running") return [];
  const { port, pcp_port, http_port } = readRuntimeState(pidFile, found.pid)?.listen ?? config;
  return [port, pcp_port, http_port, config.http_health_port, watchdogPort(config)];
}

const watchdogPort = ({ wd_listen_port, watchdogNodes, pgpoolNodeId = 0 }: Config): number =>
  wd_listen_port || (watchdogNodes[pgpoolNodeId]?.wd_port ?? 0);

/** Holds every address until `close`, so that two services on one port conflict as they would at a start. */
class SocketProbe {
  ownPorts: readonly number[] = [];
  readonly #listeners: Listener[] = [];
  readonly #claimed = new Set<string>();
  readonly #log: Log;

  constructor(log: Log) {
    this.#log = log;
  }

  async listen(address: ListenAddress, port: number): Promise<Listener> {
    const name = address.kind === "tcp" ? `${address.host}:${port}` : address.path;
    if (this.#claimed.has(name)) throw systemError("EADDRINUSE", `address already in use ${name}`);
    this.#claimed.add(name);
    try {
      if (address.kind === "tcp")
        this.#listeners.push(await nodeTransport.listen(address, (conn) => conn.destroy()));
      else if (!warnOfRuntimeDirectory(dirname(address.path), this.#log))
        await probeUnixSocket(address);
    } catch (error) {
      if (codeOf(error) !== "EADDRINUSE" || !this.#isHeldByPgpool(port)) throw error;
    }
    return { port, close: async () => {} };
  }

  /** A staged configuration does not lead to the pid file of the pgpool that it will replace. */
  #isHeldByPgpool(port: number): boolean {
    if (this.ownPorts.includes(port)) return true;
    const pid = findPgpoolOnPort(port);
    if (pid === undefined) return false;
    this.ownPorts = [...this.ownPorts, port];
    this.#log.write("WARNING", `port ${port} is in use by a running pgpool (pid ${pid})`, {
      hint: "This configuration can replace that pgpool's, but cannot run beside it.",
    });
    return true;
  }

  async bind(host: string, port: number): Promise<void> {
    await this.listen({ kind: "tcp", host, port, backlog: 1 }, port);
  }

  async close(): Promise<void> {
    await Promise.all(this.#listeners.map((listener) => listener.close()));
  }
}

async function probeUnixSocket({ path, groupId }: UnixListenAddress): Promise<void> {
  accessSync(dirname(path), constants.W_OK | constants.X_OK);
  if (
    groupId !== undefined &&
    process.geteuid?.() !== 0 &&
    !process.getgroups?.().includes(groupId)
  )
    throw new Error("the current user is not a member of unix_socket_group");
  await hasStaleSocket(path);
}

async function probeWatchdog(
  config: Config,
  pathOf: (name: string) => string,
  sockets: SocketProbe,
  log: Log,
): Promise<void> {
  const usesEtcd = config.wd_store === "etcd";
  const port = watchdogPort(config);
  await bindPort(port, "wd_port", async () => {
    if (!usesEtcd && config.wd_ssl) createSecureContext(tlsOf(config, pathOf));
    await sockets.bind(config.wd_listen_address || "*", port);
  });
  if (!warnOfRuntimeDirectory(config.wd_ipc_socket_dir, log))
    requireDirectory("wd_ipc_socket_dir", config.wd_ipc_socket_dir);
  // A second UDP socket would take heartbeats away from the running pgpool.
  if (usesEtcd || config.wd_lifecheck_method !== "heartbeat" || sockets.ownPorts.length > 0) return;
  const heartbeat = heartbeatListenAddresses(config);
  await bindPort(heartbeat.port, "heartbeat_port", async () => {
    for (const host of heartbeat.hosts) {
      const socket = createSocket({ type: host?.includes(":") ? "udp6" : "udp4", reuseAddr: true });
      const bound = once(socket, "listening");
      socket.bind(heartbeat.port, host);
      await bound.finally(() => socket.close());
    }
  });
}

/** Returns whether `path` is in a directory under /run that does not exist yet. */
function warnOfRuntimeDirectory(path: string, log: Log): boolean {
  const [directory] = /^(?:\/var)?\/run\/(?:user\/\d+\/)?[^/]+/.exec(path) ?? [];
  if (directory === undefined || existsSync(directory)) return false;
  log.write("WARNING", `runtime directory "${directory}" does not exist`, {
    hint: "The service manager must create it at startup, as systemd does for RuntimeDirectory.",
  });
  return true;
}

function requireDirectory(parameter: string, path: string): void {
  try {
    if (!statSync(path).isDirectory()) throw new Error("Not a directory");
    accessSync(path, constants.W_OK | constants.X_OK);
  } catch (error) {
    const { reason } = fileProblem(path, error);
    const user = accountName(process.geteuid?.() ?? -1);
    throw new ConfigError(`cannot write to directory "${path}" of ${parameter}: ${reason}`, {
      hint: `Create the directory with write permission for user "${user}", or change ${parameter}.`,
    });
  }
}

/** A start appends to an existing log file, and creates missing directories. */
function requireLogFile(path: string): void {
  let existing = path;
  while (!existsSync(existing)) existing = dirname(existing);
  if (existing !== path) {
    requireDirectory("log_directory", existing);
    return;
  }
  try {
    if (statSync(path).isDirectory()) throw new Error("Is a directory");
    accessSync(path, constants.W_OK);
  } catch (error) {
    const { reason, hint = "Change log_filename." } = fileProblem(path, error);
    throw new ConfigError(`could not open log file "${path}": ${reason}`, { hint });
  }
}

/** Root passes the other checks, but the server opens its files as run_as_user. */
function requireUserAccess(path: string, user: string): void {
  const account = user !== "" && process.geteuid?.() === 0 ? findAccountByName(user) : undefined;
  if (account === undefined || path === "") return;
  const existing = existsSync(path) ? path : dirname(path);
  if (!existsSync(existing) || canWrite(existing, account)) return;
  throw new ConfigError(`user "${user}" cannot write to "${path}": Permission denied`, {
    hint: `Change the path, or its owner to "${user}".`,
  });
}
