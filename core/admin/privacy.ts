/**
 * Redacts other users' sessions. As in pg_stat_activity, statements and addresses are visible only
 * to superusers, members of pg_read_all_stats, and the session's user.
 */
import { type PoolSettings, resolvePool } from "../config/pools/resolve.ts";
import type { Config } from "../config/schema.ts";
import type {
  LoginDelaysView,
  PooledClientView,
  PoolView,
  ProcessView,
  StatementView,
} from "./view.ts";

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

/** In other pools, the client's user name may belong to someone else than the cluster's role. */
const usesClusterRole = (pool: PoolSettings | undefined): boolean =>
  pool !== undefined && pool.server === undefined && !pool.isUserForced;

/** Users see their own statement statistics; admin_users and stats_users see all. */
export function visibleStatements(
  statements: readonly StatementView[],
  viewer: PoolSettings,
  config: Config,
): readonly StatementView[] {
  const { clientUser, name } = viewer;
  const own = statements.filter(({ user }) => user === clientUser);
  if (!usesClusterRole(viewer)) return own.filter(({ database }) => database === name);
  if ([...config.admin_users, ...config.stats_users].includes(clientUser)) return statements;
  return own.filter((statement) => usesClusterRole(resolvePool(config, statement)));
}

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
