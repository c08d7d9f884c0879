/**
 * Decides which lost nodes are reattached automatically. A lost node normally stays detached,
 * because it may have missed writes or a promotion. If all nodes were down or no standby could be
 * promoted, neither happened and clients are waiting. Nodes detached by an operator stay detached.
 */

import {
  type BackendNode,
  type ClusterState,
  changeOf,
  hasPrimary,
  isLive,
  type NodeId,
} from "../base/state.ts";
import { type Lineage, succeeds } from "./primary.ts";

/** A node that was lost. Times are milliseconds since the epoch. */
type Loss = { readonly node: NodeId; readonly at: number; readonly wasUsed: boolean };

export type LostNodes = {
  /** In the order in which they were lost. */
  readonly losses: readonly Loss[];
  /** Nodes that may be reattached automatically when they respond. */
  readonly awaited: ReadonlySet<NodeId>;
  /** The last node that was the primary. */
  readonly lastPrimary: NodeId | undefined;
  /** Former primaries that were replaced by another one, and have not been attached since. */
  readonly succeeded: ReadonlySet<NodeId>;
};

export const noneLost: LostNodes = {
  losses: [],
  awaited: new Set(),
  lastPrimary: undefined,
  succeeded: new Set(),
};

/**
 * Nodes lost within this window belong to one outage, since their health checks fail at different
 * times.
 */
const TOGETHER_MS = 300_000;

/** Updates `lost` after a change of the cluster. */
export function noteChange(lost: LostNodes, before: ClusterState, after: ClusterState): LostNodes {
  const { lost: gone, joined } = changeOf(before, after);
  const newest = gone.flatMap((node): readonly Loss[] => {
    const { status, isRetired, lastStatusChange: at } = after.nodes[node] ?? {};
    if (status !== "down" || isRetired === true || at === undefined) return [];
    return [{ node, at, wasUsed: before.nodes[node]?.status === "up" }];
  });
  const last = newest.at(-1);
  const losses = [...lost.losses, ...newest].filter(
    ({ node, at }) => !joined.includes(node) && at >= (last?.at ?? at) - TOGETHER_MS,
  );
  const primary = after.primary ?? before.primary ?? lost.lastPrimary;
  const succeeded = new Set(lost.succeeded);
  if (lost.lastPrimary !== undefined && primary !== lost.lastPrimary) {
    succeeded.add(lost.lastPrimary);
  }
  const awaited = new Set(lost.awaited);
  if (last !== undefined) {
    for (const node of awaitedNow(losses, after, primary)) awaited.add(node);
  }
  for (const node of joined) succeeded.delete(node);
  for (const node of [...joined, ...succeeded]) awaited.delete(node);
  return { losses, awaited, lastPrimary: primary, succeeded };
}

function awaitedNow(
  losses: readonly Loss[],
  state: ClusterState,
  primary: NodeId | undefined,
): readonly NodeId[] {
  const ids = losses.map(({ node }) => node);
  if (state.nodes.some(isLive)) return hasPrimary(state) ? ids.filter((id) => id === primary) : [];
  // Without a primary only the node that was lost last has all writes, unless no client was writing.
  const wasWritten = losses.some(({ wasUsed }) => wasUsed);
  return hasPrimary(state) || !wasWritten ? ids : ids.slice(-1);
}

/** "streaming" is a standby that receives WAL. "there" means reachable, role unknown. */
export type ServerAnswer = "primary" | "standby" | "streaming" | "there";

export type ReturnFacts = {
  readonly lost: LostNodes;
  readonly state: ClusterState;
  /** Probe results of the reachable nodes. */
  readonly answers: ReadonlyMap<NodeId, ServerAnswer>;
  /** The last known lineage of each server that was a primary. */
  readonly lineages: ReadonlyMap<NodeId, Lineage>;
  /** Who may be promoting a standby: nobody, failover_command, or pgpool itself. */
  readonly promoter: "nobody" | "command" | "pgpool";
  /** The wait for the remaining nodes, counted from the first response, has timed out. */
  readonly isLate: boolean;
};

export const askedNodes = (lost: LostNodes, state: ClusterState): readonly NodeId[] =>
  state.nodes
    .filter(({ status }) => status !== "unused")
    .filter(
      (node) => lost.awaited.has(node.id) || isAwaited(node) || mayHaveSwapped(node, lost, state),
    )
    .map(({ id }) => id);

