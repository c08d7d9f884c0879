/** Server discovery through DNS or Patroni (`cluster_source`). */
import { assignNodeIds, type MemberTable, markAllGone } from "../../core/base/members.ts";
import type { Log } from "../../core/base/ports.ts";
import { withDiscoveredServers } from "../../core/config/build.ts";
import type { Loaded } from "../../core/config/load.ts";
import { type Config, isUsed } from "../../core/config/schema.ts";
import { Members } from "../../proxy/failover/servers/members.ts";
import { dnsSource, patroniSource } from "../../proxy/failover/servers/sources.ts";
import { readPatroniTls, watchPatroniTls } from "./auth/patroni_tls.ts";
import { TlsWatcher } from "./auth/tls_watcher.ts";
import { errorDetails } from "./process/control.ts";
import { statusStore } from "./process/status_store.ts";

export type DiscoveryDeps = {
  readonly config: () => Config;
  /** Resolves a path from pgpool.conf. */
  readonly pathOf: (name: string) => string;
  readonly workDir: string;
  readonly log: Log;
};

/** Undefined for a static server list. `backends` have their node IDs from the start. */
export function membersOf(
  { config, pathOf, workDir, log }: DiscoveryDeps,
  backends = config().backends,
): Members | undefined {
  const { cluster_source } = config();
  if (cluster_source === "static") return undefined;
  return new Members({
    source:
      cluster_source === "dns"
        ? dnsSource(config)
        : patroniSource(config, watchPatroniTls(config, new TlsWatcher(pathOf), log)),
    sources: () => sourcesOf(config()),
    store: statusStore(`${workDir}/pgpool_members`),
    configured: configuredSlots(backends),
    log,
    clock: Date.now,
  });
}

const sourcesOf = ({ cluster_source, dns_name, patroni_endpoints }: Config): readonly string[] =>
  cluster_source === "dns" ? [dns_name] : patroni_endpoints;

/** Whether the servers are now discovered through another name, or entirely other endpoints. */
export const hasNewSource = (before: Config, after: Config): boolean =>
  after.cluster_source !== "static" &&
  !sourcesOf(after).some((each) => sourcesOf(before).includes(each));

/**
 * Returns the configuration with the discovered servers. Rejects if the source does not respond.
 */
export async function discoverServers(
  { config, settings }: Pick<Loaded, "config" | "settings">,
  pathOf: DiscoveryDeps["pathOf"],
): Promise<Config> {
  if (config.cluster_source === "static") return config;
  const { signal } = new AbortController();
  const tls = () => readPatroniTls(config, pathOf);
  const source =
    config.cluster_source === "dns" ? dnsSource(() => config) : patroniSource(() => config, tls);
  const { members } = await source(signal);
  if (members.length === 0) throw new Error("the server list is empty");
  const slots = assignNodeIds(configuredSlots(config.backends), members, 0);
  return withDiscoveredServers(config, settings, markAllGone(slots));
}

const stopSignals = ["SIGTERM", "SIGINT", "SIGQUIT"] as const;

/** Waits until a server is discovered. False if a shutdown signal arrives first. */
export async function waitForServers(
  members: Members | undefined,
  reread: () => void,
  log: Log,
): Promise<boolean> {
  if (members === undefined) return true;
  let isRunning = true;
  const stop = () => {
    isRunning = false;
    members.stop();
  };
  const reload = () => {
    try {
      reread();
    } catch (error) {
      log.write(
        "WARNING",
        "reload failed",
        errorDetails(error instanceof Error ? error : new Error(String(error))),
      );
    }
  };
  for (const signal of stopSignals) process.on(signal, stop);
  process.on("SIGHUP", reload);
  await members.discover();
  for (const signal of stopSignals) process.off(signal, stop);
  process.off("SIGHUP", reload);
  return isRunning;
}

const configuredSlots = (backends: Config["backends"]): MemberTable =>
  backends.map((backend) => {
    const { hostname: host, port } = backend;
    return isUsed(backend) ? { name: "", host, port, state: "member", seenAt: 0 } : undefined;
  });
