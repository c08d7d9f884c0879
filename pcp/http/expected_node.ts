/** The precondition of a node action: the node is still what the caller saw. */

import { PgpoolError } from "../../core/base/errors.ts";
import type { ClusterState } from "../../core/base/state.ts";
import { knownRoleOf } from "../../core/reports/view/summary.ts";
import type { ExpectedNode } from "./schema.ts";

/** @throws PgpoolError if the node differs from `expected`, or may before the action runs */
export function requireExpected(
  cluster: ClusterState,
  id: number,
  expected: ExpectedNode,
  isDetach: boolean,
): void {
  const reason =
    changeOf(cluster, id, expected) ??
    // A queued detach could hit the node that the failover is about to promote.
    (isDetach && cluster.ongoing ? `${cluster.ongoing} is in progress` : undefined);
  if (reason === undefined) return;
  throw new PgpoolError(reason, { detail: `Nothing was done. Review node ${id} and try again.` });
}

function changeOf(cluster: ClusterState, id: number, expected: ExpectedNode): string | undefined {
  const node = cluster.nodes[id];
  if (node === undefined) return `node ${id} does not exist`;
  const actual = { role: knownRoleOf(cluster, node), primary: cluster.primary ?? null };
  const { hostname = node.hostname, port = node.port } = expected;
  const { role = actual.role, primary = actual.primary } = expected;
  if (hostname !== node.hostname || port !== node.port)
    return `the address of node ${id} has changed from ${hostname}:${port} to ${node.hostname}:${node.port}`;
  if (role !== actual.role)
    return `the role of node ${id} has changed from ${role} to ${actual.role}`;
  if (primary !== actual.primary)
    return `the primary has changed from ${nameOf(primary)} to ${nameOf(actual.primary)}`;
  return undefined;
}

const nameOf = (id: number | null): string => (id === null ? "none" : `node ${id}`);
