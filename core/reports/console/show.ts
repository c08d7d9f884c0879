/** PgBouncer's SHOW commands, with its column names and types. */

import { primaryOrMain } from "../../base/state.ts";
import { pgbouncerVersionLine, productVersion } from "../../base/version.ts";
import { INT_MAX } from "../../config/parameters/param.ts";
import { findParam } from "../../config/parameters/params.ts";
import { type PoolSettings, resolvePool } from "../../config/pools/resolve.ts";
import { defaultText } from "../../config/sample.ts";
import { showPoolHolders } from "../show/holders.ts";
import { showPoolIsolation, showPoolIsolationCauses } from "../show/isolation.ts";
import { showPoolLocks } from "../show/locks.ts";
import { pgpoolShowAll } from "../show/pgpool_show.ts";
import { showPoolStatements } from "../show/statements.ts";
import type { Table } from "../show/table.ts";
import { clientsOf, connectionsOf, WAITING_FOR_SERVER, waitersOf } from "../view/clients.ts";
import type { AdminView } from "../view/view.ts";
import { type ConsoleReport, hasPgbouncerColumns, type Row, reportTable } from "./columns.ts";
import type { ConsoleShow } from "./command.ts";
import { CONSOLE_POOL, clients, servers, sharedServers, slotServers } from "./connections.ts";
import { stats, statsAverages, statsTotals, totals } from "./stats.ts";

/** Data for SHOW MEM and SHOW DNS_HOSTS that `AdminView` lacks. */
export type ConsoleInfo = {
  readonly now: number;
  /** Used and reserved bytes by category. */
  readonly memory: readonly {
    readonly name: string;
    readonly used: number;
    readonly total: number;
  }[];
  /** The addresses of the servers' host names. */
  readonly hosts: readonly { readonly name: string; readonly addresses: readonly string[] }[];
};

export function consoleTable(
  what: Exclude<ConsoleShow, "help" | "blocked_statements">,
  view: AdminView,
  info: ConsoleInfo,
): Table {
  if (what === "pool_statements") return showPoolStatements(view.statements());
  if (what === "pool_isolation") return showPoolIsolation(view);
  if (what === "pool_isolation_causes") return showPoolIsolationCauses(view);
  if (what === "pool_holders") return showPoolHolders(view);
  if (what === "pool_locks") return showPoolLocks(view);
  return reportTable(what, view.config, reports[what](view, info));
}

const reports: Record<ConsoleReport, (view: AdminView, info: ConsoleInfo) => readonly Row[]> = {
  clients,
  servers,
  pools,
  stats,
  stats_totals: statsTotals,
  stats_averages: statsAverages,
  totals,
  databases,
  users,
  peers: ({ config }) =>
    [...(config.pools?.peers ?? [])].map(([id, { host, port, pool_size }]) => ({
      peer_id: id,
      host,
      port,
      pool_size: pool_size ?? config.default_pool_size,
    })),
  lists,
  config: settings,
  version: ({ config }) => [
    {
      version: hasPgbouncerColumns(config)
        ? pgbouncerVersionLine
        : `PgBouncer 1.18.0 (pgpool ${productVersion})`,
    },
  ],
  state: ({ gate }) => [
    { key: "active", value: yesNo(!gate.isPaused(undefined)) },
    { key: "paused", value: yesNo(gate.isPaused(undefined)) },
    { key: "suspended", value: "no" },
  ],
  mem: ({ config }, { memory }) => {
    const max = hasPgbouncerColumns(config) ? INT_MAX : Number.POSITIVE_INFINITY;
    const clamp = (bytes: number) => Math.max(0, Math.min(max, bytes));
    return memory.map(({ name, used, total }) => ({
      name,
      size: 1,
      used: clamp(used),
      free: clamp(total - used),
      memtotal: clamp(total),
    }));
  },
  dns_hosts: (_, { hosts }) =>
    hosts.map(({ name, addresses }) => ({ hostname: name, ttl: 0, addrs: addresses.join(",") })),
};

const yesNo = (value: boolean): string => (value ? "yes" : "no");
const sum = (counts: readonly number[]): number =>
  counts.reduce((total, count) => total + count, 0);
const distinct = (names: readonly string[]): readonly string[] => [...new Set(names)].sort();

// ---------------------------------------------------------------- pools

type PoolKey = { readonly database: string; readonly user: string };

/** The clients of an entry with a forced user share that user's pool. */
const withServerUsers = <T extends PoolKey>(
  { config }: AdminView,
  all: readonly T[],
): readonly T[] =>
  config.pools === undefined
    ? all
    : all.map((each) => ({ ...each, user: resolvePool(config, each)?.user ?? each.user }));

const connectionCount = (all: ReturnType<typeof connectionsOf> = []): number =>
  sum(all.map(({ inUse, idle }) => inUse + idle));

