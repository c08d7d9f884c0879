/** PgBouncer's SHOW commands, with its column names and types. */

import { primaryOrMain } from "../base/state.ts";
import { formatTime } from "../base/time.ts";
import { productVersion } from "../base/version.ts";
import { INT_MAX } from "../config/parameters/param.ts";
import { findParam } from "../config/parameters/params.ts";
import { resolvePool } from "../config/pools/resolve.ts";
import { defaultText } from "../config/sample.ts";
import { clientsOf, connectionsOf, WAITING_FOR_SERVER, waitersOf } from "./clients.ts";
import type { ConsoleShow } from "./console_command.ts";
import { pgpoolShowAll } from "./pgpool_show.ts";
import { showPoolStatements } from "./show_statements.ts";
import { INT4, INT8, NUMERIC, type Table, TEXT } from "./table.ts";
import type { AdminView, DatabaseTraffic, ServerProcessView } from "./view.ts";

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

type Value = string | number | undefined;
type Row = readonly Value[];

/** Column names and type OIDs. */
type Schema = readonly (readonly [name: string, type: number])[];

const table = (schema: Schema, rows: readonly Row[]): Table => ({
  columns: schema.map(([name]) => name),
  types: schema.map(([, type]) => type),
  rows: rows.map((row) => row.map((value) => value?.toString())),
});

const texts = (...names: readonly string[]): Schema => names.map((name) => [name, TEXT]);
const int4s = (...names: readonly string[]): Schema => names.map((name) => [name, INT4]);
const numerics = (...names: readonly string[]): Schema => names.map((name) => [name, NUMERIC]);

export function consoleTable(
  what: Exclude<ConsoleShow, "help">,
  view: AdminView,
  info: ConsoleInfo,
): Table {
  return shows[what](view, info);
}

const shows: {
  readonly [S in Exclude<ConsoleShow, "help">]: (view: AdminView, info: ConsoleInfo) => Table;
} = {
  clients: (view, { now }) => table(socketSchema, [...clients(view, now), ...waiters(view, now)]),
  servers: (view) => table(socketSchema, servers(view)),
  pools,
  stats,
  pool_statements: (view) => showPoolStatements(view.statements()),
  stats_totals: statsTotals,
  stats_averages: statsAverages,
  totals,
  databases,
  users,
  peers: ({ config }) =>
    table(
      [...int4s("peer_id"), ...texts("host"), ...int4s("port", "pool_size")],
      [...(config.pools?.peers ?? [])].map(([id, { host, port, pool_size }]) => [
        id,
        host,
        port,
        pool_size ?? config.default_pool_size,
      ]),
    ),
  lists,
  config: (view) => table(texts("key", "value", "default", "changeable"), settings(view)),
  version: () => table(texts("version"), [[`PgBouncer 1.18.0 (pgpool ${productVersion})`]]),
  state: ({ gate }) => {
    const isPaused = gate.isPaused(undefined);
    const yesNo = (is: boolean) => (is ? "yes" : "no");
    return table(texts("key", "value"), [
      ["active", yesNo(!isPaused)],
      ["paused", yesNo(isPaused)],
      ["suspended", "no"],
    ]);
  },
  mem: (_, { memory }) =>
    table(
      [["name", TEXT], ...int4s("size"), ["used", INT8], ["free", INT8], ["memtotal", INT8]],
      memory.map(({ name, used, total }) => [name, 1, used, Math.max(0, total - used), total]),
    ),
  dns_hosts: (_, { hosts }) =>
    table(
      [
        ["hostname", TEXT],
        ["ttl", INT8],
        ["addrs", TEXT],
      ],
      hosts.map(({ name, addresses }) => [name, 0, addresses.join(",")]),
    ),
};

const distinct = (names: readonly string[]): readonly string[] => [...new Set(names)].sort();

// ---------------------------------------------------------------- connections

