/** A reload may change the address of a cluster's only server. */

import { type BackendConfig, type Config, isUsed } from "./schema.ts";

/** Undefined if the cluster has several servers, or discovers them. */
export function onlyServerOf(config: Config): BackendConfig | undefined {
  const used = config.backends.filter(isUsed);
  return used.length === 1 && config.cluster_source === "static" ? used[0] : undefined;
}

/** The only server, if its address differs between the configurations. */
export function movedServer(before: Config, after: Config): BackendConfig | undefined {
  const from = onlyServerOf(before);
  const to = from && after.backends[from.id];
  return to?.hostname === from?.hostname && to?.port === from?.port ? undefined : to;
}
