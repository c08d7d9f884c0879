/** Validates and deduplicates transition requests. */

import { type ClusterState, isDetachable, type NodeId, STATUS_NUMBERS } from "../../base/state.ts";
import { isFailoverExternal } from "../../config/external_failover.ts";
import { hasBuiltinSwitchover, isAlreadyPromoted } from "../promotion/switchover.ts";
import type { FailoverRules } from "./failover.ts";
import type { FailoverRequest } from "./failover_request.ts";

/** Returns Pgpool-II's error message, or undefined if the request is valid. */
export function refusalOf(
  request: FailoverRequest,
  state: ClusterState,
  rules: FailoverRules,
  pid: number,
): string | undefined {
  const { backends } = rules;
  switch (request.kind) {
    case "detach":
    case "quarantine": {
      const refusals = request.nodes.map((id) => detachRefusal(id, state, backends, pid));
      return refusals.includes(undefined) ? undefined : (refusals[0] ?? "no node is specified");
    }
    case "attach":
    case "restore":
      if (isConfigured(request.node, state)) return undefined;
      return `invalid failback request, node id: ${request.node} is out of range. node id must be between [0 and ${NODE_COUNT_MAX}]`;
    case "promote":
      if (!isConfigured(request.node, state)) return `node id ${request.node} is not valid`;
      return externalFailoverRefusal(rules);
    case "switchover":
      if (!isConfigured(request.node, state)) return `node id ${request.node} is not valid`;
      if (isFailoverExternal(rules)) return externalFailoverRefusal(rules);
      if (state.primary === undefined) return "there is no primary node to take over from";
      return (
        statusRefusal(request.node, state) ??
        detachRefusal(state.primary, state, backends, pid) ??
        switchoverRefusal(request.node, state, rules)
      );
    case "force":
      return (
        statusRefusal(request.node, state) ??
        (state.primary === undefined
          ? undefined
          : detachRefusal(state.primary, state, backends, pid))
      );
    case "adopt":
    case "succeed":
    case "find":
    case "resume":
      return undefined;
  }
}

function switchoverRefusal(
  id: NodeId,
  state: ClusterState,
  rules: FailoverRules,
): string | undefined {
  const canPromote = rules.failover_command !== "" || hasBuiltinSwitchover(state, rules);
  if (canPromote || isAlreadyPromoted(id, state)) return undefined;
  return `a switchover needs failover_command to promote node ${id}: set it, or use failover_method = promote`;
}

/**
 * With external failover, such as Patroni, a promotion here would needlessly detach the other
 * nodes.
 */
function externalFailoverRefusal(rules: FailoverRules): string | undefined {
  if (!isFailoverExternal(rules)) return undefined;
  const name = rules.cluster_source === "static" ? "failover_method" : "cluster_source";
  return `${name} = ${rules[name]} disables promotion by pgpool: switch over with the cluster manager`;
}

/** The number in Pgpool-II's error message, whatever is configured. */
const NODE_COUNT_MAX = 128;

const isConfigured = (id: NodeId, state: ClusterState): boolean =>
  (state.nodes[id]?.port ?? 0) !== 0;

function statusRefusal(id: NodeId, state: ClusterState): string | undefined {
  const node = state.nodes[id];
  if (node === undefined || !isConfigured(id, state)) {
    return `invalid degenerate backend request, node id: ${id} is out of range. node id must be between [0 and ${NODE_COUNT_MAX}]`;
  }
  if (!isDetachable(node)) {
    return `invalid degenerate backend request, node id : ${id} status: [${STATUS_NUMBERS[node.status]}] is not valid for failover`;
  }
  return undefined;
}

function detachRefusal(
  id: NodeId,
  state: ClusterState,
  backends: FailoverRules["backends"],
  pid: number,
): string | undefined {
  const refusal = statusRefusal(id, state);
  if (refusal !== undefined || backends[id]?.flag.allowToFailover !== false) return refusal;
  return `degenerate backend request for node_id: ${id} from pid [${pid}] is canceled because failover is disallowed on the node`;
}

/** Duplicate requests are not queued. */
export function isSameRequest(one: FailoverRequest, other: FailoverRequest): boolean {
  if (one.kind !== other.kind || one.kind === "adopt") return false;
  return nodesOf(one).join() === nodesOf(other).join();
}

/** A promotion may detach any node, so it may undo any request. */
export function mayUndo(later: FailoverRequest, earlier: FailoverRequest): boolean {
  if (["promote", "switchover", "force"].includes(later.kind)) return true;
  return later.kind !== earlier.kind && nodesOf(later).some((id) => nodesOf(earlier).includes(id));
}

/** The nodes that a request names. */
export function nodesOf(request: FailoverRequest): readonly NodeId[] {
  if ("nodes" in request) return request.nodes;
  return "node" in request ? [request.node] : [];
}

/**
 * Rejects an admin command if the primary changed from `former` during the drain. It would detach
 * an unintended primary, or the one a failover is about to find.
 */
export function staleReason(
  request: FailoverRequest,
  former: NodeId | undefined,
  primary: NodeId | undefined,
): string | undefined {
  if (primary === former) return undefined;
  if (request.kind === "switchover" || (request.kind === "promote" && request.node !== primary))
    return "the primary has changed while it was drained";
  if (request.kind !== "detach") return undefined;
  const mayBePrimary = (node: NodeId) =>
    node !== former && (primary === undefined || node === primary);
  return request.nodes.some(mayBePrimary)
    ? "the primary has changed while the standby was drained"
    : undefined;
}
