/**
 * State, events and effects of a watchdog node; transitions are in election.ts. Times are monotonic
 * milliseconds. The state is serialized for `pgpool upgrade`, so its property names must not
 * change.
 */

import type { BackendStatus, FailoverFunction, FailoverResult } from "../protocol/bodies.ts";
import type { IpcCommand, NodeList } from "../protocol/ipc.ts";
import type { PoolConfig } from "../protocol/pool_config.ts";
import type { LostReason, Membership, QuorumStatus, StateName } from "../protocol/states.ts";
import type { ReceivedMessage, Service, WatchdogMessage } from "../protocol/wire.ts";
import type { VoteRecord } from "./consensus.ts";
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
 * `wd_leader_lease`: stricter than Pgpool-II, for clusters without Pgpool-II nodes. By
 * acknowledging a beacon, a standby promises not to acknowledge another leader for `promiseMs`. The
 * leader counts it for `leaseMs` from sending the beacon. While clock rates differ by less than
 * promiseMs / leaseMs, each standby counts for one leader only, so no network failure can create
 * two majorities.
 */
export type Lease = {
  readonly beaconMs: number;
  readonly leaseMs: number;
  readonly promiseMs: number;
};

export const STRICT_LEASE: Lease = { beaconMs: 1000, leaseMs: 3000, promiseMs: 5000 };

export type LinkState = "closed" | "dialling" | "open";

/**
 * One run of a peer's process. `startedAt` is its start on the local clock, derived from the least
 * delayed message. `heardAt` is the time of its last message.
 */
export type Incarnation = {
  readonly startedAt: number;
  readonly heardAt: number;
  /** Its uptime in that message, in seconds. */
  readonly age: number;
};

/** The local view of a peer. */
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
   * The process that sent the last message; changes when the peer restarts. Undefined until it
   * reports its uptime.
   */
  life: Incarnation | undefined;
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
  /** The last connection attempt was refused: the host is up but its watchdog is not. */
  refusedUs: boolean;
  sendFailures: number;
  missedBeacons: number;
  receivedAt: number;
  /** When a request was sent, if nothing has been received since. */
  functionSentAt: number | undefined;
  /** It reported this node as lost. */
  hasLostUs: boolean;
  /** Send time of the last beacon it acknowledged. Used only with a lease. */
  confirmedAt: number | undefined;
  config: PoolConfig | undefined;
};

