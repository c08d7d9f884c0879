/** The pgpools that a console command with ON PEERS reaches. */

import type { Peer } from "./pools/pools_file.ts";
import type { Config } from "./schema.ts";

export type NamedPeer = Peer & {
  /** Such as `peer 2` or `watchdog node 1`. */
  readonly name: string;
};

export type PeerGroup = {
  /** The name of this pgpool in the group. */
  readonly self: string;
  /** Includes this pgpool, if it is listed. */
  readonly members: readonly NamedPeer[];
  /** Signs requests. Undefined for `[peers]`, which trust each other's addresses. */
  readonly key: string | undefined;
};

/** `[peers]`, then the watchdog cluster. A pgpool may be in both. */
export function peerGroups(config: Config): readonly PeerGroup[] {
  const { peer_id, pools, pgpoolNodeId, watchdogNodes } = config;
  const groups: PeerGroup[] = [];
  if (pools !== undefined && pools.peers.size > 0) {
    const members = [...pools.peers].map(([id, peer]) => ({ ...peer, name: `peer ${id}` }));
    groups.push({ self: `peer ${peer_id}`, members, key: undefined });
  }
  if (pgpoolNodeId !== undefined) {
    const members = watchdogNodes
      .filter(({ wd_port }) => wd_port !== 0)
      .map(({ id, hostname, pgpool_port }) => ({
        name: `watchdog node ${id}`,
        host: hostname,
        port: pgpool_port || config.port,
      }));
    groups.push({ self: `watchdog node ${pgpoolNodeId}`, members, key: config.wd_authkey });
  }
  return groups;
}
