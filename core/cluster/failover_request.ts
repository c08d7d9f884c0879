/** The requests for transitions of the cluster. failover.ts has the steps of each. */

import type { NodeId, Ongoing } from "../base/state.ts";
import type { Succession } from "./succession.ts";

export type FailoverRequest =
  /** Stops using the nodes. */
  | {
      readonly kind: "detach";
      readonly nodes: readonly NodeId[];
      readonly why: string;
      /**
       * An operator has given the order. Then a primary that answers again is not attached automatically.
       */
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
      /** The node was the primary and had no successor, so its standbys need not follow another one. */
      readonly asBefore?: boolean;
    }
  /** Ends the quarantine of a node. No command is run, and pgpool_status is not written. */
  | { readonly kind: "restore"; readonly node: NodeId }
  /** Changes the primary in pgpool's status only. The other nodes are made to follow it. */
  | { readonly kind: "promote"; readonly node: NodeId }
  /** Detaches the primary. failover_command gets the named node as the new main node. */
  | { readonly kind: "switchover"; readonly node: NodeId }
  /** Takes over the status of all nodes from the leader of the watchdog cluster. Quarantines end. */
  | {
      readonly kind: "adopt";
      readonly statuses: ReadonlyMap<NodeId, "unused" | "waiting" | "down">;
      readonly primary: NodeId | undefined;
      /** The search for the next primary goes on elsewhere, so writes wait. */
      readonly isSearching?: boolean;
      /** The primary whose successor is searched for. A pgpool that has just started has not seen it go. */
      readonly lostPrimary?: NodeId;
      /** The leader's transition, which counts as under way here until the next request has ended. */
      readonly ongoing?: Ongoing;
    }
  /** Goes on with the failover of this primary, which an earlier leader has begun. */
  | { readonly kind: "resume"; readonly node: NodeId; readonly byOperator: boolean }
  /** Others, such as Patroni, have changed the primary: see `Succession`. */
  | ({ readonly kind: "succeed" } & Succession)
  /**
   * Searches for the primary at the start, or again after an interrupted search. `lost` is the primary that
   * was lost.
   */
  | { readonly kind: "find"; readonly lost: NodeId | undefined };
