/**
 * Built-in failover (`failover_method = promote`, not in Pgpool-II): selects the standby to promote
 * and checks that promotion is safe. Anything unknown counts as unsafe, since two primaries are
 * worse than none. See docs/reference/failover.md for limitations.
 */

import type { Lineage, NodeId } from "../../base/state.ts";
import { hasFinishedWriting } from "../primary/primary_shutdown.ts";
import { formatLsn } from "../servers/lsn.ts";
import { dataLossRisk } from "../synchronous/synchronous.ts";
import { disconnectBlocker, failoverFencingRisk } from "../synchronous/synchronous_fencing.ts";
import {
  recordedLossRisk,
  withoutStoppedSuccessor,
  withRecordedStandbys,
} from "../synchronous/synchronous_promotion.ts";
import { candidateRefusal } from "./promotion_acceptance.ts";
import {
  bestOf,
  chooseCandidate,
  exclusionReason,
  isPreferred,
  isPromotable,
} from "./promotion_candidate.ts";
import type {
  DetachedStandby,
  OtherPrimary,
  PrimaryInfo,
  PromotionInput,
  StandbyReport,
} from "./promotion_input.ts";
import { serverOnNewerTimeline, startupRisk } from "./promotion_startup.ts";

type PromotionDecision =
  /** `isContested`: another pgpool may prefer a standby that must stay detached here. */
  | {
      readonly kind: "promote";
      readonly node: NodeId;
      readonly why: string;
      readonly isContested: boolean;
      /** The old primary cannot commit, but may still serve reads to other pgpools. */
      readonly mayServeReads?: boolean;
    }
  /** Attach this node, then decide again. */
  | { readonly kind: "attach"; readonly node: NodeId; readonly why: string }
  /** Promote this node after fence_command has shut down the old primary. */
  | { readonly kind: "fence"; readonly node: NodeId }
  /** Disconnect these standbys from the old primary, then decide again. */
  | { readonly kind: "disconnect"; readonly nodes: readonly NodeId[] }
  /** Terminate the queries that block replay on these standbys, then decide again. */
  | { readonly kind: "unblock"; readonly nodes: readonly NodeId[] }
  /** The lost primary has recovered and remains primary. */
  | { readonly kind: "return" }
  /** No promotion yet. `soon`: a quick retry will probably succeed. */
  | { readonly kind: "wait"; readonly why: string; readonly soon: boolean };

export const SUSPENDED = "automatic failover is suspended (auto_promote = off)";

export function decidePromotion(observed: PromotionInput): PromotionDecision {
  const relevant = withoutForeignStandbys(withoutStaleStreams(withMovedPrimary(observed)));
  const input = withRecordedStandbys(withoutStoppedSuccessor(relevant));
  const decision = decideWithAttached(input);
  return (decision.kind === "wait" && reattachment(input)) || decision;
}

/**
 * No standby can stream from another cluster, so one that streams shows that only the address has moved.
 * The primary still runs, and fence_command would stop the wrong server.
 */
function withMovedPrimary(input: PromotionInput): PromotionInput {
  const { lost, oldPrimary, standbys, detached, primaryInfo } = input;
  if (oldPrimary.kind !== "refused" || !oldPrimary.isForeign) return input;
  const isRunning = [...standbys, ...detached].some(
    ({ systemIdentifier, streaming, fencedPrimary }) =>
      systemIdentifier === primaryInfo?.systemIdentifier && (streaming || fencedPrimary === lost),
  );
  if (!isRunning) return input;
  const why = "its address leads to another cluster";
  const moved = { kind: "unclear", why, isAlive: false } as const;
  return { ...input, oldPrimary: moved, fence: "none", mayBeRestarting: false };
}

/** Streaming indicates that the old primary may be in use. One that lacks commits is not. */
function withoutStaleStreams(input: PromotionInput): PromotionInput {
  const { oldPrimary, standbys, detached } = input;
  if (oldPrimary.kind !== "refused" || !oldPrimary.lacksCommits) return input;
  return {
    ...input,
    standbys: standbys.map((each) => ({ ...each, streaming: false })),
    detached: detached.map((each) => ({ ...each, streaming: false })),
  };
}

/** A standby of another cluster counts as unreachable, unless no other is left. */
function withoutForeignStandbys(input: PromotionInput): PromotionInput {
  const expected = input.primaryInfo?.systemIdentifier;
  const standbys = input.standbys.filter(({ systemIdentifier }) => systemIdentifier === expected);
  return standbys.length === 0 ? input : { ...input, standbys };
}

/**
 * A failed standby is normally reattached once it streams, which needs a primary. Under synchronous
 * replication the promotion may in turn need that standby.
 */
