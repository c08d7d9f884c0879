/** What the engine does for clients: in a session, and before it. */

import type { Log } from "../../core/base/ports.ts";
import type { Config } from "../../core/config/schema.ts";
import type { KeptConnectionFacts } from "../../core/sql/analysis/kept_connections.ts";
import type { LoginWorld } from "../auth/startup.ts";
import type { CancelKey } from "../backend/cancel_keys.ts";
import type { ServerQuestions } from "../backend/server_questions.ts";
import type { QueryCache } from "../cache/query_cache.ts";
import type { BackendSet, Pool } from "../pool/pool.ts";
import type { Slots } from "../pool/slots.ts";
import type { SlowStandbys } from "../pool/slow_standbys.ts";
import type { ChunkCount } from "../session/handler/other_sessions.ts";
import type { SnapshotGate } from "../session/handler/snapshots.ts";
import type { RoutingEngine } from "../session/routing/router.ts";
import type { Counters } from "../stats/counters.ts";
import type { Meters } from "../stats/meter.ts";
import type { SharedPools } from "../transaction_pool/shared_pools.ts";
import type { PoolingEngine } from "../transaction_pool/user_pools.ts";
import type { ConsoleAnswer } from "./console.ts";
import type { LoginDelays } from "./login_delays.ts";
import type { OtherEngines } from "./other_engines.ts";

export interface EngineServices extends PoolingEngine, RoutingEngine {
  readonly log: Log;
  readonly login: LoginWorld;
  /**
   * Records which tables are written and read, for the query cache and for read_consistency;
   * undefined without both.
   */
  readonly changes: QueryCache | undefined;
  readonly readConsistency: Config["read_consistency"];
  readonly pool: Pool;
  readonly slowStandbys: SlowStandbys;
  /** The nodes and SQLSTATEs for which a failed internal query has been logged. */
  readonly loggedQueryFailures: Set<string>;
  readonly snapshots: SnapshotGate;
  readonly replicaChunks: ChunkCount;
  readonly counters: Counters;
  readonly meters: Meters;
  readonly servers: ServerQuestions;
  /** `clock()` as of the last second: cheap enough for each chunk. */
  readonly coarseNow: number;

  /** A statement as it may appear in the log. */
  shown(sql: string): string;
  /** Whether a client may be given these connections now. */
  isUsable(set: BackendSet): boolean;
  /** The client is done with these connections: another may have them. */
  keep(set: BackendSet): void;
  /** Closes these connections. */
  discard(set: BackendSet): void;
  /** A statement concerns connections that are kept for other clients. */
  keptConcerned(facts: KeptConnectionFacts): void;
  /** Resolves when the cluster has changed, at the latest after `timeoutMs`. */
  stateChanged(timeoutMs: number): Promise<void>;
}

export interface LoginServices extends EngineServices {
  readonly pid: number;
  readonly slots: Slots;
  readonly sharedPools: SharedPools;
  readonly loginDelays: LoginDelays;
  /** What the console of operators answers; undefined where there is none. */
  readonly console: ConsoleAnswer | undefined;
  /** Undefined where one engine serves all clients. */
  readonly others: OtherEngines | undefined;
  /** Passes a cancel request on to the nodes that are answering the client with this key. */
  cancel(key: CancelKey, log: Log): Promise<boolean>;
}
