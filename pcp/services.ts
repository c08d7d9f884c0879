/** The interface between PCP and the rest of the program: data to show, and actions. cmd/ implements it. */

import type { DatabaseAction } from "../core/admin/console_command.ts";
import type { ConsoleFacts } from "../core/admin/console_show.ts";
import type { ClusterChanges, ClusterEvent } from "../core/admin/events.ts";
import type { AdminView } from "../core/admin/view.ts";
import type { StopMode } from "../core/base/ports.ts";
import type { NodeId } from "../core/base/state.ts";
import type { PcpScope } from "../core/pcp/request.ts";

/** The present answer of a PostgreSQL server. */
export type NodeProbe = {
  readonly pgStatus: "up" | "down" | "unknown";
  readonly serverRole: "primary" | "standby" | "unknown";
};

/**
 * Actions reject with a PgpoolError, which is sent to the client. They resolve when the request was
 * accepted; recovery, switchover and graceful orders resolve when they are done.
 */
export interface PcpServices {
  /** Updates `view`, when several processes serve clients. */
  refresh(): Promise<void>;
  /** The state of the server, with the settings of no session. */
  view(): AdminView;
  /** Oldest first. */
  events(): readonly ClusterEvent[];
  changes(): ClusterChanges;
  /** Asks a server for its role. Never rejects, and takes at most a few seconds. */
  probe(node: NodeId): Promise<NodeProbe>;
  /** Why neither recovery nor a stop is possible now, such as `failover is in progress`. */
  busyWith(): string | undefined;
  attachNode(node: NodeId): Promise<void>;
  detachNode(node: NodeId, options: { readonly gracefully: boolean }): Promise<void>;
  promoteNode(
    node: NodeId,
    options: { readonly gracefully: boolean; readonly switchover: boolean },
  ): Promise<void>;
  recoverNode(node: NodeId): Promise<void>;
  /** Called after the reply was sent. */
  stop(mode: StopMode, scope: PcpScope): void;
  reload(scope: PcpScope): Promise<void>;
  rotateLog(scope: PcpScope): Promise<void>;
  invalidateCache(): Promise<void>;
  /**
   * Carries out an action on a database. Resolves when it is done. `signal` is aborted when nobody waits
   * for it any more.
   */
  onDatabase(
    action: DatabaseAction,
    database: string | undefined,
    signal: AbortSignal,
  ): Promise<void>;
  /** Ends the session with this number in SHOW pool_processes. */
  killClient(pid: number): Promise<void>;
  /** Facts for the console that are not in `view`. */
  /** `withHosts` resolves the host names of the servers, which may take long. */
  consoleFacts(options: { readonly withHosts: boolean }): Promise<ConsoleFacts>;
  /** The JSON of one watchdog node, or of all with -1. */
  watchdogInfo(id: number): Promise<string>;
}

/** The functions of a socket that PCP uses. `Conn` in proxy/transport has them. */
export interface PcpConn {
  readonly peer:
    | { readonly kind: "tcp"; readonly host: string; readonly port: number }
    | { readonly kind: "unix" };
  handler: PcpConnHandler;
  /** Sends the bytes. Returns false when some are still buffered: wait for `onDrain`. */
  send(bytes: Uint8Array): boolean;
  pause(): void;
  resume(): void;
  /** Sends what is buffered, then closes. */
  end(): void;
  destroy(): void;
}

export interface PcpConnHandler {
  onData(chunk: Uint8Array): void;
  onDrain(): void;
  onClose(error?: Error): void;
}
