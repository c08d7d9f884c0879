/** What `auto_prepare` needs from a client and its connections. */

import type { Clock } from "../../core/base/ports.ts";
import type { PrepareOutcome } from "../../core/base/prepare_outcomes.ts";
import type { NodeId } from "../../core/base/state.ts";
import type { Config } from "../../core/config/schema.ts";
import type { QueryShapes } from "../../core/sql/analysis/query_shapes.ts";
import type { SessionSettings } from "../server/session_settings.ts";
import type { Session } from "../session/session.ts";
import type { StatementCache } from "../session/statements/statement_cache.ts";
import type { StatementTable } from "../session/statements/statement_table.ts";
import type { CheckQueue } from "./check_queue.ts";
import type { ResponseObserver } from "./execution_timer.ts";
import type { GuardedRequest, GuardedTransport } from "./guarded_request.ts";

/** Records outcomes for the statement statistics. */
export interface OutcomeTracker {
  onPrepareOutcome(outcome: PrepareOutcome): void;
  onUnnamedParseOutcome(outcome: PrepareOutcome): void;
}

interface PreparingPool {
  readonly engine: { readonly config: Config; readonly steadyClock: Clock };
  readonly statements: StatementTable;
  readonly queryShapes: QueryShapes;
  readonly planChecks: CheckQueue;
  readonly implicitCode: {
    /** Defined if no client may use another's plans. */
    readonly perClientRisk: object | undefined;
    readonly catalog: { readonly versionChanges: number };
  };
}

interface PreparingConnection {
  readonly statements: StatementCache;
  readonly planOrigin: {
    readonly needsFunctionGuard: boolean;
    beginFunctionGuard(): () => void;
  };
}

export interface PreparingClient {
  readonly pool: PreparingPool;
  readonly settings: SessionSettings;
  readonly localSettings: {
    /** A value is undefined if only the server knows it. */
    readonly values: ReadonlyMap<string, string | undefined>;
    affectsNamesOn(node: NodeId): boolean;
  };
  readonly host: {
    readonly session: Pick<Session, "router">;
    readonly monitors: { readonly tracker?: OutcomeTracker | undefined };
  };
  /** Whether the client may have temporary objects, or settings that its parse key lacks. */
  mayParseDifferently(node: NodeId): boolean;
  leaseOf(node: NodeId): GuardingLease | undefined;
}

export interface GuardingLease extends GuardedTransport {
  readonly connection: PreparingConnection | undefined;
  /** Whether the connection is acquired and passes the session's messages unchanged. */
  readonly canGuard: boolean;
  /** Applies to the next messages that the session sends. */
  guard(request: GuardedRequest): void;
  /** Replaces an earlier observer. Ends with the lease of the connection. */
  observe(observer: ResponseObserver): void;
}