const keyOf = ({ database, user }: PoolKey): string => `${database}\0${user}`;

/** Every database/user pair with connections or clients. PgBouncer calls such a pair a pool. */
function poolKeys(view: AdminView): readonly PoolKey[] {
  const found = new Map<string, PoolKey>();
  const all = withServerUsers(view, [
    ...connectionsOf(view),
    ...clientsOf(view),
    ...view.waiting(),
  ]);
  for (const { database, user } of all) found.set(keyOf({ database, user }), { database, user });
  return [...found.keys()].sort().map((key) => found.get(key) as PoolKey);
}

/** With pgpool.conf, a real pool may have the console's key. Exporters reject duplicate rows. */
const withConsolePool = (keys: readonly PoolKey[]): readonly PoolKey[] =>
  keys.some((key) => keyOf(key) === keyOf(CONSOLE_POOL)) ? keys : [...keys, CONSOLE_POOL];

function loadBalanceHosts(pool: PoolSettings | undefined): string | undefined {
  if (pool?.server === undefined || pool.server.hosts.length === 1) return undefined;
  return pool.server.loadBalanceHosts ? "round-robin" : "disable";
}

function pools(view: AdminView, { now }: ConsoleInfo): readonly Row[] {
  const byPool = <T extends PoolKey>(all: readonly T[]) => {
    const groups = Map.groupBy(withServerUsers(view, all), keyOf);
    return (key: PoolKey) => groups.get(keyOf(key)) ?? [];
  };
  const connections = byPool(connectionsOf(view));
  const active = byPool(clientsOf(view).filter(({ status }) => status !== WAITING_FOR_SERVER));
  const waiting = byPool(waitersOf(view, now));
  const shared = byPool(view.serverPools());
  const canceled = byPool(
    [...slotServers(view), ...sharedServers(view)].filter(({ pendingCancels }) => pendingCancels),
  );
  return withConsolePool(poolKeys(view)).map((key) => {
    const isConsole = key === CONSOLE_POOL;
    const pool = isConsole ? undefined : resolvePool(view.config, key);
    const cancels = sum(canceled(key).map(({ pendingCancels = 0 }) => pendingCancels));
    const longest = Math.max(0, ...waiting(key).map(({ longestMs }) => longestMs));
    return {
      ...key,
      cl_active: (isConsole ? view.consoleClients() : active(key)).length,
      cl_waiting: sum(waiting(key).map(({ count }) => count)),
      sv_active: sum(connections(key).map(({ inUse }) => inUse)),
      sv_idle: sum(connections(key).map(({ idle }) => idle)),
      sv_login: sum(shared(key).map(({ connecting = 0 }) => connecting)),
      cl_active_cancel_req: cancels,
      sv_active_cancel: cancels,
      // pgpool's pools do not have these states.
      ...{ cl_waiting_cancel_req: 0, sv_being_canceled: 0, sv_used: 0, sv_tested: 0 },
      maxwait: Math.floor(longest / 1000),
      maxwait_us: Math.round(longest % 1000) * 1000,
      pool_mode: isConsole ? "statement" : pool?.mode,
      load_balance_hosts: loadBalanceHosts(pool),
    };
  });
}

/** Databases in pools_file, used since startup, or paused or disabled by an operator. */
const databaseNames = (view: AdminView): readonly string[] =>
  distinct([
    ...view.totals().databases.keys(),
    ...poolKeys(view).map(({ database }) => database),
    ...view.gate.named,
    ...[...(view.config.pools?.databases.keys() ?? [])].filter((name) => name !== "*"),
  ]);

const userNames = (view: AdminView): readonly string[] =>
  distinct([
    ...[...poolKeys(view), ...clientsOf(view), ...view.consoleClients()].map(({ user }) => user),
    ...(view.config.pools?.users.keys() ?? []),
  ]);

