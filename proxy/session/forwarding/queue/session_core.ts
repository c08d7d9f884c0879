/**
 * What the parts of a forwarding session build on: its input and output, and the state that all of
 * them read. Each part names the members, and the other parts, that it uses.
 */

import type { SessionStateLevel } from "../../../../core/sql/analysis/session_effects.ts";
import type { StatementAnalysis } from "../../../../core/sql/analysis/statement_analysis.ts";
import type { NodeLink } from "../../../protocol/pending_response.ts";
import type { ClientTransaction } from "../../../transaction/client_transaction.ts";
import type { ClientStream } from "../../handler/client_stream.ts";
import type { Observer, SessionPorts } from "../../handler/ports.ts";
import type { SessionCache } from "../../query_cache/session_cache.ts";
import type { SessionRouter } from "../../router/router.ts";
import type { ClientNames } from "../../statements/client_names.ts";
import type { StatementAdmission } from "../../statements/statement_admission.ts";
import type { Outbound } from "./outbound.ts";
import type { Responses } from "./responses.ts";
import type { RetryBuffer } from "./retry_buffer.ts";

export interface SessionCore {
  readonly ports: SessionPorts;
  readonly router: SessionRouter;
  readonly transaction: ClientTransaction;
  /** The client's statements, portals and cursors. */
  readonly names: ClientNames;

  readonly stream: ClientStream;
  readonly admission: StatementAdmission;
  readonly retryBuffer: RetryBuffer;
  readonly out: Outbound;
  readonly responses: Responses;
  readonly primaryLink: NodeLink;

  readonly observer: Observer | undefined;
  /** Undefined while the query cache is off. */
  readonly cache: SessionCache | undefined;
  readonly ended: boolean;
  /** The session state on the servers. */
  readonly stateLevel: SessionStateLevel;

  /** Stops reading until no responses are pending. Always returns false, for the handler to return. */
  waitDrained(): false;
  /** Retries a waiting message that was waiting for something other than a node. */
  resume(): void;
  /** Sends the client an error and terminates the session. */
  protocolViolation(message: string): true;
  /** Records the session state that a successful statement may have created. */
  recordState(analysis: StatementAnalysis): void;
  /** A query of the client has succeeded, and no rollback can undo it. */
  onCommitted(analysis: StatementAnalysis): void;
}

/** Events that begin in a part, and reenter the session at the top as those of its sockets do. */
export interface HandlerEvents {
  /** For the timer of a deferred BEGIN. Correct without `catchUp`. */
  readonly hasOfflineBlock: boolean;
  onBeginTimeout(): void;
  /** Sends a read that waits on the fast path, or else routes the waiting message again. */
  onFenceDone(options?: { readonly isRerouted: true }): void;
  /** The state of the cluster or of the session's connections has changed. */
  nodesChanged(): void;
}
