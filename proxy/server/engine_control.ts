/** The interface from sessions to the control plane. */

import type { NodeId, ServerIdentity } from "../../core/base/state.ts";
import type { NodeHealth } from "../../core/failover/health/health.ts";
import type { AdminResult } from "../../core/failover/transitions/control.ts";

/** Implemented by the control plane (proxy/failover/control_plane.ts). */
export interface EngineControl {
  /** Reports the first connection to a configured node. */
  connected(node: NodeId): void;
  /** Reports a connection to a server that this process has not seen at the node's address. */
  reached(node: NodeId, server: ServerIdentity): void;
  /** Reports custom settings that statements read. They appear in `ClusterState.comparedSettings` once compared. */
  compareSettings(names: readonly string[]): void;
  /** Requests detaching an unresponsive node. */
  suspect(node: NodeId, why: string): void;
  /** Reports an unexpected disconnect. */
  lost(node: NodeId, sign: DisconnectKind, why: string): void;
  /**
   * Reports nodes whose response to a replicated statement differed, so their data has diverged.
   * Resolves when they are detached or that is refused (DISALLOW_TO_FAILOVER). Never rejects.
   */
  disagreed(nodes: readonly NodeId[], why: string): Promise<AdminResult>;
  /**
   * With built-in promotion: resolves to why a new connection to the primary must not be used, since
   * the server may have restarted without its commits. `serverId` is undefined if unknown. Never rejects.
   */
  checkPrimary(node: NodeId, serverId: string | undefined): Promise<string | undefined>;
  healthOf(node: NodeId): NodeHealth;
}

/** A FATAL error from the server, EOF, or a network error. */
export type DisconnectKind = "shutdown" | "eof" | "error";
