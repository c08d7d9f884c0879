/**
 * The state of a watchdog node as a value, and its events and effects. The transitions are in election.ts.
 * Times are milliseconds of this host's monotonic clock.
 */

import type { BackendStatus, FailoverFunction, FailoverResult } from "../protocol/bodies.ts";
import type { IpcCommand, NodeList } from "../protocol/ipc.ts";
import type { PoolConfig } from "../protocol/pool_config.ts";
import type { LostReason, Membership, QuorumStatus, StateName } from "../protocol/states.ts";
import type { ReceivedMessage, Service, WatchdogMessage } from "../protocol/wire.ts";
import type { VoteObject } from "./consensus.ts";
import type { FollowLock } from "./interlock.ts";

/** Its `hostnameN`, `wd_portN` and `pgpool_portN`; `id` is N. */
export type NodeSettings = {
  readonly id: number;
  readonly hostname: string;
  readonly wdPort: number;
  /** 0 when it is not set. Pgpool-II sends that to the other nodes, and it matches any port. */
  readonly pgpoolPort: number;
};

/** The parameters of the state machine. A reload replaces them. */
export type WatchdogRules = {
  readonly self: NodeSettings & {
    readonly nodeName: string;
    readonly delegateIp: string;
    readonly priority: number;
    readonly pgpoolVersion: string;
  };
  /** In the order of the configuration. */
  readonly remotes: readonly NodeSettings[];
  readonly authKey: string;
  readonly failoverWhenQuorumExists: boolean;
  readonly failoverRequireConsensus: boolean;
  readonly allowMultipleRequests: boolean;
  readonly halfVotes: boolean;
  readonly removeShutdownNodes: boolean;
  /** Both are in seconds; 0 for never. */
  readonly lostNodeRemovalS: number;
  readonly noShowNodeRemovalS: number;
  readonly recoveryTimeoutS: number;
  /** The configuration that is sent to the leader, which compares it with its own. */
  readonly config: PoolConfig;
  /** Undefined for the behaviour of Pgpool-II 4.3.5. All nodes of the cluster must have the same. */
  readonly lease: Lease | undefined;
};

/**
 * A stricter rule than that of Pgpool-II (`wd_leader_lease`), for clusters in which all nodes are pgpool. A
 * standby that answers a beacon promises to answer no other leader for `promiseMs`. The leader counts a
 * standby for `leaseMs` from the time when it sent the beacon. As long as the speeds of the clocks differ
 * by less than promiseMs / leaseMs, each standby counts for one leader only, so that there cannot be two
 * majorities, whatever happens in the network.
 */
export type Lease = {
  readonly beaconMs: number;
  readonly leaseMs: number;
  readonly promiseMs: number;
};

export const STRICT_LEASE: Lease = { beaconMs: 1000, leaseMs: 3000, promiseMs: 5000 };

export type LinkState = "closed" | "dialling" | "open";

/**
 * The process of another pgpool. `startedAt` is its start by this node's clock, as computed from the
 * message with the least delay. `heardAt` is the time of the last message.
 */
export type Life = {
  readonly startedAt: number;
  readonly heardAt: number;
  /** Its age in that message, in seconds. */
  readonly age: number;
};

/** The knowledge about another node. */
export type Remote = NodeSettings & {
  state: StateName;
  lostReason: LostReason | undefined;
  /** When it was lost; undefined when it is not lost. */
  lostAt: number | undefined;
  membership: Membership;
  /** Empty before its first message. */
  nodeName: string;
  delegateIp: string;
  priority: number;
  startedAt: number | undefined;
  /**
   * The process that has sent the last message. After a restart of that pgpool it is another one. Undefined
   * before it has sent its age.
   */
  life: Life | undefined;
  stateSince: number | undefined;
  quorumStatus: QuorumStatus;
  aliveNodeCount: number;
  escalated: boolean;
  /** Nodes before 4.8 do not send this. */
  lifecheckStarted: boolean;
  dataVersion: { readonly major: number; readonly minor: number };
  outbound: LinkState;
  inbound: "closed" | "open";
  /** When the last connection with it was opened. */
  connectedAt: number;
  dialledAt: number | undefined;
  /** The last connection to it was refused: its host is there, but the watchdog does not run. */
  refusedUs: boolean;
  sendFailures: number;
  missedBeacons: number;
  receivedAt: number;
  /** When a request was sent to it, after which it has sent no message. */
  functionSentAt: number | undefined;
  /** It has sent that this node appears lost to it. */
  hasLostUs: boolean;
  /** The time of the last beacon that it has answered. Only used with a lease. */
  confirmedAt: number | undefined;
  config: PoolConfig | undefined;
};

