/** Makes room on a full server by closing connections of other pools. */
import { BackendRefused } from "../../../../core/auth/client.ts";
import { terminateAndAwaitExit } from "../../../server/await_exit.ts";
import { isTooManyConnections } from "../../../server/login_refused.ts";
import type { ServerPool } from "../server_pool.ts";
import type { ServerConnection } from "./server_connection.ts";

/** Other programs may take the capacity first, so an attempt closes no more connections than this. */
const EVICTIONS_MAX = 3;
/** Keeps two busy pools from taking each other's connections in turn. */
const MIN_IDLE_MS = 1000;
/** How long a pool keeps its only connection while it needs it. */
const TIME_SLICE_MS = 1000;

/** A pool for one server, and its user and database. */
export type OwnedPool = {
  readonly pool: ServerPool;
  readonly pools: {
    readonly user: string;
    readonly database: string;
    readonly clientCount: number;
  };
};

type EvictionOptions<Pool extends OwnedPool> = {
  readonly own: OwnedPool;
  /** The pools of that server. */
  all(): readonly Pool[];
  /** Acquires the pool's next released connection. Undefined after a short timeout. */
  acquire(from: Pool): Promise<ServerConnection | undefined>;
  /** If false, nothing is closed unless the server has accepted the client's credentials. */
  isAuthenticated(): boolean;
};

export async function openOrEvict<Connection, Pool extends OwnedPool>(
  open: () => Promise<Connection>,
  options: EvictionOptions<Pool>,
): Promise<Connection> {
  // A busy pool would reopen its connection at once, so it is dropped only after the attempt.
  let dropEvicted: (() => void) | undefined;
  for (let evictions = 0; ; evictions++) {
    try {
      return await open().finally(dropEvicted);
    } catch (error) {
      const isFull = error instanceof BackendRefused && isTooManyConnections(error);
      if (!isFull || evictions === EVICTIONS_MAX) throw error;
      dropEvicted = await makeRoom(error, options);
      if (dropEvicted === undefined) throw error;
    }
  }
}

/** Undefined if nothing was closed. Otherwise call the result after the next attempt. */
async function makeRoom<Pool extends OwnedPool>(
  { routine }: BackendRefused,
  { own, all, acquire, isAuthenticated }: EvictionOptions<Pool>,
): Promise<(() => void) | undefined> {
  if (!isAuthenticated() && !FOLLOW_AUTHENTICATION.includes(routine ?? "")) return undefined;
  const others = all().filter((each) => each.pool !== own.pool && sharesLimit(own, each, routine));
  const { hasOpen } = own.pool.connections;
  const idle = idlestPool(others, own.pool.now - (hasOpen ? MIN_IDLE_MS : 0));
  const backend = idle?.closer.removeOneIdle()?.backend;
  if (backend !== undefined) {
    await terminateAndAwaitExit(backend);
    backend.close();
    return () => {};
  }
  // Otherwise a pool that has yielded its last connection would never get one back.
  const busy = hasOpen ? undefined : busiestPool(others);
  const server = busy && (await acquire(busy));
  if (busy === undefined || server === undefined) return undefined;
  await terminateAndAwaitExit(server.backend);
  return () => busy.pool.closer.drop(server);
}

/** The server's source functions that check a limit after authentication. They are the same in any language. */
const FOLLOW_AUTHENTICATION = ["InitPostgres", "InitializeSessionUserId", "CheckMyDatabase"];

function sharesLimit(a: OwnedPool, b: OwnedPool, routine: string | undefined): boolean {
  if (routine === "InitializeSessionUserId") return a.pools.user === b.pools.user;
  return routine !== "CheckMyDatabase" || a.pools.database === b.pools.database;
}

/** The server may not accept the password of connected clients again, so their last connection goes last. */
export const isLastOfClients = ({ pool, pools }: OwnedPool): boolean =>
  pools.clientCount > 0 && pool.connections.size === 1;

/** The pool whose idle connection should be closed first. */
export function idlestPool(all: readonly OwnedPool[], idleBefore: number): ServerPool | undefined {
  const idleSince = ({ pool }: OwnedPool) => pool.closer.idleSince ?? Number.POSITIVE_INFINITY;
  const candidates = all.filter((each) => idleSince(each) <= idleBefore);
  return candidates.sort(
    (a, b) =>
      Number(isLastOfClients(a)) - Number(isLastOfClients(b)) || idleSince(a) - idleSince(b),
  )[0]?.pool;
}

/** The pool that has started a transaction last, and so is likely to release a connection soon. */
function busiestPool<Pool extends OwnedPool>(all: readonly Pool[]): Pool | undefined {
  const lastAcquireId = ({ pool }: Pool) =>
    Math.max(...pool.connections.holders.keys().map(({ acquireId }) => acquireId));
  const mayYield = ({ pool: { connections, now } }: Pool) =>
    connections.openCount > 1 ||
    connections.holders.keys().some(({ openedAt }) => now - openedAt >= TIME_SLICE_MS);
  return all.filter(mayYield).sort((a, b) => lastAcquireId(b) - lastAcquireId(a))[0];
}
