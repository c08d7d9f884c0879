/**
 * The state of the server at one moment, for SHOW and PGPOOL SHOW. Values that cost something to gather are
 * functions, because only one command needs each of them.
 */

import type { ClusterState, NodeId } from "../base/state.ts";
import type { Config } from "../config/schema.ts";

export type AdminView = {
  /** The configuration with the settings that the session has changed. */
  readonly config: Config;
  /** The configuration without them, to which RESET returns. */
  readonly base: Config;
  readonly cluster: ClusterState;
  /** The load-balance node of the session; undefined before one is chosen. */
  readonly loadBalanceNode: NodeId | undefined;
  /** The version number and code name that SHOW pool_version prints. */
  readonly version: string;
  /** When this server was started: milliseconds since the epoch. */
  readonly startedAt: number;
  readonly node: (id: NodeId) => NodeView;
  /** One for each client place, in order. */
  readonly processes: () => readonly ProcessView[];
  /** Clients that share server connections (`pool_mode`). They have no place of their own. */
  readonly sharingClients: () => readonly SharingClientView[];
  readonly serverPools: () => readonly ServerPoolView[];
  /** Undefined while the query cache is off. */
  readonly cache: () => CacheView | undefined;
  /** Clients who wait for a place. */
  readonly waiting: () => readonly WaitingView[];
  readonly times: () => TimesView;
  /** Log-ins that failed since the start, by SQLSTATE. */
  readonly refusals: () => ReadonlyMap<string, number>;
  /** Log-ins that have to wait after failed ones. */
  readonly loginDelays: () => LoginDelaysView;
  /** The resources that worker processes use; undefined without workers. */
  readonly workers?: ProcessUsage | undefined;
  /** Databases that operators have paused or disabled. */
  readonly gate: GateView;
  /**
   * Removes the cached result of a statement, for the user and the database of this session. False when
   * there was none.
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

export type WaitingView = {
  readonly database: string;
  readonly user: string;
  /** Milliseconds since the epoch. */
  readonly since: number;
  /** Its statement waits for RESUME, and it is listed among the clients too. */
  readonly isLoggedIn?: boolean;
};

export type LoginDelaysView = {
  /** The number of log-ins that had to wait since the start. */
  readonly delayedCount: number;
  readonly waitingCount: number;
  readonly origins: readonly LoginDelayView[];
};

/** A user and an address whose next log-in has to wait. */
export type LoginDelayView = {
  readonly user: string;
  readonly address: string;
  /** Failures in a row. */
  readonly count: number;
  /** The time since the last failure. */
  readonly sinceMs: number;
  /** How long the next log-in waits, counted from the last failure. */
  readonly delayMs: number;
  /** Clients that wait now. */
  readonly waiting: number;
};

/** The distribution of durations in seconds. */
export type Histogram = {
  /** The upper bound of each class. The last class, which has no bound, counts all longer ones. */
  readonly bounds: readonly number[];
  /** How many are in each class. */
  readonly counts: { readonly [index: number]: number };
  readonly sum: number;
};

/** Counted since the start. */
export type TimesView = {
  /** From a client's request until it is answered. */
  readonly requests: Histogram;
  /** The part of that time in which pgpool itself was working. */
  readonly own: Histogram;
  /** The time that clients waited for a place. */
  readonly waits: Histogram;
  readonly databases: ReadonlyMap<string, DatabaseTraffic>;
  /** Averages for one second, taken over the last whole minute, or since the start if that is shorter. */
  readonly perSecond: ReadonlyMap<string, DatabaseTraffic>;
};

/** Bytes from clients and from servers, and milliseconds. */
export type DatabaseTraffic = {
  readonly queries: number;
  readonly transactions: number;
  readonly received: number;
  readonly sent: number;
  readonly queryMs: number;
  readonly transactionMs: number;
  readonly waitMs: number;
};

/** Counted since the start, over all sessions. */
export type NodeCountersView = {
  readonly select: number;
  readonly insert: number;
  readonly update: number;
  readonly delete: number;
  readonly ddl: number;
  readonly other: number;
  readonly panic: number;
  readonly fatal: number;
  readonly error: number;
};

