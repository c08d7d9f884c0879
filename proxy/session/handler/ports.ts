/** The interfaces between the parts of a session, and between a session and the program around it. */

import type { PgpoolError } from "../../../core/base/errors.ts";
import type { NodeId } from "../../../core/base/state.ts";
import type { Config } from "../../../core/config/schema.ts";
import type { AdminResponse } from "../../../core/reports/show/response.ts";
import type { RouteReason } from "../../../core/reports/view/route_reasons.ts";
import type { SessionStateLevel, StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import type { SignalFunction } from "../../../core/sql/analysis/signal_calls.ts";
import type { SettingChange } from "../../../core/sql/analysis/tree_scan.ts";
import type { OwnPid } from "../../protocol/own_pid.ts";
import type { ByteSink, NodeLink } from "../../protocol/pending_response.ts";
import type { StatementText } from "../../protocol/statement_text.ts";
import type { PoolLoads } from "../../routing/adaptive_balance.ts";
import type { Role } from "../../server/login_identity.ts";
import type { InternalQueryWaits } from "../../stats/internal_query_waits.ts";
import type { StatementPolicies } from "../statements/statement_policies.ts";
import type { StatementSharing } from "../statements/statement_sharing.ts";
import type { ChunkCount } from "./other_sessions.ts";
import type { GateMode, GateTicket } from "./snapshots.ts";

/** The reason why a session has ended, which decides whether its connections can serve another client. */
export type SessionEnd =
  /** The client has sent Terminate. The connections can be used again after the reset queries. */
  | { readonly kind: "terminate" }
  /** A protocol violation, or a required node was lost. The client has received the error. */
  | { readonly kind: "broken"; readonly reason: string };

/** The message that sends a statement to a node: "" for a Query, or one of the extended protocol. */
export type NodeStatementLabel = "" | "Parse" | "Bind" | "Execute";

/** The functions that a session calls. */
export interface SessionPorts {
  readonly client: ByteSink;
  readonly servers: ServerEvents;
  /** Whether PAUSE is holding back client messages. */
  readonly isPaused?: boolean;
  /** The client may not raise the servers' client_min_messages above `warning`. */
  readonly needsWarnings?: boolean;
  /** Is called at least once. */
  ended(end: SessionEnd): void;
  /** Logs the exception that terminates the session. */
  logError(error: unknown): void;
  /** Runs `task` after the current chunk of bytes. */
  soon(task: () => void): void;
  /**
   * These nodes' responses differ from the others', so their data has diverged. Resolves to whether
   * they were detached. The session first sees their connections as lost.
   */
  onMismatch(links: readonly NodeLink[], reason: string): Promise<boolean>;
  /** Undefined in the slot pool. */
  readonly leases?: PooledConnections | undefined;
  /** Runs `task` after a delay, without applying fast-path state. */
  later?(task: () => void, afterMs: number): void;
  /** Shared prepared statements. Undefined in the slot pool. */
  readonly statements?: StatementSharing | undefined;
  /** Executes an internal command such as SHOW pool_nodes or PGPOOL SET. */
  executeCommand(sql: string, analysis: StatementAnalysis): AdminResponse;
  /** Undefined if the client keeps its server process. */
  readonly ownPid?: OwnPid | undefined;
  /** The role of the client that got this virtual process ID at login, if it is connected. */
  roleOfClient?(pid: number): Promise<Role | undefined>;
  /** Checks no privileges. Resolves to false if that client has disconnected. */
  signalClient?(pid: number, role: Role, signal: SignalFunction): Promise<boolean>;
  readonly recorder: StatementEvents;
  readonly policies: StatementPolicies;
  /** Set while statements are timed. A change requires `refreshClientSink`. */
  readonly tracker?: CallTracker | undefined;
}

/** What a session reports about its server connections. */
export interface ServerEvents {
  /** The session no longer uses this node. Its connection must be closed, and the set cannot be pooled. */
  dropped(link: NodeLink, reason: string): void;
  /**
   * Checks whether a shutdown error affects the whole server or only this session. The result
   * arrives asynchronously through `Session.onShutdownChecked`.
   */
  checkShutdown(link: NodeLink): void;
  /** A statement waits for a primary. `Session.nodesChanged` must be called when there is one. */
  primaryNeeded(): void;
  /** Another node is the primary from now on. */
  primaryMoved(from: NodeLink, to: NodeLink): void;
  /** A complete ParameterStatus message of a node, which the next session on that connection needs too. */
  parameterStatus(link: NodeLink, frame: Uint8Array): void;
}

/** Receives each client byte once: through `fromClient`, or as part of a fast path request. */
export interface CallTracker {
  fromClient(chunk: Uint8Array): void;
  /** A deferred BEGIN has no route. */
  onFastPath(request: RepeatedRequest, route?: RepeatedRoute): void;
  onSent(node: NodeId, sql: string, analysis: StatementAnalysis, reason: RouteReason): void;
  /** A Parse or Bind was sent. */
  onPrepareSent(node: NodeId): void;
  onCacheHit(): void;
}

export type RepeatedRequest = {
  /** Empty for a Query that the route has stored. */
  readonly sql: string;
  readonly analysis: StatementAnalysis;
  readonly parse: Uint8Array | undefined;
};

export type RepeatedRoute = {
  readonly link: NodeLink;
  readonly reason: RouteReason;
  readonly request: Uint8Array;
};

/** The server settings that apply to a block, which pgpool must know before it keeps one off the servers. */
export type BlockDefaults = {
  readonly isReadCommitted: boolean;
  /** idle_in_transaction_session_timeout and transaction_timeout; 0 if disabled. */
  readonly idleTimeoutMs: number;
  readonly totalTimeoutMs: number;
};

/** A session's connections in a shared pool. */
export interface PooledConnections {
  readonly state: PooledState;
  /**
   * Acquires a connection to this node, and ends the wait for any other. On false, the session
   * waits for `Session.nodesChanged`.
   */
  acquire(link: NodeLink | undefined): boolean;
  /** Whether a statement waits for a connection. */
  readonly isWaiting?: boolean;
  /** Whether the client awaits a response, also to a message that PAUSE holds back. */
  readonly isClientWaiting?: boolean;
  /** The waiting statement may end those that fill the pool, so it must not wait for them. */
  expedite?(): void;
  /**
   * Call before `acquire`, since the statement affects the choice and setup of a connection.
   * `isAlone`: it is the only one of its request, outside a transaction block. "wait": pending
   * responses must complete first.
   */
  beforeStatement(analysis: StatementAnalysis, sql: string, isAlone: boolean): "wait" | undefined;
  /**
   * Completes `beforeStatement` once the statement is routed. `staysMovable`: its block can still
   * change its connection afterwards. `log`: what the block would replay there.
   */
  setBlock?(staysMovable: boolean, log: readonly StatementText[] | undefined): void;
  /** The statement has returned no row, so it has not evaluated its set_config() calls. */
  onSettingsSkipped?(analysis: StatementAnalysis): void;
  /** False if the statement should get another connection than the one that the client has. */
  isCompatible?(link: NodeLink): boolean;
  /** The error for the statement, if it would see another client's state on the acquired connection. */
  conflictOn?(link: NodeLink): PgpoolError | undefined;
  /** Whether a block may start on an incompatible connection, so that it must stay replayable while it reads. */
  defersChoice?(link: NodeLink): boolean;
  /** Discards the client's currval() and lastval() state. */
  discardSequenceValues?(): void;
  /** Whether the statement runs only on a connection that the client keeps until it disconnects. */
  isDedicated?(analysis: StatementAnalysis): boolean;
  /** Whether the session has a connection to this node. */
  isHeld?(node: NodeId): boolean;
  /** Whether the session has no connection to this node, and waits for none. */
  isFree(node: NodeId): boolean;
  /** Whether the session has no connection to this node, and its pool is full. */
  wouldWait?(node: NodeId): boolean;
  /** Undefined while the client holds a connection, whose state other nodes may lack. */
  readonly loads?: PoolLoads | undefined;
  /** False in statement mode, and while notifications must wait for the end of a block on the primary. */
  readonly mayMoveBlocks: boolean;
  readonly hasLazyTransactions: boolean;
  /** A promise while old values are refreshed. Undefined if they cannot be read. */
  blockDefaults(): BlockDefaults | Promise<BlockDefaults | undefined> | undefined;
  terminate(error: PgpoolError): void;
  /** Whether the node's stall reserve is active, and the client has none of the pool's normal connections. */
  isStalled?(node: NodeId): boolean;
  /** Whether the node's pool must see a transaction's first statement before it grants a connection. */
  needsFirstStatement?(link: NodeLink): boolean;
  /**
   * Inspects settings and releases idle connections, even though a message is waiting. Requires
   * that no response is pending.
   */
  inspectNow(): void;
  /** Releases the connections that are idle. */
  onResponse?(): void;
  /** Whether each request must end outside of a transaction block (`pool_mode = statement`). */
  readonly rejectsBlocks: boolean;
  /** Defined if the statement could otherwise read another client's sequence values. */
  sequenceGuardOf?(
    link: NodeLink,
    analysis: StatementAnalysis,
    sql: string,
  ): SequenceGuard | undefined;
  /** Terminates the session because a request left a transaction block open. */
  rejectBlock(): void;
}

/** An internal statement that must precede the client's. */
export type SequenceGuard = { readonly sql: string; readonly onSuccess?: () => void };

/** The state that follows a client from one pooled connection to the next. */
export interface PooledState {
  /** Called before a statement is sent to a node, also by `StatementEvents.sent`. */
  recordStatement(
    node: NodeId,
    label: NodeStatementLabel,
    sql: string,
    analysis: StatementAnalysis,
  ): void;
  /** Whether views or policies may change session state, so that every read must be recorded. */
  readonly implicitCode: { readonly readsChangeState: boolean };
  /**
   * Whether the client holds no connection, has its login settings, and has no plans that depend on
   * settings.
   */
  readonly isInLoginState?: boolean;
  /** Whether the client holds no standby connection, and will release the primary's after a SET. */
  readonly canDeferSettings?: boolean;
  /**
   * Changes the client's settings without a server, and returns the ParameterStatus messages.
   * Undefined if a server must run the SET. Requires `canDeferSettings`.
   */
  applyCachedSet?(sql: string, analysis: StatementAnalysis): readonly Uint8Array[] | undefined;
  /** False if the client is known to have no temporary objects now. */
  readonly mayHaveTemporaries?: boolean;
  /** Whether the connection to this node may have settings that pgpool has not read back. */
  awaitsInspection(node: NodeId): boolean;
  /** The client calls a function by its OID, or executes or closes a portal that pgpool does not know. */
  ranUnknown(node: NodeId): void;
  /** The session state on these connections. Undefined if only the session tracks it. */
  readonly stateLevel: SessionStateLevel | undefined;
  /** Whether the client has set its default isolation level, which standbys may not have. */
  readonly setsIsolation: boolean;
  /** Undefined if the statement resets none of the client's startup parameters. */
  restorationAfter(analysis: StatementAnalysis): Restoration | undefined;
  /** The last ParameterStatus message of this name on the connection to this node. */
  parameterStatusOf(node: NodeId, name: string): Uint8Array | undefined;
}

/**
 * The SETs that restore the client's startup parameters on a pooled connection.
 */
export type Restoration = {
  readonly statements: readonly string[];
  /** What they do to the settings. */
  readonly changes: readonly SettingChange[];
  /** The ParameterStatus messages with these values, by name. */
  readonly reports: ReadonlyMap<string, Uint8Array>;
};

export interface StatementCounter {
  add(): void;
}

/** Records client statements for the log, SHOW and counters. */
export interface StatementEvents {
  /** Measures time spent waiting for internal queries. */
  readonly waits: InternalQueryWaits;
  /** Whether each statement's messages are logged. */
  readonly areLogged?: boolean;
  /** The client runs this statement. */
  statement(sql: string): void;
  /** pgpool cannot parse the client's statement. */
  unparsable(sql: string): void;
  /** A statement was sent to a node. `label` is the message type, `reason` the routing reason. */
  sent(
    link: NodeLink,
    label: NodeStatementLabel,
    sql: string,
    analysis: StatementAnalysis,
    reason: RouteReason,
  ): void;
  /**
   * Returns a counter that replaces `statement` and `sent` for similar stateless statements. For an
   * extra node it replaces only `sent`.
   */
  counterOf?(
    link: NodeLink,
    analysis: StatementAnalysis,
    reason: RouteReason,
    isExtraNode?: boolean,
  ): StatementCounter;
  /** Records the text of the last statement that such a counter has counted. */
  setLastStatement?(link: NodeLink, sql: string): void;
  /** A client statement failed with this ErrorResponse. `simple`: it was a Query. */
  onError(link: NodeLink, frame: Uint8Array, simple: boolean): void;
  /** A read failed on this standby and will be retried. */
  onRetry?(link: NodeLink, cause: string): void;
  /** An internal query has returned this ErrorResponse. */
  internalQueryFailed?(link: NodeLink, frame: Uint8Array): void;
  /** A node sent this FATAL or PANIC error. `onError` may or may not follow. */
  onFatal?(link: NodeLink, frame: Uint8Array): void;
}

/** The parameters that sessions of native replication and snapshot isolation use. */
export type ReplicationSettings = Pick<
  Config,
  | "backend_clustering_mode"
  | "backends"
  | "num_init_children"
  | "replication_stop_on_mismatch"
  | "failover_if_affected_tuples_mismatch"
  | "insert_lock"
  | "lobj_lock_table"
>;

/** The additional functions for native replication and snapshot isolation. */
export interface ReplicationPorts {
  settings(): ReplicationSettings;
  /** The major version of this node's server. */
  majorOf(link: NodeLink): number;
  /** Writes a warning to the log. */
  warn(message: string, detail?: string): void;
  /** Cancels what this node is running. Resolves when the server has received the request. */
  cancel(link: NodeLink): Promise<void>;
  /**
   * A connection was lost. If the node is still running, `Session.onShutdownChecked` terminates the
   * session. Otherwise the node is detached.
   */
  lost(link: NodeLink): void;
  /** Runs `setUp` and then `query` on a new connection to this node. Resolves to the query's value, and never rejects. */
  queryOnNewConnection(link: NodeLink, setUp: string, query: string): Promise<string | Error>;
  /** Waits for the session's turn to take a snapshot or to commit. */
  enter(use: GateMode): GateTicket;
  leave(turn: GateTicket): void;
  readonly chunks: ChunkCount;
}

/** Receives all messages for the log. A session has an observer only while the log needs it. */
export interface Observer {
  /** The client has sent the message at [at, end). The end of a long one may not have arrived. */
  fromClient(bytes: Uint8Array, at: number, end: number): void;
  fromNode(node: NodeId, type: number): void;
  /** An internal statement was sent to a node. */
  toNode(node: NodeId, statement: string): void;
}
