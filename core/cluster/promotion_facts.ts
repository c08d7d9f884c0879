/** What pgpool knows of the servers when it decides on a promotion. */
import type { NodeId } from "../base/state.ts";

/** The state of the server at the address of the lost primary. */
export type OldPrimary =
  /** The connection was refused: no server listens there. */
  | { readonly kind: "refused" }
  /** The server answers, as a primary or a standby. */
  | { readonly kind: "primary" }
  | { readonly kind: "standby" }
  /** pgpool could not connect, for lack of a resource such as a file descriptor. */
  | { readonly kind: "unseen"; readonly why: string }
  /** There was no useful answer. `lives` is true when a server is there and has refused the log-in. */
  | { readonly kind: "unclear"; readonly why: string; readonly lives: boolean };

/**
 * The state of `fence_command`, which shuts down the old primary: it is not set, it can be run, or it has
 * succeeded.
 */
export type Fence = "none" | "possible" | "done";

/** The answers of a standby. */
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
  /** The user may not see the source of the walreceiver. Then `streaming` is true. */
  readonly isSourceHidden?: boolean;
  readonly mayPromote: boolean;
  /** It has a recovery target, at which it would drop the rest of its WAL. */
  readonly hasTarget?: boolean;
  /** It still replays what it had received before its start, so its WAL may go beyond `lsn`. */
  readonly isEndUnknown?: boolean;
};

/** A reachable standby that is detached here. Another pgpool may have it attached. */
export type DetachedStandby = StandbyReport & {
  /** False if an operator detached it, or if a watchdog cluster decides its status. */
  readonly mayAttach: boolean;
};

/** A server that is not in recovery, other than the lost primary. */
export type OtherPrimary = Pick<
  DetachedStandby,
  "node" | "systemIdentifier" | "timeline" | "mayAttach"
>;

/** Facts about the primary, which it gave before it was lost. */
export type PrimaryMemory = {
  readonly node: NodeId;
  readonly systemIdentifier: string;
  readonly timeline: number;
  /** `synchronous_standby_names`. */
  readonly syncNames: string;
  /** `sync_state` of each standby in pg_stat_replication, by its application_name. */
  readonly syncStates: ReadonlyMap<string, string>;
  /** The standbys that have ceased to acknowledge commits, by their names in lower case. Each may have done so up to this position. */
  readonly former?: ReadonlyMap<string, bigint>;
};

export type PromotionFacts = {
  readonly lost: NodeId;
  /** The application_name of its walreceiver when it is a standby. */
  readonly lostName: string;
  /** Whether it may become the primary again when it answers. */
  readonly mayReturn: boolean;
  readonly oldPrimary: OldPrimary;
  /** The standby that an earlier attempt has promoted without an answer, and its present state. */
  readonly told?: { readonly node: NodeId; readonly found: OldPrimary } | undefined;
  readonly fence: Fence;
  readonly memory: PrimaryMemory | undefined;
  /** The attached standbys that responded. */
  readonly standbys: readonly StandbyReport[];
  readonly detached: readonly DetachedStandby[];
  readonly primaries: readonly OtherPrimary[];
  /** All nodes except the lost one, with the application_name of their walreceivers. */
  readonly others: readonly { readonly node: NodeId; readonly applicationName: string }[];
};