export type NodeView = {
  readonly counters: NodeCountersView;
  /** Statements sent to the node since the start, by the index of their reason in `routeReasons`. */
  readonly reasons: { readonly [index: number]: number };
  /**
   * How many milliseconds they waited for queries of pgpool's own, such as to the catalogs, by the same
   * index.
   */
  readonly waits: { readonly [index: number]: number };
  /** Whether the server answers health checks; unknown without checks. */
  readonly pgStatus: "up" | "down" | "unknown";
  /** Undefined while the node is not checked. */
  readonly healthCheck: HealthCheckView | undefined;
};

/**
 * Times are milliseconds since the epoch, undefined before the first such event. Durations are
 * milliseconds.
 */
export type HealthCheckView = {
  readonly total: number;
  readonly success: number;
  readonly fail: number;
  readonly skip: number;
  readonly retry: number;
  readonly maxRetry: number;
  readonly totalDurationMs: number;
  readonly maxDurationMs: number;
  readonly minDurationMs: number;
  readonly lastCheck: number | undefined;
  readonly lastSuccess: number | undefined;
  readonly lastSkip: number | undefined;
  readonly lastFail: number | undefined;
};

/** A client place. In Pgpool-II this is a child process. */
export type ProcessView = {
  /** 0 for a place that dynamic process management has given up. */
  readonly pid: number;
  readonly startedAt: number;
  readonly clientCount: number;
  /**
   * `Wait for connection`, `Execute command`, `Idle`, `Idle in transaction`, `Connecting`, or during a pause
   * `Wait for server connection`.
   */
  readonly status: string;
  /** Undefined unless the place is idle, has served a client and has a life time. */
  readonly secondsToRestart: number | undefined;
  /** Its sets of server connections by pool id. `connected` is true for the one that its client uses. */
  readonly pools: readonly (PoolView | undefined)[];
};

/** One set of server connections, one to each node. Times are milliseconds since the epoch. */
export type PoolView = {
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
  readonly loadBalanceNode: NodeId | undefined;
  readonly applicationName: string;
  /** When the client last sent something; 0 without a client. */
  readonly clientHeardAt: number;
  /** The TLS version of the client's connection, such as `TLSv1.3`; empty without encryption. */
  readonly tls: string;
  readonly clientHost: string;
  readonly clientPort: string;
  /** By node id; undefined where there is no connection. */
  readonly backends: readonly (PooledBackendView | undefined)[];
};

export type PooledBackendView = {
  readonly pid: number;
  /** The last statement sent to it. */
  readonly statement: string;
};

/** A client that shares server connections, and has one only while it needs it (`pool_mode`). */
export type SharingClientView = {
  readonly pid: number;
  readonly database: string;
  readonly user: string;
  readonly applicationName: string;
  readonly host: string;
  readonly port: string;
  /** Milliseconds since the epoch. */
  readonly connectedAt: number;
  readonly mode: string;
  /** The status as for a client place, or `Wait for server connection`. */
  readonly status: string;
  readonly idleSeconds: number;
  /** The nodes to which it has a connection now. */
  readonly nodes: readonly NodeId[];
  /** The server processes of these connections. */
  readonly servers: readonly { readonly node: NodeId; readonly pid: number }[];
  readonly heardAt: number;
  /** "" without encryption. */
  readonly tls: string;
  /** The last statement that was sent to each server. */
  readonly statements: readonly { readonly node: NodeId; readonly text: string }[];
  /** Why an idle client keeps its server connection. */
  readonly bond: string | undefined;
};

/** The connections to one node that clients of one user and database share. */
export type ServerPoolView = {
  readonly node: NodeId;
  readonly database: string;
  readonly user: string;
  readonly clients: number;
  readonly inUse: number;
  readonly idle: number;
  readonly waiting: number;
  readonly longestWaitSeconds: number;
  readonly connections: readonly {
    readonly pid: number;
    readonly openedAt: number;
    readonly isIdle: boolean;
  }[];
  /** Statements that have waited too long, since the pool was first used. */
  readonly timeouts: number;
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
  /**
   * Counts of results since the start: added; removed for lack of room, for their age, or for another
   * cause.
   */
  readonly added: number;
  readonly evicted: number;
  readonly expired: number;
  readonly forgotten: { readonly [cause: string]: number };
};
