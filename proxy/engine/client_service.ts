/**
 * The part of pgpool that serves clients, for the control plane, operators and the watchdog. It is one
 * engine in this process, or several in worker processes (`workers/`).
 */

import type { DatabaseAction } from "../../core/admin/console_command.ts";
import type { AdminView } from "../../core/admin/view.ts";
import type { ClusterState, NodeId } from "../../core/base/state.ts";
import type { Drained, Quiesced } from "../../core/cluster/control.ts";
import type { Config } from "../../core/config/schema.ts";
import type { KeptConnectionFacts } from "../../core/sql/analysis/kept_connections.ts";
import type { LoginWorld } from "../auth/startup.ts";
import type { BackendWorld } from "../backend/backend.ts";
import type { CancelKey } from "../backend/cancel_keys.ts";
import type { QueryCache } from "../cache/query_cache.ts";
import type { Gate } from "../pool/gate.ts";
import type { AcceptedSocket, Conn, RawSockets } from "../transport/conn.ts";
import { adminView } from "./admin.ts";
import { actOnDatabase } from "./database_actions.ts";
import type { Engine } from "./engine.ts";

/** A client comes as a socket where the transport has `RawSockets`, since a worker may have to serve it. */
export type NewClient = Conn | AcceptedSocket;

export const isSocket = (client: NewClient): client is AcceptedSocket => "descriptor" in client;

export interface ClientService {
  /** Resolves when clients can be accepted. */
  start(): Promise<void>;
  accept(client: NewClient): void;
  /** Resolves when the servers have the request, or to false when no client has the key. */
  cancel(key: CancelKey): Promise<boolean>;
  /** Clients of any kind: in a session, logging in, waiting for a place. */
  readonly clientCount: number;
  /** The number of clients that are served. */
  readonly busyCount: number;
  /** Whether new clients have to wait. */
  readonly isShut: boolean;
  readonly gate: Pick<Gate, "isShut" | "isPaused" | "named" | "pausedByName">;
  /** Undefined while memory_cache_enabled is off. */
  readonly queryCache: Pick<QueryCache, "clear"> | undefined;

  publish(state: ClusterState): void;
  reconfigure(config: Config, login: LoginWorld, backendWorld: BackendWorld): void;
  /** No new transaction begins on these nodes until `release`. */
  drain(nodes: readonly NodeId[], timeoutMs: number): Promise<Drained>;
  /** New clients wait until `release`. */
  quiesce(timeoutMs: number, signal?: AbortSignal): Promise<Quiesced>;
  /**
   * This pgpool has become the leader of the watchdog cluster. Clients of other pgpools may have written to
   * any table.
   */
  startCold(): void;
  /** Clients of another process may write to any table, until the returned function is called. */
  doubtWrites(): () => void;
  /** A client of another process has changed definitions in a database, or in all. */
  redefinedElsewhere(database: string | undefined): void;
  /** A statement of a client of another process concerns the connections that are kept here. */
  adjustKept(facts: KeptConnectionFacts): void;

  /** Brings `view` up to date. */
  refresh(): Promise<void>;
  view(): AdminView;
  /** Resolves when the action is done. Rejects with an error for the operator. */
  act(action: DatabaseAction, database: string | undefined, signal: AbortSignal): Promise<void>;
  /** Ends the client with this number. False when there is none. */
  killClient(pid: number): Promise<boolean>;

  /** Ends the sessions of clients that wait for a place. */
  turnAway(): void;
  terminateAll(): void;
  /** Resolves when the last client has left. From now on no server connections are kept for further clients. */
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
  get isShut() {
    return engine.slots.isShut;
  },
  gate: engine.gate,
  get queryCache() {
    return engine.queryCache;
  },
  publish: (state) => engine.publish(state),
  reconfigure: (config, login, world) => engine.reconfigure(config, login, world),
  drain: (nodes, timeoutMs) => engine.draining.drain(nodes, timeoutMs),
  quiesce: (timeoutMs, signal) => engine.draining.quiesce(timeoutMs, signal),
  startCold: () => engine.startCold(),
  doubtWrites: () => engine.changes?.doubtWrites() ?? (() => {}),
  redefinedElsewhere: (database) => engine.redefinedElsewhere(database),
  adjustKept: (facts) => engine.adjustKept(facts),
  refresh: async () => {},
  view: () => adminView(engine),
  act: (action, database, signal) => actOnDatabase(engine, action, database, signal),
  killClient: async (pid) => engine.clients.kill(pid),
  turnAway: () => engine.clients.turnAway(),
  terminateAll: () => engine.terminateAll(),
  untilEmpty: () => engine.untilEmpty(),
  close: async () => {},
});
