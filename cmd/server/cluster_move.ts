/** The checks before a reload moves a cluster with standbys to other servers. */

import { ConfigError } from "../../core/base/errors.ts";
import type { ClusterState, NodeId } from "../../core/base/state.ts";
import type { Loaded } from "../../core/config/load.ts";
import type { Config } from "../../core/config/schema.ts";
import { serverOf } from "../../core/failover/primary/primary_record.ts";
import type { NodeProbe } from "../../proxy/failover/health/probes.ts";
import { surveyServers } from "../../proxy/failover/servers/survey.ts";
import type { ProbeDeps } from "../../proxy/server/connection.ts";
import { reasonOf } from "../../proxy/server/connection.ts";
import { discoverServers } from "./member_source.ts";
import type { Pauses } from "./pause/pauses.ts";

const NOT_MOVED = "cannot move the cluster to the new server addresses";

type MoveState = {
  readonly pauses: Pick<Pauses, "isComplete" | "expiryOf">;
  readonly cluster: { readonly state: ClusterState };
  readonly recovery: { readonly isRunning: boolean };
};

/**
 * Without a pause, open transactions would commit on the old primary while others use the new one.
 *
 * @throws ConfigError
 */
export function requireMovable({ pauses, cluster, recovery }: MoveState): void {
  if (!pauses.isComplete) {
    throw new ConfigError(
      `${NOT_MOVED}: ${pauses.expiryOf(undefined)?.message ?? "clients are not paused"}`,
      {
        hint: "Run PAUSE, wait until the new primary has all changes, then run RELOAD and RESUME.",
      },
    );
  }
  const running = recovery.isRunning ? "online recovery" : cluster.state.ongoing;
  if (running !== undefined) throw new ConfigError(`${NOT_MOVED}: ${running} is in progress`);
}

/** Adds the servers of `cluster_source`. @throws ConfigError if it does not respond */
export async function withNewServers(
  loaded: Loaded,
  pathOf: (name: string) => string,
): Promise<Config> {
  try {
    return await discoverServers(loaded, pathOf);
  } catch (error) {
    throw new ConfigError(NOT_MOVED, {
      detail: `Could not query cluster_source: ${reasonOf(error)}.`,
    });
  }
}

/** @throws ConfigError unless all servers respond, and form one cluster */
export async function findNewPrimary(deps: ProbeDeps): Promise<NodeProbe> {
  const { primaries, foreign, failures } = await surveyServers(deps, new AbortController().signal);
  const nameOf = (node: NodeId) => `node ${node} (${serverOf(deps.addressOf(node))})`;
  const problems = [
    ...[...failures].map(([node, why]) => `Could not query ${nameOf(node)}: ${why}.`),
    ...[...foreign].map(
      ([node, why]) => `The primary is not replicated by ${nameOf(node)}: ${why}.`,
    ),
  ];
  const [primary] = primaries;
  // An ALWAYS_PRIMARY node may be another name of one of the servers.
  if (new Set(primaries.map(({ identity, node }) => identity?.id ?? node)).size > 1)
    problems.push(
      `Several servers accept writes: ${primaries.map(({ node }) => nameOf(node)).join(", ")}.`,
    );
  else if (primary === undefined && failures.size === 0) problems.push("No server is a primary.");
  if (primary !== undefined && problems.length === 0) {
    const { backends } = deps.config();
    return primaries.find(({ node }) => backends[node]?.flag.alwaysPrimary) ?? primary;
  }
  throw new ConfigError(NOT_MOVED, {
    detail: problems.join("\n"),
    hint: "The previous servers remain in use. Correct or remove the addresses, and reload again.",
  });
}
