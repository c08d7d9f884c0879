/**
 * The control plane's (proxy/failover) interface for PCP, online recovery and the watchdog. Error
 * messages match Pgpool-II's PCP server. The control plane reaches other pgpools through
 * `WatchdogPeers`, which cmd/ implements.
 */

import type { ClusterState, NodeId } from "../../base/state.ts";
import type { NodeHealth } from "../health/health.ts";
import type { FailoverRequest } from "./failover_request.ts";

/** The result of an admin command. `warnings` and `why` are shown to the operator. */
export type AdminResult =
  | { readonly kind: "done"; readonly warnings?: readonly string[] }
  | { readonly kind: "refused"; readonly why: string; readonly detail?: string | undefined };

export type PromoteOptions = {
  /** Promotes the node even if that loses data. While there is a primary, requires `switchover` and a script. */
  readonly force?: boolean;
  /**
   * True: failover_command or the built-in switchover promotes this node. False: only the status in
   * pgpool changes.
   */
  readonly switchover: boolean;
  readonly gracefully: boolean;
  /** Only checks a switchover to this node, whatever the other options are. */
  readonly dryRun?: boolean;
};

export interface ClusterControl {
  /** The current snapshot. `ongoing` is the transition in progress. */
  readonly state: ClusterState;
  healthOf(node: NodeId): NodeHealth;
  /** These resolve once the command is executed or refused. They never reject. */
  detachNode(node: NodeId, options: { readonly gracefully: boolean }): Promise<AdminResult>;
  attachNode(node: NodeId, cause?: string): Promise<AdminResult>;
  promoteNode(node: NodeId, options: PromoteOptions): Promise<AdminResult>;
  /**
   * Resolves once no transition is in progress. Requests are queued until `release`; only the lock
   * holder can attach a node.
   */
  lockTransitions(): Promise<TransitionLock>;
}

/** New clients wait until `release`. `empty` is true when all sessions have ended. */
export type Quiesced = {
  readonly empty: boolean;
  /**
   * Checks that all peers kept their clients blocked. Resolves to the reason if one may not have.
   */
  verify(): Promise<string | undefined>;
  release(): void;
};

/**
 * No new transaction begins on the drained nodes until `release`. `empty` is true when none runs there any
 * more.
 */
export type Drained = { readonly empty: boolean; release(): void };

/** Held by online recovery to block transitions. */
export interface TransitionLock {
  /** Attaches the recovered node ahead of queued requests. */
  attach(node: NodeId): Promise<AdminResult>;
  /** Idempotent. */
  release(): void;
}

/** The decision of the watchdog cluster on a request of this pgpool. */
export type ClusterDecision =
  | "proceed"
  /** Only this pgpool stops using the node, until it responds or the peers agree. */
  | "quarantine"
  /** A peer executed the request, and this pgpool has the result. */
  | "done_elsewhere"
  /** Peer votes are still pending. */
  | "open"
  | "cancelled"
  /** The leader refused the request, or did not execute it in time. */
  | Extract<AdminResult, { readonly kind: "refused" }>;

export type RequestDetails = {
  /** An admin command, which needs no votes. */
  readonly confirmed: boolean;
  /** Sessions that do not use the node stay connected. */
  readonly switchover: boolean;
  /** The request repeats a vote on a node in quarantine. */
  readonly isRevote: boolean;
  /**
   * The node stays drained until the response, which the operator treats as the end of the
   * transition.
   */
  readonly gracefully?: boolean;
  /** An operator is waiting for the response. */
  readonly isAwaited?: boolean;
};

/**
 * Pgpool-II acknowledges an admin command when it is queued. We respond on completion or after this
 * timeout, since a failover may wait minutes for a primary. `gracefully` disables the timeout: the
 * operator will stop PostgreSQL next and must know that no client uses it.
 */
export const ADMIN_WAIT_MS = 10_000;

/** The other pgpools of a watchdog cluster, which vote on failovers. */
export interface WatchdogPeers {
  /** Resolves to the decision. Never rejects. */
  decide(request: FailoverRequest, details: RequestDetails): Promise<ClusterDecision>;
  /**
   * Notifies peers that follow_primary_command started or finished here. They must not search for a
   * primary while it runs.
   */
  notifyFollowPrimary(begins: boolean): Promise<void>;
  /** Resolves once the peers have stopped using the detached primary, or after a short timeout plus `drainMs`. */
  waitForPeers(drainMs: number): Promise<void>;
  /** Asks the leader, or etcd, whether this node is still the primary. Never rejects. */
  confirmPrimary(node: NodeId): Promise<boolean>;
  /** The address of the leader, if that is another pgpool. */
  otherLeader(): Promise<string | undefined>;
  /** Whether another pgpool is running follow_primary_command. */
  readonly isFollowing: boolean;
  /**
   * Whether this pgpool is the leader, which alone handles false primaries and standbys without a primary.
   */
  readonly isLeader: boolean;
  /**
   * When this pgpool became leader (arbitrary clock), or undefined if it is not. Another leader may
   * have executed earlier decisions.
   */
  readonly leaderSince: number | undefined;
}
