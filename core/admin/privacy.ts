/**
 * Redacts other users' sessions. As in pg_stat_activity, statements and addresses are visible only
 * to superusers, members of pg_read_all_stats, and the session's user.
 */
import type { LoginDelaysView, PooledClientView, PoolView, ProcessView } from "./view.ts";

/** The text that pg_stat_activity shows. */
const HIDDEN = "<insufficient privilege>";

export const redactProcess = (user: string, process: ProcessView): ProcessView => ({
  ...process,
  pools: process.pools.map((pool) =>
    pool === undefined || pool.user === user ? pool : redactPool(pool),
  ),
});

export const redactClient = (user: string, client: PooledClientView): PooledClientView =>
  client.user === user ? client : { ...client, host: "", port: "", statements: [] };

export const redactLoginDelays = (user: string, delays: LoginDelaysView): LoginDelaysView => ({
  ...delays,
  origins: delays.origins.filter((origin) => origin.user === user),
});

/** Copies only the public fields. */
const redactPool = (pool: PoolView): PoolView => ({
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
