/**
 * A snapshot of pgpool's state for SHOW and PGPOOL SHOW. Expensive values are computed lazily,
 * since each command needs only some of them.
 */

import type { PrepareOutcome } from "../../base/prepare_outcomes.ts";
import type { ClusterState, NodeId } from "../../base/state.ts";
import type { Config } from "../../config/schema.ts";
import type { LockReport } from "../../failover/diagnosis/lock_chains.ts";
import type { HealthCheckView } from "../../failover/health/health.ts";
import type { PoolIsolation } from "../isolation/counts.ts";
import type {
  DatabaseTraffic,
  FenceCounts,
  NodeCounts,
  PoolCounts,
  ProcessCounts,
} from "./counters.ts";
import type { HolderTime } from "./holder.ts";
import type { RouteReason } from "./route_reasons.ts";

export type AdminView = {
  /** Includes the session's overrides. */
  readonly config: Config;
  /** Without session overrides; RESET restores these values. */
  readonly base: Config;
  readonly cluster: ClusterState;
  /** The load-balance node of the session; undefined before one is chosen. */
  readonly loadBalanceNode: NodeId | undefined;
  /** The version number and code name that SHOW pool_version prints. */
  readonly version: string;
  /** Milliseconds since the epoch. */
  readonly startedAt: number;
  readonly now: () => number;
  readonly node: (id: NodeId) => NodeView;
  /** One per client slot, in order. */
  readonly processes: () => readonly ProcessView[];
  /** Clients in transaction or statement pooling, which occupy no slot. */
  readonly pooledClients: () => readonly PooledClientView[];
  readonly consoleClients: () => readonly ConsoleClientView[];
  readonly serverPools: () => readonly ServerPoolView[];
  /** Undefined while the query cache is off. */
  readonly cache: () => CacheView | undefined;
  /** Waiting clients, except for statements in the queue of a shared pool. */
  readonly waiting: () => readonly WaitingView[];
  readonly totals: () => TotalsView;
  /** Includes pools that have been removed. */
  readonly isolation: () => readonly PoolIsolation[];
  /** The longest connection time first. */
  readonly holders: () => readonly PoolHolder[];
  /** Collected while track_statements is on. Those of workers are fetched separately. */
  readonly statements: () => readonly StatementView[];
  /** Calls of the statements that the session's user may not see. */
  readonly hiddenCalls?: () => number;
  /** Login throttling state. */
  readonly loginDelays: () => LoginDelaysView;
  /** Resource usage of the workers; undefined without workers. */
  readonly workers?: ProcessUsage | undefined;
  /** Databases that operators have paused or disabled. */
  readonly gate: GateView;
  /**
   * Removes a query's cached result for this session's user and database. Returns false if there
   * was none.
   */
  readonly deleteCached: (query: string) => boolean;
};

export type ProcessUsage = { readonly cpuSeconds: number; readonly residentBytes: number };

export type GateView = {
  /** Whether the database is paused; without a name, whether all are. */
  isPaused(database: string | undefined): boolean;
  isDisabled(database: string): boolean;
  /** The databases that operators have named in commands. */
  readonly named: readonly string[];
};

/** pgpool's end of a connection. */
export type LocalAddress =
  | { readonly kind: "tcp"; readonly host: string; readonly port: number }
  | { readonly kind: "unix" };

/** What is known about a client once its startup packet has arrived. */
export type LoginView = {
  readonly applicationName: string;
  /** `[local]` for a Unix socket. */
  readonly host: string;
  readonly port: string;
  /** The TLS version; empty without encryption. */
  readonly tls: string;
  /** Milliseconds since the epoch. */
  readonly connectedAt: number;
  readonly local?: LocalAddress | undefined;
  readonly replication?: "physical" | "logical" | undefined;
};

/** An authenticated session of the admin console. */
export type ConsoleClientView = LoginView & {
  readonly pid: number;
  readonly user: string;
  readonly lastActivityAt: number;
};

export type WaitingView = {
  readonly login?: LoginView | undefined;
  readonly database: string;
  readonly user: string;
  /** Milliseconds since the epoch. */
  readonly since: number;
  /** The client also appears in the client list. */
  readonly isLoggedIn?: boolean;
  /** It waits for a primary or for its login, so more client slots would not help. */
  readonly awaitsServer?: boolean;
};

export type LoginDelaysView = {
  readonly waitingCount: number;
  readonly origins: readonly LoginDelayView[];
};

/** A throttled user/address pair. */
export type LoginDelayView = {
  readonly user: string;
  readonly address: string;
  /** Consecutive failures. */
  readonly count: number;
  /** The time since the last failure. */
  readonly sinceMs: number;
  /** Delay of the next login, measured from the last failure. */
  readonly delayMs: number;
  /** Clients currently waiting. */
  readonly waiting: number;
};