const socketSchema: Schema = [
  ...texts("type", "user", "database", "state", "addr"),
  ...int4s("port"),
  ...texts("local_addr"),
  ...int4s("local_port"),
  ...texts("connect_time", "request_time"),
  ...int4s("wait", "wait_us", "close_needed"),
  ...texts("ptr", "link"),
  ...int4s("remote_pid"),
  ...texts("tls", "application_name"),
  ...int4s("prepared_statements", "id"),
];

const clientPtr = (pid: number): string => `client-${pid}`;
const serverPtr = (node: number, { pid, address }: ServerProcessView): string =>
  `server-${address ? `${address.hostname}:${address.port}` : node}-${pid}`;

/** The columns wait and wait_us. */
function waitSince(since: number, now: number): readonly number[] {
  const ms = Math.max(0, now - since);
  return [Math.floor(ms / 1000), Math.floor(ms % 1000) * 1000];
}

const clients = (view: AdminView, now: number): readonly Row[] =>
  clientsOf(view).map((client) => {
    const { user, database, host, pid } = client;
    const [server] = client.servers;
    const address = host === "[local]" ? "unix" : host;
    const state = client.status === WAITING_FOR_SERVER ? "waiting" : "active";
    return [
      ...["C", user, database, state, address, Number(client.port), "", view.config.port],
      ...[formatTime(client.connectedAt), formatTime(client.lastActivityAt)],
      ...[...waitSince(state === "waiting" ? client.lastActivityAt : now, now), 0, clientPtr(pid)],
      ...[server === undefined ? "" : serverPtr(server.node, server), 0, client.tls],
      ...[client.applicationName, 0, pid],
    ];
  });

const waiters = (view: AdminView, now: number): readonly Row[] =>
  view
    .waiting()
    .filter(({ isLoggedIn }) => isLoggedIn !== true)
    .map(({ user, database, since }) => {
      const time = formatTime(since);
      return [
        ...["C", user, database, "waiting", "", 0, "", view.config.port, time, time],
        ...[...waitSince(since, now), 0, "", "", 0, "", "", 0, 0],
      ];
    });

type Server = ServerProcessView & {
  readonly user: string;
  readonly database: string;
  readonly node: number;
  readonly openedAt: number;
  readonly isIdle: boolean;
  /** The client currently using this connection. */
  readonly client?: number;
  readonly applicationName?: string;
};

/** All server connections, active or idle. */
const servers = (view: AdminView): readonly Row[] =>
  [...sessionServers(view), ...pooledServers(view)].map((server) => {
    const { user, database, node, pid, client, applicationName = "" } = server;
    const { hostname = "", port = 0 } = server.address ?? view.cluster.nodes[node] ?? {};
    const opened = formatTime(server.openedAt);
    return [
      ...["S", user, database, server.isIdle ? "idle" : "active", hostname, port, "", 0],
      ...[opened, opened, 0, 0, 0, serverPtr(node, server)],
      ...[client === undefined ? "" : clientPtr(client), pid, "", applicationName, 0, 0],
    ];
  });

const sessionServers = (view: AdminView): readonly Server[] =>
  view.processes().flatMap(({ pid: client, pools: all }) =>
    all.flatMap((pool) =>
      (pool?.backends ?? []).flatMap((backend, node): readonly Server[] => {
        if (pool === undefined || backend === undefined) return [];
        const { user, database, openedAt, applicationName, connected } = pool;
        const { pid, address } = backend;
        const matching = { user, database, node, pid, address, openedAt, applicationName };
        return [connected ? { ...matching, isIdle: false, client } : { ...matching, isIdle: true }];
      }),
    ),
  );

