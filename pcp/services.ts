/** The interface between PCP and the rest of the program: data to show, and actions. cmd/ implements it. */

import type { StopMode } from "../core/base/ports.ts";
import type { BackendNode, NodeId } from "../core/base/state.ts";
import type { NodeRecovery } from "../core/failover/recovery/recovery_progress.ts";
import type { PromoteOptions } from "../core/failover/transitions/control.ts";
import type { PcpScope } from "../core/pcp/request.ts";
import type { DatabaseAction, PeerCommand } from "../core/reports/console/command.ts";
import type { ConsoleInfo } from "../core/reports/console/show.ts";
import type { BlockRequest, StatementBlock } from "../core/reports/console/statement_blocks.ts";
import type { ActivitySample } from "../core/reports/view/activity.ts";
import type { ClusterChanges, ClusterEvent } from "../core/reports/view/events.ts";
import type { AdminView, StatementView } from "../core/reports/view/view.ts";

/** The live status of a PostgreSQL server. */
export type NodeProbe = {
  readonly pgStatus: "up" | "down" | "unknown";
  readonly serverRole: "primary" | "standby" | "unknown";
};

/** The console commands of PgBouncer mode. */
export interface PgbouncerCommands {
  /** Changes a setting until the next reload, and returns warnings. Throws a PgpoolError. */
  set(name: string, value: string): readonly string[];
  /** Begins SHUTDOWN WAIT_FOR_SERVERS. */
  stopAfterRelease(): void;
}

/** Changes resolve when they are in effect, and reject with a PgpoolError. */
export interface StatementBlockCommands {
  readonly all: readonly StatementBlock[];
  block(request: BlockRequest): Promise<void>;
  unblock(queryId: string): Promise<void>;
}

/**
 * Actions reject with a PgpoolError, which is sent to the client. They resolve once accepted,
 * except recovery, switchover and graceful commands, which resolve on completion.
 */
export interface PcpServices {
  readonly pgbouncer?: PgbouncerCommands | undefined;
  /** Updates `view`, when several processes serve clients. */
  refresh(): Promise<void>;
  /** The server state, without session-level settings. */
  view(): AdminView;
  /** Fetches the statement statistics of all processes. They are too large for `refresh`. */
  statements(): Promise<readonly StatementView[]>;
  resetStatements(): Promise<void>;
  readonly blocks: StatementBlockCommands;
  /** Oldest first. */
  events(): readonly ClusterEvent[];
  /** The online recovery that this pgpool is running. */
  recovery(): NodeRecovery | undefined;
  changes(): ClusterChanges;
  /** Also knows the nodes that were detached before a restart. */
  isDetachedByOperator(node: BackendNode): boolean;
  /** The last minutes, oldest first. Empty without http_port. */
  activity(): readonly ActivitySample[];
  /** Queries a server's role. Never rejects, and times out after a few seconds. */
  probe(node: NodeId): Promise<NodeProbe>;
  /** Updates the lock reports in `view`. Never rejects, and times out after a few seconds. */
  checkLocks(): Promise<void>;
  /** Why neither recovery nor a stop is possible now, such as `failover is in progress`. */
  busyReason(): string | undefined;
  /** The node commands resolve to their warnings, which include any `missingEffect`. */
  attachNode(node: NodeId): Promise<readonly string[]>;
  detachNode(node: NodeId, options: { readonly gracefully: boolean }): Promise<readonly string[]>;
  promoteNode(node: NodeId, options: PromoteOptions): Promise<readonly string[]>;
  recoverNode(node: NodeId): Promise<void>;
  stopPeers(mode: StopMode): Promise<void>;
  /** Called after the response is sent. */
  stop(mode: StopMode): void;
  /** Resolves when all workers have applied the configuration. */
  reload(scope: PcpScope): Promise<void>;
  rotateLog(scope: PcpScope): Promise<void>;
  invalidateCache(): Promise<void>;
  /** Resolves when the action completes. `signal` is aborted if the caller stops waiting. */
  onDatabase(
    action: DatabaseAction,
    database: string | undefined,
    signal: AbortSignal,
    durationMs?: number,
  ): Promise<void>;
  /** Resolves when the command has completed on all pgpools. */
  onPeers(command: PeerCommand, signal: AbortSignal): Promise<void>;
  /** Rejects unless a reload during a pause would leave writes on the server `to`. */
  checkMove(from: string, to: string): Promise<void>;
  /** Terminates the client with this `id` in SHOW CLIENTS. */
  killClient(id: number): Promise<void>;
  /**
   * Console data that is not in `view`. `withHosts` resolves the servers' host names, which may be
   * slow.
   */
  consoleInfo(options: { readonly withHosts: boolean }): Promise<ConsoleInfo>;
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
