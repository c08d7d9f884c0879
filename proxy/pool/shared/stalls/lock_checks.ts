/** The queries and log messages of a pool's `LockEvictor`. */
import { BackendRefused } from "../../../../core/auth/client.ts";
import type { Log } from "../../../../core/base/ports.ts";
import type { NodeId } from "../../../../core/base/state.ts";
import { catalogQueryOn } from "../../../catalog/backend_read.ts";
import type { DatabaseCatalog } from "../../../catalog/database_catalog.ts";
import { cancelLockWaits } from "./cancel_lock_waits.ts";
import type { LockChecks } from "./lock_evictor.ts";

const CATALOG_TIMEOUT_MS = 10_000;

type LockCheckDeps = Pick<LockChecks, "withConnection"> & {
  readonly node: NodeId;
  readonly poolName: string;
  readonly catalog: DatabaseCatalog;
  readonly log: Log;
  countEviction(): void;
};

export const lockChecksOf = ({ node, catalog, log, ...pool }: LockCheckDeps): LockChecks => ({
  withConnection: pool.withConnection,
  cancelLockWaits,
  async updateModel(backend) {
    const source = catalog.sourceOn(node);
    if (source.wasRefused || source.unreadable !== undefined) return;
    const query = catalogQueryOn(backend, CATALOG_TIMEOUT_MS);
    try {
      if (source.model !== undefined) await source.poll(query);
      await source.load(query);
    } catch (error) {
      // A failed query has left the connection intact. Another user of the database may read the catalogs.
      if (!(error instanceof BackendRefused)) throw error;
      source.refresh();
    }
  },
  onEvicted(pid, queryId) {
    pool.countEviction();
    log.write("LOG", `evicted a statement that waited for a lock on backend ${node}`, {
      detail: `Server process ${pid}, ${pool.poolName}, query ID ${queryId}. The statement will be repeated.`,
    });
  },
  onError: ({ message: detail }) =>
    log.write("LOG", `could not evict lock waits on backend ${node}`, { detail }),
});
