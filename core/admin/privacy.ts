/**
 * Redacts other users' sessions. As in pg_stat_activity, statements and addresses are visible only
 * to superusers, members of pg_read_all_stats, and the session's user.
 */
import type { LoginDelaysView, PooledClientView, PoolView, ProcessView } from "./view.ts";

/** The text that pg_stat_activity shows. */
const HIDDEN = "<insufficient privilege>";

export type Viewer = {
  readonly user: string;
  /** See `PoolView`. Roles and their privileges do not extend to other servers. */
  readonly server?: string | undefined;
  readonly readsAll?: boolean;
};

const mayRead = (viewer: Viewer, { user, server }: Pick<PoolView, "user" | "server">): boolean =>
  viewer.server === server && (viewer.readsAll === true || viewer.user === user);

export const redactProcess = (viewer: Viewer, process: ProcessView): ProcessView => ({
  ...process,
  pools: process.pools.map((pool) =>
    pool === undefined || mayRead(viewer, pool) ? pool : redactPool(pool),
  ),
});

export const redactClient = (viewer: Viewer, client: PooledClientView): PooledClientView =>
  mayRead(viewer, client) ? client : { ...client, host: "", port: "", statements: [] };

export const redactLoginDelays = (viewer: Viewer, delays: LoginDelaysView): LoginDelaysView => ({
  ...delays,
  origins: delays.origins.filter((origin) => mayRead(viewer, origin)),
});

/** Copies only the public fields. */
const redactPool = (pool: PoolView): PoolView => ({
  server: pool.server,
  database: pool.database,
  user: pool.user,
  openedAt: pool.openedAt,
  clientConnectedAt: pool.clientConnectedAt,
  clientDisconnectedAt: pool.clientDisconnectedAt,
  clientIdleSeconds: pool.clientIdleSeconds,
  secondsToDisconnect: pool.secondsToDisconnect,
  majorVersion: pool.majorVersion,
  minorVersion: pool.minorVersion,
  useCount: pool.useCount,
  connected: pool.connected,
  loadBalanceNode: pool.loadBalanceNode,
  applicationName: pool.applicationName,
  clientActivityAt: pool.clientActivityAt,
  tls: pool.tls,
  clientHost: "",
  clientPort: "",
  backends: pool.backends.map(
    (backend) => backend && { ...backend, statement: backend.statement === "" ? "" : HIDDEN },
  ),
});