function reattachment(input: PromotionInput): PromotionDecision | undefined {
  const returned = input.detached.filter(({ isRejoinable }) => isRejoinable);
  const [first] = returned;
  if (first === undefined || !isSynchronous(input)) return undefined;
  const { kind } = decideWithAttached({
    ...input,
    standbys: [...input.standbys, ...returned],
    detached: input.detached.filter((each) => !returned.includes(each)),
  });
  if (kind === "wait") return undefined;
  return { kind: "attach", node: first.node, why: "it may hold acknowledged commits" };
}

const isSynchronous = ({ synchronous, primaryInfo }: PromotionInput): boolean =>
  synchronous !== undefined || primaryInfo?.synchronousSince !== undefined;

function decideWithAttached(input: PromotionInput): PromotionDecision {
  const decision = decideFailover(
    hasFinishedWriting(input) ? { ...input, oldPrimary: { kind: "refused" } } : input,
  );
  // These change no server.
  if (decision.kind === "return" || decision.kind === "attach") return decision;
  if (input.isSuspended) return wait(SUSPENDED);
  const risk = decision.kind === "wait" ? undefined : startupRisk(input);
  return risk === undefined ? decision : wait(risk);
}

function decideFailover(input: PromotionInput): PromotionDecision {
  const { lost, oldPrimary } = input;
  const responds =
    oldPrimary.kind === "primary" ||
    oldPrimary.kind === "standby" ||
    (oldPrimary.kind === "refused" && oldPrimary.lacksCommits === true);
  if (input.mayBeRestarting && input.mayReturn && !responds)
    return wait(`node ${lost} may be restarting: waiting for the health check retries`);
  // It has every commit and will accept writes by itself. Only fence_command can prevent that.
  if (oldPrimary.kind === "unclear" && oldPrimary.isStartingUp && input.fence === "none") {
    if (!mayBePromoting(input))
      return wait(`node ${lost} is starting up, and would become a second primary`);
  }
  const decision = decideUnfenced(input);
  if (input.synchronousFencing && input.fence === "none")
    return decideSynchronousFencing(input, decision);
  const mustFence = input.fence === "possible" && input.oldPrimary.kind !== "standby";
  // The old primary is shut down only when there is a standby to promote.
  return decision.kind === "promote" && mustFence
    ? { kind: "fence", node: decision.node }
    : decision;
}

/** Whether any pgpool may have requested a promotion, which cannot be canceled. */
function mayBePromoting(input: PromotionInput): boolean {
  const { lost, standbys, pendingPromotion, synchronous, isOwnFence } = input;
  if (pendingPromotion !== undefined) return true;
  if (synchronous?.record !== undefined) return synchronous.record.successor !== undefined;
  return !isOwnFence && standbys.some(({ fencedPrimary }) => fencedPrimary === lost);
}

/** `unfenced` is the decision without `synchronous_fencing`. */
function decideSynchronousFencing(
  input: PromotionInput,
  unfenced: PromotionDecision,
): PromotionDecision {
  const { lost, oldPrimary } = input;
  const risk = failoverFencingRisk(input);
  const fenced = decideUnfenced({ ...input, oldPrimary: { kind: "refused" }, fence: "done" });
  switch (oldPrimary.kind) {
    case "refused":
      // A stopped primary may restart before the other standbys follow the new one.
      return risk === undefined ? afterDisconnection(input, unfenced) : unfenced;
    case "unclear":
      if (oldPrimary.isAlive) return unfenced;
      if (risk === undefined) return afterDisconnection(input, fenced);
      return wait(`node ${lost} does not respond and cannot be fenced: ${risk}`);
    case "primary": {
      const continued = afterDisconnection(input, fenced);
      if (risk === undefined && continued.kind === "promote")
        return unfenced.kind === "return" && !mayBePromoting(input) ? unfenced : continued;
      const successor = possibleSuccessor(input);
      if (successor === undefined) return unfenced;
      return wait(`node ${lost} responds again, but node ${successor} may have been promoted`);
    }
    default:
      return unfenced;
  }
}

const isDisconnected = (standby: StandbyReport, lost: NodeId): boolean =>
  standby.fencedPrimary === lost && standby.hasReceiver === false;

/**
 * Defers a promotion until enough standbys to block commits receive no WAL. The standbys that can be
 * disconnected must suffice for that.
 */