function pooledServers(view: AdminView): readonly Server[] {
  const holders = new Map<string, Pick<Server, "client" | "applicationName">>();
  for (const { pid: client, applicationName, servers: held } of view.pooledClients())
    for (const server of held)
      holders.set(serverPtr(server.node, server), { client, applicationName });
  return view.serverPools().flatMap(({ user, database, node, connections }) =>
    connections.map((connection) => {
      const holder = holders.get(serverPtr(node, connection));
      return { user, database, node, ...connection, ...holder };
    }),
  );
}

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
  all.reduce((sum, { inUse, idle }) => sum + inUse + idle, 0);

/** Every database/user pair with connections or clients. PgBouncer calls such a pair a pool. */
function poolKeys(view: AdminView): readonly PoolKey[] {
  const found = new Map<string, PoolKey>();
  const all = withServerUsers(view, [
    ...connectionsOf(view),
    ...clientsOf(view),
    ...view.waiting(),
  ]);
  for (const { database, user } of all) found.set(`${database}\0${user}`, { database, user });
  return [...found.keys()].sort().map((key) => found.get(key) as PoolKey);
}

function pools(view: AdminView, { now }: ConsoleInfo): Table {
  const keyOf = ({ database, user }: PoolKey) => `${database}\0${user}`;
  const connections = Map.groupBy(withServerUsers(view, connectionsOf(view)), keyOf);
  const all = Map.groupBy(withServerUsers(view, clientsOf(view)), keyOf);
  const waiting = Map.groupBy(withServerUsers(view, waitersOf(view, now)), keyOf);
  const rows = poolKeys(view).map(({ database, user }): Row => {
    const key = keyOf({ database, user });
    const matching = connections.get(key) ?? [];
    const sum = (counts: readonly number[]) => counts.reduce((total, count) => total + count, 0);
    const waits = waiting.get(key) ?? [];
    const longest = Math.max(0, ...waits.map(({ longestMs }) => longestMs));
    const served = (all.get(key) ?? []).filter((each) => each.status !== WAITING_FOR_SERVER);
    return [
      ...[database, user, served.length, sum(waits.map(({ count }) => count)), 0, 0],
      ...[
        sum(matching.map(({ inUse }) => inUse)),
        0,
        0,
        sum(matching.map(({ idle }) => idle)),
        0,
        0,
        0,
      ],
      ...[Math.floor(longest / 1000), Math.round(longest % 1000) * 1000],
      resolvePool(view.config, { database, user })?.mode,
    ];
  });
  const schema: Schema = [
    ...texts("database", "user"),
    ...int4s("cl_active", "cl_waiting", "cl_active_cancel_req", "cl_waiting_cancel_req"),
    ...int4s("sv_active", "sv_active_cancel", "sv_being_canceled", "sv_idle", "sv_used"),
    ...int4s("sv_tested", "sv_login", "maxwait", "maxwait_us"),
    ...texts("pool_mode"),
  ];
  return table(schema, rows);
}

/** Databases in pools_file, used since startup, or paused or disabled by an operator. */
const databaseNames = (view: AdminView): readonly string[] =>
  distinct([
    ...view.times().databases.keys(),
    ...poolKeys(view).map(({ database }) => database),
    ...view.gate.named,
    ...[...(view.config.pools?.databases.keys() ?? [])].filter((name) => name !== "*"),
  ]);

const userNames = (view: AdminView): readonly string[] =>
  distinct([
    ...[...poolKeys(view), ...clientsOf(view)].map(({ user }) => user),
    ...(view.config.pools?.users.keys() ?? []),
  ]);