/** A message of this node whose answers are counted. */
export type Command = {
  readonly id: number;
  readonly purpose: CommandPurpose;
  readonly sentAt: number;
  /** Undefined when there is no time limit except the loss of the nodes. */
  readonly deadline: number | undefined;
  /** The number of nodes to which it was sent. If it is 0, the command ends with its deadline. */
  readonly asked: number;
  readonly waiting: readonly number[];
  readonly replied: readonly number[];
};

export type CommandPurpose =
  | { readonly kind: "request_info" | "stand" | "declare" | "join" | "beacon" | "detachment" }
  | {
      readonly kind: "failover" | "leader_data" | "recovery" | "recovery_check";
      readonly client: number;
    };

export type CommandOutcome =
  | { readonly kind: "all_replied" | "timeout" | "nobody_left" }
  | { readonly kind: "rejected"; readonly by: number; readonly with: "error" | "reject" };

/** The status of the backends in this pgpool. */
export type BackendView = {
  readonly status: Omit<BackendStatus, "nodeName">;
  readonly quarantined: readonly number[];
  /** The primary that was quarantined, if one was. */
  readonly quarantinedPrimary: number | undefined;
};

export type Postponed = {
  readonly from: number;
  readonly id: number;
  readonly message: { readonly kind: "stand_for_coordinator" | "declare_coordinator" };
};

/** The state of this node's online recovery, during which no client of any node may write. */
export type OwnRecovery = {
  /** A random number that identifies this recovery. */
  readonly number: number;
  /** The id of all messages about it. */
  readonly id: number;
  readonly since: number;
  /** When START RECOVERY was last sent to all nodes. */
  readonly saidAt: number;
  readonly told: readonly Told[];
  /** The name of a node that may have let clients in, after which the backend must not be attached. */
  readonly doubt: string | undefined;
  readonly isOver: boolean;
};

/** A node that has received START RECOVERY and still runs. */
export type Told = {
  readonly node: number;
  /**
   * When it was first sent to the node. It is sent again with each new connection until the node has
   * answered that its clients wait.
   */
  readonly since: number;
  readonly isHeld: boolean;
};

/** The state while clients of this node wait for the online recovery of another node. */
export type Hold = {
  readonly by: number;
  /** The number of the recovery; 0 when that node is Pgpool-II 4.3.5. */
  readonly number: number;
  /** The number of the last one that has ended, which is never accepted again. */
  readonly former: number | undefined;
  /**
   * Whether that node repeats START RECOVERY while it goes on. Pgpool-II and the first release of pgpool do
   * not.
   */
  readonly isRenewed: boolean;
  /** The remaining time without a repetition, after which the clients are let in. */
  readonly leftMs: number;
  /** When `leftMs` was updated. */
  readonly seenAt: number;
  /** The message to answer when the clients have left, or their time limit is reached. */
  readonly answer: { readonly id: number; readonly deadline: number } | undefined;
  readonly isOver: boolean;
};

