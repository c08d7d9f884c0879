/** Cluster transition requests, implemented in failover.ts. */

import type { NodeId, OngoingTransition } from "../../base/state.ts";
import type { PrimaryChange } from "../primary/primary_change.ts";

export type FailoverRequest =
  /** Stops using the nodes. */
  | {
      readonly kind: "detach";
      readonly nodes: readonly NodeId[];
      readonly why: string;
      /** An admin command: the primary is not reattached automatically when it responds again. */
      readonly byOperator?: boolean;
    }
  /**
   * Stops using the nodes in this pgpool only, because the watchdog cluster did not agree. It ends when a
   * health check succeeds.
   */
  | { readonly kind: "quarantine"; readonly nodes: readonly NodeId[]; readonly why: string }
  | {
      readonly kind: "attach";
      readonly node: NodeId;
      /** The node was the primary and was not replaced, so its standbys need no repointing. */
      readonly asBefore?: boolean;
    }
  /** Ends the quarantine of a node. No command is run, and pgpool_status is not written. */
  | { readonly kind: "restore"; readonly node: NodeId }
  /** Changes the primary in pgpool's status only. The other nodes are made to follow it. */
  | { readonly kind: "promote"; readonly node: NodeId }
  /**
   * Replaces the primary with this node, by failover_command or the built-in switchover. `force` accepts
   * the loss of unlogged data.
   */
  | { readonly kind: "switchover"; readonly node: NodeId; readonly force?: boolean }
  /** Runs failover_command to replace `former`, the current or the lost primary, even if commits are lost. */
  | { readonly kind: "force"; readonly node: NodeId; readonly former: NodeId }
  /** Syncs all node statuses from the watchdog leader and clears quarantines. */
  | {
      readonly kind: "adopt";
      readonly statuses: ReadonlyMap<NodeId, "unused" | "waiting" | "down">;
      readonly primary: NodeId | undefined;
      readonly rejoinable?: readonly NodeId[];
      /** The nodes that an operator has detached. */
      readonly retired?: readonly NodeId[];
      /** A peer is searching for the next primary, so writes wait. */
      readonly isSearching?: boolean;
      /** The primary being replaced. A newly started pgpool did not see it fail. */
      readonly lostPrimary?: NodeId;
      /** An admin command, such as a switchover, is detaching `lostPrimary`. */
      readonly byOperator?: boolean;
      /** The leader's transition, treated as in progress here until the next request completes. */
      readonly ongoing?: OngoingTransition;
    }
  /** Resumes a failover of this primary that a previous leader started. */
  | { readonly kind: "resume"; readonly node: NodeId; readonly byOperator: boolean }
  /** An external tool such as Patroni changed the primary; see `PrimaryChange`. */
  | ({ readonly kind: "succeed" } & PrimaryChange)
  /**
   * Searches for the primary at startup, or resumes an interrupted search. `lost` is the previous
   * primary.
   */
  | { readonly kind: "find"; readonly lost: NodeId | undefined };

export const OPERATOR_COMMAND = "operator command";

/** The cause that events show, unless the sender of the request gives one. */
export function causeOf(request: FailoverRequest): string {
  switch (request.kind) {
    case "detach":
    case "quarantine":
      return request.why;
    case "attach":
    case "restore":
      return "the server is available again";
    case "promote":
    case "switchover":
    case "force":
      return OPERATOR_COMMAND;
    case "adopt":
      return "status received from another pgpool";
    case "resume":
      return "resumed the failover of the previous watchdog leader";
    case "succeed":
      return "server roles changed outside pgpool";
    case "find":
      return "search for the primary";
  }
}
