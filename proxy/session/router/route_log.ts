/** Pgpool-II's DEBUG1 log messages about load balancing. */

import type { Log } from "../../../core/base/ports.ts";
import type { NodeId } from "../../../core/base/state.ts";
import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import type { RecentlyWritten } from "../../routing/recently_written.ts";
import type { NodesRoute } from "../../routing/routes.ts";

export function logChoice(log: Log | undefined, node: NodeId | undefined): void {
  if (!log?.enabled("DEBUG1")) return;
  log.write("DEBUG1", "selecting load balance node", { detail: `selected backend id is ${node}` });
}

/** `sql` must already be redacted. */
export function logNotBalanced(
  log: Log,
  { why, notBalanced }: NodesRoute,
  { readTables }: StatementAnalysis,
  writes: RecentlyWritten,
  sql: string,
): void {
  let because = notBalanced;
  if (why === "written_lately") {
    const written = readTables.find(({ name }) => writes.isStale(name));
    because = `table "${written?.name ?? ""}" was recently written`;
  }
  const detail = `destination = PRIMARY for query= "${sql}"`;
  log.write("DEBUG1", `could not load balance because ${because}`, { detail });
}
