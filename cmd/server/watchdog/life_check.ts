/** Starts the life check of the watchdog with the settings of pgpool.conf. */

import { execFile } from "node:child_process";
import { ConfigError } from "../../../core/base/errors.ts";
import type { Log } from "../../../core/base/ports.ts";
import type { Config } from "../../../core/config/schema.ts";
import { resourceErrorOf } from "../../../core/failover/servers/resource_errors.ts";
import { resolveHost } from "../../../proxy/transport/address.ts";
import { DnsCache } from "../../../proxy/transport/dns_cache.ts";
import type { WatchdogRules } from "../../../watchdog/election/node.ts";
import { isInRecovery } from "../../../watchdog/election/recovery.ts";
import {
  heartbeatListenAddresses,
  heartbeatTargets,
  listOf,
} from "../../../watchdog/election/settings.ts";
import { Heartbeats } from "../../../watchdog/lifecheck/heartbeats.ts";
import type { LifecheckNode } from "../../../watchdog/lifecheck/lifecheck.ts";
import { LifecheckRunner } from "../../../watchdog/lifecheck/lifecheck_runner.ts";
import { sendsHeartbeats } from "../../../watchdog/protocol/states.ts";
import type { WatchdogService } from "../../../watchdog/watchdog.ts";

export type LifeCheckOptions = {
  readonly config: () => Config;
  /** Whether wd_lifecheck_query succeeds on that node. Never rejects. */
  readonly query: (node: LifecheckNode) => Promise<boolean>;
  readonly log: Log;
};

/** Resolves to a function that stops it. Rejects with ConfigError when a port is in use. */
export async function startLifeCheck(
  options: LifeCheckOptions,
  service: WatchdogService,
  { self, remotes }: WatchdogRules,
): Promise<() => void> {
  const { config, query, log } = options;
  const settings = config();
  const lifeLog = log.as({
    processName: "LIFECHECK",
    applicationName: "lifecheck",
    pid: process.pid,
  });
  const lifeCheck = new LifecheckRunner({
    method: settings.wd_lifecheck_method,
    intervalMs: Math.max(1, settings.wd_interval) * 1000,
    deadMs: settings.wd_heartbeat_deadtime * 1000,
    lifePoints: settings.wd_life_point,
    nodes: remotes,
    query,
    trustedServers: listOf(settings.trusted_servers, ","),
    ping: (server) => reach(config(), server),
    inRecovery: () => isInRecovery(service.node),
    isFailingOver: () => service.node.backends.status.detached !== undefined,
    isSigned: () => config().wd_authkey !== "",
    hasJoined: (id) => {
      const { state } = service.node.remotes.find((remote) => remote.id === id) ?? {};
      return state !== undefined && sendsHeartbeats(state);
    },
    report: ({ node, alive, text }) => {
      lifeLog.write("LOG", `informing the node status change to watchdog`, {
        detail: `node id :${node} status = "NODE ${alive ? "ALIVE" : "DEAD"}" message:"${text}"`,
      });
      service.dispatch({ kind: "lifecheck", node, alive });
    },
    started: () => {
      const command = { kind: "node_status", node: self.id, text: "" } as const;
      void service.request({ ...command, status: "LIFECHECK STARTED" });
    },
    onIsolated: () => service.dispatch({ kind: "lifecheck", node: self.id, alive: false }),
    now: () => performance.now(),
    log: lifeLog,
  });
  const places = heartbeatListenAddresses(settings);
  const names = new DnsCache(resolveHost, lifeLog);
  const heartbeats = new Heartbeats({
    listen: places,
    targets: heartbeatTargets(settings),
    from: { host: self.hostname, pgpoolPort: settings.port },
    intervalMs: settings.wd_heartbeat_keepalive * 1000,
    key: () => config().wd_authkey,
    onHeartbeat: (beat, address) => lifeCheck.onHeartbeat(beat, address),
    now: () => service.heartbeatTime,
    resolve: (host) => names.resolve(host),
    warn: (message, detail) => lifeLog.write("WARNING", message, { detail }),
  });
  const stop = () => {
    lifeCheck.stop();
    heartbeats.stop();
  };
  try {
    if (settings.wd_lifecheck_method === "heartbeat") {
      await bindPort(places.port, "heartbeat_port", () => heartbeats.start());
    }
    lifeCheck.start();
    return stop;
  } catch (error) {
    stop();
    throw error;
  }
}

/** @throws ConfigError that names the parameter with the port */
export async function bindPort(
  port: number,
  name: string,
  open: () => Promise<void>,
): Promise<void> {
  try {
    await open();
  } catch (error) {
    if (error instanceof ConfigError) throw error;
    const detail = error instanceof Error ? error.message : String(error);
    throw new ConfigError(`failed to open the socket of ${name} (${port})`, { detail });
  }
}

const PING_TIMEOUT_MS = 10_000;

/** Runs trusted_server_command with ping_path first in PATH. Resolves to the error, or to undefined. */
function reach(config: Config, server: string): Promise<string | undefined> {
  const command = config.trusted_server_command.replace(/%(.)/g, (whole, letter) =>
    letter === "h" ? server : letter === "%" ? "%" : whole,
  );
  const { PATH = "/usr/bin:/bin" } = process.env;
  const path = `${config.ping_path}:${PATH}`;
  return new Promise((resolve) => {
    execFile(
      "/bin/sh",
      ["-c", command],
      { env: { ...process.env, PATH: path }, timeout: PING_TIMEOUT_MS },
      (error, stdout, stderr) => {
        // Failing to spawn the command does not mean that the server is down.
        const isReached = error === null || resourceErrorOf(error) !== undefined;
        resolve(isReached ? undefined : `${stdout}${stderr}`.trim() || error.message);
      },
    );
  });
}
