/**
 * A WAL receiver that is ahead of its upstream, such as a restored primary, waits for it to catch up and
 * does not exit until its connection fails. That blocks the standby's promotion, fencing and repointing.
 */

import { setTimeout as delay } from "node:timers/promises";
import type { NodeId } from "../../../core/base/state.ts";
import { queryRows } from "../../server/backend_query.ts";
import type { ServerAccess } from "./promotion_queries.ts";

const REPEAT_INTERVAL_MS = 500;

const terminateSql = `SELECT pg_catalog.pg_terminate_backend(pid) FROM pg_catalog.pg_stat_replication
  WHERE state = 'startup'`;

/** Terminates the WAL senders that have not begun to stream. After an error the failover only takes longer. */
export async function terminateIdleSenders(servers: ServerAccess, node: NodeId): Promise<void> {
  await servers.withNode(node, (backend) => queryRows(backend, terminateSql)).catch(() => {});
}

/** Repeats until after `done` has settled, because a standby reconnects until it is promoted or repointed. */
export async function terminateIdleSendersUntil(
  servers: ServerAccess,
  node: NodeId,
  done: Promise<unknown>,
): Promise<void> {
  const settled = Promise.allSettled([done]).then(() => true);
  for (let isDone = false; !isDone && !servers.signal.aborted;) {
    isDone = await Promise.race([settled, delay(REPEAT_INTERVAL_MS, false)]);
    await terminateIdleSenders(servers, node);
  }
}
