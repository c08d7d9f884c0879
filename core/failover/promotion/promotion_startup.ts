/**
 * `promote_at_startup`: replaces a primary that this process has never seen. Its settings and position
 * come from pgpool_primary, and it may have run for a long time after that file was written.
 */

import type { ClusterState, NodeId } from "../../base/state.ts";
import { type PrimaryRecord, serverOf } from "../primary/primary_record.ts";
import { parseSyncNames } from "../synchronous/synchronous.ts";
import type { PrimaryInfo, PromotionInput } from "./promotion_input.ts";

/** The recorded primary, if it has failed and no failover is in progress. Not if an operator detached it. */
export function failedPrimary(
  { nodes, primary, lostPrimary, ongoing, rejoinable = [] }: ClusterState,
  record: PrimaryRecord | undefined,
): NodeId | undefined {
  if (primary !== undefined || lostPrimary !== undefined || ongoing !== undefined) return undefined;
  return nodes.find((node) => rejoinable.includes(node.id) && serverOf(node) === record?.server)
    ?.id;
}

/** Without `syncStates`, no single standby is assumed to have all commits. */
export const recordedPrimaryInfo = (
  node: NodeId,
  record: PrimaryRecord | undefined,
): PrimaryInfo | undefined =>
  record?.replication && { ...record.replication, ...record.lineage, node, syncStates: new Map() };

/** Returns why the record does not justify a promotion. `dataLossRisk` also requires every standby. */
export function startupRisk(input: PromotionInput): string | undefined {
  const { lost, oldPrimary, primaryInfo, standbys, fence, maxLag } = input;
  // The pgpool that began the fence has made these checks.
  if (!input.isStartup || standbys.some(({ fencedPrimary }) => fencedPrimary === lost))
    return undefined;
  if (primaryInfo === undefined)
    return `pgpool_primary does not contain the replication settings of node ${lost}`;
  const streaming = standbys.find((each) => each.streaming);
  if (streaming !== undefined && fence === "none")
    return `node ${streaming.node} is still streaming from node ${lost}, whose settings may have changed while pgpool was stopped`;
  const isPositionFinal = input.wasSeenStopped === true && oldPrimary.kind === "refused";
  if (maxLag < 0 || isPositionFinal || waitsForNamedStandbys(primaryInfo)) return undefined;
  return `node ${lost} failed while pgpool was stopped and had no named synchronous standbys, so failover_max_lag cannot be checked`;
}

export function waitsForNamedStandbys({ syncNames, asyncCommit }: PrimaryInfo): boolean {
  const rule = parseSyncNames(syncNames);
  return typeof rule === "object" && !rule.names.includes("*") && asyncCommit === undefined;
}

/** A server that was promoted while pgpool was stopped, or that follows such a server. */
export function serverOnNewerTimeline(input: PromotionInput): NodeId | undefined {
  const { isStartup, primaryInfo, standbys, detached, primaries } = input;
  if (!isStartup || primaryInfo === undefined) return undefined;
  // Without a server that could be its primary, such a standby has only diverged.
  if (standbys.length + detached.length === input.others.length) return undefined;
  return [...primaries, ...standbys, ...detached].find(
    ({ systemIdentifier, timeline }) =>
      systemIdentifier === primaryInfo.systemIdentifier && timeline > primaryInfo.timeline,
  )?.node;
}
