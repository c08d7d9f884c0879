/**
 * The interface for handling client messages. `ForwardedRequests` forwards messages and responses
 * as they arrive. `ReplicatedRequests`, for native replication and snapshot isolation, batches
 * messages and sends them to one node after another.
 */

import type { NodeId } from "../../../core/base/state.ts";
import type { SessionStateLevel, StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import type { ByteSink, NodeLink } from "../../protocol/pending_response.ts";
import type { CacheDeps } from "../query_cache/session_cache.ts";
import type { SessionRouter } from "../router/router.ts";
import type { StatementAdmission } from "../statements/statement_admission.ts";
import type { ClientStream, MessageReader } from "./client_stream.ts";
import type { TimedNodes } from "./idle_timeouts.ts";
import type { MessageBudget } from "./message_budget.ts";
import type { Observer, ReplicationPorts, SessionEnd, SessionPorts } from "./ports.ts";
import type { UnnamedBudget } from "./unnamed_budget.ts";

export type SessionOptions = {
  readonly ports: SessionPorts;
  readonly router: SessionRouter;
  readonly nodes: readonly { readonly id: NodeId; readonly sink: ByteSink }[];
  /** The node that takes writes, or the main node. */
  readonly primary: NodeId;
  /** All bytes are passed to the primary unread, for a replication connection (CopyBoth). */
  readonly transparent?: boolean;
  readonly cache?: CacheDeps | undefined;
  /** For native replication and snapshot isolation. */
  readonly replication?: ReplicationPorts | undefined;
  /** The ParameterStatus messages sent to the client at login, by name. */
  readonly parameters?: ReadonlyMap<string, Uint8Array> | undefined;
  /** Undefined in the slot pool, where the number of slots bounds memory. */
  readonly messageBudget?: MessageBudget | undefined;
  /** Undefined in session mode, where the number of connections bounds memory. */
  readonly unnamedBudget?: UnnamedBudget | undefined;
  /** In bytes. Overridden by tests. */
  readonly bufferedSizeMax?: number | undefined;
};

/** The session as its handler uses it. */
export interface HandledSession {
  readonly ports: SessionPorts;
  readonly router: SessionRouter;
  readonly stream: ClientStream;
  readonly admission: StatementAdmission;
  readonly ended: boolean;
  /** The session state on the servers. */
  readonly stateLevel: SessionStateLevel;
  /** Records the session state that a successful statement may have created. */
  recordState(analysis: StatementAnalysis): void;
  /** A query of the client has succeeded, and no rollback can undo it. */
  onCommitted(analysis: StatementAnalysis): void;
  /** No responses are pending: retries the waiting message or ends the session. */
  onIdle(): void;
  nodeLost(link: NodeLink, message: string): void;
  /** Sends the client an error and terminates the session. */
  protocolViolation(message: string): true;
  /** Ends the session, with an error for the client if it can still be sent. */
  end(end: SessionEnd, error?: Uint8Array): void;
  /** Ends the session once no responses are pending. */
  endLater(end: SessionEnd): void;
  /** Ends the session at once, whatever it is doing. */
  finish(end: SessionEnd): void;
  /** Closes the connections, since servers waiting for COPY data would never respond. */
  abortCopy(): true;
}

export interface RequestHandler extends HandlerState, ClientEvents, ServerEvents, HandlerLifecycle {
  readonly messages: ClientMessages;
}

/** `executed`: the open segment contains an Execute. */
export type SegmentState = "closed" | "open" | "executed";

/**
 * The pooled connections that can be released after a response without calling `released`.
 * `responder`: the one that sent it. `unknown`: the caller must check each link.
 */
export type Releasable = "none" | "responder" | "unknown";

/** Reading these has no side effect. The links and `segmentState` may lag until `catchUp`. */
interface HandlerState extends TimedNodes {
  readonly inTransaction: boolean;
  /** Whether the client is in a lazy block that no server has, so that nothing need wait for it. */
  readonly isBlockParked?: boolean;
  /** Whether a transaction block is open that no server has. */
  readonly hasOfflineBlock?: boolean;

  /** Whether a request is pending, waiting or partly sent. */
  readonly isClientWaiting: boolean;
  /** The client's segment as the servers see it. */
  readonly segmentState: SegmentState;
  readonly releasable: Releasable;
  /** The statements that replay the session's settings, if known. Slot pool only. */
  readonly settingStatements: readonly string[] | undefined;
  /** Whether the connection to this node lacks settings that cannot be replayed. */
  lacksSettings(node: NodeId): boolean;
}

export interface ClientMessages extends MessageReader {
  // Each method handles the message at [at, end) and returns false if it must wait. `isComplete` is
  // false if only a prefix has arrived.
  query(bytes: Uint8Array, at: number, end: number, isComplete: boolean): boolean;
  functionCall(bytes: Uint8Array, at: number, end: number): boolean;
  parse(bytes: Uint8Array, at: number, end: number, isComplete: boolean): boolean;
  bind(bytes: Uint8Array, at: number, end: number, isComplete: boolean): boolean;
  describe(bytes: Uint8Array, at: number, end: number): boolean;
  execute(bytes: Uint8Array, at: number, end: number): boolean;
  close(bytes: Uint8Array, at: number, end: number): boolean;
  flushMessage(bytes: Uint8Array, at: number, end: number): boolean;
  sync(bytes: Uint8Array, at: number, end: number): boolean;
  copyData(bytes: Uint8Array, at: number, end: number): void;
  /** CopyDone or CopyFail. */
  copyEnd(bytes: Uint8Array, at: number, end: number): void;
  /** Another message came during COPY. If COPY reads it, COPY fails; otherwise it is an ordinary one. */
  unexpectedInCopy(type: number, at: number, end: number): boolean;
  /** Fails a Query, Parse or Bind that a policy has rejected, as a server error would. */
  rejectStatement(message: Uint8Array, error: Uint8Array): boolean;
  terminate(): boolean;
}

interface ClientEvents {
  /** Receives raw input, and passes what it cannot handle as a whole to the `ClientStream`. */
  fromClient(chunk: Uint8Array): void;

  /**
   * The statement that was routed last, or the pending one before a pipelined COMMIT or RELEASE.
   * Correct without `catchUp`.
   */
  readonly lastStatement?: StatementAnalysis | undefined;
  /** Also true if its BEGIN has no response yet. Correct without `catchUp`. */
  readonly isLastStatementInBlock?: boolean;
  /** Increases when an idle client sends a request outside a transaction block. */
  readonly transactionNumber?: number;
  /**
   * Whether the only pending request could be canceled and sent again unnoticed. Undefined if that
   * depends on a model of the catalogs that is missing or outdated.
   */
  readonly isEvictable?: boolean | undefined;
  /**
   * Call before canceling that request, which then waits for a connection again. `done` resolves when
   * no cancel request can arrive any more: to false if there was none.
   */
  evict?(done: Promise<unknown>): void;
  /** Fails an unsent message that is waiting for a node. Returns false if there is none. */
  rejectWaiting(type: number, error: Uint8Array): boolean;
  /** A cancel request arrived. `sending` resolves when the busy nodes, if any, have received it. */
  onCancel(sending: Promise<unknown> | undefined): void;
  /** The client's socket has sent all waiting bytes. */
  clientDrained(): void;
  sendAsync(frame: Uint8Array): void;
}

/** See the methods of the same names in `Session`. */
interface ServerEvents {
  fromNode(link: NodeLink, chunk: Uint8Array): void;
  nodeLost(link: NodeLink, message: string): void;
  retire(link: NodeLink, graceful: boolean): void;
  onShutdownChecked(link: NodeLink, isAlive: boolean): void;
  nodesChanged(): void;
  adopt(id: NodeId, sink: ByteSink): NodeLink;

  // Called only in a shared pool.
  connectionAcquired(node: ByteSink): boolean;
  /** Moves a read that waits for a connection to this node, if another can serve it. */
  rebalanceWaiting?(node: NodeId): void;
  /** Whether the client must keep an idle connection for now, to limit memory. */
  delaysRelease?(): boolean;
  released(link: NodeLink): boolean;
  onInternalQuery(link: NodeLink): void;
}

interface HandlerLifecycle {
  /** Receives all server messages while set. */
  observer: Observer | undefined;
  /** Applies deferred state. `Session.run` calls it; methods reached another way call it themselves. */
  catchUp(): void;
  /** Called once a second. */
  tick(): void;
  /** Reports the last statements to `ports.recorder` if they were only counted. */
  recordLastStatements(): void;
  /** Frees the cached requests of a client that has long been idle. */
  clearRequestCache(): void;
  /** `ports.client` has changed. Returns whether the next output starts at a message boundary. */
  refreshClientSink(): boolean;
  /** Whether a request is partly handled, so that no other session could continue it. */
  readonly isMidRequest?: boolean;
  /** Takes over the prepared statements and the parked block of the client's session on another server. */
  inherit?(previous: RequestHandler): void;
  /**
   * Starts ending the session, and sends `error` if still possible. Returns false if the nodes must
   * finish first; `Session.onIdle` follows then.
   */
  prepareToEnd(error: Uint8Array | undefined): boolean;
  /** The session is over. */
  finished(): void;
}
