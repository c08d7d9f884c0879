/**
 * Converts between the control plane's requests and the watchdog's messages about backends and their
 * status.
 */

import {
  type BackendNode,
  type ClusterState,
  detachedPrimary,
  isLive,
  type NodeId,
  type NodeStatus,
  nodeId,
  STATUS_NUMBERS,
  unreplacedPrimary,
} from "../../core/base/state.ts";
import {
  ADMIN_WAIT_MS,
  type AdminResult,
  type ClusterDecision,
  type RequestDetails,
} from "../../core/failover/transitions/control.ts";
import type { FailoverRequest } from "../../core/failover/transitions/failover_request.ts";
import {
  type DetachedPrimary,
  type FailoverFunction,
  type FailoverResult,
  REQUEST_FLAGS,
} from "../protocol/bodies.ts";
import { syncBackends } from "./backends.ts";
import type { BackendView } from "./node.ts";

export type Call = {
  readonly name: FailoverFunction;
  readonly flags: number;
  readonly nodes: readonly number[];
};

/** Undefined for requests that only concern this pgpool. */
export function callOf(request: FailoverRequest, details: RequestDetails): Call | undefined {
  const flags =
    (details.switchover ? REQUEST_FLAGS.switchover : 0) |
    (details.confirmed ? REQUEST_FLAGS.confirmed : 0) |
    (details.isAwaited ? REQUEST_FLAGS.operator : 0) |
    (details.isRevote ? REQUEST_FLAGS.update : 0);
  switch (request.kind) {
    case "detach":
      return { name: "DEGENERATE_BACKEND_REQUEST", flags, nodes: request.nodes };
    case "attach":
      return { name: "FAILBACK_REQUEST", flags, nodes: [request.node] };
    case "promote":
      return { name: "PROMOTE_BACKEND_REQUEST", flags, nodes: [request.node] };
    case "switchover": {
      // The request names the new primary, with a flag for the switchover.
      const force = request.force ? REQUEST_FLAGS.force : 0;
      const switchoverFlags = flags | REQUEST_FLAGS.switchover | REQUEST_FLAGS.promote | force;
      return { name: "DEGENERATE_BACKEND_REQUEST", flags: switchoverFlags, nodes: [request.node] };
    }
    case "force":
    case "quarantine":
    case "restore":
    case "adopt":
    case "succeed":
    case "find":
    case "resume":
      return undefined;
  }
}

const ADMIN_RETRY_WINDOW_MS = 7500;

/**
 * Whether to stop retrying. An admin command that no leader accepts must fail before it is
 * acknowledged. After that the operator relies on it, so it is retried like any request.
 */
export function isOverdue({ isAwaited, gracefully }: RequestDetails, elapsedMs: number): boolean {
  if (isAwaited !== true || gracefully === true) return false;
  return elapsedMs >= ADMIN_RETRY_WINDOW_MS && elapsedMs < ADMIN_WAIT_MS;
}

/** Converts a cluster decision to control plane requests. */
export function requestsOf(
  name: FailoverFunction,
  nodes: readonly number[],
  flags: number,
): readonly FailoverRequest[] {
  const ids = nodes.map((id) => nodeId(id));
  switch (name) {
    case "DEGENERATE_BACKEND_REQUEST": {
      if ((flags & REQUEST_FLAGS.promote) !== 0) {
        const force = (flags & REQUEST_FLAGS.force) !== 0;
        return ids.map((node) => ({ kind: "switchover", node, ...(force && { force }) }));
      }
      const byOperator = (flags & REQUEST_FLAGS.confirmed) !== 0;
      const why = byOperator
        ? "requested by an administrator on another pgpool node"
        : "the pgpool nodes agreed";
      return [{ kind: "detach", nodes: ids, why, byOperator }];
    }
    case "FAILBACK_REQUEST":
      return ids.map((node) => ({ kind: "attach", node }));
    case "PROMOTE_BACKEND_REQUEST":
      return ids.map((node) => ({ kind: "promote", node }));
  }
}

/**
 * Whether the local status reflects the request. `former` was the primary at request time, and
 * `wasDetached` tells whether it has been seen detached since.
 */
