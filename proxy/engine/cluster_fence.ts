/** Connects a cluster's WAL fence to its servers. */

import { AuthenticationFailed } from "../../core/base/errors.ts";
import type { Log } from "../../core/base/ports.ts";
import { type ClusterState, type NodeId, primaryOrMain } from "../../core/base/state.ts";
import type { Config } from "../../core/config/schema.ts";
import { PositionConnection } from "../routing/fence/position_connection.ts";
import { WalFence } from "../routing/fence/wal_fence.ts";
import type { BackendLogin } from "../server/backend.ts";
import type { Endpoints } from "../server/endpoints.ts";
import { preciseSleep } from "../transport/precise_timer.ts";

interface FencedCluster {
  readonly config: Config;
  readonly state: ClusterState;
  readonly endpoints: Pick<Endpoints, "open">;
  readonly log: Log;
}

export function newWalFence(
  cluster: FencedCluster,
  fenceLogin: (() => BackendLogin) | undefined,
): WalFence {
  const open = async (node: NodeId, signal: AbortSignal) => {
    const login = fenceLogin?.();
    if (!login?.user) throw new AuthenticationFailed("sr_check_user is not set");
    return await cluster.endpoints.open(node, login, signal);
  };
  return new WalFence({
    // Without sr_check_user no primary is detected. On a standby, the query returns no row.
    primary: () => primaryOrMain(cluster.state),
    timeoutMs: () => cluster.config.wal_fence_timeout,
    connect: (node, sql) =>
      new PositionConnection({ node, sql, open: (signal) => open(node, signal), log: cluster.log }),
    clock: () => performance.now(), // the clock of `Backend.openedAt`
    sleep: preciseSleep,
  });
}
