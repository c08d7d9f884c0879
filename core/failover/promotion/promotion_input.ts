/** The server state that a promotion decision is based on. */

import type { NodeId } from "../../base/state.ts";
import type { SynchronousRecord } from "../synchronous/synchronous_record.ts";

/** The state of the server at the address of the lost primary. */
export type OldPrimary =
  /** No server listens there, or with `lacksCommits`, one that pgpool does not accept as the primary. */
  | {
      readonly kind: "refused";
      readonly lacksCommits?: boolean;
      /** That server belongs to another cluster. */
      readonly isForeign?: boolean;
    }
  /** The server responds, as a primary or a standby. */
  | { readonly kind: "primary" }
  | { readonly kind: "standby" }
  /** pgpool could not connect because of local resource exhaustion. */
  | { readonly kind: "unknown"; readonly why: string }
  /** No usable response. `isAlive` is true if a server rejected the login. */
  | {
      readonly kind: "unclear";
      readonly why: string;
      readonly isAlive: boolean;
      readonly isShuttingDown?: boolean;
      /** It is starting or in crash recovery. */
      readonly isStartingUp?: boolean;
    };

/** Whether `fence_command` is unset, available, or has succeeded. */
export type Fence = "none" | "possible" | "done";

export type StandbyReport = {
  readonly node: NodeId;
  readonly systemIdentifier: string;
  readonly timeline: number;
  /** The end of the received or replayed WAL, in bytes. */
  readonly lsn: bigint;
  /**
   * Whether its walreceiver is connected to a server that is not one of the live nodes, which may be the
   * old primary.
   */
  readonly streaming: boolean;
  /** The user lacks the privilege to see the upstream. Implies `streaming`. */
  readonly isSourceHidden?: boolean;
  readonly mayPromote: boolean;
  /** `backend_failover_priority`; 1 if undefined. */
  readonly priority?: number | undefined;
  /** Its replay is paused, delayed by `recovery_min_apply_delay`, or found stuck by `ReplayProgress`. */
  readonly isDelayed?: boolean;
  /** Its replay waits for a query to end. */
  readonly isReplayBlocked?: boolean;
  /** Its startup process is running `restore_command`. Visible since PostgreSQL 15. */
  readonly isRestoring?: boolean;
  /** It has been doing so for seconds, without replaying any WAL. */
  readonly isRestoreStuck?: boolean | undefined;
  /** Its startup process waits for WAL from a WAL receiver. Visible since PostgreSQL 13. */
  readonly awaitsStream?: boolean;
  /** The end of the replayed WAL. */
  readonly replayLsn?: bigint | undefined;
  /** The location of its last restartpoint, if that is a shutdown checkpoint. */
  readonly shutdownCheckpoint?: bigint | undefined;
  /** It has a recovery target, at which it would drop the rest of its WAL. */
  readonly hasTarget?: boolean;
  /** It is still replaying WAL received before its restart, so its WAL may extend past `lsn`. */
  readonly isEndUnknown?: boolean;
  /** The end of WAL that its upstream last reported, while the walreceiver runs. */
  readonly upstreamLsn?: bigint | undefined;
  /** The name under which its walreceiver connects. */
  readonly applicationName?: string;
  /** Whether the user and the version allow changing its `primary_conninfo` without a restart. */
  readonly mayDisconnect?: boolean;
  /** Why ALTER SYSTEM cannot change its `primary_conninfo`, even for a superuser. */
  readonly repointBlocker?: string | undefined;
  /** The error that currently prevents any change of its settings. */
  readonly configError?: string | undefined;
  /** The primary from which `synchronous_fencing` has disconnected it. */
  readonly fencedPrimary?: NodeId | undefined;
  /** A walreceiver was running or connecting just before `lsn` was read. */
  readonly hasReceiver?: boolean;
};

/** A reachable standby that is detached here. Another pgpool may have it attached. */
export type DetachedStandby = StandbyReport & {
  /** False if an operator detached it, or if a watchdog cluster decides its status. */
  readonly mayAttach: boolean;
  /** It was detached by a failure, so it would be reattached if it streamed. */
  readonly isRejoinable?: boolean | undefined;
};

/** A server that is not in recovery, other than the lost primary. */
export type OtherPrimary = Pick<
  DetachedStandby,
  "node" | "systemIdentifier" | "timeline" | "mayAttach"
>;

/** Cached from the primary before it was lost. */
export type PrimaryInfo = {
  readonly node: NodeId;
  readonly systemIdentifier: string;
  readonly timeline: number;
  /** `synchronous_standby_names`. */
  readonly syncNames: string;
  /** `sync_state` of each standby in pg_stat_replication, by its application_name. */
  readonly syncStates: ReadonlyMap<string, string>;
  /**
   * Formerly synchronous standbys by lowercase name, with the highest LSN that each may have
   * acknowledged.
   */
  readonly former?: ReadonlyMap<string, bigint>;
  /** Describes a default of `synchronous_commit` with which commits may not wait for a standby. */
  readonly asyncCommit?: string | undefined;
  /** Lowercase names that several WAL receivers use. */
  readonly duplicateNames?: readonly string[];
  /** Commits after this LSN are known to have waited for the standbys in `syncNames`. */
  readonly synchronousSince?: bigint | undefined;
};

export type PromotionInput = {
  readonly lost: NodeId;
  /** The application_name of its walreceiver when it is a standby. */
  readonly lostName: string;
  /** Whether it may resume as primary if it recovers. */
  readonly mayReturn: boolean;
  readonly oldPrimary: OldPrimary;
  /** A standby whose earlier promotion has an unknown result, and its current state. */
  readonly pendingPromotion?:
    | {
        readonly node: NodeId;
        readonly found: OldPrimary;
        /** It was made unable to acknowledge commits while it was still in recovery. */
        readonly areCommitsBlocked?: boolean;
      }
    | undefined;
  readonly fence: Fence;
  /** `synchronous_fencing`. */
  readonly synchronousFencing: boolean;
  /** This watchdog leader disconnected the first standby, so no other pgpool has begun a promotion. */
  readonly isOwnFence?: boolean;
  /** The WAL receivers of disconnected standbys have had time to exit. */
  readonly hasWaitedForReceivers?: boolean;
  /** The record of `synchronous_mode`, or why it could not be read. Undefined if the mode is off. */
  readonly synchronous?:
    | {
        readonly record?: SynchronousRecord | undefined;
        /** The position that all recorded standbys were seen to have replayed. */
        readonly replayedLsn?: bigint;
        readonly error?: string;
      }
    | undefined;
  /** `failover_max_lag`. */
  readonly maxLag: number;
  /** It has been down for less than `restartGraceMs`. */
  readonly mayBeRestarting: boolean;
  /** `auto_promote` is off. */
  readonly isSuspended?: boolean;
  /** This process has never seen a primary, so `primaryInfo` comes from pgpool_primary. */
  readonly isStartup?: boolean;
  /** See `PrimaryRecord`. */
  readonly wasSeenStopped?: boolean;
  /** Its last known WAL position. */
  readonly primaryLsn: bigint | undefined;
  readonly primaryInfo: PrimaryInfo | undefined;
  /** The attached standbys that responded. */
  readonly standbys: readonly StandbyReport[];
  readonly detached: readonly DetachedStandby[];
  readonly primaries: readonly OtherPrimary[];
  /** All nodes except the lost one, with the application_name of their walreceivers. */
  readonly others: readonly { readonly node: NodeId; readonly applicationName: string }[];
};
