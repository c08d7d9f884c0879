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
import { ORDER_WAIT_MS, type RequestDetails } from "../../core/cluster/control.ts";
import type { FailoverRequest } from "../../core/cluster/failover_request.ts";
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
    (details.again ? REQUEST_FLAGS.update : 0);
  switch (request.kind) {
    case "detach":
      return { name: "DEGENERATE_BACKEND_REQUEST", flags, nodes: request.nodes };
    case "attach":
      return { name: "FAILBACK_REQUEST", flags, nodes: [request.node] };
    case "promote":
      return { name: "PROMOTE_BACKEND_REQUEST", flags, nodes: [request.node] };
    case "switchover": {
      // The request names the new primary, with a flag for the switchover.
      const meant = flags | REQUEST_FLAGS.switchover | REQUEST_FLAGS.promote;
      return { name: "DEGENERATE_BACKEND_REQUEST", flags: meant, nodes: [request.node] };
    }
    case "quarantine":
    case "restore":
    case "adopt":
    case "succeed":
    case "find":
    case "resume":
      return undefined;
  }
}

const ORDER_RETRIED_MS = 7500;

/**
 * Whether the request is not put to the cluster again. An order that no leader takes must be refused before it is
 * acknowledged. Afterwards the operator relies on it, so it is tried as long as any request.
 */
export function isOverdue({ isAwaited, gracefully }: RequestDetails, elapsedMs: number): boolean {
  if (isAwaited !== true || gracefully === true) return false;
  return elapsedMs >= ORDER_RETRIED_MS && elapsedMs < ORDER_WAIT_MS;
}