/** The distribution of durations in seconds. */
export type Histogram = {
  /** Upper bound of each bucket. The last bucket is unbounded. */
  readonly bounds: readonly number[];
  /** Count per bucket. */
  readonly counts: { readonly [index: number]: number };
  readonly sum: number;
};

/** Cumulative since startup. */
export type TotalsView = {
  readonly process: ProcessCounts;
  /** Failed logins by SQLSTATE. */
  readonly loginFailures: ReadonlyMap<string, number>;
  /** Latency from request to response. */
  readonly requests: Histogram;
  /** The part of that latency spent in pgpool. */
  readonly overhead: Histogram;
  /** Time spent waiting for a client slot or a pooled connection. */
  readonly waits: Histogram;
  /** By `poolKey`. Includes pools that have been removed. */
  readonly pools: ReadonlyMap<string, PoolTotals>;
  readonly databases: ReadonlyMap<string, DatabaseTraffic>;
  /** Rates over the last full minute, or since startup if that is shorter. */
  readonly perSecond: ReadonlyMap<string, DatabaseTraffic>;
};

export type PoolId = {
  /** See `PoolView`. */
  readonly server?: string | undefined;
  /** Undefined for client slots, which connect to all nodes. */
  readonly node?: NodeId | undefined;
  readonly database: string;
  readonly user: string;
};

export type PoolHolder = PoolId & HolderTime;

export type PoolTotals = PoolId & PoolCounts;

/** Totals of one normalized statement, user and database. */
export type StatementView = {
  readonly database: string;
  readonly user: string;
  /** A hash of the normalized text, equal in all workers. */
  readonly id: string;
  /** Has `$n` for constants and no comments. Truncated if long. */
  readonly query: string;
  /** Includes the calls that failed. */
  readonly calls: number;
  readonly errors: number;
  readonly totalMs: number;
  readonly maxMs: number;
  /** Time waiting for a pooled connection; included in `totalMs` and `maxMs`. */
  readonly waitMs: number;
  readonly standbyCalls: number;
  readonly cachedCalls: number;
  /** Calls of a statement that auto_prepare or the client prepared. */
  readonly preparedCalls: number;
  /** Calls that were not prepared because max_prepared_statements was reached. */
  readonly cacheFullCalls: number;
  /** Of the latest call that auto_prepare did not prepare. */
  readonly prepareReason: Exclude<PrepareOutcome, "prepared"> | undefined;
  /** Both by syntax alone. */
  readonly isRead: boolean;
  readonly isPreparable: boolean;
  /** Calls on the primary. */
  readonly primaryReasons: Partial<Record<RouteReason, number>>;
  /** The functions that it calls. */
  readonly functions: readonly string[];
};

/** Totals over all sessions since startup. */
export type NodeStats = {
  readonly counters: NodeCounts;
  /** Statements routed to the node since startup, indexed like `routeReasons`. */
  readonly reasons: { readonly [index: number]: number };
  /** Milliseconds they waited for internal queries, such as catalog lookups. Same indexing. */
  readonly waits: { readonly [index: number]: number };
  readonly fence: FenceCounts;
};

export type NodeView = NodeStats & {
  /** Health check status; unknown if checks are disabled. */
  readonly pgStatus: "up" | "down" | "unknown";
  /** Undefined while the node is not checked. */
  readonly healthCheck: HealthCheckView | undefined;
  /** Set while statements are slow. */
  readonly locks?: LockReport | undefined;
};

/** A client slot, the equivalent of a Pgpool-II child process. */
export type ProcessView = {
  /** 0 for a slot retired by dynamic process management. */
  readonly pid: number;
  readonly startedAt: number;
  readonly clientCount: number;
  /**
   * `Wait for connection`, `Execute command`, `Idle`, `Idle in transaction`, `Connecting`, or during a pause
   * `Wait for server connection`.
   */
  readonly status: string;
  /** Undefined unless the slot is idle, has served a client and has a lifetime limit. */
  readonly secondsToRestart: number | undefined;
  /** Connection sets by pool id. `connected` marks the one in use. */
  readonly pools: readonly (PoolView | undefined)[];
};

