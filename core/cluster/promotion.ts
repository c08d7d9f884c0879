/**
 * Built-in failover (`failover_method = promote`, not in Pgpool-II): selects the standby to promote
 * and checks that promotion is safe. Anything unknown counts as unsafe, since two primaries are
 * worse than none. See docs/reference/failover.md for limitations.
 */

import type { Lineage, NodeId } from "../base/state.ts";
import { formatLsn } from "./lsn.ts";
import type {
  DetachedStandby,
  OtherPrimary,
  PrimaryInfo,
  PromotionInput,
  StandbyReport,
} from "./promotion_input.ts";
import { dataLossRisk } from "./synchronous.ts";

type PromotionDecision =
  /** `isContested`: another pgpool may prefer a standby that must stay detached here. */
  | {
      readonly kind: "promote";
      readonly node: NodeId;
      readonly why: string;
      readonly isContested: boolean;
    }
  /** Attach this node, then decide again. */
  | { readonly kind: "attach"; readonly node: NodeId; readonly why: string }
  /** Promote this node after fence_command has shut down the old primary. */
  | { readonly kind: "fence"; readonly node: NodeId }
  /** The lost primary has recovered and remains primary. */
  | { readonly kind: "return" }
  /** No promotion yet. `soon`: a quick retry will probably succeed. */
  | { readonly kind: "wait"; readonly why: string; readonly soon: boolean };

export function decidePromotion(input: PromotionInput): PromotionDecision {
  const decision = decideUnfenced(input);
  const mustFence = input.fence === "possible" && input.oldPrimary.kind !== "standby";
  // The old primary is shut down only when there is a standby to promote.
  return decision.kind === "promote" && mustFence
    ? { kind: "fence", node: decision.node }
    : decision;
}

function decideUnfenced(input: PromotionInput): PromotionDecision {
  const { lost, oldPrimary, fence, primaryInfo, standbys, pendingPromotion } = input;
  if (oldPrimary.kind === "primary") {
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
  const eligible = standbys.filter((each) => each.timeline >= timeline && each.hasTarget !== true);
  // The pending promotion may still complete, and a second one would cause split brain.
  const requested = eligible.find(({ node }) => node === pendingPromotion?.node);
  const best = requested ?? bestOf(eligible);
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
    const limited = standbys.find((each) => each.timeline >= timeline);
    if (limited !== undefined) return wait(`node ${limited.node} has a recovery target`);
    return wait(`no standby has followed to timeline ${timeline}`);
  }
  if (pendingPromotion?.found.kind === "standby" && requested === undefined) {
    return wait(
      `node ${pendingPromotion.node} has a pending promotion and does not report its status`,
    );
  }
  if (!best.mayPromote) {
    return wait(`node ${best.node} has the most WAL, but the user may not run pg_promote() there`);
  }
  return decideOnCandidate(best, requested === undefined ? detached : [], lost);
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
  const preferred = detached.filter((each) => each.hasTarget !== true && isPreferred(each, best));
  const { node, lsn, timeline } = bestOf(preferred.filter((each) => each.mayAttach)) ?? best;
  if (timeline > best.timeline) {
    return wait(`node ${node} is on timeline ${timeline}, which node ${lost} never had`);
  }
  const why = `most WAL received: ${formatLsn(lsn)} on timeline ${timeline}`;
  if (node !== best.node) return { kind: "attach", node, why };
  return { kind: "promote", node, why, isContested: preferred.length > 0 };
}

const wait = (why: string, soon?: "soon"): PromotionDecision => ({
  kind: "wait",
  why,
  soon: soon === "soon",
});

const bestOf = (standbys: readonly StandbyReport[]): StandbyReport | undefined =>
  standbys.find((one) => !standbys.some((other) => isPreferred(other, one)));

function isPreferred(one: StandbyReport, other: StandbyReport): boolean {
  if (one.timeline !== other.timeline) return one.timeline > other.timeline;
  return one.lsn === other.lsn ? one.node < other.node : one.lsn > other.lsn;
}

/** Rejects standbys that belong to another cluster. */
function systemIdMismatch(
  standbys: readonly StandbyReport[],
  primaryInfo: PrimaryInfo | undefined,
): string | undefined {
  const expected = primaryInfo?.systemIdentifier ?? standbys[0]?.systemIdentifier;
  const foreign = standbys.find(({ systemIdentifier }) => systemIdentifier !== expected);
  return foreign && `node ${foreign.node} belongs to another cluster`;
}