/** The requests to the control plane for a decision of the cluster. */
export function requestsOf(
  name: FailoverFunction,
  nodes: readonly number[],
  flags: number,
): readonly FailoverRequest[] {
  const ids = nodes.map((id) => nodeId(id));
  switch (name) {
    case "DEGENERATE_BACKEND_REQUEST": {
      if ((flags & REQUEST_FLAGS.promote) !== 0) {
        return ids.map((node) => ({ kind: "switchover", node }));
      }
      const byOperator = (flags & REQUEST_FLAGS.confirmed) !== 0;
      const why = byOperator
        ? "by order of an operator at another pgpool node"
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
 * Whether the request has been carried out according to the status in this pgpool. `former` was the primary
 * when the request was made.
 */
export function isCarriedOut(
  { name, nodes, flags }: Call,
  state: ClusterState,
  former: NodeId | undefined,
): boolean {
  if (detachedPrimary(state) !== undefined) return false;
  const isSwitchover =
    name === "DEGENERATE_BACKEND_REQUEST" && (flags & REQUEST_FLAGS.promote) !== 0;
  // failover_command may promote another node than the named one, or none.
  if (isSwitchover && former !== undefined && state.nodes[former]?.status === "down") return true;
  const every = (holds: (node: BackendNode) => boolean) =>
    nodes.every((id) => state.nodes.some((node) => node.id === id && holds(node)));
  if (isSwitchover || name === "PROMOTE_BACKEND_REQUEST")
    return every(({ id }) => id === state.primary);
  return every(name === "FAILBACK_REQUEST" ? isLive : ({ status }) => status === "down");
}

/**
 * Whether a request counts as done only when the leader has said so. A client that does not write to an attached
 * server would make it differ, and the clients of a drained primary would return to it.
 */
export const needsConfirmation = ({ name }: Call, { gracefully }: RequestDetails): boolean =>
  name === "FAILBACK_REQUEST" || gracefully === true;

const FUNCTION_WORDS: { readonly [F in FailoverFunction]: string } = {
  DEGENERATE_BACKEND_REQUEST: "degenerate backend",
  FAILBACK_REQUEST: "failback",
  PROMOTE_BACKEND_REQUEST: "promote backend",
};

/** The log message about the decision. */
export function verdictText(
  { name, nodes }: Call,
  result: FailoverResult,
  details: RequestDetails,
  pid: number,
): string {
  const count = `${nodes.length} node(s) from pid [${pid}]`;
  const one = `node_id: ${nodes.join(", ")} from pid [${pid}]`;
  const words = FUNCTION_WORDS[name];
  switch (result) {
    case "WILL_BE_DONE":
      return `${words} request for ${count}, will be handled by watchdog`;
    case "NO_QUORUM":
    case "CONSENSUS_MAY_FAIL":
      if (name === "DEGENERATE_BACKEND_REQUEST" && !details.again) {
        return `${words} request for ${count}, is changed to quarantine node request by watchdog`;
      }
      return `${words} request for ${one}, is canceled because watchdog does not hold quorum`;
    case "BUILDING_CONSENSUS":
      return `${words} request for ${one}, will be handled by watchdog, which is building consensus for request`;
    default:
      return `${words} request for ${one}, is canceled by other pgpool (${result})`;
  }
}

/** `up` and `waiting` are the same for other pgpools. */
export const kindOf = (status: NodeStatus): string => (status === "up" ? "waiting" : status);

/** The status code for other pgpools. A quarantine concerns only this one. */
const toldStatus = (status: NodeStatus): number =>
  status === "quarantine" ? STATUS_NUMBERS.waiting : STATUS_NUMBERS[status];

/**
 * `isSearched`: whether the search for the primary has ended, so that a missing one means that there is
 * none.
 */
export function viewOf(
  state: ClusterState,
  isSearched: boolean,
  detached?: DetachedPrimary,
): BackendView {
  return {
    status: {
      statuses: state.nodes.map(({ status }) => toldStatus(status)),
      primary: state.primary ?? (isSearched ? -1 : -2),
      ...(detached && (state.ongoing === "failover" ? { detached } : { unreplaced: detached })),
    },
    quarantined: state.nodes.filter(({ status }) => status === "quarantine").map(({ id }) => id),
    quarantinedPrimary: state.quarantinedPrimary,
  };
}

/**
 * The detached primary that has no successor yet. `heard` is the leader's word on it: only the pgpool that has
 * detached a node knows whether an operator gave the order.
 */
export function detachmentOf(
  state: ClusterState,
  heard: DetachedPrimary | undefined,
): DetachedPrimary | undefined {
  const lost = unreplacedPrimary(state);
  if (lost === undefined) return undefined;
  return heard?.node === lost.id ? heard : { node: lost.id, byOperator: lost.isRetired === true };
}

/** A text that changes whenever the other pgpools need the new status. */
export function summaryOf(state: ClusterState): string {
  const kinds = state.nodes.map(({ status }) => kindOf(status));
  return JSON.stringify([kinds, state.primary, unreplacedPrimary(state)?.id]);
}

/** The request that takes over the status from another pgpool. */
export function adoptionOf(
  state: ClusterState,
  told: BackendView["status"],
): Extract<FailoverRequest, { readonly kind: "adopt" }> {
  const own = {
    statuses: state.nodes.map(({ status }) => STATUS_NUMBERS[status]),
    quarantined: [],
    primary: state.primary ?? -1,
  };
  const sync = syncBackends(own, told, state.mode === "streaming_replication");
  const statuses = new Map(sync.statuses.map((status, id) => [nodeId(id), status]));
  const lost = told.detached ?? told.unreplaced;
  // This pgpool may have found the next primary already.
  if (lost !== undefined && statuses.get(nodeId(sync.primary)) !== "waiting") {
    const ongoing = told.detached && ({ ongoing: "failover" } as const);
    const search = { isSearching: true, lostPrimary: nodeId(lost.node), ...ongoing };
    return { kind: "adopt", statuses, primary: undefined, ...search };
  }
  // The leader knows no primary while it has that in quarantine too.
  const { quarantinedPrimary: former } = state;
  const restored = former !== undefined && statuses.get(former) === "waiting" ? former : undefined;
  return { kind: "adopt", statuses, primary: sync.primary < 0 ? restored : nodeId(sync.primary) };
}
