/** Engine services for sessions and logins. */

import type { Log, Random } from "../../core/base/ports.ts";
import type { Config } from "../../core/config/schema.ts";
import type { PoolEffects } from "../../core/sql/analysis/pool_effects.ts";
import type { ServerTrust } from "../auth/server_trust.ts";
import type { LoginDeps } from "../auth/startup.ts";
import type { BackendSet } from "../pool/backend_set.ts";
import type { SharedPools } from "../pool/shared/shared_pools.ts";
import type { PoolingEngine } from "../pool/shared/user_pools.ts";
import type { Pool } from "../pool/slots/pool.ts";
import type { Slots } from "../pool/slots/slots.ts";
import type { SlowStandbys } from "../pool/slow_standbys.ts";
import type { QueryCache } from "../query_cache/query_cache.ts";
import type { WalFence } from "../routing/fence/wal_fence.ts";
import type { CancelKey, CancelKeys, Cancellable } from "../server/cancel_keys.ts";
import type { ServerProbes } from "../server/server_probes.ts";
import type { ForwardingOptions } from "../session/forwarding/session_parts.ts";
import type { MessageBudget } from "../session/handler/message_budget.ts";
import type { ChunkCount } from "../session/handler/other_sessions.ts";
import type { SnapshotGate } from "../session/handler/snapshots.ts";
import type { UnnamedBudget } from "../session/handler/unnamed_budget.ts";
import type { RoutingEngine } from "../session/router/router.ts";
import type { StatementPolicies } from "../session/statements/statement_policies.ts";
import type { Counters } from "../stats/counters.ts";
import type { ConsoleHandler, PeerCommandHandler } from "./console.ts";
import type { LoginDelays } from "./login/login_delays.ts";
import type { OtherEngines } from "./signals/other_engines.ts";

/** The services that all clusters of a process share. */
export interface ProcessState {
  readonly pid: number;
  /** Undefined unless there are several workers. */
  readonly others: OtherEngines | undefined;
  readonly pool: Pool;
  readonly slots: Slots;
  readonly cancelKeys: CancelKeys<Cancellable>;
  readonly loginDelays: LoginDelays;
  readonly messageBudget: MessageBudget;
  readonly unnamedBudget: UnnamedBudget;
  readonly policies: StatementPolicies;
  readonly random: Random;
  /** Undefined if there is no console. */
  readonly console: ConsoleHandler | undefined;
  readonly peerCommand: PeerCommandHandler | undefined;
  /** `clock()` at the last tick; cheap enough to read per chunk. */
  readonly coarseNow: number;
  readonly isClosing: boolean;
  /** Removes passwords for logging. */
  redact(sql: string): string;
  /**
   * Invalidates pooled connections in all workers, for statements such as DROP DATABASE or ALTER
   * ROLE.
   */
  broadcastInvalidation(analysis: PoolEffects): void;
  /** Forwards a cancel request to the nodes that are running this client's statement. */
  cancel(key: CancelKey, log: Log): Promise<boolean>;
}

export interface EngineServices extends PoolingEngine {
  readonly process: ProcessState;
  readonly log: Log;
  readonly auth: { readonly login: LoginDeps; readonly serverTrust: ServerTrust };
  readonly routing: RoutingEngine & Pick<ForwardingOptions, "commonRequests">;
  readonly connections: {
    /** Whether a client may be given these connections now. */
    isUsable(set: BackendSet): boolean;
    /** Returns the connections to the pool. */
    release(set: BackendSet): void;
    /** Closes these connections. */
    discard(set: BackendSet): void;
  };
  /** Records writes for the query cache; undefined if no cache needs them. */
  readonly changes: QueryCache | undefined;
  readonly fence: WalFence;
  readonly readConsistency: Config["read_consistency"];
  readonly slowStandbys: SlowStandbys;
  /** The nodes and SQLSTATEs for which a failed internal query has been logged. */
  readonly loggedQueryFailures: Set<string>;
  readonly snapshots: SnapshotGate;
  readonly replicaChunks: ChunkCount;
  readonly counters: Counters;
  readonly servers: ServerProbes;
  /** Resolves on the next cluster change or after `timeoutMs`. */
  stateChanged(timeoutMs: number): Promise<void>;
}

export interface LoginServices extends EngineServices {
  /** Whether new clients must wait for online recovery or a drain. */
  readonly isBlocked: boolean;
  readonly sharedPools: SharedPools;
}
