/** What `auto_prepare` needs from a client and its connections. */
import type { PrepareOutcome } from "../../../core/base/prepare_outcomes.ts";
import type { NodeId } from "../../../core/base/state.ts";
import type { SessionSettings } from "../../backend/session_settings.ts";
import type { Session } from "../../session/session.ts";
import type { ConnectionState } from "../connection_state.ts";
import type { PoolContext } from "../pool_context.ts";
import type { LocalSettings } from "../settings/local_settings.ts";
import type { ResponseObserver } from "./execution_timer.ts";
import type { GuardedRequest, GuardedTransport } from "./guarded_request.ts";

/** Records outcomes for the statement statistics. */
export interface OutcomeTracker {
  onPrepareOutcome(outcome: PrepareOutcome): void;
  onUnnamedParseOutcome(outcome: PrepareOutcome): void;
}

export interface PreparingClient {
  readonly pool: PoolContext;
  readonly settings: SessionSettings;
  readonly localSettings: LocalSettings;
  readonly host: {
    readonly session: Pick<Session, "router">;
    readonly monitors: { readonly tracker?: OutcomeTracker | undefined };
  };
  /** Whether the client may have temporary objects, or settings that its parse key lacks. */
  mayParseDifferently(node: NodeId): boolean;
  leaseOf(node: NodeId): GuardingLease | undefined;
}

export interface GuardingLease extends GuardedTransport {
  readonly connection: ConnectionState | undefined;
  /** Whether the connection is acquired and passes the session's messages unchanged. */
  readonly canGuard: boolean;
  /** Applies to the next messages that the session sends. */
  guard(request: GuardedRequest): void;
  /** Replaces an earlier observer. Ends with the lease of the connection. */
  observe(observer: ResponseObserver): void;
}