function afterDisconnection(input: PromotionInput, decision: PromotionDecision): PromotionDecision {
  if (decision.kind !== "promote") return decision;
  const { lost, oldPrimary, hasWaitedForReceivers } = input;
  const standbys = input.standbys.filter((each) => disconnectBlocker(each, lost) === undefined);
  const nodes = standbys.filter((each) => each.fencedPrimary !== lost).map(({ node }) => node);
  if (nodes.length > 0) return { kind: "disconnect", nodes };
  const disconnected = standbys.filter((each) => isDisconnected(each, lost));
  const isFenced = failoverFencingRisk({ ...input, standbys: disconnected }) === undefined;
  // The startup process stops the WAL receiver, which can take hours if replay is stuck.
  const mayReceive = ({ node, isDelayed, isReplayBlocked }: StandbyReport) =>
    isFenced && (isDelayed || isReplayBlocked || hasWaitedForReceivers) && node !== decision.node;
  const receiving = standbys.filter((each) => !disconnected.includes(each) && !mayReceive(each));
  const [first] = receiving;
  if (first === undefined) return { ...decision, mayServeReads: oldPrimary.kind !== "refused" };
  const blocked = receiving.filter(({ isReplayBlocked }) => isReplayBlocked);
  if (blocked.length > 0) return { kind: "unblock", nodes: blocked.map(({ node }) => node) };
  return wait(
    `the WAL receiver of node ${first.node} has not stopped: its replay may be paused or delayed`,
    "soon",
  );
}

/** A node that an interrupted failover may have promoted. */
function possibleSuccessor(input: PromotionInput): NodeId | undefined {
  const standbys = [...input.standbys, ...input.detached];
  const fenced = standbys.find(({ fencedPrimary }) => fencedPrimary === input.lost);
  if (fenced === undefined) return input.pendingPromotion?.node;
  const older = input.primaries.filter(({ timeline }) => timeline <= fenced.timeline);
  const excluded = [...standbys, ...older].map(({ node }) => node);
  return input.others.find(({ node }) => !excluded.includes(node))?.node;
}

/**
 * Returns why an operator cannot force the promotion of `node`. The operator accepts data loss and
 * vouches for unreachable servers, but a second primary is never created knowingly.
 */
export function forcedPromotionRefusal(
  node: NodeId,
  servers: readonly (StandbyReport & { readonly inRecovery: boolean })[],
  pendingPromotion?: NodeId,
): string | undefined {
  const target = servers.find((each) => each.node === node);
  if (target === undefined) return `node ${node} does not respond`;
  // A promotion waits for replay, and cannot be canceled.
  const pending = servers.find((each) => each.node === pendingPromotion && each.inRecovery);
  if (pending !== undefined && pending !== target)
    return `node ${pending.node} is being promoted: wait for it or stop it`;
  const primary = servers.find(
    ({ inRecovery, systemIdentifier, timeline }) =>
      !inRecovery && systemIdentifier === target.systemIdentifier && timeline >= target.timeline,
  );
  return primary && `node ${primary.node} is running as a primary: attach it or stop it`;
}