const isAwaited = (node: BackendNode): boolean => node.status === "down" && node.isAwaited === true;

/**
 * Addresses that follow roles swap servers after a promotion: the last primary's node leads to a standby,
 * and its predecessor's node may lead to the promoted server.
 */
function mayHaveSwapped(node: BackendNode, lost: LostNodes, state: ClusterState): boolean {
  if (state.primary !== undefined || lost.lastPrimary === undefined) return false;
  const isLost = node.status === "down" && node.isRetired !== true && lost.succeeded.has(node.id);
  return isLost && state.nodes[lost.lastPrimary]?.serverRole === "standby";
}

function hasSwapped(node: BackendNode, { lost, state, answers, lineages }: ReturnFacts): boolean {
  if (!mayHaveSwapped(node, lost, state) || answers.get(node.id) !== "primary") return false;
  const own = lineages.get(node.id);
  const last = lost.lastPrimary === undefined ? undefined : lineages.get(lost.lastPrimary);
  if (own === undefined || own.systemIdentifier !== last?.systemIdentifier) return false;
  return own.timeline === last.timeline;
}

/** The nodes to attach now, the primary first. */
export function decideReturns(facts: ReturnFacts): readonly NodeId[] {
  const { state, answers } = facts;
  const back = returnsOfLost(facts);
  // Without a primary, a node that was promoted while it was detached is attached first.
  const wanted = state.primary === undefined ? "primary" : "streaming";
  const others = state.nodes.filter(
    (node) =>
      answers.get(node.id) === wanted &&
      !back.includes(node.id) &&
      ((isAwaited(node) && !isOutdated(node.id, facts)) || hasSwapped(node, facts)),
  );
  if (wanted === "primary" && (back.length > 0 || others.length > 1)) return back;
  return [...back, ...others.map(({ id }) => id)];
}

/** Whether the node is missing writes: it was superseded and has not been promoted since. */
function isOutdated(node: NodeId, { lost, lineages, answers, state }: ReturnFacts): boolean {
  // In other modes the timelines of the servers are independent.
  if (answers.get(node) !== "primary" || state.mode !== "streaming_replication") return false;
  const own = lineages.get(node);
  const last = lost.lastPrimary === undefined ? undefined : lineages.get(lost.lastPrimary);
  return succeeds(last, own) || (lost.succeeded.has(node) && !succeeds(own, last));
}

function returnsOfLost(facts: ReturnFacts): readonly NodeId[] {
  const { lost, state, answers, promoter, isLate } = facts;
  const here = [...lost.awaited]
    .filter((node) => answers.has(node) && !isOutdated(node, facts))
    .sort((a, b) => a - b);
  if (!hasPrimary(state)) return here;
  const followers = here.filter((node) => answerOf(node, facts) !== "primary");
  if (state.primary !== undefined) return followers;
  // A subscriber would receive writes although it may be missing the publisher's latest ones.
  const { lastPrimary } = lost;
  const isPublisherMissing =
    lastPrimary !== undefined && lost.awaited.has(lastPrimary) && !here.includes(lastPrimary);
  if (state.mode === "logical_replication" && isPublisherMissing) return [];
  const isAlone = !state.nodes.some(isLive);
  if (!isAlone && promoter !== "nobody") return [];
  if (promoter === "pgpool") return isLate ? followers : [];
  const primaries = here.filter((node) => isPrimary(node, facts));
  // When two servers are primaries, an operator has to decide.
  if (primaries.length > 1) return [];
  const all = [...primaries, ...followers.filter((node) => !primaries.includes(node))];
  return primaries.length === 1 || isLate || here.length === lost.awaited.size ? all : [];
}

/** In logical replication every server reports itself as primary. */
const answerOf = (node: NodeId, { state, answers }: ReturnFacts): ServerAnswer | undefined =>
  state.mode === "logical_replication" ? "there" : answers.get(node);

/** A node whose role is unknown keeps its previous role. */
function isPrimary(node: NodeId, facts: ReturnFacts): boolean {
  const answer = answerOf(node, facts);
  return answer === "primary" || (answer === "there" && node === facts.lost.lastPrimary);
}