export type WatchdogNode = {
  state: StateName;
  since: number;
  readonly startedAt: number;
  timerAt: number | undefined;
  /** wd_priority, or -1 after a resignation. */
  priority: number;
  leader: number | undefined;
  /**
   * The last leader was lost without a proof that it has ended, so it may still be the leader for others.
   */
  mayStillLead: boolean;
  /** On the leader: the standbys that have joined it. */
  standbys: readonly number[];
  quorum: QuorumStatus;
  escalated: boolean;
  lifecheckStarted: boolean;
  remotes: Remote[];
  /** The id of the last message. */
  lastId: number;
  commands: readonly Command[];
  votes: readonly VoteObject[];
  voteTimeoutMs: number;
  lastService: { readonly service: Service; readonly at: number } | undefined;
  /** Messages of candidates during INITIALIZING, at most one from each, which are answered later. */
  postponed: readonly Postponed[];
  askedLeaderAt: number;
  beaconAt: number;
  promise: { readonly to: number; readonly until: number } | undefined;
  backends: BackendView;
  /** The leader's message about a detached primary, which is answered when this pgpool has left that. */
  unconfirmed:
    | { readonly leader: number; readonly id: number; readonly backend: number }
    | undefined;
  /** The present or last online recovery of this node. */
  recovery: OwnRecovery | undefined;
  /** The present or last online recovery of another node. */
  hold: Hold | undefined;
  clientCount: number;
  followLock: FollowLock;
};

export type Watchdog = Readonly<Omit<WatchdogNode, "remotes">> & {
  readonly remotes: readonly Readonly<Remote>[];
};

export type WatchdogEvent =
  /** The sockets are listening. */
  | { readonly kind: "start" }
  /**
   * The sockets are listening, and the node was moved from another process. There are no connections yet.
   */
  | { readonly kind: "moved" }
  /** Comes about once a second. */
  | { readonly kind: "tick" }
  /** A message on a connection of a known node. */
  | {
      readonly kind: "packet";
      readonly from: number;
      readonly id: number;
      readonly message: ReceivedMessage;
    }
  /** The first message on an incoming connection. */
  | {
      readonly kind: "stranger";
      readonly connection: number;
      readonly address: string;
      readonly id: number;
      readonly message: ReceivedMessage;
    }
  | {
      readonly kind: "outbound_opened" | "outbound_closed" | "inbound_closed";
      readonly node: number;
    }
  /**
   * A connection that claims to be this node has sent questions with these ids. The answers must go to the
   * node itself.
   */
  | { readonly kind: "doubted"; readonly node: number; readonly ids: readonly number[] }
  /** `refused` is true when the host has refused the connection. */
  | { readonly kind: "outbound_failed"; readonly node: number; readonly refused: boolean }
  | { readonly kind: "send_failed"; readonly node: number }
  | { readonly kind: "lifecheck"; readonly node: number; readonly alive: boolean }
  /**
   * The state of the network: whether a monitored link is up and the host has an address, and whether it
   * has the delegate IP.
   */
  | { readonly kind: "network"; readonly up: boolean; readonly hasDelegateIp: boolean }
  /** A request of a local program or of this pgpool. It gets one answer, with the number `client`. */
  | { readonly kind: "ask"; readonly client: number; readonly command: IpcCommand }
  | { readonly kind: "client_gone"; readonly client: number }
  | { readonly kind: "backends"; readonly view: BackendView }
  | { readonly kind: "client_count"; readonly count: number }
  /** This pgpool requests or releases the lock for follow_primary_command. */
  | { readonly kind: "follow_lock"; readonly wanted: boolean; readonly client: number }
  | { readonly kind: "stop" };

export type Notice =
  /** The node has become the leader or a standby, and needs the status of the backends. */
  | "state_changed"
  | "quorum_changed"
  /** Vote again on each backend in quarantine. */
  | "revote_quarantined"
  /** Get the status of the backends from the leader. */
  | "sync_backends";

export type Answer =
  | { readonly kind: "ok" | "bad" | "in_transition" | "silence" | "unknown_command" | "kept_open" }
  | { readonly kind: "failover_result"; readonly result: FailoverResult }
  | { readonly kind: "backend_status"; readonly status: BackendStatus }
  | { readonly kind: "variable"; readonly value: number | boolean }
  | { readonly kind: "node_list"; readonly list: NodeList }
  | { readonly kind: "follow_lock"; readonly granted: boolean };