function databases(view: AdminView): Table {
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
    const row = [
      ...[name, server?.hosts.join(",") ?? hostname, server?.port ?? port, pool.dbname],
      ...[entry?.user, size === INT_MAX ? 0 : size, pool.minSize, pool.reserveSize],
      entry?.pool_mode ?? config.poolModes.database.get(name),
      ...[pool.maxDbConnections, connectionCount(connections.get(name))],
      ...[Number(gate.isPaused(name)), Number(gate.isDisabled(name)), pool.reserveSize],
      ...[Math.round(pool.serverLifetime), entry?.load_balance_hosts],
      ...[pool.maxDbClientConnections, connected.get(name)?.length ?? 0],
    ];
    return [row];
  });
  const schema: Schema = [
    ...texts("name", "host"),
    ...int4s("port"),
    ...texts("database", "force_user"),
    ...int4s("pool_size", "min_pool_size", "reserve_pool"),
    ...texts("pool_mode"),
    ...int4s("max_connections", "current_connections", "paused", "disabled"),
    // Columns that PgBouncer added after 1.18.
    ...int4s("reserve_pool_size", "server_lifetime"),
    ...texts("load_balance_hosts"),
    ...int4s("max_client_connections", "current_client_connections"),
  ];
  return table(schema, rows);
}

function users(view: AdminView): Table {
  const { config } = view;
  const connections = Map.groupBy(withServerUsers(view, connectionsOf(view)), ({ user }) => user);
  const connected = Map.groupBy(clientsOf(view), ({ user }) => user);
  const rows = userNames(view).map((name): Row => {
    const entry = config.pools?.users.get(name) ?? {};
    return [
      ...[name, entry.pool_mode ?? config.poolModes.user.get(name)],
      ...[entry.pool_size, entry.reserve_pool_size],
      entry.max_user_connections || config.max_user_connections,
      connectionCount(connections.get(name)),
      entry.max_user_client_connections || config.max_user_client_connections,
      connected.get(name)?.length ?? 0,
    ];
  });
  const schema: Schema = [
    ...texts("name", "pool_mode", "pool_size", "reserve_pool_size"),
    ...int4s("max_user_connections", "current_connections"),
    ...int4s("max_user_client_connections", "current_client_connections"),
  ];
  return table(schema, rows);
}

function lists(view: AdminView): Table {
  const processes = view.processes();
  const used = processes.filter(({ status }) => status !== "Wait for connection").length;
  const slots = processes.length * view.config.max_pool * view.cluster.nodes.length;
  const sessionServerCount = sessionServers(view).length;
  return table(
    [
      ["list", TEXT],
      ["items", INT4],
    ],
    [
      ["databases", databaseNames(view).length],
      ["users", userNames(view).length],
      ["pools", poolKeys(view).length],
      ["free_clients", processes.length - used],
      ["used_clients", used + view.pooledClients().length],
      ["login_clients", processes.filter(({ status }) => status === "Connecting").length],
      ["free_servers", slots - sessionServerCount],
      ["used_servers", sessionServerCount + pooledServers(view).length],
      ["dns_names", distinct(view.cluster.nodes.map(({ hostname }) => hostname)).length],
      ["dns_zones", 0],
      ["dns_queries", 0],
      ["dns_pending", 0],
    ],
  );
}

// ---------------------------------------------------------------- statistics

const microseconds = (ms: number): number => Math.round(ms * 1000);

/** In PgBouncer's order: counts, bytes, and times in microseconds. */
const totalsOf = (traffic: DatabaseTraffic): readonly number[] => [
  ...[traffic.transactions, traffic.queries, traffic.received, traffic.sent],
  ...[traffic.transactionMs, traffic.queryMs, traffic.waitMs].map(microseconds),
];

/** Counts, bytes and wait time per second; mean time per transaction and per query. */
function averagesOf(traffic: DatabaseTraffic | undefined): readonly number[] {
  if (traffic === undefined) return [0, 0, 0, 0, 0, 0, 0];
  const { transactions, queries, received, sent } = traffic;
  const each = (ms: number, count: number) => (count === 0 ? 0 : microseconds(ms / count));
  return [
    ...[transactions, queries, received, sent].map(Math.round),
    each(traffic.transactionMs, transactions),
    each(traffic.queryMs, queries),
    microseconds(traffic.waitMs),
  ];
}

const byDatabase = (view: AdminView): readonly (readonly [string, DatabaseTraffic])[] =>
  [...view.times().databases].sort(([a], [b]) => (a < b ? -1 : 1));

