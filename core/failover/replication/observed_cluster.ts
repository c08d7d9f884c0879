/** What the reconciliation loop knows about the servers in one round. */

import type { Lineage, NodeId } from "../../base/state.ts";
import type { SynchronousSetting } from "../synchronous/synchronous_mode.ts";
import type { SlotServer } from "./slots.ts";

/**
 * Why a standby replicates from its upstream. A standby behind a demoted primary looks just like a
 * deliberate cascade, so this is recorded on the standby while it is still evident.
 */
export type UpstreamRole = "primary" | "cascade";

export type ObservedStandby = {
  /** The servers in its primary_conninfo; undefined for one that is no node. */
  readonly upstreams: readonly (NodeId | undefined)[];
  /** Undefined unless it was recorded for the present upstream. */
  readonly role: UpstreamRole | undefined;
  readonly mayRecordRole: boolean;
  /** For a fenced standby: the upstream of its deliberate cascade. */
  readonly cascadeUpstream: NodeId | undefined;
  /** The primary from which `synchronous_fencing` has disconnected it. */
  readonly fencedPrimary: NodeId | undefined;
  readonly isStreaming: boolean;
  /** The end of the WAL that it has received or replayed. */
  readonly lsn: bigint;
  /** False if its replay is paused or delayed, or has a recovery target. */
  readonly isReplaying: boolean;
  /** Its replay waits for a query to end. */
  readonly isReplayBlocked?: boolean | undefined;
  /** pg_promote() was called, and it is replaying its remaining WAL. */
  readonly isPromoting: boolean;
  readonly applicationName: string | undefined;
};

export type ObservedServer = Lineage &
  SlotServer & {
    /** Undefined if it is not in recovery. */
    readonly standby: ObservedStandby | undefined;
    /** synchronous_standby_names; empty if commits do not wait by default. */
    readonly syncNames: string;
    /** The number of standbys that can acknowledge commits; undefined if the user cannot see them. */
    readonly syncCount: number | undefined;
    /** Undefined if pgpool may not run ALTER SYSTEM. */
    readonly syncSetting: SynchronousSetting | undefined;
    /** Changes when a replication login may have a new result. Undefined if pgpool cannot test one. */
    readonly loginVersion?: string | undefined;
  };

export type Member = {
  readonly node: NodeId;
  readonly applicationName: string;
  readonly isAttached: boolean;
  /** False if an operator detached it, or follow_primary_command is responsible for it. */
  readonly isManaged: boolean;
  /** Undefined if it did not respond. */
  readonly server: ObservedServer | undefined;
  /** It accepts writes, but was refused as the primary. */
  readonly lacksCommits?: boolean;
  /** The error, if it responded with one. */
  readonly refusal?: string | undefined;
};

export type ObservedCluster = {
  readonly primary: NodeId;
  readonly members: readonly Member[];
  /** Whether another pgpool, which this one cannot ask, may be fencing the primary. */
  readonly mayBeContested: boolean;
  /** `manage_failover_slots`. */
  readonly managesFailoverSlots: boolean;
};

export const serverOf = (
  { members }: ObservedCluster,
  id: NodeId | undefined,
): ObservedServer | undefined => members.find(({ node }) => node === id)?.server;

export const serversOf = ({ members }: ObservedCluster): readonly ObservedServer[] =>
  members.flatMap(({ server }) => server ?? []);
