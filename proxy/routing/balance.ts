/**
 * Selects a session's load-balance node by redirect preferences, weights and replication lag. The
 * caller supplies the randomness.
 */

import type { Random } from "../../core/base/ports.ts";
import {
  type BackendNode,
  type ClusterState,
  changeOf,
  isLive,
  type NodeId,
  nodeId,
  primaryOrMain,
} from "../../core/base/state.ts";
import type { Redirect } from "../../core/config/schema.ts";
import type { RoutingRules } from "./rules.ts";

/** The session: its names for the redirect lists, and the nodes that it can use. */
export type Reader = {
  readonly user: string;
  readonly database: string;
  readonly applicationName: string;
  /** Nodes to which the session has no connection. */
  readonly lostNodes: ReadonlySet<NodeId>;
};

const isStreaming = (cluster: ClusterState): boolean =>
  cluster.mode === "streaming_replication" || cluster.mode === "logical_replication";

/** The primary or main node; node 0 when all nodes are down, where the connection then fails. */
export const primaryOf = (cluster: ClusterState): NodeId => primaryOrMain(cluster) ?? nodeId(0);

export const isUsable = (reader: Reader, node: BackendNode): boolean =>
  isLive(node) && !reader.lostNodes.has(node.id);

export const mayRead = (reader: Reader, node: BackendNode): boolean =>
  isUsable(reader, node) && !node.noLoadBalance;

/**
 * Calls `random` once, or twice if no redirect decides. It is not called when load balancing is
 * off.
 */
export function chooseLoadBalanceNode(
  reader: Reader,
  cluster: ClusterState,
  rules: RoutingRules,
  random: Random,
): NodeId {
  const primary = primaryOf(cluster);
  if (!rules.loadBalance || cluster.mode === "raw") return primary;
  const draw = random();
  const redirect = isStreaming(cluster) ? redirectOf(reader, cluster, rules) : undefined;
  const isChosen = redirect !== undefined && draw <= redirect.ratio;
  let excluded: NodeId | undefined;
  if (redirect?.node === "standby") {
    if (!isChosen) return primary;
    excluded = primary;
  } else if (redirect !== undefined) {
    const node = redirect.node === "primary" ? primary : redirect.node;
    if (node !== primary && isLagging(cluster, rules, node)) {
      if (rules.preferLowerDelay) return leastDelayed(reader, cluster, rules);
    }
    if (isChosen) return node;
    excluded = node;
  }
  const winner = pickByWeight(reader, cluster, excluded, random());
  if (rules.preferLowerDelay && isLagging(cluster, rules, winner)) {
    return leastDelayed(reader, cluster, rules);
  }
  return winner;
}

const weightOf = (node: BackendNode | undefined) => (node?.noLoadBalance ? 0 : node?.weight);

/** Whether a node was attached, or a weight has changed. */
export function needsRebalancing(before: ClusterState, after: ClusterState): boolean {
  if (after.mode === "raw") return false;
  const isReweighted = before.nodes.some(
    (node) => weightOf(after.nodes[node.id]) !== weightOf(node),
  );
  return isReweighted || changeOf(before, after).joined.length > 0;
}

/** The node that this seed selects, ignoring lag; undefined while that node is lagging. */
export function nodeForSeed(
  reader: Reader,
  cluster: ClusterState,
  rules: RoutingRules,
  balanceSeed: number,
): NodeId | undefined {
  const baseRules = rules.preferLowerDelay ? { ...rules, preferLowerDelay: false } : rules;
  const node = chooseLoadBalanceNode(reader, cluster, baseRules, seededRandom(balanceSeed));
  return isLagging(cluster, rules, node) ? undefined : node;
}

/** A repeatable sequence for one selection: the low bits of the seed, then the seed itself. */
export function seededRandom(balanceSeed: number): Random {
  let count = 0;
  return () => (count++ === 0 ? (balanceSeed * 2 ** 20) % 1 : balanceSeed);
}

