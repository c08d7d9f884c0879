/**
 * The state of the cluster as one immutable value. The control plane publishes a new snapshot with a higher
 * version for each change. A decision uses one snapshot.
 *
 * Roles of nodes: in streaming and logical replication one node is the **primary**, and the others are
 * **standbys**. In the other modes the live node of the lowest id is the **main node**, and the others are
 * **replicas**.
 */

declare const nodeIdBrand: unique symbol;
/** Index of a backend in pgpool.conf (`backend_hostname0` is node 0). */
export type NodeId = number & { readonly [nodeIdBrand]: true };
export const nodeId = (id: number): NodeId => id as NodeId;

/** The status that SHOW pool_nodes prints. Pgpool-II's status codes are 0, 1, 2 and 3. */
export type NodeStatus = "unused" | "waiting" | "up" | "down" | "quarantine";
/** The status codes in Pgpool-II's messages and in PCP. A node in quarantine is `down` with a flag. */
export const STATUS_NUMBERS: { readonly [S in NodeStatus]: number } = {
  unused: 0,
  waiting: 1,
  up: 2,
  down: 3,
  quarantine: 3,
};
type NodeRole = "primary" | "standby" | "main" | "replica";

export type ClusteringMode =
  | "raw"
  | "streaming_replication"
  | "logical_replication"
  | "native_replication"
  | "snapshot_isolation"
  | "slony";

/** Shows which of two primaries was promoted later. */
export type Lineage = { readonly systemIdentifier: string; readonly timeline: number };

/** The server that one new connection reached. */
export type ServerIdentity = {
  /** Differs between servers, and changes when a server restarts. */
  readonly id: string;
  readonly inRecovery: boolean;
  /** For a primary, if it could be read. */
  readonly lineage?: Lineage | undefined;
  /** Undefined if it could not be read. */
  readonly systemIdentifier?: string | undefined;
  /** The IP address that was connected to. */
  readonly address: string;
  /** When the connection attempt began, in milliseconds since the epoch. */
  readonly startedAt: number;
};

export type BackendNode = {
  readonly id: NodeId;
  readonly hostname: string;
  readonly port: number;
  readonly status: NodeStatus;
  /** From the last pg_is_in_recovery() result. */
  readonly serverRole: "primary" | "standby" | "unknown";
  /** `backend_weightN` as a fraction of the sum of all configured weights. */
  readonly weight: number;
  /**
   * The replication delay in bytes, or in microseconds when `delayByTime`. 0 for the primary, Infinity when
   * unknown.
   */
  readonly delay: number;
  readonly delayByTime: boolean;
  /** The server is still a primary, on an older timeline than the one in use, so it gets no further changes. */
  readonly isSuperseded?: boolean;
  /** It belongs to another cluster, or its WAL has diverged from the primary's. See `healthyView`. */
  readonly isForeign?: true | undefined;
  /** A server has changed, and this standby is not yet known to replicate the primary. */
  readonly isUnverified?: true | undefined;
  /** The first setting that can affect any result and differs from the primary's. */
  readonly differingSetting?: string | undefined;
  /** Those of `comparedSettings` that differ from the primary's. */
  readonly differingCustomSettings?: readonly string[];
  /** Patroni reports that this standby must not serve reads. */
  readonly noLoadBalance?: boolean;
  /** The last health check and all its retries failed. See `healthyView`. */
  readonly isUnhealthy?: true | undefined;
  /** It has no health checks, and does not respond to the probes after a connection failure. */
  readonly isUnreachable?: true | undefined;
  /** It is the primary, and its WAL writes hang. Only monitored with built-in promotion. */
  readonly isWalHung?: boolean;
  /** The result of the last streaming replication check, if it was bad. Only for reports. */
  readonly checkFault?: "check_failed" | "not_streaming" | "second_primary" | undefined;
  /** The error of the last check that failed. */
  readonly checkError?: string | undefined;
  /** Why its WAL replay is paused. */
  readonly replayPause?: string | undefined;
  readonly replicationState: string;
  readonly replicationSyncState: string;
  /** The end of its written or replayed WAL at the last check. */
  readonly walPosition?: string;
  /** The server that the last check reached. */
  readonly identity?: ServerIdentity;
  /** Detached by an admin command; the server may finish running client work. */
  readonly isRetired?: boolean;
  /** Down since before startup, so an operator may have detached it. */
  readonly wasDownAtStartup?: boolean;
  /** Down, and attached automatically once it streams from the primary (`cluster_source`). */
  readonly isAwaited?: boolean;
  /** About to be detached: open transactions may finish, but no new ones start. */
  readonly isDraining?: boolean;
  /** Milliseconds since the epoch. */
  readonly lastStatusChange: number;
};

/** The transition in progress, as named in PCP error messages. */
export type OngoingTransition = "failover" | "failback" | "promote node operation";

