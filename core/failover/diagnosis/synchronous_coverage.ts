/** Predicts the effect of `synchronous_mode`, for failover_coverage.ts. */

import type { Config } from "../../config/schema.ts";
import { requireAll, requiredNames } from "../synchronous/synchronous.ts";
import {
  promotableBackends,
  SYNCHRONOUS_STANDBYS_MAX,
  standbySetting,
  synchronousName,
} from "../synchronous/synchronous_mode.ts";
import type { Advice } from "./diagnosis.ts";
import type { FailoverServer } from "./failover_server.ts";

type Servers = readonly FailoverServer[];

const primaryOf = (servers: Servers) => servers.find((each) => each.primaryInfo)?.primaryInfo;

/** The standbys that could be synchronous, in order of preference. */
function eligibleNames(config: Config, servers: Servers): readonly string[] {
  const primary = primaryOf(servers);
  if (primary === undefined) return [];
  return promotableBackends(config, primary.node).flatMap((backend) => {
    const name = synchronousName(backend);
    const {
      applicationName = "",
      isDelayed,
      hasTarget,
    } = servers.find(({ node }) => node === backend.id) ?? {};
    const isStreaming =
      applicationName.toLowerCase() === name && primary.syncStates.has(applicationName);
    return isStreaming && !isDelayed && !hasTarget && !primary.duplicateNames?.includes(name)
      ? name
      : [];
  });
}

/** The servers after pgpool has set their `synchronous_standby_names`. */
export function withManagedSettings(config: Config, servers: Servers): Servers {
  if (config.synchronous_mode === "off") return servers;
  const names = eligibleNames(config, servers).slice(0, SYNCHRONOUS_STANDBYS_MAX);
  return servers.map((server) => {
    const { node, primaryInfo, switchover } = server;
    const syncNames = primaryInfo ? requireAll(names) : (standbySetting(config, node) ?? "");
    const settings = new Map(switchover?.settings).set("synchronous_standby_names", syncNames);
    return {
      ...server,
      syncNames,
      primaryInfo: primaryInfo && { ...primaryInfo, syncNames },
      switchover: switchover && { ...switchover, settings },
    };
  });
}

/** Why no standby would be recorded as synchronous. */
export function synchronousModeBlocker(
  config: Config,
  servers: Servers,
): { readonly why: string; readonly fix: string } | undefined {
  if (config.synchronous_mode === "off") return undefined;
  const fixed = servers.find(({ syncBlocker }) => syncBlocker !== undefined);
  if (fixed !== undefined)
    return {
      why: `synchronous_standby_names cannot be changed on node ${fixed.node}: ${fixed.syncBlocker}`,
      fix: "synchronous_mode changes it with ALTER SYSTEM, as recovery_user.",
    };
  if (eligibleNames(config, servers).length > 0) return undefined;
  return {
    why: "no standby can be synchronous",
    fix: "synchronous_mode needs a promotable standby that streams from the primary under its backend_application_name, and whose replay is neither paused nor delayed.",
  };
}

export function synchronousModeAdvice(config: Config, servers: Servers): readonly Advice[] {
  const { synchronous_mode: mode } = config;
  if (mode === "off") return [];
  const alone =
    mode === "strict" ? "commits wait" : "the primary commits alone and is not replaced";
  const advice: Advice[] = [
    {
      impact: "note",
      message: `failure of all standbys: ${alone} (synchronous_mode = ${mode})`,
      fix: "",
    },
  ];
  const required = requiredNames(primaryOf(servers)?.syncNames ?? "");
  if (!eligibleNames(config, servers).some((name) => required.includes(name)))
    advice.push({
      impact: "note",
      message:
        "synchronous_mode is not in effect yet: no standby is promoted until pgpool has set synchronous_standby_names",
      fix: "If pgpool is running, see its log.",
    });
  const watchdogNodes = config.watchdogNodes.filter(({ wd_port }) => wd_port !== 0);
  if (config.use_watchdog && config.wd_store !== "etcd" && watchdogNodes.length < 3)
    advice.push({
      impact: "configuration",
      message:
        "while either watchdog node is down, synchronous_mode can neither promote nor remove a failed standby",
      fix: "Add a third watchdog node, or set wd_store = etcd.",
    });
  return advice;
}
