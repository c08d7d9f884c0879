/** Chooses `backend_application_nameN` for `pgpool init --failover`. */

import { ConfigError } from "../../base/errors.ts";
import type { FailoverServer } from "./failover_server.ts";

/** PostgreSQL's name for a standby without application_name and cluster_name. */
const UNNAMED = "walreceiver";

/**
 * A standby keeps the name under which it replicates. So does the primary, if it has a unique one.
 *
 * @throws ConfigError if two standbys have the same name
 */
export function applicationNames(servers: readonly FailoverServer[]): Record<string, string> {
  const standbys = servers.filter(({ primaryInfo }) => primaryInfo === undefined);
  const ownerOf = (name: string) =>
    standbys.find(({ applicationName }) => applicationName?.toLowerCase() === name.toLowerCase());
  const unusedName = (id: number): string =>
    ownerOf(`server${id}`) ? unusedName(id + 1) : `server${id}`;
  const nameOf = ({ node, primaryInfo, applicationName: name = UNNAMED }: FailoverServer) => {
    const owner = ownerOf(name);
    if (primaryInfo !== undefined) return owner || name === UNNAMED ? unusedName(0) : name;
    if (owner === undefined || owner.node === node) return name;
    throw new ConfigError(`nodes ${owner.node} and ${node} both replicate as "${name}"`, {
      hint: `Add application_name=${unusedName(node)} to primary_conninfo on node ${node}, and reload it. Nodes are numbered from 0 in the order of the URLs.`,
    });
  };
  return Object.fromEntries(
    servers.map((each) => [`backend_application_name${each.node}`, nameOf(each)]),
  );
}
