/**
 * Redacts other users' sessions. As in pg_stat_activity, statements and addresses are visible only
 * to superusers, members of pg_read_all_stats, and the session's user.
 */

import { type PoolSettings, resolvePool } from "../../config/pools/resolve.ts";
import type { Config } from "../../config/schema.ts";
import type { LockReport } from "../../failover/diagnosis/lock_chains.ts";
import { type PoolIsolation, withoutSources } from "../isolation/counts.ts";
import { NO_SOURCE } from "./holder.ts";
import { mergeHolders } from "./pool_holders.ts";
import type {
  LoginDelaysView,
  PooledClientView,
  PoolHolder,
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

const isStatsUser = (viewer: PoolSettings, { admin_users, stats_users }: Config): boolean =>
  usesClusterRole(viewer) && [...admin_users, ...stats_users].includes(viewer.clientUser);

/** Users see their own statements; admin_users and stats_users see all. */
function mayReadStatements(
  owner: Pick<StatementView, "database" | "user">,
  viewer: PoolSettings,
  config: Config,
): boolean {
  const { clientUser, name } = viewer;
  const isOwn = owner.user === clientUser;
  if (!usesClusterRole(viewer)) return isOwn && owner.database === name;
  if (isStatsUser(viewer, config)) return true;
  return isOwn && usesClusterRole(resolvePool(config, owner));
}

export const visibleStatements = (
  statements: readonly StatementView[],
  viewer: PoolSettings,
  config: Config,
): readonly StatementView[] =>
  statements.filter((statement) => mayReadStatements(statement, viewer, config));

export const redactIsolation = (
  pool: PoolIsolation,
  viewer: PoolSettings,
  config: Config,
): PoolIsolation =>
  mayReadStatements(pool, viewer, config) ? pool : { ...withoutSources(pool), isRedacted: true };

export const redactHolders = (
  holders: readonly PoolHolder[],
  viewer: PoolSettings,
  config: Config,
): readonly PoolHolder[] =>
  mergeHolders(
    holders.map((holder) => {
      const owner = { database: holder.database, user: holder.clientUser };
      if (holder.pid === NO_SOURCE.pid || mayReadStatements(owner, viewer, config)) return holder;
      return { ...holder, ...NO_SOURCE, isRedacted: true };
    }),
  );

/** Table names are private to their database. `database` is the viewer's, on the server. */
export function redactLocks(
  report: LockReport,
  viewer: Viewer & { readonly pool: PoolSettings; readonly database: string },
  config: Config,
): LockReport {
  if (viewer.server !== undefined) return { chains: [] };
  if (viewer.readsAll === true || isStatsUser(viewer.pool, config)) return report;
  const chains = report.chains
    .filter(({ lock }) => lock.database === viewer.database)
    .map((chain) => {
      const { session } = chain;
      if (session === undefined) return chain;
      if (usesClusterRole(viewer.pool) && session.user === viewer.user) return chain;
      const hidden = { state: undefined, transactionSeconds: undefined };
      return { ...chain, session: { ...session, ...hidden } };
    });
  return { chains, error: report.error && "the reason is visible to stats_users" };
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
  clientId: pool.clientId,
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