function stats(view: AdminView): Table {
  const { perSecond } = view.times();
  const schema: Schema = [
    ...texts("database"),
    ...numerics("total_xact_count", "total_query_count", "total_received", "total_sent"),
    ...numerics("total_xact_time", "total_query_time", "total_wait_time"),
    ...numerics("avg_xact_count", "avg_query_count", "avg_recv", "avg_sent"),
    ...numerics("avg_xact_time", "avg_query_time", "avg_wait_time"),
    // The names of PgBouncer 1.7 and before, which some exporters still read.
    ...numerics("total_requests", "avg_req", "avg_query"),
  ];
  const rows = byDatabase(view).map(([name, traffic]): Row => {
    const averages = averagesOf(perSecond.get(name));
    const [, queries = 0, , , , queryTime = 0] = averages;
    return [name, ...totalsOf(traffic), ...averages, traffic.queries, queries, queryTime];
  });
  return table(schema, rows);
}

const statsSchema: Schema = [
  ...texts("database"),
  ...numerics("xact_count", "query_count", "bytes_received", "bytes_sent"),
  ...numerics("xact_time", "query_time", "wait_time"),
];

function statsTotals(view: AdminView): Table {
  return table(
    statsSchema,
    byDatabase(view).map(([name, traffic]) => [name, ...totalsOf(traffic)]),
  );
}

function statsAverages(view: AdminView): Table {
  const { perSecond } = view.times();
  return table(
    statsSchema,
    byDatabase(view).map(([name]) => [name, ...averagesOf(perSecond.get(name))]),
  );
}

const totalNames = [
  ...["xact_count", "query_count", "client_bytes", "server_bytes"],
  ...["xact_time", "query_time", "wait_time"],
];

function totals(view: AdminView): Table {
  const { databases: all, perSecond } = view.times();
  const sums = totalsOf(sumOf([...all.values()]));
  const averages = averagesOf(sumOf([...perSecond.values()]));
  const rows = (prefix: string, values: readonly number[]) =>
    totalNames.map((name, at): Row => [`${prefix}_${name}`, values[at] ?? 0]);
  const schema: Schema = [
    ["name", TEXT],
    ["value", NUMERIC],
  ];
  return table(schema, [...rows("total", sums), ...rows("avg", averages)]);
}

function sumOf(all: readonly DatabaseTraffic[]): DatabaseTraffic {
  const sum = (of: (traffic: DatabaseTraffic) => number) =>
    all.reduce((total, traffic) => total + of(traffic), 0);
  return {
    queries: sum((each) => each.queries),
    transactions: sum((each) => each.transactions),
    received: sum((each) => each.received),
    sent: sum((each) => each.sent),
    queryMs: sum((each) => each.queryMs),
    transactionMs: sum((each) => each.transactionMs),
    waitMs: sum((each) => each.waitMs),
  };
}

// ---------------------------------------------------------------- settings

/** In PgBouncer mode, its settings come first and hide pgpool's parameters of the same name. */
function settings(view: AdminView): readonly Row[] {
  const converted = view.config.pgbouncer?.settings;
  if (converted === undefined) return parameters(view);
  return [
    ...[...converted].map(([name, { value, initial, isChangeable }]) => [
      name,
      value,
      initial,
      isChangeable ? "yes" : "no",
    ]),
    ...parameters(view).filter(([name]) => !converted.has(String(name))),
  ];
}

const parameters = (view: AdminView): readonly Row[] =>
  pgpoolShowAll(view.config).rows.map(([name = "", value]): Row => {
    const row = findParam(name.replace(/\d+$/, "")) ?? findParam(name);
    const initial = row === undefined ? undefined : defaultText(row).replace(/^'(.*)'$/, "$1");
    return [name, value, initial, row?.context === "restart" ? "no" : "yes"];
  });
