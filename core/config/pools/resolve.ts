/** Resolves a client's database and user to the settings of its pool. */

import { createHash } from "node:crypto";
import { INT_MAX } from "../parameters/param.ts";
import type { PoolMode } from "../pool_modes.ts";
import type { Config } from "../schema.ts";
import { onlyServerOf } from "../server_move.ts";
import { DEFAULT_TLS_PROFILE, hasTlsOptions, tlsProfileOf } from "../server_tls.ts";
import type { DatabaseEntry, UserEntry } from "./pools_file.ts";

/** A server outside the cluster of pgpool.conf. */
export type PoolServer = {
  /** Equal for entries with the same hosts, port, load balancing and TLS settings. */
  readonly key: string;
  readonly hosts: readonly string[];
  readonly port: number;
  readonly loadBalanceHosts: boolean;
  /** Set if the entry overrides `backend_ssl*`. */
  readonly tlsProfile?: string;
};

/** Sizes and limits are totals over all workers. A `max…` limit or a timeout of 0 is disabled. */
export type PoolSettings = {
  /** The database name that the client used. */
  readonly name: string;
  readonly clientUser: string;
  /** The database at the server. */
  readonly dbname: string;
  /** The user at the server. */
  readonly user: string;
  readonly isUserForced: boolean;
  /** The password of a forced user. */
  readonly password: string | undefined;
  /** From an entry of pools_file. Only then do the limits apply to session pooling. */
  readonly isListed: boolean;
  /** Undefined for the cluster of pgpool.conf. */
  readonly server: PoolServer | undefined;
  readonly target: "any" | "primary" | "standby";
  readonly mode: PoolMode;
  /** `pool_size=0` means no limit, and becomes INT_MAX. */
  readonly size: number;
  readonly minSize: number;
  readonly reserveSize: number;
  /** Seconds. */
  readonly serverLifetime: number;
  /** Counted by `name`. */
  readonly maxDbConnections: number;
  /** Counted by `user`. */
  readonly maxUserConnections: number;
  /** Counted by `name`. */
  readonly maxDbClientConnections: number;
  /** Counted by `clientUser`. */
  readonly maxUserClientConnections: number;
  readonly queryTimeoutMs: number;
  readonly queryWaitTimeoutMs: number;
  readonly idleTransactionTimeoutMs: number;
  readonly transactionTimeoutMs: number;
  /** Overrides client_idle_limit. */
  readonly clientIdleTimeoutMs: number | undefined;
  readonly hasLazyTransactions: boolean;
  readonly connectQuery: string;
  /** By lowercase parameter name. */
  readonly startupSettings: ReadonlyMap<string, string>;
  /** Empty if passwords are not looked up. */
  readonly authUser: string;
  readonly authQuery: string;
  /** The database at the server in which `authQuery` runs. Never empty. */
  readonly authDbname: string;
};

const NO_OPTIONS: DatabaseEntry & UserEntry = {};
const NO_SETTINGS: ReadonlyMap<string, string> = new Map();
const STARTUP_SETTINGS = ["client_encoding", "datestyle", "timezone", "application_name"] as const;

/**
 * Returns undefined if pools_file does not list the database.
 *
 * A user's setting overrides a database's, which overrides the global parameter. At each level
 * pools_file overrides the `*_list` parameters. As in PgBouncer, server-side settings belong to the
 * forced user, and a limit or timeout of 0 in an entry selects the global parameter.
 */
