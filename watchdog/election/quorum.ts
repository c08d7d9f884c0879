/** Computes the quorum, the number of votes for a failover, and which of two leaders stays. */

import type { QuorumStatus, StateName } from "../protocol/states.ts";

export type QuorumConfig = {
  /** The number of other nodes that are members. */
  readonly remotes: number;
  /** enable_consensus_with_half_votes. */
  readonly halfVotes: boolean;
};

/** The number of standbys with which the leader has exactly half of the nodes, or the smallest majority. */
const standbysRequired = ({ remotes }: QuorumConfig): number => Math.trunc(remotes / 2);

/** `standbys` is the number of this leader's standbys. */
export function quorumStatus(quorumConfig: QuorumConfig, standbys: number): QuorumStatus {
  const required = standbysRequired(quorumConfig);
  if (standbys !== required) return standbys > required ? 1 : -1;
  // With an even number of other nodes, half of these and the leader are a majority.
  if (quorumConfig.remotes % 2 === 0) return 1;
  return quorumConfig.halfVotes ? 0 : -1;
}

/** The number of nodes that must agree on a failover, including the leader. */
export function votesNeeded(quorumConfig: QuorumConfig): number {
  const isEvenCluster = quorumConfig.remotes % 2 === 1;
  return standbysRequired(quorumConfig) + 1 + (isEvenCluster && !quorumConfig.halfVotes ? 1 : 0);
}

/** The properties of a leader that are compared when there are two. */
export type LeaderClaim = {
  readonly state: StateName;
  readonly escalated: boolean;
  readonly quorumStatus: QuorumStatus;
  readonly standbys: number;
  /** When it became the leader, by this node's clock; undefined when it is unknown. */
  readonly since: number | undefined;
};

/**
 * The first difference decides, and the local node wins a tie. In Pgpool-II 4.3.5 both step down
 * while the other's tenure is unknown, so a node without standbys may win. Here tenure is only the
 * final tiebreaker.
 */
export function compareLeaders(local: LeaderClaim, other: LeaderClaim): "local" | "other" | "open" {
  if (other.state !== "LEADER") return "open";
  const differences = [
    Number(local.escalated) - Number(other.escalated),
    local.quorumStatus - other.quorumStatus,
    local.standbys - other.standbys,
  ];
  let decisive = differences.find((difference) => difference !== 0);
  if (decisive === undefined) {
    if (other.since === undefined || local.since === undefined) return "open";
    decisive = other.since - local.since;
  }
  return decisive < 0 ? "other" : "local";
}