/** A sent message whose responses are counted. */
export type Command = {
  readonly id: number;
  readonly purpose: CommandPurpose;
  readonly sentAt: number;
  /** If undefined, waits until the nodes respond or are lost. */
  readonly deadline: number | undefined;
  /** Number of recipients. If 0, the command ends at its deadline. */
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

export type DeferredPacket = {
  readonly from: number;
  readonly id: number;
  readonly message: { readonly kind: "stand_for_coordinator" | "declare_coordinator" };
};

/** The state of this node's online recovery, during which no client of any node may write. */
export type LocalRecovery = {
  /** A random number that identifies this recovery. */
  readonly number: number;
  /** The id of all messages about it. */
  readonly id: number;
  readonly since: number;
  /** When START RECOVERY was last sent to all nodes. */
  readonly saidAt: number;
  readonly told: readonly NotifiedNode[];
  /** A node that may have admitted clients, in which case the backend must not be attached. */
  readonly doubt: string | undefined;
  readonly isOver: boolean;
};

/** A node that has received START RECOVERY and still runs. */
export type NotifiedNode = {
  readonly node: number;
  /**
   * When it was first sent. It is resent on each new connection until the node confirms that its
   * clients are blocked.
   */
  readonly since: number;
  readonly isHeld: boolean;
};

/** A peer's online recovery, during which local clients are blocked. */
export type RemoteRecovery = {
  readonly by: number;
  /** The number of the recovery; 0 when that node is Pgpool-II 4.3.5. */
  readonly number: number;
  /** The number of the last finished recovery, which is never accepted again. */
  readonly former: number | undefined;
  /**
   * Whether the peer resends START RECOVERY periodically. Pgpool-II and the first pgpool release do
   * not.
   */
  readonly isRenewed: boolean;
  /** Time until clients are unblocked, unless renewed. */
  readonly leftMs: number;
  /** When `leftMs` was updated. */
  readonly seenAt: number;
  /** The request to respond to once clients have disconnected or the deadline passes. */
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
   * The previous leader was lost without proof that it exited, so it may still lead other nodes.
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
  votes: readonly VoteRecord[];
  voteTimeoutMs: number;
  lastService: { readonly service: Service; readonly at: number } | undefined;
  /** Candidate messages deferred during INITIALIZING, at most one per node. */
  postponed: readonly DeferredPacket[];
  askedLeaderAt: number;
  beaconAt: number;
  promise: { readonly to: number; readonly until: number } | undefined;
  backends: BackendView;
  /** The leader's detach notification, acknowledged once this pgpool stops using that primary. */
  unconfirmed:
    | { readonly leader: number; readonly id: number; readonly backend: number }
    | undefined;
  /** This node's current or last online recovery. */
  recovery: LocalRecovery | undefined;
  /** A peer's current or last online recovery. */
  hold: RemoteRecovery | undefined;
  clientCount: number;
  followLock: FollowLock;
};

export type Watchdog = Readonly<Omit<WatchdogNode, "remotes">> & {
  readonly remotes: readonly Readonly<Remote>[];
};

export type WatchdogEvent =
  /** The sockets are listening. */
  | { readonly kind: "start" }
  /** The sockets are listening after a handover. There are no connections yet. */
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
      readonly kind: "unidentified_peer";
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
   * An unverified connection claiming to be `node` sent challenges with these ids. Responses must
   * go to the real node.
   */
  | { readonly kind: "challenged"; readonly node: number; readonly ids: readonly number[] }
  /** `refused` is true when the host has refused the connection. */
  | { readonly kind: "outbound_failed"; readonly node: number; readonly refused: boolean }
  | { readonly kind: "send_failed"; readonly node: number }
  | { readonly kind: "lifecheck"; readonly node: number; readonly alive: boolean }
  /**
   * The state of the network: whether a monitored link is up and the host has an address, and whether it
   * has the delegate IP.
   */
  | { readonly kind: "network"; readonly up: boolean; readonly hasDelegateIp: boolean }
  /** A request from an IPC client or this pgpool. It gets one response, tagged with `client`. */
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
  /** Also sent to a new leader, which may have quarantined backends while it had no quorum. */
  | "quorum_changed"
  /** Vote again on each backend in quarantine. */
  | "revote_quarantined"
  /** Get the status of the backends from the leader. */
  | "sync_backends";

export type WatchdogResponse =
  | { readonly kind: "ok" | "bad" | "in_transition" | "silence" | "unknown_command" | "kept_open" }
  | { readonly kind: "failover_result"; readonly result: FailoverResult }
  | { readonly kind: "backend_status"; readonly status: BackendStatus }
  | { readonly kind: "variable"; readonly value: number | boolean }
  | { readonly kind: "node_list"; readonly list: NodeList }
  | { readonly kind: "follow_lock"; readonly granted: boolean };

/** Executed in order. Results arrive as later events. */
export type WatchdogEffect =
  /** Sends a message on a connection with that node, preferably the outgoing one. */
  | {
      readonly kind: "send";
      readonly to: number;
      readonly id: number;
      readonly message: WatchdogMessage;
    }
  | { readonly kind: "dial"; readonly node: number }
  /** Flushes and closes both connections without emitting an event. */
  | { readonly kind: "close"; readonly node: number }
  | { readonly kind: "close_outbound"; readonly node: number }
  /** Accepts the connection as that node's incoming one, and closes an older one. */
  | { readonly kind: "attach"; readonly connection: number; readonly node: number }
  | { readonly kind: "refuse"; readonly connection: number; readonly id: number }
  | { readonly kind: "hang_up"; readonly connection: number }
  | { readonly kind: "escalate" | "de_escalate" | "restore_delegate_ip" }
  | { readonly kind: "notify"; readonly notice: Notice }
  /** Executes a failover that the cluster approved. */
  | {
      readonly kind: "failover";
      readonly name: FailoverFunction;
      readonly nodes: readonly number[];
      readonly flags: number;
      readonly requestedBy: number;
    }
  | {
      readonly kind: "command_result";
      readonly request: string;
      readonly refusal: string | undefined;
    }
  | { readonly kind: "answer"; readonly client: number; readonly answer: WatchdogResponse }
  | { readonly kind: "stop_pgpool"; readonly mode: "smart" | "fast" | "immediate" }
  | { readonly kind: "reload" | "rotate_log" | "enter_recovery" | "leave_recovery" }
  | {
      readonly kind: "log";
      readonly severity: "LOG" | "WARNING" | "FATAL";
      readonly message: string;
      readonly detail?: string | undefined;
    }
  /** Terminates this pgpool. Pgpool-II's watchdog exits with code 3. */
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
    // Each node has its own id range, so a peer's message is never mistaken for a response.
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