/** One set of server connections, one to each node. Times are milliseconds since the epoch. */
export type PoolView = {
  /** The standalone server of a pools_file entry. If set, node ids do not refer to the cluster. */
  readonly server?: string | undefined;
  readonly database: string;
  readonly user: string;
  readonly openedAt: number;
  readonly clientConnectedAt: number | undefined;
  readonly clientDisconnectedAt: number | undefined;
  readonly clientIdleSeconds: number;
  /** Seconds until client_idle_limit ends the session; undefined without a client or a limit. */
  readonly secondsToDisconnect: number | undefined;
  readonly majorVersion: number;
  readonly minorVersion: number;
  /** The number of sessions that have used it. */
  readonly useCount: number;
  readonly connected: boolean;
  readonly clientId?: number | undefined;
  readonly loadBalanceNode: NodeId | undefined;
  readonly applicationName: string;
  /** When the client last sent something; 0 without a client. */
  readonly clientActivityAt: number;
  /** The TLS version of the client's connection, such as `TLSv1.3`; empty without encryption. */
  readonly tls: string;
  readonly clientHost: string;
  readonly clientPort: string;
  readonly clientLocal?: LocalAddress | undefined;
  readonly replication?: LoginView["replication"];
  /** The client's named prepared statements. */
  readonly preparedStatements?: number | undefined;
  /** By node id; undefined where there is no connection. */
  readonly backends: readonly (PooledBackendView | undefined)[];
};

export type ServerProcessView = {
  readonly pid: number;
  /** Set for a standalone server, which may have several hosts. */
  readonly address?: { readonly hostname: string; readonly port: number } | undefined;
};

export type BackendView = ServerProcessView & {
  readonly local?: LocalAddress | undefined;
  /** Cancel requests that are being forwarded to it. */
  readonly pendingCancels?: number;
  /** The TLS version, if encrypted. */
  readonly tls?: string | undefined;
  /** It will be closed on release. */
  readonly isOutdated?: boolean;
};

export type ServerConnectionView = BackendView & {
  readonly openedAt: number;
  readonly isIdle: boolean;
  readonly releasedAt?: number | undefined;
  /** The prepared statements that clients share on it. */
  readonly preparedStatements?: number;
};

export type PooledBackendView = BackendView & {
  /** The last statement sent to it. */
  readonly statement: string;
};

/** A client in transaction or statement pooling. */
export type PooledClientView = {
  /** See `PoolView`. */
  readonly server?: string | undefined;
  readonly pid: number;
  readonly database: string;
  readonly user: string;
  readonly applicationName: string;
  readonly host: string;
  readonly port: string;
  /** Milliseconds since the epoch. */
  readonly connectedAt: number;
  readonly mode: string;
  /** A client slot status, or `Wait for server connection`. */
  readonly status: string;
  readonly idleSeconds: number;
  /** The nodes it is currently connected to. */
  readonly nodes: readonly NodeId[];
  /** The server processes of these connections. */
  readonly servers: readonly (ServerProcessView & { readonly node: NodeId })[];
  readonly lastActivityAt: number;
  /** "" without encryption. */
  readonly tls: string;
  /** The last statement that was sent to each server. */
  readonly statements: readonly { readonly node: NodeId; readonly text: string }[];
  readonly local?: LocalAddress | undefined;
  /** Its named prepared statements. */
  readonly preparedStatements?: number;
  /** When it acquired the oldest connection that it holds. */
  readonly heldSince?: number | undefined;
  /** The session state that pins the client to its server connection. */
  readonly pinReason: string | undefined;
  /** Also those that cost the pool no connection for long, and so do not count as a pinned client. */
  readonly allPinReasons: readonly string[];
  /** Set while the client shares a connection with other listeners. */
  readonly shareReason?: "LISTEN" | undefined;
};

/** The connection pool for one node, database and user. */
export type ServerPoolView = {
  /** See `PoolView`. */
  readonly server?: string | undefined;
  readonly node: NodeId;
  readonly database: string;
  readonly user: string;
  readonly clients: number;
  /** The configured size, for all workers together. */
  readonly size: number;
  readonly inUse: number;
  /** Included in `inUse`. */
  readonly pinned: number;
  readonly idle: number;
  readonly waiting: number;
  /** The part of `waiting` for logins and reconnections, whose clients `AdminView.waiting` lists. */
  readonly waitingInternal?: number;
  readonly longestWaitSeconds: number;
  /** Connections that are logging in. */
  readonly connecting?: number;
  readonly connections: readonly ServerConnectionView[];
};

export type CacheView = {
  readonly hits: number;
  readonly selects: number;
  readonly hashEntries: number;
  readonly usedHashEntries: number;
  readonly entries: number;
  /** Bytes. */
  readonly usedSize: number;
  readonly freeSize: number;
  readonly fragmentSize: number;
  /** Results added, evicted, expired and invalidated (by cause) since startup. */
  readonly added: number;
  readonly evicted: number;
  readonly expired: number;
  readonly forgotten: { readonly [cause: string]: number };
};