/** A redirect rule assigns whole sessions to nodes, so it overrides the adaptive policy. */
export const balancesAdaptively = (
  reader: Reader & { readonly releasesConnections: boolean },
  rules: RoutingRules,
): boolean =>
  rules.isAdaptive && reader.releasesConnections && matchingRedirect(reader, rules) === undefined;

/** The redirect rule that applies, unless its node is unusable. */
export function redirectOf(
  reader: Reader,
  cluster: ClusterState,
  rules: RoutingRules,
): Redirect | undefined {
  const found = matchingRedirect(reader, rules);
  if (found === undefined || typeof found.node === "string") return found;
  const node = cluster.nodes[found.node];
  if (node === undefined) return { ...found, node: firstUsable(reader, cluster) };
  return mayRead(reader, node) ? found : undefined;
}

/** application_name comes before database, database before user. */
const matchingRedirect = (reader: Reader, { redirects }: RoutingRules): Redirect | undefined =>
  (reader.applicationName === ""
    ? undefined
    : firstMatch(redirects.appName, reader.applicationName)) ??
  firstMatch(redirects.database, reader.database) ??
  firstMatch(redirects.user, reader.user);

function firstMatch(list: readonly Redirect[], name: string): Redirect | undefined {
  for (const redirect of list) if (redirect.pattern.test(name)) return redirect;
  return undefined;
}

/** The live node of the lowest id that the session can use. */
function firstUsable(reader: Reader, cluster: ClusterState): NodeId {
  return cluster.nodes.find((node) => mayRead(reader, node))?.id ?? primaryOf(cluster);
}

/** Chooses a node by weight: each node has its part of [0, 1), in the order of ids. */
function pickByWeight(
  reader: Reader,
  cluster: ClusterState,
  excluded: NodeId | undefined,
  draw: number,
): NodeId {
  let total = 0;
  for (const node of cluster.nodes) {
    if (node.id !== excluded && mayRead(reader, node)) total += node.weight;
  }
  const ticket = draw * total;
  let sum = 0;
  let winner: NodeId | undefined;
  for (const node of cluster.nodes) {
    if (node.id === excluded || node.weight <= 0 || !mayRead(reader, node)) continue;
    if (winner !== undefined && ticket < sum) break;
    winner = node.id;
    sum += node.weight;
  }
  return winner ?? firstUsable(reader, cluster);
}

/** Why a standby could return other results than the primary, however current it is. */
export function mismatchOf(
  node: BackendNode | undefined,
): "unverified_standby" | "different_settings" | undefined {
  if (node?.isUnverified) return "unverified_standby";
  return node?.differingSetting === undefined ? undefined : "different_settings";
}

/**
 * Whether the node has a mismatch or, in streaming replication, exceeds the lag threshold or will never catch up.
 * Lag is compared only with the threshold of the same unit; Pgpool-II compares it with both.
 */
export function isLagging(cluster: ClusterState, rules: RoutingRules, id: NodeId): boolean {
  const node = cluster.nodes[id];
  if (node === undefined || id === cluster.primary) return false;
  if (mismatchOf(node) !== undefined) return true;
  if (cluster.mode !== "streaming_replication") return false;
  if (node.noLoadBalance) return true; // stops the reads of sessions that have already chosen it
  const limit = node.delayByTime ? rules.delayMaxMicroseconds : rules.delayMaxBytes;
  return (limit > 0 && node.delay > limit) || node.isSuperseded === true;
}

/** The least-lagging standby within the threshold. The higher weight breaks ties. */
function leastDelayed(reader: Reader, cluster: ClusterState, rules: RoutingRules): NodeId {
  const primary = primaryOf(cluster);
  let best: BackendNode | undefined;
  for (const node of cluster.nodes) {
    if (node.id === primary || node.weight <= 0 || !mayRead(reader, node)) continue;
    if (isLagging(cluster, rules, node.id)) continue;
    const isBetter =
      best === undefined ||
      node.delay < best.delay ||
      (node.delay === best.delay && node.weight > best.weight);
    if (isBetter) best = node;
  }
  return best?.id ?? primary;
}
