/** The rows of SHOW CLIENTS and SHOW SERVERS. */

import { formatTime, formatTimeWithZone } from "../../base/time.ts";
import { type Client, clientsOf, WAITING_FOR_SERVER } from "../view/clients.ts";
import type {
  AdminView,
  LocalAddress,
  LoginView,
  ServerConnectionView,
  ServerProcessView,
} from "../view/view.ts";
import { hasPgbouncerColumns, type Row } from "./columns.ts";

/** The console's own pool. Monitoring tools recognize it by this name. */
export const CONSOLE_POOL = { database: "pgbouncer", user: "pgbouncer" } as const;

const clientPtr = (pid: number): string => `client-${pid}`;
const serverPtr = (node: number, { pid, address }: ServerProcessView): string =>
  `server-${address ? `${address.hostname}:${address.port}` : node}-${pid}`;

/** For values that are unknown or do not apply. PgBouncer has no NULL in these reports. */
const DEFAULTS: Row = {
  ...{ replication: "none", addr: "", port: 0, local_addr: "", local_port: 0, wait: 0, wait_us: 0 },
  ...{ close_needed: 0, ptr: "", link: "", remote_pid: 0, tls: "", application_name: "" },
  ...{ prepared_statements: 0, id: 0 },
};

function waitingSince(since: number, now: number): Row {
  const ms = Math.max(0, now - since);
  return { state: "waiting", wait: Math.floor(ms / 1000), wait_us: Math.floor(ms % 1000) * 1000 };
}

const timeOf = ({ config }: AdminView, ms: number): string =>
  hasPgbouncerColumns(config) ? formatTimeWithZone(ms) : formatTime(ms);

function localColumns(local: LocalAddress | undefined): Row {
  if (local === undefined) return {};
  return local.kind === "tcp"
    ? { local_addr: local.host, local_port: local.port }
    : { local_addr: "unix" };
}

const loginColumns = (view: AdminView, login: LoginView): Row => ({
  replication: login.replication ?? "none",
  addr: login.host === "[local]" ? "unix" : login.host,
  port: Number(login.port),
  ...localColumns(login.local),
  connect_time: timeOf(view, login.connectedAt),
  tls: login.tls,
  application_name: login.applicationName,
});

export function clients(view: AdminView, { now }: { readonly now: number }): readonly Row[] {
  const common = { ...DEFAULTS, type: "C", local_port: view.config.port };
  const sessionColumns = (client: LoginView & Pick<Client, "pid" | "user" | "lastActivityAt">) => ({
    ...common,
    ...loginColumns(view, client),
    user: client.user,
    state: hasPgbouncerColumns(view.config) ? "idle" : "active",
    request_time: timeOf(view, client.lastActivityAt),
    ptr: clientPtr(client.pid),
    id: client.pid,
  });
  const sessions = clientsOf(view).map((client): Row => {
    const [server] = client.servers;
    return {
      ...sessionColumns(client),
      database: client.database,
      prepared_statements: client.preparedStatements ?? 0,
      ...(server && { state: "active", link: serverPtr(server.node, server) }),
      ...(client.status === WAITING_FOR_SERVER && waitingSince(client.lastActivityAt, now)),
    };
  });
  const logins = view
    .waiting()
    .filter(({ isLoggedIn }) => isLoggedIn !== true)
    .map(({ user, database, since, login }) => ({
      ...common,
      ...{ user, database, connect_time: timeOf(view, since), request_time: timeOf(view, since) },
      ...(login && loginColumns(view, login)),
      ...waitingSince(since, now),
    }));
  const consoles = view
    .consoleClients()
    .map((client) => ({ ...sessionColumns(client), database: CONSOLE_POOL.database }));
  return [...sessions, ...logins, ...consoles];
}

type Server = ServerConnectionView & {
  readonly user: string;
  readonly database: string;
  readonly node: number;
};

export function servers(view: AdminView): readonly Row[] {
  const holders = new Map<string, Client>();
  for (const client of clientsOf(view))
    for (const server of client.servers) holders.set(serverPtr(server.node, server), client);
  return [...slotServers(view), ...sharedServers(view)].map((server) => {
    const { hostname = "", port = 0 } = server.address ?? view.cluster.nodes[server.node] ?? {};
    const ptr = serverPtr(server.node, server);
    const client = holders.get(ptr);
    return {
      ...DEFAULTS,
      type: "S",
      user: server.user,
      database: server.database,
      replication: client?.replication ?? "none",
      state: server.isIdle ? "idle" : "active",
      addr: hostname,
      port,
      ...localColumns(server.local),
      connect_time: timeOf(view, server.openedAt),
      request_time: timeOf(view, client?.lastActivityAt ?? server.releasedAt ?? server.openedAt),
      close_needed: Number(server.isOutdated === true),
      ptr,
      ...(client && { link: clientPtr(client.pid), application_name: client.applicationName }),
      remote_pid: server.pid,
      tls: server.tls ?? "",
      prepared_statements: server.preparedStatements ?? 0,
    };
  });
}

export const slotServers = (view: AdminView): readonly Server[] =>
  view
    .processes()
    .flatMap(({ pools }) => pools)
    .filter((pool) => pool !== undefined)
    .flatMap(({ user, database, openedAt, connected, clientDisconnectedAt, backends }) => {
      const state = { openedAt, isIdle: !connected, releasedAt: clientDisconnectedAt };
      return backends.flatMap((backend, node) =>
        backend ? [{ user, database, node, ...state, ...backend }] : [],
      );
    });

export const sharedServers = (view: AdminView): readonly Server[] =>
  view
    .serverPools()
    .flatMap(({ user, database, node, connections }) =>
      connections.map((connection) => ({ user, database, node, ...connection })),
    );
