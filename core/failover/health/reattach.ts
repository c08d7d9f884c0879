/**
 * Decides which lost nodes are reattached automatically. A lost node normally stays detached,
 * because it may have missed writes or a promotion. If all nodes were down or no standby could be
 * promoted, neither happened and clients are waiting. A standby that streams from the primary again is
 * also safe to use. Nodes detached by an operator stay detached.
 */

import type { Lineage } from "../../base/state.ts";
import {
  type BackendNode,
  type ClusterState,
  changeOf,
  hasPrimary,
  isLive,
  type NodeId,
} from "../../base/state.ts";
import { supersedes } from "../primary/primary.ts";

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
  readonly superseded: ReadonlySet<NodeId>;
};

export const noneLost: LostNodes = {
  losses: [],
  awaited: new Set(),
  lastPrimary: undefined,
  superseded: new Set(),
};

/**
 * Nodes lost within this window belong to one outage, since their health checks fail at different
 * times.
 */
const SAME_OUTAGE_MS = 300_000;

/** Updates `lost` after a change of the cluster. */
export function updateLostNodes(
  lost: LostNodes,
  before: ClusterState,
  after: ClusterState,
): LostNodes {
  const { lost: gone, joined } = changeOf(before, after);
  const newest = gone.flatMap((node): readonly Loss[] => {
    const { status, isRetired, lastStatusChange: at } = after.nodes[node] ?? {};
    if (status !== "down" || isRetired === true || at === undefined) return [];
    return [{ node, at, wasUsed: before.nodes[node]?.status === "up" }];
  });
  const last = newest.at(-1);
  const losses = [...lost.losses, ...newest].filter(
    ({ node, at }) => !joined.includes(node) && at >= (last?.at ?? at) - SAME_OUTAGE_MS,
  );
  const primary = after.primary ?? before.primary ?? lost.lastPrimary;
  const superseded = new Set(lost.superseded);
  if (lost.lastPrimary !== undefined && primary !== lost.lastPrimary) {
    superseded.add(lost.lastPrimary);
  }
  const awaited = new Set(lost.awaited);
  if (last !== undefined) {
    for (const node of awaitedNow(losses, after, primary)) awaited.add(node);
  }
  for (const node of joined) superseded.delete(node);
  for (const node of [...joined, ...superseded]) awaited.delete(node);
  return { losses, awaited, lastPrimary: primary, superseded };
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

/** "streaming" is a standby that receives WAL. "reachable" has an unknown role. */
export type ProbedRole = "primary" | "standby" | "streaming" | "reachable";

export type ReattachInput = {
  readonly lost: LostNodes;
  readonly state: ClusterState;
  /** Probe results of the reachable nodes. */
  readonly roles: ReadonlyMap<NodeId, ProbedRole>;
  /** The last known lineage of each server that was a primary. */
  readonly lineages: ReadonlyMap<NodeId, Lineage>;
  /** Who may be promoting a standby: nobody, failover_command, or pgpool itself. */
  readonly promoter: "nobody" | "command" | "pgpool";
  /** The wait for the remaining nodes, counted from the first response, has timed out. */
  readonly waitExpired: boolean;
};

export const nodesToProbe = (lost: LostNodes, state: ClusterState): readonly NodeId[] =>
  state.nodes
    .filter(({ status }) => status !== "unused")
    .filter(
      (node) =>
        lost.awaited.has(node.id) ||
        isAwaited(node) ||
        mayRejoin(node, state) ||
        mayHaveSwapped(node, lost, state),
    )
    .map(({ id }) => id);

/** As a standby, or as a primary that starts late. During a failover, built-in promotion decides. */
function mayRejoin({ id }: BackendNode, state: ClusterState): boolean {
  const { primary, lostPrimary, quarantinedPrimary, rejoinable = [] } = state;
  const isFailingOver = primary === undefined && (lostPrimary ?? quarantinedPrimary) !== undefined;
  return !isFailingOver && rejoinable.includes(id);
}

const isAwaited = (node: BackendNode): boolean => node.status === "down" && node.isAwaited === true;

/**
 * Addresses that follow roles swap servers after a promotion: the last primary's node leads to a standby,
 * and its predecessor's node may lead to the promoted server.
 */
function mayHaveSwapped(node: BackendNode, lost: LostNodes, state: ClusterState): boolean {
  if (state.primary !== undefined || lost.lastPrimary === undefined) return false;
  const isLost = node.status === "down" && node.isRetired !== true && lost.superseded.has(node.id);
  return isLost && state.nodes[lost.lastPrimary]?.serverRole === "standby";
}

function hasSwapped(node: BackendNode, { lost, state, roles, lineages }: ReattachInput): boolean {
  if (!mayHaveSwapped(node, lost, state) || roles.get(node.id) !== "primary") return false;
  const lineage = lineages.get(node.id);
  const last = lost.lastPrimary === undefined ? undefined : lineages.get(lost.lastPrimary);
  if (lineage === undefined || lineage.systemIdentifier !== last?.systemIdentifier) return false;
  return lineage.timeline === last.timeline;
}

/** The nodes to attach now, the primary first. */
export function nodesToReattach(input: ReattachInput): readonly NodeId[] {
  const { state, roles } = input;
  const reattachable = reattachableLostNodes(input);
  // Without a primary, a node that was promoted while it was detached is attached first.
  const wanted = state.primary === undefined ? "primary" : "streaming";
  const others = state.nodes.filter(
    (node) =>
      roles.get(node.id) === wanted &&
      !reattachable.includes(node.id) &&
      ((isAwaited(node) && !isOutdated(node.id, input)) ||
        (mayRejoin(node, state) && (wanted === "streaming" || input.promoter === "nobody")) ||
        hasSwapped(node, input)),
  );
  if (wanted === "primary" && (reattachable.length > 0 || others.length > 1)) return reattachable;
  return [...reattachable, ...others.map(({ id }) => id)];
}

/** Whether the node is missing writes: it was superseded and has not been promoted since. */
function isOutdated(node: NodeId, { lost, lineages, roles, state }: ReattachInput): boolean {
  // In other modes the timelines of the servers are independent.
  if (roles.get(node) !== "primary" || state.mode !== "streaming_replication") return false;
  const lineage = lineages.get(node);
  const last = lost.lastPrimary === undefined ? undefined : lineages.get(lost.lastPrimary);
  return supersedes(last, lineage) || (lost.superseded.has(node) && !supersedes(lineage, last));
}

function reattachableLostNodes(input: ReattachInput): readonly NodeId[] {
  const { lost, state, roles, promoter, waitExpired } = input;
  const reachable = [...lost.awaited]
    .filter((node) => roles.has(node) && !isOutdated(node, input))
    .sort((a, b) => a - b);
  if (!hasPrimary(state)) return reachable;
  const followers = reachable.filter((node) => roleOf(node, input) !== "primary");
  if (state.primary !== undefined) return followers;
  // A subscriber would receive writes although it may be missing the publisher's latest ones.
  const { lastPrimary } = lost;
  const isPublisherMissing =
    lastPrimary !== undefined && lost.awaited.has(lastPrimary) && !reachable.includes(lastPrimary);
  if (state.mode === "logical_replication" && isPublisherMissing) return [];
  const allDown = !state.nodes.some(isLive);
  if (!allDown && promoter !== "nobody") return [];
  if (promoter === "pgpool") return waitExpired ? followers : [];
  const primaries = reachable.filter((node) => isPrimary(node, input));
  // When two servers are primaries, an operator has to decide.
  if (primaries.length > 1) return [];
  const all = [...primaries, ...followers.filter((node) => !primaries.includes(node))];
  return primaries.length === 1 || waitExpired || reachable.length === lost.awaited.size ? all : [];
}

/** In logical replication every server reports itself as primary. */
const roleOf = (node: NodeId, { state, roles }: ReattachInput): ProbedRole | undefined =>
  state.mode === "logical_replication" ? "reachable" : roles.get(node);

/** A node whose role is unknown keeps its previous role. */
function isPrimary(node: NodeId, input: ReattachInput): boolean {
  const role = roleOf(node, input);
  return role === "primary" || (role === "reachable" && node === input.lost.lastPrimary);
}
