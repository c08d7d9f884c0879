/** A uniform view of clients and their server connections across pool modes. */

import type { AdminView, LoginView, ProcessView, ServerProcessView } from "./view.ts";

export type Client = LoginView & {
  /** The client ID. Unlike the pid of a client slot, it does not pass to the next client. */
  readonly pid: number;
  /** The pool_pid of its client slot, if it has one. */
  readonly slotPid?: number;
  readonly database: string;
  readonly user: string;
  readonly lastActivityAt: number;
  readonly status: string;
  /** The last statement that was sent to each server. */
  readonly statements: readonly { readonly node: number; readonly text: string }[];
  /** The server processes it is currently connected to. */
  readonly servers: readonly (ServerProcessView & { readonly node: number })[];
  /** For the rest, see `PooledClientView`. */
  readonly server?: string | undefined;
  readonly preparedStatements?: number | undefined;
  readonly heldSince?: number | undefined;
  readonly pinReason?: string | undefined;
  readonly shareReason?: string | undefined;
};

export const WAITING_FOR_SERVER = "Wait for server connection";

export const clientsOf = (view: AdminView): readonly Client[] => [
  ...view.processes().flatMap(clientsInSlot),
  ...view.pooledClients(),
];

function clientsInSlot({ pid: slotPid, status, pools }: ProcessView): readonly Client[] {
  const pool = pools.find((each) => each?.connected === true);
  if (pool === undefined) return [];
  const { backends } = pool;
  return [
    {
      pid: pool.clientId ?? 0,
      slotPid,
      database: pool.database,
      user: pool.user,
      applicationName: pool.applicationName,
      host: pool.clientHost,
      port: pool.clientPort,
      local: pool.clientLocal,
      tls: pool.tls,
      replication: pool.replication,
      preparedStatements: pool.preparedStatements,
      connectedAt: pool.clientConnectedAt ?? 0,
      lastActivityAt: pool.clientActivityAt,
      status,
      server: pool.server,
      heldSince: pool.clientConnectedAt,
      statements: backends.flatMap((backend, at) =>
        backend === undefined || backend.statement === ""
          ? []
          : [{ node: at, text: backend.statement }],
      ),
      servers: backends.flatMap((backend, node) =>
        backend ? [{ node, pid: backend.pid, address: backend.address }] : [],
      ),
    },
  ];
}

/** Connection counts per database, user and node. */
type Connections = {
  /** See `PoolView`. */
  readonly server?: string | undefined;
  readonly database: string;
  readonly user: string;
  readonly node: number;
  readonly inUse: number;
  readonly idle: number;
};

export function connectionsOf(view: AdminView): readonly Connections[] {
  const found: { -readonly [K in keyof Connections]: Connections[K] }[] = [];
  const owners = new Map<string, Map<string, typeof found>>();
  /** Indexed by node. Consecutive connections usually have the same database and user. */
  let latest: typeof found = [];
  let database: string | undefined;
  let user: string | undefined;
  let server: string | undefined;
  const add = (owner: Pick<Connections, "server" | "database" | "user">, node: number) => {
    if (owner.database !== database || owner.user !== user || owner.server !== server) {
      ({ database, user, server } = owner);
      const key = server === undefined ? database : `${database}\0${server}`;
      const users = owners.get(key) ?? new Map<string, typeof found>();
      owners.set(key, users);
      latest = users.get(user) ?? [];
      users.set(user, latest);
    }
    let entry = latest[node];
    if (entry === undefined) {
      entry = { server, database: owner.database, user: owner.user, node, inUse: 0, idle: 0 };
      latest[node] = entry;
      found.push(entry);
    }
    return entry;
  };
  for (const { pools } of view.processes()) {
    for (const pool of pools) {
      if (pool === undefined) continue;
      const { connected, backends } = pool;
      for (let node = 0; node < backends.length; node++) {
        if (backends[node] === undefined) continue;
        const entry = add(pool, node);
        if (connected) entry.inUse++;
        else entry.idle++;
      }
    }
  }
  for (const pool of view.serverPools()) {
    const entry = add(pool, pool.node);
    entry.inUse += pool.inUse;
    entry.idle += pool.idle;
  }
  return found;
}

type Waiter = {
  readonly database: string;
  readonly user: string;
  readonly count: number;
  /** The longest current wait. */
  readonly longestMs: number;
};

/** Clients waiting for a slot, a pooled server connection, a primary, a login or RESUME. */
export const waitersOf = (view: AdminView, now: number): readonly Waiter[] => [
  ...view.waiting().map(({ database, user, since }) => {
    return { database, user, count: 1, longestMs: Math.max(0, now - since) };
  }),
  ...view
    .serverPools()
    .flatMap(({ database, user, waiting, waitingInternal = 0, longestWaitSeconds }) => {
      const count = waiting - waitingInternal;
      return count > 0 ? [{ database, user, count, longestMs: longestWaitSeconds * 1000 }] : [];
    }),
];
