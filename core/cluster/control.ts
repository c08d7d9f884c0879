/**
 * The interface between the control plane (proxy/cluster) and the parts of pgpool that give it orders: PCP,
 * online recovery and the watchdog. The texts of refusals are those of Pgpool-II's PCP server. `OtherPgpools` is
 * the way in which the control plane asks the other pgpools of a watchdog cluster; cmd/ implements it.
 */

import type { ClusterState, NodeId } from "../base/state.ts";
import type { FailoverRequest } from "./failover_request.ts";
import type { NodeHealth } from "./health.ts";

/** The outcome of an order. `why` is for the operator. */
export type OrderResult =
  | { readonly kind: "done" }
  | { readonly kind: "refused"; readonly why: string; readonly detail?: string | undefined };

export type PromoteOptions = {
  /**
   * True: the primary is detached and failover_command promotes this node. False: only the status in pgpool
   * changes.
   */
  readonly switchover: boolean;
  readonly gracefully: boolean;
};

export interface ClusterControl {
  /** The current snapshot. Its field `ongoing` names the transition that is being carried out. */
  readonly state: ClusterState;
  healthOf(node: NodeId): NodeHealth;
  /** These functions resolve when the order has been carried out or refused. They never reject. */
  detachNode(node: NodeId, options: { readonly gracefully: boolean }): Promise<OrderResult>;
  attachNode(node: NodeId): Promise<OrderResult>;
  promoteNode(node: NodeId, options: PromoteOptions): Promise<OrderResult>;
  /**
   * Resolves when no transition is under way. Until `release` no other one begins, and requests wait; only
   * the holder can attach a node.
   */
  hold(): Promise<Hold>;
}

/** New clients wait until `release`. `empty` is true when all sessions have ended. */
export type Quiesced = {
  readonly empty: boolean;
  /**
   * Asks the other pgpools whether they have let clients in meanwhile. Resolves to the reason if that is
   * possible.
   */
  doubt(): Promise<string | undefined>;
  release(): void;
};

/**
 * No new transaction begins on the drained nodes until `release`. `empty` is true when none runs there any
 * more.
 */
export type Drained = { readonly empty: boolean; release(): void };

/** Held by an online recovery, so that no transition begins. */
export interface Hold {
  /** Attaches the recovered node before the requests that wait. */
  attach(node: NodeId): Promise<OrderResult>;
  /** Lets transitions begin again. May be called twice. */
  release(): void;
}

/** The decision of the watchdog cluster on a request of this pgpool. */
export type Verdict =
  | "proceed"
  /** Only this pgpool stops using the node, until the node answers or the other pgpools agree. */
  | "quarantine"
  /** Another pgpool has carried out the request, and this one knows the result. */
  | "done_elsewhere"
  /** The votes of other pgpools are missing. */
  | "open"
  | "cancelled";

export type RequestDetails = {
  /** An operator has given the order, so no votes are needed. */
  readonly confirmed: boolean;
  /** Sessions that do not use the node stay connected. */
  readonly switchover: boolean;
  /** The request repeats a vote on a node in quarantine. */
  readonly again: boolean;
  /** The node is drained until the answer comes, and the operator takes that for the end of the transition. */
  readonly gracefully?: boolean;
  /** An operator waits for the answer. */
  readonly isAwaited?: boolean;
};

/**
 * Pgpool-II answers an order when it is queued. This server answers when it is done, but after this time at
 * the latest, since a failover may wait minutes for a primary. With `gracefully` there is no such limit:
 * the operator will stop the PostgreSQL server next, and must know that no client uses it.
 */
export const ORDER_WAIT_MS = 10_000;

/** The other pgpools of a watchdog cluster, which vote on failovers. */
export interface OtherPgpools {
  /** Resolves to the decision. Never rejects. */
  judge(request: FailoverRequest, details: RequestDetails): Promise<Verdict>;
  /**
   * Tells the other pgpools that follow_primary_command begins or has ended here. They must not look for a
   * primary meanwhile.
   */
  follow(begins: boolean): Promise<void>;
  /** Resolves when the other pgpools have stopped using the detached primary, or after a short time. */
  awaitOthers(): Promise<void>;
  /** Whether another pgpool is running follow_primary_command. */
  readonly isFollowing: boolean;
  /**
   * Whether this pgpool is the leader, which alone handles false primaries and standbys without a primary.
   */
  readonly isLeader: boolean;
  /**
   * When this pgpool became the leader, by some clock; undefined when it is not. Another leader may have
   * carried out what was decided before.
   */
  readonly leaderSince: number | undefined;
}