export function isApplied(
  { name, nodes, flags }: Call,
  state: ClusterState,
  former: NodeId | undefined,
  wasDetached = false,
): boolean {
  if (detachedPrimary(state) !== undefined) return false;
  const isSwitchover =
    name === "DEGENERATE_BACKEND_REQUEST" && (flags & REQUEST_FLAGS.promote) !== 0;
  if (isSwitchover && wasDetached) return true; // possibly rolled back
  // failover_command may promote another node than the named one, or none.
  if (isSwitchover && former !== undefined && state.nodes[former]?.status === "down") return true;
  const every = (predicate: (node: BackendNode) => boolean) =>
    nodes.every((id) => state.nodes.some((node) => node.id === id && predicate(node)));
  if (isSwitchover || name === "PROMOTE_BACKEND_REQUEST")
    return every(({ id }) => id === state.primary);
  return every(name === "FAILBACK_REQUEST" ? isLive : ({ status }) => status === "down");
}

/**
 * Whether completion requires the leader's confirmation. An attached server would diverge if a
 * client skipped it, and clients would return to a drained primary.
 */
export const needsConfirmation = ({ name }: Call, { gracefully }: RequestDetails): boolean =>
  name === "FAILBACK_REQUEST" || gracefully === true;

export type ForwardedWait = {
  readonly state: ClusterState;
  readonly elapsedMs: number;
  /** `recovery_timeout`. */
  readonly timeoutMs: number;
  /** The leader that accepted the request. */
  readonly leader: string | undefined;
  readonly hasLeaderChanged: boolean;
  /** What the leader has reported. */
  readonly result: AdminResult | undefined;
};

/** The outcome of a forwarded request that `isApplied` does not confirm; undefined to keep waiting. */
export function forwardedOutcome(
  call: Call,
  details: RequestDetails,
  { state, elapsedMs, timeoutMs, leader, hasLeaderChanged, result }: ForwardedWait,
): ClusterDecision | undefined {
  const name = leader === undefined ? "the leader" : `the leader ${leader}`;
  if (result?.kind === "done") return "done_elsewhere";
  if (result !== undefined) return { ...result, detail: `Reported by ${name}.` };
  if (elapsedMs < ADMIN_WAIT_MS) return undefined;
  const mustConfirm = needsConfirmation(call, details);
  // A detached primary's failover can take minutes, and is acknowledged early on the leader too.
  const isDetached =
    call.name === "DEGENERATE_BACKEND_REQUEST" &&
    (call.flags & REQUEST_FLAGS.promote) === 0 &&
    call.nodes.every((id) => state.nodes[id]?.status === "down");
  if (!mustConfirm && (isDetached || details.isAwaited !== true)) return "done_elsewhere";
  if (elapsedMs < timeoutMs && (mustConfirm || !hasLeaderChanged)) return undefined;
  const what = call.name === "FAILBACK_REQUEST" ? "attached the node" : "executed the command";
  const detail = "It may still do so. See its log.";
  return { kind: "refused", why: `${name} has not ${what} in time`, detail };
}

const FUNCTION_LABELS: { readonly [F in FailoverFunction]: string } = {
  DEGENERATE_BACKEND_REQUEST: "degenerate backend",
  FAILBACK_REQUEST: "failback",
  PROMOTE_BACKEND_REQUEST: "promote backend",
};

/** The log message about the decision. */
export function decisionMessage(
  { name, nodes }: Call,
  result: FailoverResult,
  details: RequestDetails,
  pid: number,
): string {
  const count = `${nodes.length} node(s) from pid [${pid}]`;
  const one = `node_id: ${nodes.join(", ")} from pid [${pid}]`;
  const label = FUNCTION_LABELS[name];
  switch (result) {
    case "WILL_BE_DONE":
      return `${label} request for ${count}, will be handled by watchdog`;
    case "NO_QUORUM":
    case "CONSENSUS_MAY_FAIL":
      if (name === "DEGENERATE_BACKEND_REQUEST" && !details.isRevote) {
        return `${label} request for ${count}, is changed to quarantine node request by watchdog`;
      }
      return `${label} request for ${one}, is canceled because watchdog does not hold quorum`;
    case "BUILDING_CONSENSUS":
      return `${label} request for ${one}, will be handled by watchdog, which is building consensus for request`;
    default:
      return `${label} request for ${one}, is canceled by other pgpool (${result})`;
  }
}

