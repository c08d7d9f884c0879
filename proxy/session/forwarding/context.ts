// The session as seen by the components of `ForwardedRequests`.

import type { SessionStateLevel, StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import type { ClientTransaction } from "../../routing/client_transaction.ts";
import type { Observer, SessionPorts } from "../handler/ports.ts";
import type { NodeLink } from "../protocol/pending_response.ts";
import type { SessionCache } from "../query_cache/session_cache.ts";
import type { SessionRouter } from "../router/router.ts";
import type { ClientNames } from "../statements/client_names.ts";
import type { StatementAdmission } from "../statements/statement_admission.ts";
import type { Executions } from "./dispatch/executions.ts";
import type { SessionNodes } from "./dispatch/nodes.ts";
import type { Outbound } from "./dispatch/outbound.ts";
import type { Placement } from "./dispatch/placement.ts";
import type { Rejections } from "./dispatch/rejections.ts";
import type { Extended } from "./extended/extended.ts";
import type { Segment } from "./extended/segment.ts";
import type { ConnectionLosses } from "./failover/connection_losses.ts";
import type { RetryBuffer } from "./failover/retry_buffer.ts";
import type { FastPath } from "./fast_path/fast_path.ts";
import type { SharedFastPathCache } from "./fast_path/fast_path_cache.ts";
import type { StatelessRequests } from "./fast_path/stateless_requests.ts";
import type { InternalQueries } from "./internal_queries/internal_queries.ts";
import type { Responses } from "./responses/responses.ts";
import type { NodeSettings } from "./settings/node_settings.ts";
import type { CopyIn } from "./simple/copy_in.ts";
import type { BlockControl } from "./transactions/block_control.ts";
import type { LocalParameters } from "./transactions/local_parameters.ts";
import type { TransactionBlock } from "./transactions/transaction_block.ts";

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
    readonly stalled: Uint8Array | undefined;
    skip(size: number): void;
    unshift(bytes: Uint8Array): void;
    pauseForNodes(): void;
    nodeDrained(): void;
  };
  readonly admission: StatementAdmission;
  readonly responses: Responses;
  readonly effects: {
    /** Called when a stateless statement, sent as one request, has succeeded. */
    onStatelessSuccess(analysis: StatementAnalysis, link: NodeLink): void;
    /** Returns whether to forward the message. */
    parameterStatus(link: NodeLink, frame: Uint8Array): boolean;
  };
  /** Analyses the beginning of a long query string. The result is updated while the rest streams to the server. */
  analyseStreamed(prefix: string): StatementAnalysis;
  readonly retryBuffer: RetryBuffer;
  readonly out: Outbound;
  readonly nodes: SessionNodes;
  readonly transaction: ClientTransaction;
  readonly block: TransactionBlock;
  readonly control: BlockControl;
  readonly parameters: LocalParameters;
  readonly names: ClientNames;
  readonly placement: Placement;
  readonly executions: Executions;
  readonly rejections: Rejections;
  readonly internalQueries: InternalQueries;
  readonly stateless: StatelessRequests;
  readonly extended: Extended;
  readonly settings: NodeSettings;
  readonly losses: ConnectionLosses;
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
  readonly ended: boolean;
  /** The session state on the servers. */
  readonly stateLevel: SessionStateLevel;
  /** The state of the cluster or of the session's connections has changed. */
  nodesChanged(): void;
  /** Whether a block is open that no server has. Correct without `catchUp`. */
  readonly hasOfflineBlock: boolean;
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
