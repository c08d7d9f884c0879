/** Chooses `synchronous_mode` for `pgpool init --failover` without `--synchronous`. */

import { ConfigError } from "../../base/errors.ts";
import type { FailoverServer } from "./failover_server.ts";

/**
 * The mode replaces `synchronous_standby_names`, so it must not be weaker than the operator's setting.
 *
 * @throws ConfigError if neither `on` nor `strict` would protect all commits as the servers are set up
 */
export function defaultSynchronousMode(servers: readonly FailoverServer[]): "on" | "strict" {
  const primary = servers.find(({ primaryInfo }) => primaryInfo !== undefined);
  if (primary?.primaryInfo === undefined) return "on";
  const { asyncCommit, syncStates } = primary.primaryInfo;
  if (asyncCommit !== undefined) {
    throw new ConfigError(`a failover could lose acknowledged commits: ${asyncCommit}`, {
      hint: "Reset synchronous_commit, or add --synchronous=on to protect only the commits that wait for a standby.",
    });
  }
  const isServer = (name: string) =>
    servers.some((each) => each !== primary && each.applicationName === name);
  const [foreign] = [...syncStates].filter(([name, state]) => state !== "async" && !isServer(name));
  if (foreign !== undefined) {
    throw new ConfigError(`synchronous standby "${foreign[0]}" is not one of these servers`, {
      hint: "Add its URL, --synchronous=off to keep synchronous_standby_names, or --synchronous=strict to replace it.",
    });
  }
  // A pgpool in mode on sets the parameter only on the primary; in strict mode, on the standbys too.
  const requiresStandby = primary.isSyncManaged
    ? servers.every(({ syncNames }) => syncNames !== "")
    : primary.syncNames !== "";
  return requiresStandby ? "strict" : "on";
}
