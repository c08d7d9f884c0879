/** `auto` in pgpool_node_id, which lets all hosts of a cluster have identical files. */
import { ConfigError } from "../base/errors.ts";

export const AUTO_NODE_ID = "auto";

type Member = { readonly id: number; readonly hostname: string };

/** @throws ConfigError unless exactly one member is on this host */
export function findLocalNodeId(
  path: string,
  members: readonly Member[],
  isLocalHost: (host: string) => boolean,
): number {
  const [local, rival] = members.filter(({ hostname }) => isLocalHost(hostname));
  if (local !== undefined && rival === undefined) return local.id;
  const hosts = members.map(({ id, hostname }) => `hostname${id} is "${hostname}"`).join(", ");
  throw new ConfigError("could not determine the pgpool node ID of this host", {
    detail: `${local === undefined ? "No node" : "More than one node"} has an address of this host: ${hosts}.`,
    hint: `Replace "${AUTO_NODE_ID}" with this node's number in ${path}.`,
  });
}
