/** Lets a login find out whether a migration has outdated the pooled connections. */
import type { NodeId } from "../../core/base/state.ts";
import { catalogQueryOn } from "../catalog/backend_read.ts";
import type { MigrationMonitor } from "../catalog/migration_monitor.ts";
import type { Backend } from "../server/backend.ts";

const STATEMENT_TIMEOUT_MS = 5000;

/** Checks on `node`, and on standbys that have a migration to replay. Returns false if a connection was lost. */
export async function checkMigrations(
  migrations: MigrationMonitor | undefined,
  backends: readonly (Backend | undefined)[],
  node: NodeId,
): Promise<boolean> {
  if (migrations === undefined) return true;
  const standbys = backends.filter((each) => each?.node !== node);
  for (const backend of [backends[node], ...standbys]) {
    // `isBehind` also registers the standby, and depends on the first check.
    if (backend === undefined || (!migrations.isBehind(backend.node) && backend.node !== node))
      continue;
    try {
      await migrations.checkForLogin(backend.node, catalogQueryOn(backend, STATEMENT_TIMEOUT_MS));
    } catch {
      backend.close();
      return false;
    }
  }
  return true;
}
