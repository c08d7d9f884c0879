/**
 * Notices when others have changed the roles of the servers: Patroni, repmgr or an operator. The servers'
 * own answers decide. Of two primaries the one that was promoted last counts.
 */

import { type BackendNode, type ClusterState, isLive, type NodeId } from "../base/state.ts";
import type { BackendConfig } from "../config/schema.ts";
import { type Lineage, type RoleAnswer, succeeds } from "./primary.ts";

export type Succession = {
  /** Undefined: the primary has become a standby, and there is no other primary yet. */
  readonly primary: NodeId | undefined;
  /** The old primary, which may still accept writes and must not be used any more. */
  readonly deposed?: NodeId;
};

export type SuccessionFacts = {
  readonly present: NodeId;
  /** The primary according to these answers. */
  readonly found: NodeId | undefined;
  readonly answers: readonly RoleAnswer[];
  /** What each server said last when it was a primary. */
  readonly lineages: ReadonlyMap<NodeId, Lineage>;
};

/** Undefined when the primary has not changed, or nothing better is known. */
export function successionOf(facts: SuccessionFacts): Succession | undefined {
  const { present, found, answers, lineages } = facts;
  if (found === present) return undefined;
  const own = answers.find(({ node }) => node === present);
  if (own?.inRecovery === true) {
    // An operator may have named a node as the primary in pgpool before its promotion.
    return found !== undefined || lineages.has(present) ? { primary: found } : undefined;
  }
  const heir = answers.find(({ node }) => node === found)?.lineage;
  const isSucceeded = found !== undefined && succeeds(heir, own?.lineage ?? lineages.get(present));
  return isSucceeded ? { primary: found, deposed: present } : undefined;
}

/**
 * The former primary, if it stays attached and may still take writes. The next primary will not get what
 * that server commits. In the other modes a transaction ends where it began. A node with ALWAYS_PRIMARY may
 * be another address of the same server, so it deposes only a primary that is known to be on an older timeline.
 */
export function deposedNodes(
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
