/** What sessions tell the control plane about the servers, and ask of it. */

import type { NodeId } from "../../core/base/state.ts";
import type { OrderResult } from "../../core/cluster/control.ts";
import type { NodeHealth } from "../../core/cluster/health.ts";

/** Implemented by the control plane (proxy/cluster/control_plane.ts). */
export interface EngineControl {
  /** The first connection of a node that was only configured so far. */
  connected(node: NodeId): void;
  /** A node did not answer: it should be detached. */
  suspect(node: NodeId, why: string): void;
  /** A connection to a node has ended, and not by our doing. */
  lost(node: NodeId, sign: LossSign, why: string): void;
  /**
   * Nodes that gave other answers than the rest to a statement that all of them ran: what they hold
   * is not what the others hold. Resolves when they are detached, or when that is refused, as for a
   * node with DISALLOW_TO_FAILOVER; never rejects.
   */
  disagreed(nodes: readonly NodeId[], why: string): Promise<OrderResult>;
  healthOf(node: NodeId): NodeHealth;
}

/** How a connection was lost: the server sent a FATAL error, closed without a word, or the network failed. */
export type LossSign = "shutdown" | "eof" | "error";