/** `up` and `waiting` are the same for other pgpools. */
export const kindOf = (status: NodeStatus): string => (status === "up" ? "waiting" : status);

/** The status code sent to peers. A quarantine is local. */
const reportedStatus = (status: NodeStatus): number =>
  status === "quarantine" ? STATUS_NUMBERS.waiting : STATUS_NUMBERS[status];

const isKnownToBeRetired = ({ status, isRetired, wasDownAtStartup }: BackendNode): boolean =>
  status === "down" && isRetired === true && !wasDownAtStartup;

/**
 * `isSearched`: whether the search for the primary has ended, so that a missing one means that there is
 * none.
 */
export function viewOf(
  state: ClusterState,
  isSearched: boolean,
  detached?: DetachedPrimary,
): BackendView {
  const retired = state.nodes.filter(isKnownToBeRetired).map(({ id }) => id);
  return {
    status: {
      statuses: state.nodes.map(({ status }) => reportedStatus(status)),
      primary: state.primary ?? (isSearched ? -1 : -2),
      ...(state.rejoinable?.length ? { rejoinable: state.rejoinable } : {}),
      ...(retired.length > 0 && { retired }),
      ...(detached && (state.ongoing === "failover" ? { detached } : { unreplaced: detached })),
    },
    quarantined: state.nodes.filter(({ status }) => status === "quarantine").map(({ id }) => id),
    quarantinedPrimary: state.quarantinedPrimary,
  };
}

/**
 * The detached primary that has no successor yet. The leader's `reported` value takes precedence:
 * only the pgpool that detached a node knows whether an operator requested it.
 */
export function detachmentOf(
  state: ClusterState,
  reported: DetachedPrimary | undefined,
): DetachedPrimary | undefined {
  const lost = unreplacedPrimary(state);
  if (lost === undefined) return undefined;
  return reported?.node === lost.id
    ? reported
    : { node: lost.id, byOperator: lost.isRetired === true };
}

/** A fingerprint that changes whenever peers need a status update. */
export function summaryOf(state: ClusterState): string {
  const kinds = state.nodes.map(({ status }) => kindOf(status));
  return JSON.stringify([kinds, state.primary, unreplacedPrimary(state)?.id]);
}

/** Builds the request that applies a peer's backend status. */
export function syncRequestOf(
  state: ClusterState,
  reported: BackendView["status"],
): Extract<FailoverRequest, { readonly kind: "adopt" }> {
  const local = {
    statuses: state.nodes.map(({ status }) => STATUS_NUMBERS[status]),
    quarantined: [],
    primary: state.primary ?? -1,
  };
  const sync = syncBackends(local, reported, state.mode === "streaming_replication");
  const statuses = new Map(sync.statuses.map((status, id) => [nodeId(id), status]));
  const rejoinable = reported.rejoinable?.map((id) => nodeId(id));
  const retired = reported.retired?.map((id) => nodeId(id));
  const lists = { ...(rejoinable && { rejoinable }), ...(retired && { retired }) };
  const request = { kind: "adopt", statuses, ...lists } as const;
  const lost = reported.detached ?? reported.unreplaced;
  // This pgpool may have found the next primary already.
  if (lost !== undefined && statuses.get(nodeId(sync.primary)) !== "waiting") {
    const ongoing = reported.detached && ({ ongoing: "failover" } as const);
    const search = { isSearching: true, lostPrimary: nodeId(lost.node), ...ongoing };
    const planned = reported.detached?.byOperator && { byOperator: true };
    return { ...request, primary: undefined, ...search, ...planned };
  }
  // The leader reports no primary while it has also quarantined it.
  const { quarantinedPrimary: former } = state;
  const restored = former !== undefined && statuses.get(former) === "waiting" ? former : undefined;
  return { ...request, primary: sync.primary < 0 ? restored : nodeId(sync.primary) };
}