/** The effects are carried out in order. Their results come as later events. */
export type WatchdogEffect =
  /** Sends a message on a connection with that node, preferably the outgoing one. */
  | {
      readonly kind: "send";
      readonly to: number;
      readonly id: number;
      readonly message: WatchdogMessage;
    }
  | { readonly kind: "dial"; readonly node: number }
  /** Closes both connections after their data have been sent. There is no event about it. */
  | { readonly kind: "close"; readonly node: number }
  | { readonly kind: "close_outbound"; readonly node: number }
  /** Accepts the connection as that node's incoming one, and closes an older one. */
  | { readonly kind: "attach"; readonly connection: number; readonly node: number }
  | { readonly kind: "refuse"; readonly connection: number; readonly id: number }
  | { readonly kind: "hang_up"; readonly connection: number }
  | { readonly kind: "escalate" | "de_escalate" | "restore_delegate_ip" }
  | { readonly kind: "notify"; readonly notice: Notice }
  /** Carries out a failover on which the cluster has decided. */
  | {
      readonly kind: "failover";
      readonly name: FailoverFunction;
      readonly nodes: readonly number[];
      readonly flags: number;
      readonly requestedBy: number;
    }
  | { readonly kind: "answer"; readonly client: number; readonly answer: Answer }
  | { readonly kind: "stop_pgpool"; readonly mode: "smart" | "fast" | "immediate" }
  | { readonly kind: "reload" | "rotate_log" | "enter_recovery" | "leave_recovery" }
  | {
      readonly kind: "log";
      readonly severity: "LOG" | "WARNING" | "FATAL";
      readonly message: string;
      readonly detail?: string | undefined;
    }
  /** Ends this pgpool. The watchdog of Pgpool-II exits with code 3. */
  | { readonly kind: "fatal"; readonly why: string };

/** The effects on this host, which are the same with etcd. */
export type HostEffect = Exclude<
  WatchdogEffect,
  {
    readonly kind: "send" | "dial" | "close" | "close_outbound" | "attach" | "refuse" | "hang_up";
  }
>;

export function initialWatchdog(rules: WatchdogRules, now: number): Watchdog {
  return {
    state: "DEAD",
    since: now,
    startedAt: now,
    timerAt: undefined,
    priority: rules.self.priority,
    leader: undefined,
    mayStillLead: false,
    standbys: [],
    quorum: 0,
    escalated: false,
    lifecheckStarted: false,
    remotes: rules.remotes.map((settings) => initialRemote(settings, now)),
    // Each node has its own range of ids, so that a message of another node never looks like an answer.
    lastId: (rules.self.id % 128) * 2 ** 24 + 1,
    commands: [],
    votes: [],
    voteTimeoutMs: 15_000,
    lastService: undefined,
    postponed: [],
    askedLeaderAt: now,
    beaconAt: now,
    promise: undefined,
    backends: {
      status: { statuses: [], primary: -2 },
      quarantined: [],
      quarantinedPrimary: undefined,
    },
    unconfirmed: undefined,
    recovery: undefined,
    hold: undefined,
    clientCount: 0,
    followLock: { holder: "nobody", pending: false },
  };
}

const initialRemote = (settings: NodeSettings, now: number): Remote => ({
  ...settings,
  state: "DEAD",
  lostReason: undefined,
  lostAt: undefined,
  membership: "MEMBER",
  nodeName: "",
  delegateIp: "",
  priority: 0,
  startedAt: undefined,
  life: undefined,
  stateSince: undefined,
  quorumStatus: 0,
  aliveNodeCount: 0,
  escalated: false,
  lifecheckStarted: false,
  dataVersion: { major: 1, minor: 0 },
  outbound: "closed",
  inbound: "closed",
  dialledAt: undefined,
  refusedUs: false,
  sendFailures: 0,
  missedBeacons: 0,
  connectedAt: now,
  receivedAt: now,
  functionSentAt: undefined,
  hasLostUs: false,
  confirmedAt: undefined,
  config: undefined,
});
