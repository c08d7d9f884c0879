/**
 * State, events and effects of a member: a pgpool in an etcd-backed cluster. Transitions are in
 * steps.ts. Times are monotonic milliseconds. The state is serialized for `pgpool upgrade`, so its
 * property names must not change.
 */

import type { BackendView, HostEffect, WatchdogRules } from "../election/node.ts";
import type { FunctionCall } from "../protocol/bodies.ts";
import type { IpcCommand } from "../protocol/ipc.ts";
import type { QuorumStatus, StateName } from "../protocol/states.ts";
import type {
  NodeRecord,
  Store,
  StoreRequest,
  StoreResponse,
  TaskRecord,
  Versioned,
} from "./store.ts";

export type MemberRules = Pick<
  WatchdogRules,
  | "self"
  | "remotes"
  | "failoverWhenQuorumExists"
  | "failoverRequireConsensus"
  | "allowMultipleRequests"
  | "halfVotes"
  | "recoveryTimeoutS"
  | "config"
> & {
  /** Lease TTL. etcd deletes a pgpool's records when its lease expires. */
  readonly leaseSeconds: number;
  /** Half of the pgpools are a quorum while the others are not registered. */
  readonly breaksTies: boolean;
  /** Started with -D: the backend status is reset if there is no other member. */
  readonly discardsStatus: boolean;
};

/**
 * JOINING: not yet registered in etcd. NETWORK ISOLATION: etcd is lost, but clients are still
 * served as on a standby.
 */
export type MemberState = Extract<
  StateName,
  "JOINING" | "STANDBY" | "LEADER" | "NETWORK ISOLATION" | "SHUTDOWN"
>;

export type HeldLease = {
  readonly id: string;
  /** When the last successful renewal was sent. The lease is valid for at least `ms` from then. */
  readonly sentAt: number;
  readonly ms: number;
  readonly askedAt: number;
};

/** Determines how the response to an etcd request is handled. */
export type Purpose =
  | {
      readonly kind:
        | "grant"
        | "register"
        | "stand"
        | "resign"
        | "publish"
        | "tidy"
        | "held"
        | "informed"
        | "end";
    }
  | { readonly kind: "read" }
  | { readonly kind: "renew"; readonly lease: string }
  | {
      readonly kind: "vote";
      readonly client: number;
      readonly question: string;
      readonly call: FunctionCall;
      readonly result: "PROCEED" | "WILL_BE_DONE" | "BUILDING_CONSENSUS";
    }
  | ClaimedTask
  | { readonly kind: "recover"; readonly client: number; readonly number: number }
  | { readonly kind: "leader_data" | "confirm" | "command"; readonly client: number };

/** `leader` is the revision of this pgpool's record as leader. */
export type ClaimedTask = {
  readonly kind: "order";
  readonly order: Versioned<TaskRecord>;
  readonly leader: number;
};

export type PendingRequest = {
  readonly id: number;
  readonly sentAt: number;
  readonly purpose: Purpose;
};

/** The state of this pgpool's online recovery. */
export type MemberRecovery = {
  readonly number: number;
  /** The request that waits until all clients have left; undefined after that. */
  readonly client: number | undefined;
  readonly deadline: number;
  /** The peers' quiesce records at the start of the recovery. */
  readonly held: readonly { readonly key: string; readonly modified: number }[];
  readonly doubt: string | undefined;
  readonly isOver: boolean;
};

/** A peer's online recovery, during which local clients are blocked. */
export type MemberRemoteRecovery = {
  readonly number: number;
  readonly deadline: number;
  /** Whether the clients have been counted since it began. */
  readonly isCounted: boolean;
  /** Whether it began before this pgpool had any clients. */
  readonly isNew: boolean;
};

export type MemberNode = {
  state: MemberState;
  since: number;
  lease: HeldLease | undefined;
  /** The revision that identifies this pgpool's registration in etcd; undefined if unregistered. */
  place: number | undefined;
  /** Since when another pgpool has had the same node id; undefined when none has. */
  refusedSince: number | undefined;
  /** The records in etcd at the last read. */
  store: Store | undefined;
  readAt: number;
  /** When the last etcd response arrived. */
  heardAt: number;
  /** End of the backoff after a failed request. */
  retryAt: number;
  /** When the last warning about being unregistered was logged. */
  complainedAt: number | undefined;
  /** The records of all pgpools that have been members since this one was started. */
  known: readonly NodeRecord[];
  pending: readonly PendingRequest[];
  lastId: number;
  /** Since when there has been no leader. */
  vacantSince: number | undefined;
  /** End of the cooldown before it may stand for election. */
  restsUntil: number;
  /** Whether it has been the leader since it last followed another one. */
  hasLed: boolean;
  /** It has resigned as leader, and the delegate IP is still up. */
  isResigning: boolean;
  quorum: QuorumStatus;
  /** Tasks that this leader may have claimed, because etcd's response was lost. */
  doubtful: readonly Versioned<TaskRecord>[];
  /** Earliest possible write time of each vote, task and command in etcd. */
  seen: readonly { readonly key: string; readonly at: number }[];
  /** Commands and votes up to this revision have been handled. */
  heardUpTo: number;
  backends: BackendView;
  /** Detach and attach count per backend. Maintained by the leader, even after it loses etcd. */
  changes: readonly number[];
  /** Whether this pgpool is running follow_primary_command. */
  follows: boolean;
  /**
   * A local failover is in progress. Publishing the status is deferred, unless it names a detached
   * primary.
   */
  isMoving: boolean;
  hasNews: boolean;
  /** The backend status revisions last applied (`adopted`) and last notified (`mentioned`). */
  adopted: number;
  mentioned: number;
  recovery: MemberRecovery | undefined;
  hold: MemberRemoteRecovery | undefined;
  clientCount: number;
};

export type Member = Readonly<MemberNode>;

export type MemberEvent =
  | { readonly kind: "start" }
  /** Comes four times a second. */
  | { readonly kind: "tick" }
  | { readonly kind: "answer"; readonly id: number; readonly answer: StoreResponse }
  /** Something in etcd may have changed. */
  | { readonly kind: "changed" }
  | { readonly kind: "ask"; readonly client: number; readonly command: IpcCommand }
  | { readonly kind: "client_gone"; readonly client: number }
  | { readonly kind: "backends"; readonly view: BackendView }
  | { readonly kind: "client_count"; readonly count: number }
  /** The delegate IP has been taken down. */
  | { readonly kind: "released" }
  | { readonly kind: "stop" };

export type MemberEffect =
  | HostEffect
  /** An etcd request. It gets one response with this id. */
  | { readonly kind: "request"; readonly id: number; readonly request: StoreRequest };

export function initialMember(now: number): Member {
  return {
    state: "JOINING",
    since: now,
    lease: undefined,
    place: undefined,
    refusedSince: undefined,
    store: undefined,
    readAt: now,
    heardAt: now,
    retryAt: now,
    complainedAt: undefined,
    known: [],
    pending: [],
    lastId: 0,
    vacantSince: undefined,
    restsUntil: now,
    hasLed: false,
    isResigning: false,
    quorum: -1,
    doubtful: [],
    seen: [],
    heardUpTo: 0,
    backends: {
      status: { statuses: [], primary: -2 },
      quarantined: [],
      quarantinedPrimary: undefined,
    },
    changes: [],
    follows: false,
    isMoving: false,
    hasNews: false,
    adopted: 0,
    mentioned: 0,
    recovery: undefined,
    hold: undefined,
    clientCount: 0,
  };
}
