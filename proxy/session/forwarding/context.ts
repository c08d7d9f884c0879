// The session as seen by the components of `ForwardedRequests`.
import type { SessionStateLevel, StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import type { ClientTransaction } from "../../routing/client_transaction.ts";
import type { Observer, SessionPorts } from "../handler/ports.ts";
import type { NodeLink } from "../protocol/pending_response.ts";
import type { SessionCache } from "../query_cache/session_cache.ts";
import type { SessionRouter } from "../router/router.ts";
import type { StatementAdmission } from "../statements/statement_admission.ts";
import type { SessionNodes } from "./dispatch/nodes.ts";
import type { Outbound } from "./dispatch/outbound.ts";
import type { Segment } from "./extended/segment.ts";
import type { RetryBuffer } from "./failover/retry_buffer.ts";
import type { FastPath } from "./fast_path/fast_path.ts";
import type { SharedFastPathCache } from "./fast_path/fast_path_cache.ts";
import type { Responses } from "./responses/responses.ts";
import type { CopyIn } from "./simple/copy_in.ts";
import type { NodeTransactions } from "./transactions/node_transactions.ts";

export interface SessionContext {
  readonly ports: SessionPorts;
  readonly router: SessionRouter;
  /** The request patterns that all sessions of an engine share. */
  readonly commonRequests: SharedFastPathCache;
  /** The session's `ClientStream`. */
  readonly stream: {
    readonly isQuiescent: boolean;
    readonly isReading: boolean;
    readonly isReadingLast: boolean;
    readonly chunkCount: number;
    readonly hasUnhandled: boolean;
    readonly isMidMessage: boolean;
    readonly waitingType: number | undefined;
    unshift(bytes: Uint8Array): void;
    pauseForNodes(): void;
    nodeDrained(): void;
  };
  readonly admission: StatementAdmission;
  readonly responses: Responses;
  readonly effects: {
    /** Called when a stateless statement, sent as one request, has succeeded. */
    onStatelessSuccess(analysis: StatementAnalysis, links: readonly NodeLink[]): void;
    /** Returns whether to forward the message. */
    parameterStatus(link: NodeLink, frame: Uint8Array): boolean;
  };
  /** Analyses the beginning of a long query string. The result is updated while the rest streams to the server. */
  analyseStreamed(prefix: string): StatementAnalysis;
  readonly retryBuffer: RetryBuffer;
  readonly out: Outbound;
  readonly nodes: SessionNodes;
  readonly transaction: ClientTransaction;
  readonly nodeTransactions: NodeTransactions;
  readonly segment: Segment;
  readonly observer: Observer | undefined;
  /** Undefined while the query cache is off. */
  readonly cache: SessionCache | undefined;
  readonly primaryLink: NodeLink;
  /** The state of COPY … FROM STDIN. */
  readonly copyIn: CopyIn;
  /** Offers the client's next request to the fast path first. */
  useFastPath(fastPath: FastPath): void;
  /**
   * Stops reading until no responses are pending. Always returns false, for the handler to return.
   */
  waitDrained(): false;
  /** Retries a stalled message that was waiting for something other than a node. */
  resume(): void;
  /** Drops the stalled message, which already has a response. */
  dropStalled(): void;
  /** The stalled message fails for a reason of pgpool. Must precede `dropStalled`. */
  onStalledRejected(): void;
  /**
   * If the stalled message is part of a BEGIN, saves the error for the block's first statement and
   * returns true. The message must then be retried.
   */
  deferRejection(error: Uint8Array): boolean;
  /** Whether the client is in a block whose BEGIN pgpool rejected. */
  readonly hasFailedBegin: boolean;
  readonly ended: boolean;
  /** The session state on the servers. */
  readonly stateLevel: SessionStateLevel;
  /** The state of the cluster or of the session's connections has changed. */
  nodesChanged(): void;
  /** Whether the fast path has acknowledged a BEGIN and nothing has followed. */
  readonly hasOnlyFastPathBegin: boolean;
  /** Sends a deferred BEGIN that no statement has followed in time. */
  onBeginTimeout(): void;
  /** The connection to the node was lost. */
  nodeLost(link: NodeLink, message: string): void;
  /** Sends the client an error and terminates the session. */
  protocolViolation(message: string): true;
  /** Records the session state that a successful statement may have created. */
  recordState(analysis: StatementAnalysis): void;
  /** A query of the client has succeeded, and no rollback can undo it. */
  onCommitted(analysis: StatementAnalysis): void;
}
