/**
 * `synchronous_fencing`: a primary cannot acknowledge a commit without its synchronous standbys, so
 * disconnecting them fences it. Decides when that holds.
 */

import { type NodeId, nodeId } from "../../base/state.ts";
import type { PrimaryInfo, PromotionInput, StandbyReport } from "../promotion/promotion_input.ts";
import type { Conninfo } from "../servers/conninfo.ts";
import { parseSyncNames } from "./synchronous.ts";

/**
 * A standby is disconnected by setting its `host` to this socket directory, which does not exist. The
 * one setting survives a restart of the standby and tells any pgpool which failover was interrupted.
 */
export const fencedHost = (primary: NodeId): string => `/pgpool_fenced/node${primary}`;

/** The primary from which a standby with this `primary_conninfo` was disconnected. */
export function fencedPrimaryOf(conninfo: Conninfo | undefined): NodeId | undefined {
  const match = /^\/pgpool_fenced\/node(\d+)$/.exec(conninfo?.get("host") ?? "");
  return match === null ? undefined : nodeId(Number(match[1]));
}

/**
 * Returns why the primary could still acknowledge a commit after the standbys with these
 * application names are disconnected, or undefined if it could not.
 */
export function fencingRisk(
  primary: Pick<PrimaryInfo, "syncNames" | "syncStates" | "asyncCommit" | "duplicateNames">,
  primaryName: string,
  standbyNames: readonly string[],
): string | undefined {
  const rule = parseSyncNames(primary.syncNames);
  if (rule === undefined) return "replication is asynchronous";
  if (rule === "unreadable")
    return `could not parse synchronous_standby_names: ${primary.syncNames}`;
  if (primary.asyncCommit !== undefined) return primary.asyncCommit;
  if (rule.names.includes("*"))
    return "synchronous_standby_names contains *, so any WAL receiver can acknowledge commits";
  const duplicate = primary.duplicateNames?.find((name) => rule.names.includes(name));
  if (duplicate !== undefined) return `several WAL receivers are named "${duplicate}"`;
  // The list usually names every server, including the primary itself.
  const isOwnName = (name: string) =>
    hasName([primaryName], name) && !hasName([...primary.syncStates.keys()], name);
  const remaining = rule.names.filter((name) => !isOwnName(name) && !hasName(standbyNames, name));
  if (new Set(remaining).size < rule.count) return undefined;
  return `synchronous standby "${remaining[0]}" is not an attached, reachable node and can still acknowledge commits`;
}

/** Returns why the standby cannot be disconnected from `lost`. */
export function disconnectBlocker(standby: StandbyReport, lost: NodeId): string | undefined {
  const { node, mayDisconnect, repointBlocker, configError, fencedPrimary } = standby;
  if (mayDisconnect !== true)
    return `disconnecting node ${node} requires a superuser and PostgreSQL 13 or later`;
  const why = repointBlocker ?? (fencedPrimary === lost ? undefined : configError);
  return why === undefined ? undefined : `node ${node} cannot be disconnected: ${why}`;
}

/**
 * Like `fencingRisk`, for the attached standbys that respond during a failover. One that cannot be
 * disconnected counts as unreachable.
 */
export function failoverFencingRisk(input: PromotionInput): string | undefined {
  const blockers = input.standbys.map((each) => disconnectBlocker(each, input.lost));
  const standbys = input.standbys.filter((_, at) => blockers[at] === undefined);
  const risk = riskAfterDisconnecting({ ...input, standbys });
  return risk && (blockers.find((why) => why !== undefined) ?? risk);
}

function riskAfterDisconnecting(input: PromotionInput): string | undefined {
  const { lost, lostName, primaryInfo, standbys, others } = input;
  const missing = others.filter(({ node }) => !standbys.some((each) => each.node === node));
  if (primaryInfo === undefined) {
    if (!standbys.some(({ fencedPrimary }) => fencedPrimary === lost))
      return "the primary's synchronous_standby_names is unknown";
    // The pgpool that began the fence found some of the nodes sufficient, so all of them are.
    return missing[0] && `node ${missing[0].node} is not attached and reachable`;
  }
  const missingNames = missing.map(({ applicationName }) => applicationName);
  const names = standbys
    .flatMap(({ applicationName }) => applicationName ?? [])
    .filter((name) => !hasName(missingNames, name));
  return fencingRisk(primaryInfo, lostName, names);
}

/** Whether so many synchronous standbys stream from the primary that any fence would have disconnected one. */
export function isUnfenced(syncNames: string, streamingNames: readonly string[]): boolean {
  const rule = parseSyncNames(syncNames);
  if (typeof rule !== "object") return true;
  return new Set(rule.names.filter((name) => hasName(streamingNames, name))).size >= rule.count;
}

const hasName = (names: readonly string[], name: string): boolean =>
  names.some((each) => each.toLowerCase() === name.toLowerCase());
