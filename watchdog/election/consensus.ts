/**
 * Failover voting. The leader keeps one vote record per proposal. A node votes by sending the same
 * request.
 */

import { type FailoverFunction, type FailoverResult, REQUEST_FLAGS } from "../protocol/bodies.ts";
import type { QuorumStatus } from "../protocol/states.ts";

export type Proposal = {
  readonly name: FailoverFunction;
  readonly nodes: readonly number[];
  readonly flags: number;
};

export type VoteRecord = Proposal & {
  /**
   * pgpool node ids in the order of their votes. An id is repeated only with
   * allow_multiple_failover_requests_from_node.
   */
  readonly voters: readonly number[];
  readonly since: number;
};

export type ConsensusRules = {
  readonly failoverWhenQuorumExists: boolean;
  readonly failoverRequireConsensus: boolean;
  /** allow_multiple_failover_requests_from_node. */
  readonly allowMultipleRequests: boolean;
  readonly votesNeeded: number;
  readonly quorum: QuorumStatus;
};

/** Three proposals per possible backend. Beyond that, the oldest is evicted. */
const PROPOSALS_MAX = 3 * 128;

export type VoteResult = {
  readonly result: Extract<
    FailoverResult,
    "PROCEED" | "NO_QUORUM" | "BUILDING_CONSENSUS" | "CONSENSUS_MAY_FAIL"
  >;
  /** The flags of the first vote, when there is a consensus. */
  readonly flags: number;
  readonly votes: readonly VoteRecord[];
};

/** The leader's decision on a node's request, and the remaining votes. */
export function countVote(
  rules: ConsensusRules,
  votes: readonly VoteRecord[],
  proposal: Proposal,
  voter: number,
  now: number,
): VoteResult {
  const { flags } = proposal;
  if (!rules.failoverWhenQuorumExists) return { result: "PROCEED", flags, votes };
  if ((flags & REQUEST_FLAGS.confirmed) !== 0) return { result: "PROCEED", flags, votes };
  if (rules.quorum < 0) return { result: "NO_QUORUM", flags, votes };
  if (!rules.failoverRequireConsensus) return { result: "PROCEED", flags, votes };

  const before = votes.find((vote) => isSameProposal(vote, proposal));
  const others = votes.filter((vote) => vote !== before);
  const voters = before?.voters ?? [];
  const isRepeated = voters.includes(voter);
  const counted = isRepeated && !rules.allowMultipleRequests ? voters : [...voters, voter];
  const record: VoteRecord = before
    ? { ...before, voters: counted }
    : { ...proposal, voters: counted, since: now };
  if (counted.length >= rules.votesNeeded) {
    return { result: "PROCEED", flags: record.flags, votes: others };
  }
  return {
    result:
      isRepeated && !rules.allowMultipleRequests ? "CONSENSUS_MAY_FAIL" : "BUILDING_CONSENSUS",
    flags,
    votes: [...others, record].slice(-PROPOSALS_MAX),
  };
}

function isSameProposal(a: Proposal, b: Proposal): boolean {
  const sorted = ({ nodes }: Proposal) => [...new Set(nodes)].sort((x, y) => x - y).join();
  return a.name === b.name && sorted(a) === sorted(b);
}

/** Separates the votes that have expired from the others. */
export function expireVotes(
  votes: readonly VoteRecord[],
  timeoutMs: number,
  now: number,
): { readonly open: readonly VoteRecord[]; readonly expired: readonly VoteRecord[] } {
  const isOpen = ({ since }: VoteRecord) => now - since < timeoutMs;
  return { open: votes.filter(isOpen), expired: votes.filter((vote) => !isOpen(vote)) };
}

/** What the requesting pgpool does with the response. */
export type RequesterAction =
  | "execute"
  /** Stop using the backend until quorum is restored or the backend recovers. */
  | "quarantine"
  /** A peer executes it, or may still agree. The result arrives with the leader's status. */
  | "wait"
  /** Retry after a second, at most ten times. */
  | "retry"
  | "cancelled"
  /** The operator gets an error. */
  | "refused";

export function requesterAction(name: FailoverFunction, result: FailoverResult): RequesterAction {
  const isFailback = name === "FAILBACK_REQUEST";
  switch (result) {
    case "PROCEED":
      return "execute";
    case "NO_QUORUM":
    case "CONSENSUS_MAY_FAIL":
      if (name === "DEGENERATE_BACKEND_REQUEST") return "quarantine";
      return isFailback ? "refused" : "cancelled";
    case "BUILDING_CONSENSUS":
      return isFailback ? "refused" : "wait";
    case "WILL_BE_DONE":
      return "wait";
    case "TRANSITION":
      return "retry";
    case "ERROR":
    case "SUCCESS":
    case "NOT_ALLOWED":
    case "INVALID_FUNCTION":
    case "LEADER_REJECTED":
    case "TIMEOUT":
      return isFailback ? "refused" : "cancelled";
  }
}