function decideUnfenced(input: PromotionInput): PromotionDecision {
  const { lost, oldPrimary, fence, primaryInfo, standbys, pendingPromotion } = input;
  if (oldPrimary.kind === "primary") {
    const newer = serverOnNewerTimeline(input);
    if (newer !== undefined)
      return wait(`node ${lost} responds again, but node ${newer} is on a newer timeline`);
    if (input.mayReturn) return { kind: "return" };
    return wait(
      `node ${lost} was detached by an admin command and is still running as the primary`,
    );
  }
  if (oldPrimary.kind === "unknown" && fence !== "done") {
    return wait(`could not determine whether node ${lost} is down: ${oldPrimary.why}`);
  }
  if (oldPrimary.kind === "unclear" && (fence === "none" || oldPrimary.isAlive)) {
    return wait(`could not confirm that node ${lost} is down: ${oldPrimary.why}`);
  }
  if (
    pendingPromotion !== undefined &&
    pendingPromotion.found.kind !== "refused" &&
    pendingPromotion.found.kind !== "standby"
  ) {
    return wait(`the outcome of the promotion of node ${pendingPromotion.node} is unknown`);
  }
  if (standbys.length === 0) return wait("no standby is reachable");
  const mismatch = systemIdMismatch(standbys, primaryInfo);
  if (mismatch !== undefined) return wait(mismatch);
  const timeline = primaryInfo?.timeline ?? Math.max(...standbys.map((each) => each.timeline));
  // Other clusters, and servers left behind by an earlier failover, do not affect this one.
  const isCurrent = (server: Lineage) =>
    server.systemIdentifier === standbys[0]?.systemIdentifier && server.timeline >= timeline;
  const primary = input.primaries.find(isCurrent);
  if (primary !== undefined) return decideOnPrimary(primary, standbys, timeline);
  const detached = input.detached.filter(isCurrent);
  const stillStreaming = [
    ...standbys,
    ...detached.filter((each) => each.timeline === timeline),
  ].find(({ streaming }) => streaming);
  // When the primary's machine hangs or is gone, the walreceiver notices that only after
  // wal_receiver_timeout.
  if (stillStreaming !== undefined && fence === "none") {
    const why = stillStreaming.isSourceHidden
      ? `node ${stillStreaming.node} may still be streaming from the old primary: checking requires pg_read_all_stats`
      : `node ${stillStreaming.node} is still streaming from the old primary`;
    return wait(why, "soon");
  }
  const eligible = standbys.filter((each) => each.timeline >= timeline && isPromotable(each));
  // The pending promotion may still complete, and a second one would cause split brain.
  const requested = eligible.find(({ node }) => node === pendingPromotion?.node);
  const best = requested ?? chooseCandidate(input, eligible);
  // It or its upstream was promoted externally, and the lost primary may have accepted writes long
  // after that.
  if (requested === undefined && best !== undefined && best.timeline > timeline) {
    return wait(`node ${best.node} is on timeline ${best.timeline}, which node ${lost} never had`);
  }
  // If the primary was never queried, more WAL on an older timeline indicates such a promotion.
  const longer = standbys.find((each) => each.timeline < timeline && best && each.lsn > best.lsn);
  if (primaryInfo === undefined && requested === undefined && longer !== undefined) {
    return wait(`node ${longer.node} has more WAL than node ${best?.node}, on an older timeline`);
  }
  const gap = dataLossRisk(input, best);
  if (gap !== undefined) return wait(gap);
  if (best === undefined) {
    const excluded = standbys.find((each) => each.timeline >= timeline);
    if (excluded !== undefined) return wait(exclusionReason(excluded));
    return wait(`no standby has followed to timeline ${timeline}`);
  }
  if (pendingPromotion?.found.kind === "standby" && requested === undefined) {
    return wait(
      `node ${pendingPromotion.node} has a pending promotion and does not report its status`,
    );
  }
  if (!best.mayPromote) {
    return wait(
      `node ${best.node} is the best candidate, but the user may not run pg_promote() there`,
    );
  }
  const decision = decideOnCandidate(best, requested ? [] : detached, lost);
  if (decision.kind !== "promote") return decision;
  const veto = input.synchronous && recordedLossRisk(input, best);
  if (veto !== undefined) return wait(veto);
  if (requested !== undefined) return decision;
  const refusal = candidateRefusal(input, best);
  return refusal === undefined ? decision : wait(refusal);
}

/** A primary exists already. It may have been promoted long ago, so it is used only if the standbys follow it. */
function decideOnPrimary(
  { node, timeline, mayAttach }: OtherPrimary,
  standbys: readonly StandbyReport[],
  lostTimeline: number,
): PromotionDecision {
  const why = `node ${node} is already a primary, on timeline ${timeline}`;
  const isFollowed =
    timeline > lostTimeline && standbys.every((each) => each.timeline === timeline);
  if (mayAttach && isFollowed) return { kind: "attach", node, why };
  return wait(`${why}: attach it to use it, or stop it to allow a promotion`);
}

/** Compares the best attached standby with the detached ones, so that all pgpools choose the same node. */
function decideOnCandidate(
  best: StandbyReport,
  detached: readonly DetachedStandby[],
  lost: NodeId,
): PromotionDecision {
  const preferred = detached.filter((each) => isPromotable(each) && isPreferred(each, best));
  const { node, lsn, timeline } = bestOf(preferred.filter((each) => each.mayAttach)) ?? best;
  if (timeline > best.timeline) {
    return wait(`node ${node} is on timeline ${timeline}, which node ${lost} never had`);
  }
  const why = `WAL received up to ${formatLsn(lsn)} on timeline ${timeline}`;
  if (node !== best.node) return { kind: "attach", node, why };
  return { kind: "promote", node, why, isContested: preferred.length > 0 };
}

const wait = (why: string, soon?: "soon"): PromotionDecision => ({
  kind: "wait",
  why,
  soon: soon === "soon",
});

/** Rejects standbys that belong to another cluster. */
function systemIdMismatch(
  standbys: readonly StandbyReport[],
  primaryInfo: PrimaryInfo | undefined,
): string | undefined {
  const expected = primaryInfo?.systemIdentifier ?? standbys[0]?.systemIdentifier;
  const foreign = standbys.find(({ systemIdentifier }) => systemIdentifier !== expected);
  return foreign && `node ${foreign.node} belongs to another cluster`;
}