export function resolvePool(
  config: Config,
  { database: name, user: clientUser }: { readonly database: string; readonly user: string },
): PoolSettings | undefined {
  const { pools, poolModes } = config;
  const entry = pools ? (pools.databases.get(name) ?? pools.databases.get("*")) : NO_OPTIONS;
  if (entry === undefined) return undefined;
  const { dbname = name, user = clientUser } = entry;
  const userEntry = pools?.users.get(user) ?? NO_OPTIONS;
  const clientEntry = pools?.users.get(clientUser) ?? NO_OPTIONS;
  const lazy = userEntry.lazy_transactions ?? entry.lazy_transactions;
  const authName = entry.auth_dbname ?? config.auth_dbname;
  return {
    name,
    clientUser,
    dbname,
    user,
    isUserForced: entry.user !== undefined,
    password: entry.user === undefined ? undefined : entry.password,
    isListed: pools !== undefined,
    server: serverOf(config, entry),
    target: entry.target ?? "any",
    mode:
      userEntry.pool_mode ??
      poolModes.user.get(user) ??
      entry.pool_mode ??
      poolModes.database.get(name) ??
      config.pool_mode,
    ...limitsOf(config, entry, userEntry),
    maxUserClientConnections:
      clientEntry.max_user_client_connections || config.max_user_client_connections,
    clientIdleTimeoutMs:
      toMs(clientEntry.client_idle_timeout || config.client_idle_timeout) || undefined,
    hasLazyTransactions: lazy === undefined ? config.lazy_transactions : lazy === "on",
    connectQuery: entry.connect_query ?? "",
    startupSettings: startupSettingsOf(entry),
    authUser: entry.auth_user ?? config.auth_user,
    authQuery: entry.auth_query ?? config.auth_query,
    authDbname: (pools?.databases.get(authName)?.dbname ?? authName) || dbname,
  };
}

const limitsOf = (config: Config, entry: DatabaseEntry, user: UserEntry) => ({
  size: (user.pool_size ?? entry.pool_size ?? config.default_pool_size) || INT_MAX,
  minSize: entry.min_pool_size ?? config.min_pool_size,
  reserveSize:
    user.reserve_pool_size ??
    entry.reserve_pool_size ??
    entry.reserve_pool ??
    config.reserve_pool_size,
  serverLifetime: entry.server_lifetime || config.server_lifetime,
  maxDbConnections: entry.max_db_connections || config.max_db_connections,
  maxUserConnections: user.max_user_connections || config.max_user_connections,
  maxDbClientConnections: entry.max_db_client_connections || config.max_db_client_connections,
  queryTimeoutMs: toMs(user.query_timeout || config.query_timeout),
  queryWaitTimeoutMs: toMs(
    [user.query_wait_timeout, entry.query_wait_timeout].find((seconds = -1) => seconds >= 0) ??
      config.query_wait_timeout,
  ),
  idleTransactionTimeoutMs: toMs(user.idle_transaction_timeout || config.idle_transaction_timeout),
  transactionTimeoutMs: toMs(user.transaction_timeout || config.transaction_timeout),
});

/** Rounds to microseconds, since 1.1 * 1000 is not 1100 in floating point. */
const toMs = (seconds: number): number => Math.round(seconds * 1e6) / 1000;

/** Undefined if the entry has no host, or names the only server of the cluster. */
export function serverOf(config: Config, entry: DatabaseEntry): PoolServer | undefined {
  const { host: hosts, port = 5432 } = entry;
  if (hosts === undefined) return undefined;
  const only = onlyServerOf(config);
  const address = hosts.join(",");
  const tlsProfile = tlsProfileOf(config, entry);
  const hasOwnTls = hasTlsOptions(entry) && tlsProfile !== tlsProfileOf(config, only?.tls);
  if (only?.hostname === address && only.port === port && !hasOwnTls) return undefined;
  const loadBalanceHosts = hosts.length === 1 || entry.load_balance_hosts !== "disable";
  const key = `${address}:${port}${loadBalanceHosts ? "" : " (in order)"}`;
  const server = { key, hosts, port, loadBalanceHosts };
  if (tlsProfile === DEFAULT_TLS_PROFILE) return server;
  // Clients see the key in errors, so it must not contain file names.
  const digest = createHash("sha256").update(tlsProfile).digest("hex").slice(0, 12);
  return { ...server, key: `${key} (TLS ${digest})`, tlsProfile };
}

function startupSettingsOf(entry: DatabaseEntry): ReadonlyMap<string, string> {
  let settings: Map<string, string> | undefined;
  for (const name of STARTUP_SETTINGS) {
    const value = entry[name];
    if (value !== undefined) settings = (settings ?? new Map()).set(name, value);
  }
  return settings ?? NO_SETTINGS;
}
