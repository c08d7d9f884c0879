/** Runs background queries on the pooled connections of a database. */
import { setTimeout as sleep } from "node:timers/promises";
import { BackendRefused } from "../../../core/auth/client.ts";
import { BackendUnavailable } from "../../../core/base/errors.ts";
import type { NodeId } from "../../../core/base/state.ts";
import { inOwnTransaction } from "../../catalog/catalog_read.ts";
import type { Backend } from "../../server/backend.ts";
import { queryRows } from "../../server/backend_query.ts";
import { isPermissionDenied } from "../../server/internal_query.ts";
import type { SessionSettings } from "../../server/session_settings.ts";
import type { UserPools } from "./user_pools.ts";

const STATEMENT_TIMEOUT_MS = 60_000;
const POLL_INTERVAL_MS = 5;
const POLLS_MAX = 200;
/** Open a connection after this many polls that saw a new acquire. */
const BUSY_POLLS_MAX = 2;
/** A longer wait would keep a drained pool from closing. The next statement restarts the scan. */
const ACQUIRE_TIMEOUT_MS = 5000;

/** `users` returns the database's pools. If one user may not read the catalogs, the next is tried. */
export async function queryCatalog(
  users: () => readonly UserPools[],
  node: NodeId,
  sql: string,
): Promise<string> {
  const denied = new Map<UserPools, BackendRefused>();
  for (;;) {
    const pools = await choosePools(() => users().filter((each) => !denied.has(each)), node);
    if (pools === undefined)
      throw denied.values().next().value ?? new BackendUnavailable("no connection for the scan");
    const result = await runOn(pools, node, sql);
    if (!(result instanceof BackendRefused)) return result;
    if (!isPermissionDenied(result)) throw result;
    denied.set(pools, result);
  }
}

/** Runs a query on the most recently used idle connection. Undefined if there is none. */
export async function queryIdle(
  users: readonly UserPools[],
  node: NodeId,
  sql: string,
): Promise<string | BackendRefused | undefined> {
  const lastUsedAt = (each: UserPools) => each.pool(node).connections.idle.at(-1)?.idleSince ?? 0;
  const idle = users.filter((each) => each.pool(node).closer.idleSince !== undefined);
  const [pools] = idle.sort((a, b) => lastUsedAt(b) - lastUsedAt(a));
  return pools && (await runOn(pools, node, sql));
}

/** Runs `work` on a connection of these pools, with a client's settings. */
export async function withBackgroundConnection(
  pools: UserPools,
  node: NodeId,
  settings: SessionSettings,
  work: (backend: Backend) => Promise<void>,
): Promise<void> {
  if ((await choosePools(() => [pools], node)) === undefined)
    throw new BackendUnavailable("no connection for a background query");
  await pools.runQuery(node, AbortSignal.timeout(ACQUIRE_TIMEOUT_MS), work, {
    settings,
    isBackground: true,
  });
}

/**
 * Avoids opening a connection for the scan: it would enlarge the pool, and could block a DROP DATABASE
 * for which the pool was drained. A busy pool with room is the exception: it may never have an idle
 * connection, and after DDL its clients are probed until the scan ends.
 */
async function choosePools(
  users: () => readonly UserPools[],
  node: NodeId,
): Promise<UserPools | undefined> {
  let busyPolls = 0;
  let acquireId: number | undefined;
  for (let polls = 0; ; polls++) {
    const open = users().filter(({ pools, engine, name }) => {
      const isStopping = engine.process.isClosing || engine.gate.isPaused(name);
      return pools[node]?.connections.hasOpen === true && !isStopping;
    });
    const ready =
      open.find((each) => each.pool(node).connections.idleCount > 0) ??
      // In session mode a release may take hours.
      open.find((each) => each.pool(node).capacity.isExhausted && each.settings.mode !== "session");
    if (ready !== undefined || open.length === 0) return ready;
    const previousId = acquireId;
    acquireId = lastAcquireId(open, node);
    if (previousId !== undefined && acquireId > previousId) busyPolls++;
    const withRoom = open.find((each) => !each.pool(node).capacity.isExhausted);
    if (polls === POLLS_MAX || (busyPolls >= BUSY_POLLS_MAX && withRoom !== undefined))
      return withRoom;
    await sleep(POLL_INTERVAL_MS, undefined, { ref: false });
  }
}

function lastAcquireId(users: readonly UserPools[], node: NodeId): number {
  const servers = users.flatMap((each) => [...each.pool(node).connections]);
  return servers.reduce((last, { acquireId }) => Math.max(last, acquireId), 0);
}

/** Returns a server error instead of throwing it, since that would close the connection. */
const runOn = (pools: UserPools, node: NodeId, sql: string) =>
  pools.runQuery(
    node,
    AbortSignal.timeout(ACQUIRE_TIMEOUT_MS),
    async (backend) => {
      try {
        const query = inOwnTransaction(sql, STATEMENT_TIMEOUT_MS);
        return (await queryRows(backend, query, 2 * STATEMENT_TIMEOUT_MS))[0]?.[0] ?? "";
      } catch (error) {
        if (error instanceof BackendRefused) return error;
        throw error;
      }
    },
    { isBackground: true, isPoll: true },
  );