export type ClusterState = {
  readonly version: number;
  readonly mode: ClusteringMode;
  readonly nodes: readonly BackendNode[];
  /** Undefined while no primary is known, and always in raw mode. */
  readonly primary: NodeId | undefined;
  /**
   * Undefined if no transition is in progress. A session without a primary may wait for it to
   * finish.
   */
  readonly ongoing?: OngoingTransition | undefined;
  /** The lost primary, until there is a new one or the search for it has ended. */
  readonly lostPrimary?: NodeId | undefined;
  /** Why built-in promotion has not replaced the lost primary. Only for reports. */
  readonly promotionWaitReason?: string | undefined;
  /** With built-in promotion: detached nodes that are attached once they stream from the primary. */
  readonly rejoinable?: readonly NodeId[];
  /** The lineage of the current or last primary in streaming replication. Survives a restart. */
  readonly lineage?: Lineage | undefined;
  /** The custom settings that are compared between the servers. Undefined until a check has succeeded. */
  readonly comparedSettings?: readonly string[];
  /** The primary that is in quarantine, and is the primary again afterwards. */
  readonly quarantinedPrimary?: NodeId | undefined;
  /** The main node is a standby. See `standbyView`. */
  readonly isStandbyView?: boolean;
  /** Native replication: an unclean stop is unresolved, so reads use the main node. */
  readonly mayHaveDiverged?: boolean;
};

/** Whether sessions connect to the node: its status is `up` or `waiting`. */
export const isLive = (node: BackendNode): boolean =>
  node.status === "up" || node.status === "waiting";

/** Whether the node can be detached: it is live, or in quarantine. */
export const isDetachable = (node: BackendNode): boolean =>
  isLive(node) || node.status === "quarantine";

/** The live node of the lowest id; undefined when every node is down. */
export function mainNode(state: ClusterState): NodeId | undefined {
  return state.nodes.find(isLive)?.id;
}

/**
 * The node for writes: the live primary, else the main node. Matches Pgpool-II's PRIMARY_NODE_ID.
 */
export function primaryOrMain(state: ClusterState): NodeId | undefined {
  const primary = state.primary;
  if (primary !== undefined) {
    const node = state.nodes[primary];
    if (node !== undefined && isLive(node)) return primary;
  }
  return mainNode(state);
}

/** Whether the mode has a primary. */
export const hasPrimary = ({ mode }: ClusterState): boolean =>
  mode === "streaming_replication" || mode === "logical_replication";

/** Whether the mode is one in which pgpool itself replicates, by sending each write to all live nodes. */
export const replicates = ({ mode }: Pick<ClusterState, "mode">): boolean =>
  mode === "native_replication" || mode === "snapshot_isolation";

/**
 * Like `primaryOrMain`, but undefined while a failover has not found the next primary. Then the main node
 * is only a standby.
 */
export function settledPrimaryOrMain(state: ClusterState): NodeId | undefined {
  const node = primaryOrMain(state);
  if (!hasPrimary(state) || node === state.primary) return node;
  return state.ongoing === undefined && state.lostPrimary === undefined ? node : undefined;
}

/** The detached primary, until it is replaced or the search for a new one ends. */
export const unreplacedPrimary = ({ nodes, lostPrimary }: ClusterState): BackendNode | undefined =>
  nodes.find(({ id, status }) => id === lostPrimary && status === "down");

/** Like `unreplacedPrimary`, but only during the failover. */
export const detachedPrimary = (state: ClusterState): BackendNode | undefined =>
  state.ongoing === "failover" ? unreplacedPrimary(state) : undefined;

/** The role of a node, for SHOW pool_nodes. */
export function roleOf(state: ClusterState, id: NodeId): NodeRole {
  if (hasPrimary(state)) return state.primary === id ? "primary" : "standby";
  return mainNode(state) === id ? "main" : "replica";
}

/** Returns the state with one node changed. A new status also sets `lastStatusChange`. */
export function withNode(
  state: ClusterState,
  id: NodeId,
  change: Partial<Omit<BackendNode, "id" | "lastStatusChange">>,
  now: number,
): ClusterState {
  const nodes = state.nodes.map((node) => {
    if (node.id !== id) return node;
    const changed = change.status !== undefined && change.status !== node.status;
    return { ...node, ...change, lastStatusChange: changed ? now : node.lastStatusChange };
  });
  return { ...state, version: state.version + 1, nodes };
}

export function withPrimary(state: ClusterState, primary: NodeId | undefined): ClusterState {
  if (state.primary === primary) return state;
  const lostPrimary = primary === undefined ? (state.primary ?? state.lostPrimary) : undefined;
  return {
    ...state,
    version: state.version + 1,
    primary,
    lostPrimary,
    promotionWaitReason: undefined,
  };
}

/** The difference between two snapshots. */
type ClusterChange = {
  /** Nodes that sessions cannot use any more. */
  readonly lost: readonly NodeId[];
  /** Nodes that sessions can use now. */
  readonly joined: readonly NodeId[];
  /** Undefined when the primary has not changed. */
  readonly primary?: { readonly from: NodeId | undefined; readonly to: NodeId | undefined };
};

export function changeOf(before: ClusterState, after: ClusterState): ClusterChange {
  const liveIn = (state: ClusterState, id: NodeId) => {
    const node = state.nodes[id];
    return node !== undefined && isLive(node);
  };
  const ids = (after.nodes.length > before.nodes.length ? after : before).nodes.map(({ id }) => id);
  const lost = ids.filter((id) => liveIn(before, id) && !liveIn(after, id));
  const joined = ids.filter((id) => !liveIn(before, id) && liveIn(after, id));
  if (before.primary === after.primary) return { lost, joined };
  return { lost, joined, primary: { from: before.primary, to: after.primary } };
}