function databases(view: AdminView): readonly Row[] {
  const { cluster, config, gate } = view;
  const target = primaryOrMain(cluster);
  const { hostname, port } = (target === undefined ? undefined : cluster.nodes[target]) ?? {};
  const connections = Map.groupBy(connectionsOf(view), ({ database }) => database);
  const connected = Map.groupBy(clientsOf(view), ({ database }) => database);
  const rows = databaseNames(view).flatMap((name): readonly Row[] => {
    const pool = resolvePool(config, { database: name, user: "" });
    if (pool === undefined) return [];
    const { server } = pool;
    const entry = config.pools?.databases.get(name) ?? config.pools?.databases.get("*");
    const size = pool.mode === "session" && !pool.isListed ? config.num_init_children : pool.size;
    const row = {
      name,
      host: server?.hosts.join(",") ?? hostname,
      port: server?.port ?? port,
      database: pool.dbname,
      force_user: entry?.user,
      pool_size: size === INT_MAX ? 0 : size,
      min_pool_size: pool.minSize,
      reserve_pool: pool.reserveSize,
      reserve_pool_size: pool.reserveSize,
      server_lifetime: Math.round(pool.serverLifetime),
      pool_mode: entry?.pool_mode ?? config.poolModes.database.get(name),
      load_balance_hosts: entry?.load_balance_hosts ?? loadBalanceHosts(pool),
      max_connections: pool.maxDbConnections,
      current_connections: connectionCount(connections.get(name)),
      max_client_connections: pool.maxDbClientConnections,
      current_client_connections: connected.get(name)?.length ?? 0,
      paused: Number(gate.isPaused(name)),
      disabled: Number(gate.isDisabled(name)),
    };
    return [row];
  });
  const isNameTaken = rows.some(({ name }) => name === CONSOLE_POOL.database);
  return hasPgbouncerColumns(config) && !isNameTaken ? [...rows, consoleDatabase(view)] : rows;
}

const consoleDatabase = (view: AdminView): Row => ({
  name: CONSOLE_POOL.database,
  port: view.config.port,
  database: CONSOLE_POOL.database,
  force_user: CONSOLE_POOL.user,
  pool_mode: "statement",
  current_client_connections: view.consoleClients().length,
  // PgBouncer's value. Utilization checks divide by it.
  pool_size: 2,
  ...{ min_pool_size: 0, reserve_pool_size: 0, server_lifetime: 0, paused: 0, disabled: 0 },
  ...{ max_connections: 0, current_connections: 0, max_client_connections: 0 },
});

function users(view: AdminView): readonly Row[] {
  const { config } = view;
  const connections = Map.groupBy(withServerUsers(view, connectionsOf(view)), ({ user }) => user);
  const connected = Map.groupBy([...clientsOf(view), ...view.consoleClients()], ({ user }) => user);
  const unset = hasPgbouncerColumns(config) ? "" : undefined;
  return userNames(view).map((name) => {
    const entry = config.pools?.users.get(name) ?? {};
    return {
      name,
      pool_mode: entry.pool_mode ?? config.poolModes.user.get(name),
      pool_size: entry.pool_size ?? unset,
      reserve_pool_size: entry.reserve_pool_size ?? unset,
      max_user_connections: entry.max_user_connections || config.max_user_connections,
      current_connections: connectionCount(connections.get(name)),
      max_user_client_connections:
        entry.max_user_client_connections || config.max_user_client_connections,
      current_client_connections: connected.get(name)?.length ?? 0,
    };
  });
}

function lists(view: AdminView): readonly Row[] {
  const processes = view.processes();
  const used = processes.filter(({ status }) => status !== "Wait for connection").length;
  const slots = processes.length * view.config.max_pool * view.cluster.nodes.length;
  const slotServerCount = slotServers(view).length;
  const isPgbouncer = hasPgbouncerColumns(view.config);
  return Object.entries({
    databases: databases(view).length,
    users: userNames(view).length,
    ...(isPgbouncer && { peers: view.config.pools?.peers.size ?? 0 }),
    pools: withConsolePool(poolKeys(view)).length,
    ...(isPgbouncer && { peer_pools: 0 }),
    free_clients: processes.length - used,
    used_clients: used + view.pooledClients().length + view.consoleClients().length,
    login_clients: processes.filter(({ status }) => status === "Connecting").length,
    free_servers: slots - slotServerCount,
    used_servers: slotServerCount + sharedServers(view).length,
    dns_names: distinct(view.cluster.nodes.map(({ hostname }) => hostname)).length,
    dns_zones: 0,
    dns_queries: 0,
    dns_pending: 0,
  }).map(([list, items]) => ({ list, items }));
}

// ---------------------------------------------------------------- settings

/** In PgBouncer mode, its settings come first and hide pgpool's parameters of the same name. */
function settings(view: AdminView): readonly Row[] {
  const converted = view.config.pgbouncer?.settings;
  if (converted === undefined) return parameters(view);
  return [
    ...[...converted].map(([key, { value, initial, isChangeable }]) => ({
      key,
      value: key === "user" ? view.config.run_as_user : value, // -u overrides the file
      default: initial,
      changeable: yesNo(isChangeable),
    })),
    ...parameters(view).filter(({ key }) => !converted.has(String(key))),
  ];
}

const parameters = (view: AdminView): readonly Row[] =>
  pgpoolShowAll(view.config).rows.map(([name = "", value]): Row => {
    const row = findParam(name.replace(/\d+$/, "")) ?? findParam(name);
    const initial = row === undefined ? undefined : defaultText(row).replace(/^'(.*)'$/, "$1");
    return { key: name, value, default: initial, changeable: yesNo(row?.context !== "restart") };
  });
