/** Probes all configured servers once, for commands that must know whether they form one cluster. */

import type { NodeId } from "../../../core/base/state.ts";
import { isUsed } from "../../../core/config/schema.ts";
import type { ProbeDeps } from "../../server/connection.ts";
import { reasonOf } from "../../server/connection.ts";
import { foreignReason } from "../health/foreign_servers.ts";
import type { NodeProbe } from "../health/probes.ts";
import { probeNodes } from "../health/probes.ts";

export type Survey = {
  /** The servers that accept writes. */
  readonly primaries: readonly NodeProbe[];
  /** Why a server does not replicate the primary. Empty unless exactly one server accepts writes. */
  readonly foreign: ReadonlyMap<NodeId, string>;
  /** Why a server could not be probed. */
  readonly failures: ReadonlyMap<NodeId, string>;
};

export async function surveyServers(deps: ProbeDeps, signal: AbortSignal): Promise<Survey> {
  const nodes = deps
    .config()
    .backends.filter(isUsed)
    .map(({ id }) => id);
  const failures = new Map<NodeId, string>();
  const reports = await probeNodes(deps, nodes, signal, (node, error) =>
    failures.set(node, reasonOf(error)),
  );
  const primaries = reports.filter(({ inRecovery }) => !inRecovery);
  const foreign = new Map<NodeId, string>();
  const [primary] = primaries;
  for (const report of reports) {
    const why = primary && primaries.length === 1 ? foreignReason(report, primary) : undefined;
    if (why !== undefined) foreign.set(report.node, why);
  }
  return { primaries, foreign, failures };
}
