/**
 * Detects external role changes (Patroni, repmgr or an operator) from what the servers report. Of
 * two primaries, the most recently promoted wins.
 */

import type { Lineage, ServerIdentity } from "../../base/state.ts";
import {
  type BackendNode,
  type ClusterState,
  changeOf,
  isLive,
  type NodeId,
} from "../../base/state.ts";
import type { BackendConfig, Config } from "../../config/schema.ts";
import { type RoleReport, supersedes } from "./primary.ts";

export type PrimaryChange = {
  /** Undefined: the primary has become a standby, and there is no other primary yet. */
  readonly primary: NodeId | undefined;
  /** The old primary, which may still accept writes and must not be used any more. */
  readonly deposed?: NodeId;
};

export type PrimaryChangeInput = {
  readonly current: NodeId;
  /** The primary according to `reports`. */
  readonly found: NodeId | undefined;
  readonly reports: readonly RoleReport[];
  /** Each server's last known lineage as a primary. */
  readonly lineages: ReadonlyMap<NodeId, Lineage>;
};

/** Undefined when the primary has not changed, or nothing better is known. */
export function detectPrimaryChange(input: PrimaryChangeInput): PrimaryChange | undefined {
  const { current, found, reports, lineages } = input;
  if (found === current) return undefined;
  const currentReport = reports.find(({ node }) => node === current);
  if (currentReport?.inRecovery === true) {
    // An operator may have named a node as the primary in pgpool before its promotion.
    return found !== undefined || lineages.has(current) ? { primary: found } : undefined;
  }
  const nextPrimary = reports.find(({ node }) => node === found)?.lineage;
  const isSuperseded =
    found !== undefined && supersedes(nextPrimary, currentReport?.lineage ?? lineages.get(current));
  return isSuperseded ? { primary: found, deposed: current } : undefined;
}

/** A second primary is reported whoever detached it, and also if it was down before startup. */
export const isWatched = (node: BackendNode, { primary, lineage }: ClusterState): boolean =>
  primary !== undefined && lineage !== undefined && node.status === "down";

/** Empty unless the server responded as a primary. */
export type PrimaryProbe = {
  readonly lineage?: Lineage | undefined;
  readonly identity?: ServerIdentity | undefined;
};

/** For a detached node, whose address may also just lead to the primary. */
export function isSecondPrimary({ lineage, identity }: PrimaryProbe, state: ClusterState): boolean {
  const current = state.nodes.find(({ id }) => id === state.primary)?.identity;
  if (identity !== undefined && current !== undefined) return identity.id !== current.id;
  return supersedes(lineage, state.lineage) || supersedes(state.lineage, lineage);
}

/**
 * What to do about a detached node that is a primary with this lineage. It replaces an older primary
 * only if it would also have been reattached as a standby, and no operator can have detached it.
 */
export function detachedNodeAction(
  id: NodeId,
  lineage: Lineage | undefined,
  state: ClusterState,
  { backends, detach_false_primary }: Pick<Config, "backends" | "detach_false_primary">,
): "attach" | "warn" | undefined {
  const node = state.nodes[id];
  if (!node || !isWatched(node, state) || !supersedes(lineage, state.lineage)) return undefined;
  // An operator may have detached and promoted it on purpose, as a separate copy.
  if (node.isRetired) return undefined;
  const isPrimaryFixed =
    detach_false_primary ||
    backends.some((backend) => backend.id === state.primary && backend.flag.alwaysPrimary);
  return node.isAwaited && !node.wasDownAtStartup && !isPrimaryFixed ? "attach" : "warn";
}

/**
 * Returns the former primary if it is still attached and writable, since its commits will not reach
 * the new primary. In other modes a transaction finishes where it began. An ALWAYS_PRIMARY node may
 * be an alias of the same server, so it supersedes only a primary known to be on an older timeline.
 */
export function stalePrimaries(
  before: ClusterState,
  after: ClusterState,
  backends: readonly BackendConfig[],
): readonly BackendNode[] {
  const { mode, nodes, primary } = after;
  if (mode !== "streaming_replication" || primary === undefined || primary === before.primary)
    return [];
  const former = nodes.find(({ id }) => id === before.primary);
  if (former === undefined || !isLive(former) || former.serverRole === "standby") return [];
  const mayBeSame = backends[primary]?.flag.alwaysPrimary && former.isSuperseded !== true;
  return mayBeSame ? [] : [former];
}

/**
 * Whether a round of checks that began in the state `before` is out of date. A primary that was chosen
 * meanwhile may have been probed just before its promotion, unless the round has `found` it too.
 */
export const isRoundStale = (
  before: ClusterState,
  after: ClusterState,
  found: NodeId | undefined,
): boolean =>
  changeOf(before, after).lost.length > 0 || ![before.primary, found].includes(after.primary);
