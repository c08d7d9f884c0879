/**
 * The state of a pgpool in a cluster with etcd ("member") as a value, and its events and effects. The
 * transitions are in steps.ts. Times are milliseconds of this host's monotonic clock.
 */

import type { BackendView, HostEffect, WatchdogRules } from "../election/node.ts";
import type { FunctionCall } from "../protocol/bodies.ts";
import type { IpcCommand } from "../protocol/ipc.ts";
import type { QuorumStatus, StateName } from "../protocol/states.ts";
import type { Kept, NodeRecord, OrderRecord, Store, StoreAnswer, StoreRequest } from "./store.ts";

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
  /** The lease time: etcd removes the records of a pgpool that has not renewed its lease for this long. */
  readonly leaseSeconds: number;
  /** pgpool was started with -D: when no other one is there, the status of the backends begins anew. */
  readonly discardsStatus: boolean;
};

/**
 * In JOINING the member has no record in etcd yet. In NETWORK ISOLATION it has lost etcd, and goes on
 * serving clients like a standby.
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

/** The purpose of a request to etcd, which decides what happens with the answer. */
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
  | TakenOrder
  | { readonly kind: "recover"; readonly client: number; readonly number: number }
  | { readonly kind: "leader_data" | "confirm" | "command"; readonly client: number };

/** `leader` is the revision of this pgpool's record as leader. */
export type TakenOrder = {
  readonly kind: "order";
  readonly order: Kept<OrderRecord>;
  readonly leader: number;
};

export type Pending = { readonly id: number; readonly sentAt: number; readonly purpose: Purpose };

/** The state of this pgpool's online recovery. */
export type MemberRecovery = {
  readonly number: number;
  /** The request that waits until all clients have left; undefined after that. */
  readonly client: number | undefined;
  readonly deadline: number;
  /** The records of the other pgpools about their clients when the recovery began. */
  readonly held: readonly { readonly key: string; readonly modified: number }[];
  readonly doubt: string | undefined;
  readonly isOver: boolean;
};

/** The state while clients of this pgpool wait for the online recovery of another one. */
export type MemberHold = {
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
  /** The revision of this pgpool's record in etcd, which identifies it; undefined without one. */
  place: number | undefined;
  /** Since when another pgpool has had the same node id; undefined when none has. */
  refusedSince: number | undefined;
  /** The records in etcd at the last read. */
  store: Store | undefined;
  readAt: number;
  /** When the last answer of etcd arrived. */
  heardAt: number;
  /** The time before which no request is sent after a refused one. */
  retryAt: number;
  /** When the last warning was logged that this pgpool has no record in etcd. */
  complainedAt: number | undefined;
  /** The records of all pgpools that have been members since this one was started. */
  known: readonly NodeRecord[];
  pending: readonly Pending[];
  lastId: number;
  /** Since when there has been no leader. */
  vacantSince: number | undefined;
  /** The time before which it does not become a candidate. */
  restsUntil: number;
  /** Whether it has been the leader since it last followed another one. */
  hasLed: boolean;
  /** It has resigned as leader, and the delegate IP is still up. */
  isResigning: boolean;
  quorum: QuorumStatus;
  /** Orders that this leader may have removed: the answer of etcd was lost. */
  doubtful: readonly Kept<OrderRecord>[];
  /** The votes, orders and commands in etcd, with a time before which they were not written. */
  seen: readonly { readonly key: string; readonly at: number }[];
  /** Commands and votes up to this revision have been handled. */
  heardUpTo: number;
  backends: BackendView;
  /** By backend, how often it has been detached and attached; of a leader, or one that led until it lost etcd. */
  changes: readonly number[];
  /** Whether this pgpool is running follow_primary_command. */
  follows: boolean;
  /** Whether a failover is under way in this pgpool. The status is written afterwards, unless it names a detached primary. */
  isMoving: boolean;
  hasNews: boolean;
  /**
   * The revision of the status of the backends that this pgpool has taken over, and that of the last one
   * about which it was notified.
   */
  adopted: number;
  mentioned: number;
  recovery: MemberRecovery | undefined;
  hold: MemberHold | undefined;
  clientCount: number;
};

export type Member = Readonly<MemberNode>;

export type MemberEvent =
  | { readonly kind: "start" }
  /** Comes four times a second. */
  | { readonly kind: "tick" }
  | { readonly kind: "answer"; readonly id: number; readonly answer: StoreAnswer }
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
  /** A request to etcd. It gets one answer, with this id. */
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
