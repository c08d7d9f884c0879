/** Makes room on a full server by closing idle connections of other pools. */
import { BackendRefused } from "../../../../core/auth/client.ts";
import { terminateAndAwaitExit } from "../../../server/await_exit.ts";
import { isTooManyConnections } from "../../../server/login_refused.ts";
import type { ServerPool } from "../server_pool.ts";

/** Other programs may take the capacity first, so a login closes no more connections than this. */
const EVICTIONS_MAX = 3;
/** Keeps two busy pools from taking each other's connections in turn. */
const MIN_IDLE_MS = 1000;

/** A pool for one server, and its user and database. */
export type OwnedPool = {
  readonly pool: ServerPool;
  readonly pools: {
    readonly user: string;
    readonly database: string;
    readonly clientCount: number;
  };
};

/** `all` returns the pools of that server. */
export async function openOrEvict<Connection>(
  open: () => Promise<Connection>,
  own: OwnedPool,
  all: () => readonly OwnedPool[],
): Promise<Connection> {
  for (let evictions = 0; ; evictions++) {
    try {
      return await open();
    } catch (error) {
      const isFull = error instanceof BackendRefused && isTooManyConnections(error);
      if (!isFull || evictions === EVICTIONS_MAX) throw error;
      const backend = poolToShrink(own, all(), error.routine)?.closer.removeOneIdle()?.backend;
      if (backend === undefined) throw error;
      await terminateAndAwaitExit(backend);
      backend.close();
    }
  }
}

/** The pool with the longest-idle connection that counts toward the same limit. */
function poolToShrink(
  own: OwnedPool,
  all: readonly OwnedPool[],
  routine: string | undefined,
): ServerPool | undefined {
  const idleBefore = own.pool.now - (own.pool.connections.hasOpen ? MIN_IDLE_MS : 0);
  const idleSince = ({ pool }: OwnedPool) => pool.closer.idleSince ?? Number.POSITIVE_INFINITY;
  const candidates = all.filter(
    (each) =>
      each.pool !== own.pool &&
      idleSince(each) <= idleBefore &&
      // Connected clients keep a connection, since it could not be opened again.
      (each.pools.clientCount === 0 || each.pool.connections.size > 1) &&
      sharesLimit(own, each, routine),
  );
  return candidates.sort((a, b) => idleSince(a) - idleSince(b))[0]?.pool;
}

/** The server's source function tells the limits apart in any language. */
function sharesLimit(a: OwnedPool, b: OwnedPool, routine: string | undefined): boolean {
  if (routine === "InitializeSessionUserId") return a.pools.user === b.pools.user;
  return routine !== "CheckMyDatabase" || a.pools.database === b.pools.database;
}
