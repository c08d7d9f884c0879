/**
 * The part of pgpool that serves clients, for the control plane, operators and the watchdog. It is one
 * engine in this process, or several in worker processes (`workers/`).
 */

import type { ClusterState, NodeId } from "../../core/base/state.ts";
import type { Config } from "../../core/config/schema.ts";
import type { Drained, Quiesced } from "../../core/failover/transitions/control.ts";
import type { DatabaseAction } from "../../core/reports/console/command.ts";
import type { StatementBlock } from "../../core/reports/console/statement_blocks.ts";
import type { ActivityCounters } from "../../core/reports/view/activity.ts";
import type { AdminView, StatementView } from "../../core/reports/view/view.ts";
import type { PoolEffects } from "../../core/sql/analysis/pool_effects.ts";
import type { LoginDeps } from "../auth/startup.ts";
import type { Gate } from "../pool/gate.ts";
import type { QueryCache } from "../query_cache/query_cache.ts";
import type { BackendDeps } from "../server/backend.ts";
import type { CancelKey } from "../server/cancel_keys.ts";
import type { AcceptedSocket, Conn, RawSockets } from "../transport/conn.ts";
import { activityCounters } from "./activity.ts";
import { adminView } from "./admin.ts";
import { executeDatabaseAction, pauseBlockers } from "./database_actions.ts";
import type { Engine } from "./engine.ts";

/** A client comes as a socket where the transport has `RawSockets`, since a worker may have to serve it. */
export type NewClient = Conn | AcceptedSocket;

export const isSocket = (client: NewClient): client is AcceptedSocket => "descriptor" in client;

export interface ClientService {
  /** Resolves when clients can be accepted. */
  start(): Promise<void>;
  accept(client: NewClient): void;
  /** Resolves when the servers have received the request; false if the key is unknown. */
  cancel(key: CancelKey): Promise<boolean>;
  /** Includes clients that are logging in or waiting for a slot. */
  readonly clientCount: number;
  /** The number of clients that are served. */
  readonly busyCount: number;
  /** Whether new clients have to wait. */
  readonly isBlocked: boolean;
  readonly gate: Pick<Gate, "isAnyPaused" | "isPaused" | "named" | "pausedByName">;
  /** Undefined while memory_cache_enabled is off. */
  readonly queryCache: Pick<QueryCache, "clear"> | undefined;

  publish(state: ClusterState): void;
  /** Throws if the configuration cannot be applied without a restart. */
  checkReload?(config: Config): void;
  /** `moved` is the state of the new servers, if the reload moves the cluster. */
  reconfigure(
    config: Config,
    login: LoginDeps,
    backendDeps: BackendDeps,
    moved?: ClusterState,
  ): void;
  /** Resolves when all processes have applied the last `reconfigure`. Rejects if one hangs. */
  confirmReload(): Promise<void>;
  /** No new transaction begins on these nodes until `release`. */
  drain(nodes: readonly NodeId[], timeoutMs: number): Promise<Drained>;
  /** New clients wait until `release`. */
  quiesce(timeoutMs: number, signal?: AbortSignal): Promise<Quiesced>;
  /**
   * This pgpool has become the leader of the watchdog cluster. Clients of other pgpools may have written to
   * any table.
   */
  startCold(): void;
  /** Assumes that another process may write to any table, until the returned function is called. */
  beginExternalWrites(): () => void;
  /** Another process ran DDL in a database (undefined: all). */
  onExternalDdl(database: string | undefined): void;
  /** Invalidates pooled connections after a statement in another process. */
  invalidatePools(analysis: PoolEffects): void;

  /** Brings `view` up to date. */
  refresh(): Promise<void>;
  view(): AdminView;
  /** Fetches the statement statistics of all processes. They are too large for `refresh`. */
  statements(): Promise<readonly StatementView[]>;
  resetStatements(): Promise<void>;
  /** Replaces the blocked statements. Resolves when all processes that respond reject them. */
  setBlocks(blocks: readonly StatementBlock[]): Promise<void>;
  /** One entry per process that serves clients. Much cheaper than `refresh`. */
  activity(): Promise<readonly ActivityCounters[]>;
  /** Resolves when the action is done. Rejects with an error for the operator. */
  act(action: DatabaseAction, database: string | undefined, signal: AbortSignal): Promise<void>;
  /** Describes what a pending PAUSE waits for. Never rejects. */
  pauseBlockers(database: string | undefined): Promise<readonly string[]>;
  /** Terminates the client with this ID. False if not found. */
  killClient(id: number): Promise<boolean>;

  /** Rejects clients that are waiting for a slot. */
  rejectWaiting(): void;
  terminateAll(): void;
  /** Stops pooling and resolves when the last client has disconnected. */
  untilEmpty(): Promise<void>;
  /** Stops everything. */
  close(): Promise<void>;
}

export const serviceOf = (engine: Engine, raw?: RawSockets): ClientService => ({
  start: async () => {},
  accept(client) {
    if (isSocket(client)) raw?.open(client, (conn) => engine.accept(conn));
    else engine.accept(client);
  },
  cancel: (key) => engine.cancel(key),
  get clientCount() {
    return engine.clientCount;
  },
  get busyCount() {
    return engine.busyCount;
  },
  get isBlocked() {
    return engine.slots.isBlocked;
  },
  gate: engine.gate,
  get queryCache() {
    return engine.cluster.queryCache;
  },
  publish: (state) => engine.publish(state),
  reconfigure: (...reloaded) => engine.reconfigure(...reloaded),
  confirmReload: async () => {},
  drain: (nodes, timeoutMs) => engine.cluster.draining.drain(nodes, timeoutMs),
  quiesce: (timeoutMs, signal) => engine.cluster.draining.quiesce(timeoutMs, signal),
  startCold: () => engine.cluster.startCold(),
  beginExternalWrites: () => engine.cluster.changes?.beginExternalWrites() ?? (() => {}),
  onExternalDdl: (database) => engine.onExternalDdl(database),
  invalidatePools: (analysis) => engine.invalidatePools(analysis),
  refresh: async () => {},
  view: () => adminView(engine),
  activity: async () => [activityCounters(engine)],
  statements: async () => adminView(engine).statements(),
  resetStatements: async () => engine.meters.statements.reset(),
  setBlocks: async (blocks) => engine.setBlocks(blocks),
  act: (action, database, signal) => executeDatabaseAction(engine, action, database, signal),
  pauseBlockers: async (database) => [...pauseBlockers(engine, database)],
  killClient: async (id) => engine.clients.kill(id),
  rejectWaiting: () => engine.clients.rejectWaiting(),
  terminateAll: () => engine.terminateAll(),
  untilEmpty: () => engine.untilEmpty(),
  close: async () => {},
});
