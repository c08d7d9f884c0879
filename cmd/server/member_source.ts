/** Server discovery through DNS or Patroni (`cluster_source`). */
import { readFileSync } from "node:fs";
import { assignNodeIds, type MemberTable, markAllGone } from "../../core/base/members.ts";
import type { Log } from "../../core/base/ports.ts";
import { withDiscoveredServers } from "../../core/config/build.ts";
import type { Loaded } from "../../core/config/load.ts";
import { type Config, isUsed } from "../../core/config/schema.ts";
import { Members } from "../../proxy/cluster/members.ts";
import { dnsSource, patroniSource, type TopologySource } from "../../proxy/cluster/sources.ts";
import { fileProblem } from "../cli/file_problem.ts";
import { errorDetails } from "./process/control.ts";
import { statusStore } from "./process/status_store.ts";

export type DiscoveryDeps = {
  readonly config: () => Config;
  /** Resolves a path from pgpool.conf. */
  readonly pathOf: (name: string) => string;
  readonly workDir: string;
  readonly log: Log;
};

/** Undefined for a static server list. */
export function membersOf({ config, pathOf, workDir, log }: DiscoveryDeps): Members | undefined {
  const { cluster_source, backends } = config();
  if (cluster_source === "static") return undefined;
  return new Members({
    source: sourceOf({ config, pathOf }),
    sources: () => {
      const { dns_name, patroni_endpoints } = config();
      return cluster_source === "dns" ? [dns_name] : patroni_endpoints;
    },
    store: statusStore(`${workDir}/pgpool_members`),
    configured: configuredSlots(backends),
    log,
    clock: Date.now,
  });
}

function sourceOf({ config, pathOf }: Pick<DiscoveryDeps, "config" | "pathOf">): TopologySource {
  const read = (name: string) => (name === "" ? undefined : readOrThrow(pathOf(name)));
  // Read each time, since certificates are renewed.
  const tls = () => {
    const { patroni_ca_cert, patroni_cert, patroni_key } = config();
    return { ca: read(patroni_ca_cert), cert: read(patroni_cert), key: read(patroni_key) };
  };
  return config().cluster_source === "dns" ? dnsSource(config) : patroniSource(config, tls);
}

/**
 * Returns the configuration with the discovered servers. Rejects if the source does not respond.
 */
export async function discoverServers(
  { config, settings }: Pick<Loaded, "config" | "settings">,
  pathOf: DiscoveryDeps["pathOf"],
): Promise<Config> {
  if (config.cluster_source === "static") return config;
  const { signal } = new AbortController();
  const { members } = await sourceOf({ config: () => config, pathOf })(signal);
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

function readOrThrow(path: string): string {
  try {
    return readFileSync(path, "utf8");
  } catch (error) {
    throw new Error(`could not read "${path}": ${fileProblem(path, error).reason}`, {
      cause: error,
    });
  }
}
